//! Invalid archives, and the files that a backup writes.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::unix::fs::{FileExt, PermissionsExt},
    path::Path,
    process::{Command, Stdio},
    time::SystemTime,
};

use landline::broker::embedded::{Durability, Embedded};
use rustix::process::{Pid, Signal, kill_process};

use super::{fails, format_1, succeeds};
use crate::{
    brokers::formats::recordings,
    delivery::clock,
    fixture::{eventually, node::binary, wait::SOON},
};

const HEADER_BYTES: usize = 20;

pub(super) fn landline(directory: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(arguments).env("CONNECTORS_GCP_BROKER_URL", "embedded:data").current_dir(directory);
    command
}

#[track_caller]
fn assert_rejected(archive: &[u8], reason: &str) {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("archive"), archive).unwrap();
    fails(&mut landline(directory.path(), &["restore", "archive"]), reason);
    assert!(!directory.path().join("data").exists(), "the target was opened");
}

/// Where each frame begins.
fn frames(archive: &[u8]) -> Vec<usize> {
    let next = |at: &usize| at + 16 + u32::from_le_bytes(archive[at + 4..at + 8].try_into().unwrap()) as usize;
    std::iter::successors(Some(HEADER_BYTES), |at| Some(next(at)).filter(|next| *next < archive.len())).collect()
}

fn names(directory: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        directory.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn a_truncated_archive_is_rejected_before_the_target_is_opened() {
    let archive = fs::read(format_1()).unwrap();
    for length in frames(&archive).into_iter().chain([0, 5, 15, 25, 50, archive.len() - 1]) {
        assert_rejected(&archive[..length], &format!("truncated after {length} bytes"));
    }
}

#[test]
fn a_flipped_bit_is_found_in_every_field() {
    let archive = fs::read(format_1()).unwrap();
    for at in (0..36).chain((36..archive.len()).rev().step_by(293)) {
        let mut flipped = archive.clone();
        flipped[at] ^= 1 << (at % 8);
        assert_rejected(&flipped, if at < 12 { "not a Landline backup archive" } else { "checksum mismatch" });
    }
}

#[test]
fn frames_cannot_be_dropped_repeated_or_appended() {
    let archive = fs::read(format_1()).unwrap();
    let frames = frames(&archive);
    assert_rejected(&[&archive[..frames[3]], &archive[frames[4]..]].concat(), "checksum mismatch");
    assert_rejected(&[&archive[..frames[4]], &archive[frames[3]..]].concat(), "checksum mismatch");
    assert_rejected(&archive.repeat(2), "data follows its end");
}

#[test]
fn a_newer_format_and_an_oversized_frame_are_rejected() {
    let mut archive = fs::read(format_1()).unwrap();
    let frame = [1, 0, 0, 0, 255, 255, 255, 255];
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&archive[..16]), &frame).to_le_bytes();
    assert_rejected(&[&archive[..HEADER_BYTES], &frame, &checksum].concat(), "the limit is 67108864");

    archive[12] = 2;
    let checksum = crc32c::crc32c(&archive[..16]).to_le_bytes();
    archive[16..HEADER_BYTES].copy_from_slice(&checksum);
    assert_rejected(&archive, "unsupported version: the archive has format 2");
}

#[test]
fn a_dry_run_summarizes_the_archive_and_writes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let report = succeeds(landline(directory.path(), &["restore", "--dry-run"]).arg(format_1()));
    assert!(
        report.starts_with("Would restore 5 topics, 9 subscriptions, 2 snapshots, 1 schema, 37 messages as of 20"),
        "{report}"
    );
    assert!(names(directory.path()).is_empty());
}

