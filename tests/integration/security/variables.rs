//! The environment variables that supply the connection flags.

use std::{fs, process::Command};

use super::site::Site;
use crate::{
    fixture::{Backend, Fixture, OWN_ADDRESS, node::binary},
    for_one_backend,
};

for_one_backend!(
    variables_supply_the_flags_and_flags_override_them,
    a_test_does_not_reach_the_server_of_the_variables,
    the_file_from_init_connects_the_commands,
);

/// Runs a command with the variables of `site` and `more`. Returns whether it succeeded, and both outputs.
fn run(site: &Site, more: &[(&str, &str)], line: &str) -> (bool, String) {
    let mut command = Command::new(binary());
    command.args(line.split(' ')).current_dir(site.security.path("."));
    command.env("LANDLINE_ENDPOINT", site.fixture.nodes[0].address.to_string()).env("LANDLINE_ADMIN", &site.admin);
    command.env("LANDLINE_KEY_FILE", "root.json").env("LANDLINE_PASSWORD_FILE", "password");
    outcome(command.envs(more.iter().copied()))
}

fn outcome(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

async fn variables_supply_the_flags_and_flags_override_them(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let endpoint_flag = format!("topics describe p1/orders --endpoint {}", site.fixture.nodes[0].address);
    let admin_flag = format!("peek p1/billing --admin {}", site.admin);

    for (more, line, is_allowed) in [
        (&[][..], "topics describe p1/orders", true),
        (&[], "topics describe p1/orders --key-file nobody.json", false),
        (&[("LANDLINE_ENDPOINT", "ftp://wrong")], &endpoint_flag, true),
        (&[("LANDLINE_KEY_FILE", "nobody.json")], "peek p1/billing", false),
        (&[("LANDLINE_KEY_FILE", "nobody.json")], "peek p1/billing --password-file password", true),
        (&[("LANDLINE_KEY_FILE", "missing.json")], "peek p1/billing", true),
        (&[("LANDLINE_PASSWORD_FILE", "")], "peek p1/billing", true),
        (&[], "peek p1/billing --key-file nobody.json", false),
        (&[("LANDLINE_ADMIN", "ftp://wrong")], &admin_flag, true),
    ] {
        let (has_succeeded, output) = run(&site, more, line);
        assert_eq!(has_succeeded, is_allowed, "{more:?} {line}: {output}");
    }

    assert!(run(&site, &[("LANDLINE_KEY_FILE", "nobody.json")], "peek p1/billing").1.contains("add --password-file"));

    let key = fs::read_to_string(site.security.path("root.json")).unwrap();
    for line in ["topics describe p1/orders", "peek p1/billing"] {
        let (_, output) = run(&site, &[("LANDLINE_KEY_FILE", &key)], line);
        assert!(output.contains("LANDLINE_KEY_FILE") && !output.contains("PRIVATE KEY"), "{output}");
    }

    assert!(run(&site, &[], "init host installation --name localhost").0);
    assert!(!fs::read_to_string(site.security.path("installation/init.json")).unwrap().contains("admin"));
}

async fn a_test_does_not_reach_the_server_of_the_variables(backend: Backend) {
    let site = Site::start(backend, &[]).await;
    let own = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS), ("PRELOAD", "p1,orders")]).await;
    let address = own.nodes[0].address.to_string();
    let port = own.nodes[0].address.port().to_string();
    let emulator = [("PUBSUB_EMULATOR_HOST", address.as_str())];
    fs::write(site.security.path("resources.yaml"), "topics: [{name: projects/p1/topics/dead}]").unwrap();

    for more in [emulator, [("CONNECTORS_GCP_PORT", port.as_str())]] {
        for line in ["reset p1 --yes", "apply -f resources.yaml --prune p1"] {
            let (has_succeeded, output) = run(&site, &more, line);
            assert!(!has_succeeded && output.contains("name the server with --endpoint"), "{more:?} {line}: {output}");
        }
    }
    assert!(!run(&site, &[], &format!("peek p1/billing --set ADMIN_ADDRESS={}", own.admins[0])).0);

    // Only the server of the variables has this subscription.
    fs::write(site.security.path("own.yaml"), format!("port: {port}\nadmin_address: {}", own.admins[0])).unwrap();
    for more in [
        &[("LANDLINE_CONFIG", "own.yaml")][..],
        &[("CONNECTORS_GCP_PORT", &port), ("CONNECTORS_GCP_ADMIN_ADDRESS", &own.admins[0])],
        &[("PUBSUB_EMULATOR_HOST", &address), ("LANDLINE_ENDPOINT", &address)],
    ] {
        for line in ["subscriptions describe p1/billing", "peek p1/billing"] {
            let (has_succeeded, output) = run(&site, more, line);
            assert!(!has_succeeded, "{more:?} {line}: {output}");
        }
    }

    let (has_succeeded, output) = run(&site, &emulator, "topics delete p1/orders");
    assert!(has_succeeded && output.contains("ignoring LANDLINE_ENDPOINT"), "{output}");
    assert!(run(&site, &[], "topics describe p1/orders").0);

    assert!(run(&site, &[], "reset p1 --yes").0);
    assert!(!run(&site, &[], "topics describe p1/orders").0);
}

async fn the_file_from_init_connects_the_commands(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    assert!(outcome(Command::new(binary()).args(["init", "host", "--name", "localhost"]).current_dir(&directory)).0);

    let files = ["tls.crt", "tls.key", "keys.json", "password"].map(|name| directory.path().join(name));
    let [certificate, key, keys, password] = files.each_ref().map(|path| path.to_str().unwrap());
    let settings = [
        ("ADMIN_ADDRESS", OWN_ADDRESS),
        ("TLS_CERT_FILE", certificate),
        ("TLS_KEY_FILE", key),
        ("ADMIN_TLS_CERT_FILE", certificate),
        ("ADMIN_TLS_KEY_FILE", key),
        ("ADMIN_PASSWORD_FILE", password),
        ("AUTH", "enforce"),
        ("AUTH_KEYS_FILE", keys),
        ("AUTH_ADMINS", "serviceAccount:admin@landline.local"),
        ("PRELOAD", "p1,orders:billing"),
    ];
    let fixture = Fixture::start_with(backend, &settings).await;

    let script = fs::read_to_string(directory.path().join("connection.sh")).unwrap();
    let script = script.replace("localhost:8085", &format!("localhost:{}", fixture.nodes[0].address.port()));
    let script = script.replace("localhost:9090", &fixture.admins[0].replace("127.0.0.1", "localhost"));
    let shell = |line: String| {
        outcome(Command::new("sh").args(["-c", &format!("{script}cd /\n{line}"), &binary()]).current_dir(&directory))
    };

    for line in ["topics describe p1/orders", "peek p1/billing", "reset p1 --yes"] {
        let (_, output) = shell(format!("LANDLINE_CA_FILE= \"$0\" {line}"));
        assert!(output.contains("--ca-file"), "{line}: {output}");

        let (has_succeeded, output) = shell(format!("\"$0\" {line}"));
        assert!(has_succeeded, "{line}: {output}");
    }

    let log = fs::read_to_string(&fixture.nodes[0].spec.log).unwrap();
    let peek = log.lines().find(|line| line.contains("landline.ViewMessages")).unwrap();
    assert!(peek.contains("serviceAccount:admin@landline.local"), "{peek}");
}
