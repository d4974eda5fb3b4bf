//! `--keep` deletes only archives of the same data.

use super::*;

for_durable_backends!(archives_of_lost_data_are_left_until_that_data_is_restored);
tests_on! { [two_nodes TwoNodes] archives_are_left_when_redis_is_emptied_under_running_nodes }

fn archives(directory: &Path) -> Vec<String> {
    let names = directory.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    Vec::from_iter(names.filter(|name| name.ends_with(".backup")).collect::<BTreeSet<_>>())
}

/// Returns the report of the last one.
async fn back_up_three_times(fixture: &Fixture, directory: &Path, source: &[&str]) -> String {
    let mut report = String::new();
    for _ in 0..3 {
        // Archives are named by the second.
        tokio::time::sleep(Duration::from_secs(1)).await;
        report = succeeds(landline(fixture, &["backup", "--keep=2", "--out-dir"]).arg(directory).args(source));
    }
    report
}

async fn archives_of_lost_data_are_left_until_that_data_is_restored(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let (source, _password) = with_admin(backend).await;
    client(&source).await.pair().await;
    assert!(!back_up_three_times(&source, directory, &["--admin", &source.admins[0]]).await.contains("warning"));
    let good = archives(directory);
    assert_eq!(good.len(), 2);

    // A preload would create the same resources again.
    let (mut replacement, _password) = with_admin(backend).await;
    client(&replacement).await.pair().await;
    stop(&mut replacement);
    let report = back_up_three_times(&replacement, directory, &[]).await;
    assert!(report.contains("--keep left") && report.contains(&good.join(", ")), "{report}");
    let all = archives(directory);
    assert_eq!((all.len(), &all[..2]), (4, &good[..]));

    let mut recovered = restored(backend, &directory.join(&good[1])).await;
    start(&mut recovered).await;
    stop(&mut recovered);
    back_up_three_times(&recovered, directory, &[]).await;
    assert_eq!((archives(directory).len(), &archives(directory)[..2]), (4, &all[2..]));
    assert_eq!(directory.read_dir().unwrap().count(), 8, "each archive has one tag");
}

async fn archives_are_left_when_redis_is_emptied_under_running_nodes(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(backend).await;
    client(&fixture).await.pair().await;
    back_up_three_times(&fixture, directory.path(), &[]).await;
    let good = archives(directory.path());

    assert!(fixture.redis.as_ref().unwrap().responds(&["FLUSHALL"], "+OK"));
    eventually("the nodes have written their records again", SOON, async || {
        landline(&fixture, &["backup", "--out=probe"]).output().unwrap().status.success()
    })
    .await;
    back_up_three_times(&fixture, directory.path(), &[]).await;

    let all = archives(directory.path());
    assert_eq!((all.len(), &all[..2]), (4, &good[..]));
}

#[test]
fn the_data_id_of_a_recorded_archive_survives_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    succeeds(files::landline(directory.path(), &["restore"]).arg(format_1().with_file_name("archive-1-data-id.backup")));
    succeeds(&mut files::landline(directory.path(), &["backup", "--out-dir=archives"]));

    let saved = directory.path().join("archives");
    assert!(saved.join(format!(".{}.data-315f7d7e6afe0cb4", archives(&saved)[0])).exists());
}