#[test]
#[allow(deprecated, reason = "age-keygen creates X25519 keys by default")]
fn an_armored_archive_is_read_with_any_of_several_identity_files() {
    use age::secrecy::ExposeSecret;

    let directory = tempfile::tempdir().unwrap();
    let keys = ["first", "second", "third"].map(|name| {
        let key = age::x25519::Identity::generate();
        fs::write(directory.path().join(name), key.to_string().expose_secret()).unwrap();
        key
    });
    let armored = age::encrypt_and_armor(&keys[1].to_public(), &fs::read(format_1()).unwrap()).unwrap();
    let arguments =
        ["restore", "archive", "--dry-run", "--identity-file=first", "--identity-file=second", "--identity-file=third"];

    for text in [armored.clone(), armored.replace('\n', "\r\n")] {
        fs::write(directory.path().join("archive"), text).unwrap();
        assert!(succeeds(&mut landline(directory.path(), &arguments)).contains("37 messages"));
    }
    fails(&mut landline(directory.path(), &arguments[..4]), "no key in --identity-file");
    assert_rejected(armored.as_bytes(), "the archive is encrypted");

    fs::write(directory.path().join("archive"), &armored[..armored.len() / 2]).unwrap();
    fails(&mut landline(directory.path(), &arguments), "corrupt or truncated");
}

#[test]
fn dated_archives_are_private_and_pruned_only_after_a_successful_backup() {
    let directory = tempfile::tempdir().unwrap();
    let (root, backups) = (directory.path(), directory.path().join("backups"));
    let old =
        [".landline-partial-x", "landline-20200101T000000Z.backup", "landline-20200102T000000Z.backup", "landline-mine.backup"];
    fs::create_dir(&backups).unwrap();
    for name in old {
        fs::File::create(backups.join(name)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    let mut backup = landline(root, &["backup", "--out-dir", "backups", "--keep", "2"]);
    fails(&mut backup, "data directory data: No such file");

    drop(Embedded::open(&root.join("data"), Durability::Fsync).unwrap());
    fails(&mut backup, "the broker has no Landline data");
    assert_eq!(names(&backups), old[1..]);

    succeeds(landline(root, &["restore"]).arg(format_1()));
    fails(&mut landline(root, &["backup", "--out", "missing/archive"]), "missing/archive");
    // Nothing says which data the old archives are of.
    assert!(succeeds(&mut backup).contains(&old[1..3].join(", ")));
    let first = names(&backups);
    let [tag, _, _, new, _] = &first[..] else { panic!("{first:?}") };
    for name in &old[1..] {
        fs::write(backups.join(tag.replace(new, name)), "").unwrap();
    }
    fs::remove_file(backups.join(new)).unwrap();

    succeeds(&mut backup);
    let [_, _, _, previous, new, other] = &names(&backups)[..] else { panic!("{:?}", names(&backups)) };
    assert_eq!([previous, other], [old[2], old[3]]);
    assert_eq!(fs::metadata(backups.join(new)).unwrap().permissions().mode() & 0o777, 0o600);
    succeeds(landline(root, &["restore", "--dry-run"]).arg(backups.join(new)));
}

#[tokio::test]
async fn a_backup_that_is_interrupted_by_a_signal_leaves_no_file() {
    // With a handler here, the command does not inherit an ignored SIGHUP if the tests run under nohup.
    let _handler = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).unwrap();

    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let directory = tempfile::tempdir().unwrap();
        let admin = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = admin.local_addr().unwrap().to_string();
        let mut backup = landline(directory.path(), &["backup", "--out", "archive", "--admin", &address]);
        let child = backup.stderr(Stdio::piped()).spawn().unwrap();

        // The response never ends.
        let (mut connection, _) = admin.accept().unwrap();
        BufReader::new(&connection).lines().find(|line| line.as_ref().unwrap().is_empty());
        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000\r\n\r\n").unwrap();
        eventually("the partial file exists", SOON, async || !names(directory.path()).is_empty()).await;

        kill_process(Pid::from_child(&child), signal).unwrap();
        let stderr = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
        assert!(stderr.contains("interrupted"), "{signal:?}: {stderr}");
        assert_eq!(names(directory.path()), [""; 0]);
    }
}

