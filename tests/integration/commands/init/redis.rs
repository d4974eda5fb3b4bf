//! The files of `--redis`. tests/docs/manual/test_redis_hosts.py runs them against servers.

use std::{fs, process::Command};

use super::{HOST, changed, contents, fails_without_a_change, succeeds};
use crate::fixture::{certificates::Authority, node::binary, redis::documented_permissions};

const KUBERNETES: &str = "kubernetes --namespace queues";

#[test]
fn each_topology_has_its_url_and_only_that_file_has_the_password() {
    for (flags, url) in [
        ("--redis r1", "rediss://landline:PASSWORD@r1:6379"),
        (
            "--redis r1,[::1]:7000 --redis-cluster --redis-server-name redis.example",
            "rediss+cluster://landline:PASSWORD@r1:6379,[::1]:7000?tls_server_name=redis.example",
        ),
        (
            "--redis s1,s2:5000 --redis-sentinel main",
            "rediss+sentinel://landline:PASSWORD@s1:26379,s2:5000/main?sentinel_user=landline&sentinel_password=PASSWORD",
        ),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let output = succeeds(directory.path(), &format!("{HOST} {flags}"));
        let mut files = contents(directory.path());

        let written = files.remove("broker-url").unwrap();
        let password = written.split([':', '@']).nth(2).unwrap();
        assert_eq!(written.replace(password, "PASSWORD"), url);
        assert!(!files.values().chain([&output]).any(|text| text.contains(password)), "{flags}");

        let checked = Command::new(binary()).args(["check-config", "--directory", "."]).current_dir(&directory).output().unwrap();
        assert!(checked.status.success(), "{checked:?}");
    }
}

#[test]
fn the_script_grants_the_permissions_of_the_manual() {
    let directory = tempfile::tempdir().unwrap();
    succeeds(directory.path(), &format!("{HOST} --redis r1"));
    let script = &contents(directory.path())["redis-setup.sh"];

    let manual = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/operating/redis.md"));
    let sentinel = manual.lines().find(|line| line.starts_with("&* ")).unwrap();
    assert!(script.contains(&format!("SERVER_RULES='{} +cluster|slots'", documented_permissions().join(" "))));
    assert!(script.contains(&format!("SENTINEL_RULES='{sentinel}'")));
}

#[test]
fn flags_that_name_no_topology_are_usage_errors() {
    let directory = tempfile::tempdir().unwrap();
    for (flags, reason) in [
        ("--redis r1,r2", "--redis-sentinel NAME"),
        ("--redis r1 --postgres db", "cannot be used with"),
        ("--redis r1 --redis-cluster --redis-sentinel main", "cannot be used with"),
        ("--redis r1 --redis-sentinel a?b", "only letters"),
        ("--redis rediss://r1", "optional port"),
        ("--redis-cluster", "--redis <HOST:PORT>"),
    ] {
        fails_without_a_change(directory.path(), &format!("{HOST} {flags}"), 2, reason);
    }
}

#[test]
fn a_conversion_selects_redis_and_keeps_its_password_when_it_is_resumed() {
    let source = tempfile::tempdir().unwrap();
    let ca = Authority::new().write(source.path(), "ca");

    for (platform, settings, expected) in [
        (HOST, "landline.yaml", ["tls_ca=/etc/landline/redis-ca.crt", "move_from:", "appendfsync-always"]),
        (KUBERNETES, "values.yaml", ["brokerPorts: [6379,26379]", "moveFromEmbedded: true", "appendfsync-always"]),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        succeeds(path, platform);
        fails_without_a_change(path, &format!("{platform} --redis s1,s2"), 2, "--redis-sentinel NAME");

        let before = contents(path);
        let conversion = format!("{platform} --redis s1,s2 --redis-sentinel main --redis-ca-file {}", ca.display());
        assert!(succeeds(path, &conversion).contains("sh redis-setup.sh"));
        let after = contents(path);
        assert!(expected.iter().all(|text| after[settings].contains(text)), "{}", after[settings]);

        for name in ["init.json", settings] {
            fs::write(path.join(name), &before[name]).unwrap();
        }
        fails_without_a_change(path, &format!("{platform} --postgres db"), 1, "broker-url already exists");
        succeeds(path, &conversion);
        assert_eq!(changed(&after, path), [""; 0]);

        fails_without_a_change(path, &format!("{platform} --postgres db"), 2, "another value of --postgres");
    }
}
