//! `--postgres` in a directory that has the embedded broker.

use std::fs;

use super::{HOST, changed, contents, fails_without_a_change, succeeds};

const KUBERNETES: &str = "kubernetes --namespace queues";

#[test]
fn a_conversion_keeps_edits_and_secrets_and_can_be_interrupted_and_repeated() {
    for (platform, settings) in [(HOST, "landline.yaml"), (KUBERNETES, "values.yaml")] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        succeeds(path, &format!("{platform} --app shop/app"));
        fs::write(path.join(settings), contents(path)[settings].replace("30GiB", "7GiB  # ours")).unwrap();

        let before = contents(path);
        let conversion = format!("{platform} --postgres db1,db2:5433");
        succeeds(path, &conversion);
        assert_eq!(changed(&before, path), ["broker-url", "database.sql", "init.json", settings]);

        let after = contents(path);
        assert!(after[settings].contains("7GiB  # ours") && after[settings].contains("replicas:1"), "{}", after[settings]);
        assert!(succeeds(path, &conversion).contains("nothing was changed"));
        assert!(contents(path) == after);

        // The files that an interrupted run has not written yet.
        let order = ["init.json", settings, "database.sql"];
        for missing in 1..=order.len() {
            for name in &order[..missing] {
                match before.get(*name) {
                    Some(text) => fs::write(path.join(name), text).unwrap(),
                    None => fs::remove_file(path.join(name)).unwrap(),
                }
            }
            succeeds(path, &conversion);
            assert_eq!(changed(&after, path), [""; 0], "{platform}, {missing}");
        }

        fails_without_a_change(path, &format!("{platform} --postgres db3"), 2, "another value of --postgres");
    }
}

#[test]
fn a_conversion_that_could_lose_data_or_a_file_is_rejected() {
    for (platform, name, old, new, reason) in [
        (HOST, "landline.yaml", "embedded:/var/lib/landline/data", "redis://cache", "does not select the embedded broker"),
        (HOST, "broker-url", "", "postgres://mine:secret@db/app", "broker-url already exists"),
        (HOST, "database.sql", "", "SELECT 1;", "database.sql already exists"),
        (KUBERNETES, "values.yaml", "mode: embedded", "mode: postgres", "mode is not embedded"),
        (KUBERNETES, "values.yaml", "persistence: {", "persistence: {whenDeleted: Delete, ", "would delete the volume"),
        (KUBERNETES, "values.yaml", "mode: embedded", "restore: {archive: old.backup}", "restore.archive"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        succeeds(directory.path(), platform);
        fails_without_a_change(directory.path(), &format!("{platform} --postgres db --team shop"), 2, "in a separate run");

        let text = contents(directory.path()).remove(name).unwrap_or_default();
        fs::write(directory.path().join(name), text.replacen(old, new, 1)).unwrap();
        fails_without_a_change(directory.path(), &format!("{platform} --postgres db"), 1, reason);
    }
}