#[test]
fn messages_that_have_expired_since_the_backup_are_reported() {
    let mut later = landline(Path::new("/"), &["restore", "--dry-run"]);
    assert!(!succeeds(later.arg(format_1())).contains("warning"));
    later.env("LD_PRELOAD", clock::library()).env("FAKETIME", "+101y").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    let report = succeeds(&mut later);
    assert!(report.contains("warning: 90 unacknowledged messages are past"), "{report}");
}

#[test]
fn the_directory_of_an_earlier_release_is_backed_up_without_changing_it() {
    for recording in recordings("embedded-killed") {
        let data = recording.path().join("data");
        let modified = |name: String| (fs::metadata(data.join(&name)).unwrap().modified().unwrap(), name);
        let before: Vec<_> = names(&data).into_iter().map(modified).collect();
        succeeds(&mut landline(recording.path(), &["backup", "--out", "archive"]));
        assert_eq!(names(&data).into_iter().map(modified).collect::<Vec<_>>(), before);
        let report = succeeds(&mut landline(recording.path(), &["restore", "archive", "--set", "BROKER_URL=embedded:copy"]));
        assert!(!report.contains(" 0 "), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_message_fails_the_backup_unless_it_is_skipped() {
    let (source, _password) = super::with_admin(super::Backend::Embedded).await;
    let api = source.api().await;
    api.publish_texts(&api.pair().await.0, &["before", "precious", "after"]).await;
    let (segment, archive) = (source.data().join("0000000001.log"), source.folder.path().join("archive"));
    let offset = fs::read(&segment).unwrap().windows(8).position(|bytes| bytes == b"precious").unwrap();
    fs::File::options().write(true).open(segment).unwrap().write_all_at(b"damaged!", offset as u64).unwrap();
    fs::write(&archive, "previous").unwrap();
    let mut backup = super::landline(&source, &["backup", "--out", "archive", "--admin", &source.admins[0]]);
    fails(&mut backup, "corrupt messages (1)");
    assert_eq!(fs::read(archive).unwrap(), b"previous");

    let saved = succeeds(backup.arg("--skip-corrupt"));
    let restored = succeeds(&mut landline(source.folder.path(), &["restore", "archive", "--set", "BROKER_URL=embedded:copy"]));
    for report in [saved, restored] {
        assert!(report.contains(" 2 messages") && report.contains("corrupt messages left out: 1"), "{report}");
    }

    let intact = source.folder.path().join("landline-20200101T000000Z.backup");
    fs::write(&intact, "").unwrap();
    let mut nightly = super::landline(&source, &["backup", "--out-dir=.", "--keep=1", "--skip-corrupt"]);
    assert!(succeeds(nightly.args(["--admin", &source.admins[0]])).contains("--keep deleted nothing"));
    assert!(intact.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_data_directory_is_private_whichever_command_creates_it() {
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let (served, _password) = super::with_admin(super::Backend::Embedded).await;
    assert_eq!(mode(&served.data()), 0o700);
    let empty = tempfile::tempdir().unwrap();
    fails(&mut landline(empty.path(), &["keys", "delete", "1"]), "key 1 not found");
    assert!(!empty.path().join("data").exists());
    for arguments in [&["keys", "create", "--out", "key.json"][..], &["restore", "archive"]] {
        for existing in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let data = directory.path().join("data");
            fs::copy(format_1(), directory.path().join("archive")).unwrap();
            if existing {
                fs::create_dir(&data).unwrap();
                fs::set_permissions(&data, fs::Permissions::from_mode(0o750)).unwrap();
            }
            succeeds(&mut landline(directory.path(), arguments));
            assert_eq!(mode(&data), if existing { 0o750 } else { 0o700 }, "{arguments:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_users_have_no_access_to_the_files_of_a_new_or_an_existing_store() {
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let set_mode = |path: &Path, mode: u32| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    let without_umask = |directory: &Path| {
        fs::create_dir(directory.join("data")).unwrap();
        set_mode(&directory.join("data"), 0o755);
        ["sh", "-c", "umask 0; exec \"$0\""].map(String::from).to_vec()
    };
    let mut served = super::Fixture::try_start_in(super::Backend::Embedded, &[("NODE_ID", "node")], without_umask).unwrap();
    let api = served.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["card"]).await;
    served.nodes[0].terminate();
    served.nodes[0].wait(SOON).unwrap();

    let data = served.data();
    let files: Vec<_> = fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(files.iter().any(|path| path.extension().is_some_and(|extension| extension == "log")), "{files:?}");
    for path in &files {
        assert_eq!(mode(path), 0o660, "{}", path.display());
        set_mode(path, 0o664);
    }

    let (copy, unrelated) = (data.join("quarantine/1/checkpoint"), data.join("notes.txt"));
    fs::create_dir_all(copy.parent().unwrap()).unwrap();
    for path in [&copy, &unrelated] {
        fs::write(path, "").unwrap();
        set_mode(path, 0o644);
    }

    served.nodes[0].restart();
    assert_eq!(served.api().await.take(&subscription).await.text(), "card");
    served.nodes[0].kill();
    for path in files.iter().filter(|path| path.exists()) {
        assert_eq!(mode(path), 0o660, "{}", path.display());
    }
    assert_eq!([mode(&copy), mode(&unrelated), mode(&data)], [0o640, 0o644, 0o755]);

    let redirected = served.folder.path().join("archive");
    let output = fs::File::create(&redirected).unwrap();
    set_mode(&redirected, 0o644);
    assert!(landline(served.folder.path(), &["backup", "--out=-"]).stdout(output).status().unwrap().success());
    assert_eq!(mode(&redirected), 0o640);
}

#[test]
fn a_restore_needs_a_setting_that_names_its_broker() {
    let restore = |directory: &Path| {
        let mut command = landline(directory, &["restore"]);
        command.arg(format_1()).env_remove("CONNECTORS_GCP_BROKER_URL");
        command
    };

    let directory = tempfile::tempdir().unwrap();
    fails(&mut restore(directory.path()), "no setting names the broker");
    fails(restore(directory.path()).env("CONNECTORS_GCP_BROKER_URL", ""), "no setting names the broker");
    succeeds(restore(directory.path()).arg("--dry-run"));
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);

    for choice in
        [("LANDLINE_CONFIG", "node.yaml"), ("LANDLINE_IMAGE_VOLUME", "data"), ("CONNECTORS_GCP_BROKER_URL", "embedded:./data")]
    {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("node.yaml"), "port: 8085").unwrap();
        succeeds(restore(directory.path()).envs([choice]));
        assert!(directory.path().join("data").exists(), "{choice:?}");
    }
}

#[tokio::test]
async fn the_variable_for_a_node_does_not_override_a_named_broker() {
    let (node, password) = super::with_admin(super::Backend::Embedded).await;
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("url"), "redis://:s3cret@127.0.0.1:9").unwrap();
    let run = |variable: (&str, &str), arguments: &[&str]| {
        let mut command = landline(directory.path(), arguments);
        command.env_remove("CONNECTORS_GCP_BROKER_URL").envs([variable]);
        command.env("LANDLINE_ADMIN", &node.admins[0]).env("LANDLINE_PASSWORD_FILE", password.path());
        command
    };

    let staging = ("CONNECTORS_GCP_BROKER_URL", "embedded:staging");
    for variable in [staging, ("CONNECTORS_GCP_BROKER_URL_FILE", "url")] {
        for arguments in [&["backup", "--out", "archive"][..], &["restore", "archive", "--only", "shop"]] {
            let both = format!("LANDLINE_ADMIN names the node {}, and {} the broker", node.admins[0], variable.0);
            fails(&mut run(variable, arguments), &both);
            assert!(!String::from_utf8(run(variable, arguments).output().unwrap().stderr).unwrap().contains("s3cret"));
        }
    }

    succeeds(&mut run(staging, &["backup", "--out", "archive", "--admin", &node.admins[0]]));
    succeeds(&mut run(("LANDLINE_IMAGE_VOLUME", "volume"), &["backup", "--out", "archive"]));
    succeeds(&mut run(staging, &["undo"]));
}
