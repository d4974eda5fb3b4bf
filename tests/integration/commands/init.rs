//! What `landline init` writes, keeps and rejects. tests/deploy, tests/docs/manual and tests/deploy/kubernetes run its results.

mod growth;
mod redis;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Output},
};

use crate::fixture::{certificates::Authority, node::binary};

const HOST: &str = "host --name pubsub.shop.example";

fn init(directory: &Path, arguments: &str) -> Output {
    Command::new(binary()).arg("init").args(arguments.split(' ')).current_dir(directory).output().unwrap()
}

#[track_caller]
fn succeeds(directory: &Path, arguments: &str) -> String {
    let output = init(directory, arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn fails_without_a_change(directory: &Path, arguments: &str, code: i32, reason: &str) {
    let before = contents(directory);
    let output = init(directory, arguments);

    assert_eq!(output.status.code(), Some(code), "{arguments}: {output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{arguments}: {output:?}");
    assert!(contents(directory) == before, "{arguments} has changed the directory");
}

fn contents(directory: &Path) -> BTreeMap<String, String> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap())).collect()
}

/// The files that are new or differ.
fn changed(before: &BTreeMap<String, String>, directory: &Path) -> Vec<String> {
    contents(directory).into_iter().filter(|(name, text)| before.get(name) != Some(text)).map(|(name, _)| name).collect()
}

#[test]
fn only_the_owner_can_read_a_file_with_a_secret() {
    for platform in [HOST, "kubernetes --namespace queues"] {
        let directory = tempfile::tempdir().unwrap();
        let output = succeeds(directory.path(), &format!("{platform} --postgres db1,db2 --app shop/app"));
        let (public_listing, secret_listing) = output.split_once("Keep these secrets").unwrap();

        let files = contents(directory.path());
        let database_password = files["database.sql"].split('\'').nth(1).unwrap();
        let secrets = ["PRIVATE KEY", files["password"].trim(), files["signing-secret.key"].trim(), database_password];
        assert!(!secrets.iter().any(|secret| output.contains(secret)), "{output}");

        for (name, text) in &files {
            let is_secret = secrets.iter().any(|secret| text.contains(secret));
            let listing = if is_secret { secret_listing } else { public_listing };
            assert!(listing.contains(&format!("\n  {name} ")), "{name}: {output}");

            let mode = fs::metadata(directory.path().join(name)).unwrap().permissions().mode();
            assert!(!is_secret || mode & 0o777 == 0o600, "{name}: {mode:o}");
        }
    }
}

#[test]
fn a_new_installation_accepts_short_extensions() {
    for (platform, file) in [(HOST, "landline.yaml"), ("kubernetes --namespace queues", "values.yaml")] {
        let directory = tempfile::tempdir().unwrap();
        succeeds(directory.path(), platform);
        assert!(contents(directory.path())[file].to_lowercase().contains("min_ack_extension_seconds: 1 "));
    }
}

#[test]
fn a_new_installation_applies_the_changes_of_its_preload() {
    for (platform, file) in [(HOST, "landline.yaml"), ("kubernetes --namespace queues", "values.yaml")] {
        let directory = tempfile::tempdir().unwrap();
        succeeds(directory.path(), platform);
        assert!(contents(directory.path())[file].to_lowercase().contains("preload_existing: merge "));
    }
}

#[test]
fn a_later_run_widens_the_ignored_names_of_an_older_directory() {
    let directory = tempfile::tempdir().unwrap();
    succeeds(directory.path(), HOST);
    let older = "*.key\n*.json\n!init.json\n!keys.json\npassword\nbroker-url\ndatabase.sql\n/id\n/secret\nmine\n";
    fs::write(directory.path().join(".gitignore"), older).unwrap();

    assert!(succeeds(directory.path(), "host --team billing").contains("Updated .gitignore"));
    let updated = &contents(directory.path())[".gitignore"];
    assert!(updated.contains("\n*.json*\n") && updated.ends_with("\nmine\n"), "{updated}");
    assert!(!succeeds(directory.path(), "host").contains(".gitignore"));
}

#[test]
fn an_existing_file_prevents_the_first_run() {
    for name in ["ca.crt", "landline.yaml", ".gitignore"] {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(name), "mine").unwrap();
        fails_without_a_change(directory.path(), HOST, 1, &format!("{name} already exists"));
    }
}

#[test]
fn invalid_flags_are_usage_errors() {
    let directory = tempfile::tempdir().unwrap();
    for (arguments, reason) in [
        ("host", "--name is required"),
        ("kubernetes", "--namespace is required"),
        ("kubernetes --namespace a;b", "lowercase letters"),
        ("kubernetes --namespace a --image https://registry.example/landline", "must be an image"),
        ("host --name a --set PORT=443", "--set has no effect"),
        ("host --name 192.0.2.1", "not an IP address"),
        ("host --name a --team ../a", "lowercase letters"),
        ("host --name a --team landline-audit", "reserved for the audit log"),
        ("host --name a --app orders", "such as shop/orders"),
        ("host --name a --postgres db1:70000", "optional port"),
    ] {
        fails_without_a_change(directory.path(), arguments, 2, reason);
    }
}

#[test]
fn a_second_run_renews_the_certificate_and_changes_nothing_else() {
    let directory = tempfile::tempdir().unwrap();
    let first = format!("{HOST} --app shop/app");
    succeeds(directory.path(), &first);

    let before = contents(directory.path());
    assert!(succeeds(directory.path(), &first).contains("nothing was changed"));
    assert!(contents(directory.path()) == before);

    for (arguments, copy) in [(HOST, "tls.crt.1"), ("host", "tls.crt.2")] {
        let before = contents(directory.path());
        let output = succeeds(directory.path(), arguments);
        assert!(output.starts_with("Renewed tls.crt until 2") && output.ends_with("/etc/landline tls.crt\n"), "{output}");
        assert_eq!(changed(&before, directory.path()), ["tls.crt", copy]);
        assert_eq!(contents(directory.path())[copy], before["tls.crt"]);
    }

    fails_without_a_change(directory.path(), "host --expires-in 90d", 2, "only to the keys of --app, --team and --add-admin");
    fails_without_a_change(directory.path(), "host --name other.example", 2, "another value of --name");
    fails_without_a_change(directory.path(), "kubernetes", 2, "created by `landline init host`");

    fs::write(directory.path().join("ca.crt"), Authority::new().pem()).unwrap();
    fails_without_a_change(directory.path(), "host", 1, "was not renewed");
}

#[test]
fn a_team_is_appended_to_an_edited_policy_once() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    succeeds(directory.path(), HOST);
    let edited = "# Mine\nprojects:\n  billing: [{role: roles/pubsub.viewer, members: ['group:audit']}]";
    fs::write(path("policy.yaml"), edited).unwrap();

    let before = contents(directory.path());
    succeeds(directory.path(), "host --team billing --team 007");
    let added = ["007-team.json", "billing-team.json", "keys.json", "keys.lock", "policy.yaml"];
    assert_eq!(changed(&before, directory.path()), added);
    assert!(contents(directory.path())["policy.yaml"].starts_with(edited));
    let check = ["check-config", "--set=AUTH=enforce", "--set=AUTH_KEYS_FILE=keys.json", "--set=AUTH_POLICY_FILE=policy.yaml"];
    let checked = Command::new(binary()).args(check).current_dir(&directory).output().unwrap();
    assert!(checked.status.success(), "{checked:?}");

    // A second key for the same account.
    fs::rename(path("billing-team.json"), path("handed-over.json")).unwrap();
    let before = contents(directory.path());
    succeeds(directory.path(), "host --team billing");
    assert_eq!(changed(&before, directory.path()), ["billing-team.json", "keys.json"]);
    let registry: serde_json::Value = serde_json::from_str(&contents(directory.path())["keys.json"]).unwrap();
    assert_eq!(registry["keys"].as_array().unwrap().len(), 4);

    fs::copy(path("admin.json"), path("sales-team.json")).unwrap();
    fails_without_a_change(directory.path(), "host --team sales", 1, "choose another name");
    fs::write(path("keys.json"), r#"{"format": 1, "keys": []}"#).unwrap();
    fails_without_a_change(directory.path(), "host --team billing", 1, "is not a current key of");
    fs::write(path("policy.yaml"), "projects: [").unwrap();
    fails_without_a_change(directory.path(), "host --team support", 1, "policy.yaml");
    fs::remove_file(path("keys.json")).unwrap();
    fails_without_a_change(directory.path(), "host --team support", 1, "keys.json");
}

#[test]
fn only_a_new_account_gets_roles_and_each_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);

    let app = "Granted roles/pubsub.publisher and roles/pubsub.subscriber in the project shop to serviceAccount:app@shop.landline.local.";
    assert!(succeeds(directory.path(), &format!("{HOST} --app shop/app")).contains(app));
    let team = "Granted roles/pubsub.editor in the project sales to serviceAccount:team@sales.landline.local and group:sales.";
    assert!(succeeds(directory.path(), "host --team sales").contains(team));
    fs::write(path("policy.yaml"), "projects: {}\n").unwrap();

    let replace = |flag: &str| {
        let output = succeeds(directory.path(), &format!("host {flag}"));
        assert!(output.contains("stay as they are") && !output.contains("Granted"), "{output}");
        assert_eq!(contents(directory.path())["policy.yaml"], "projects: {}\n");
    };

    // A clone has only the public key.
    fs::remove_file(path("sales-team.json")).unwrap();
    replace("--team sales");

    // A leaked key is revoked first.
    fs::write(path("keys.json"), r#"{"format": 1, "keys": []}"#).unwrap();
    fs::rename(path("shop-app.json"), path("shop-app.json.old")).unwrap();
    replace("--app shop/app");
}

#[test]
fn an_existing_certificate_is_verified_and_copied_without_its_key() {
    let source = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let ca = authority.write(source.path(), "ca");
    let own = authority.issue(source.path(), "own");
    let other = authority.issue(source.path(), "other");
    let other_ca = Authority::new().write(source.path(), "other-ca");

    let combined = source.path().join("combined.pem");
    fs::write(&combined, fs::read_to_string(&own.key).unwrap() + &fs::read_to_string(&own.certificate).unwrap()).unwrap();
    let flags = |platform: &str, key: &Path, ca: &Path| {
        format!("{platform} --cert-file {} --key-file {} --ca-file {}", combined.display(), key.display(), ca.display())
    };

    let directory = tempfile::tempdir().unwrap();
    for (arguments, reason) in [
        (flags("host --name localhost", &other.key, &ca), "is not the key of"),
        (flags("host --name localhost", &own.key, &other_ca), "reject it"),
        (flags(HOST, &own.key, &ca), "not valid for pubsub.shop.example"),
        (flags("kubernetes --namespace a --name localhost", &own.key, &ca), "not valid for landline-pods.a.svc"),
    ] {
        fails_without_a_change(directory.path(), &arguments, 1, reason);
    }

    succeeds(directory.path(), &flags("host --name localhost", &combined, &ca));
    let files = contents(directory.path());
    assert_eq!(files["tls.crt"], fs::read_to_string(&own.certificate).unwrap());
    assert_eq!(files["tls.key"], fs::read_to_string(&own.key).unwrap());
    fails_without_a_change(directory.path(), "host", 1, "replace tls.crt and tls.key");
}

#[test]
fn a_later_key_names_the_endpoint_of_the_edited_settings() {
    let cluster = "kubernetes --namespace queues";
    for (platform, settings, edited, addition, key, endpoint) in [
        (HOST, "landline.yaml", "advertised_endpoint: lb.example:8443", "--app shop/billing", "shop-billing", "lb.example:8443"),
        (
            HOST,
            "landline.yaml",
            "port: 8443",
            "--add-admin ann@shop.example",
            "admin-ann@shop.example",
            "pubsub.shop.example:8443",
        ),
        (
            cluster,
            "values.yaml",
            "settings: {ADVERTISED_ENDPOINT: 'lb.example:443'}",
            "--app shop/billing",
            "shop-billing",
            "lb.example",
        ),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        succeeds(directory, platform);
        fs::write(directory.join(settings), format!("{edited}\nauth_admins: ''\n")).unwrap();

        succeeds(directory, &format!("{platform} {addition}"));
        let key: serde_json::Value = serde_json::from_str(&contents(directory)[&format!("{key}.json")]).unwrap();
        assert_eq!(key["token_uri"], format!("https://{endpoint}/token"));
    }
}

#[test]
fn another_administrator_gets_a_key_and_a_place_in_the_settings() {
    for (platform, settings, members, restart) in [
        (HOST, "landline.yaml", r#""serviceAccount:admin@landline.local,serviceAccount:ann@shop.example""#, "systemctl restart"),
        (
            "kubernetes --namespace queues",
            "values.yaml",
            r#"["serviceAccount:ann@shop.example", "serviceAccount:admin@landline.local"]"#,
            "helm upgrade",
        ),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let (directory, add) = (directory.path(), format!("{platform} --add-admin ann@shop.example"));
        fails_without_a_change(directory, &add, 2, "--admin");
        succeeds(directory, platform);

        let before = contents(directory);
        assert!(succeeds(directory, &add).contains(restart));
        let key = "admin-ann@shop.example.json";
        assert_eq!(changed(&before, directory), [key, "keys.json", "keys.lock", settings]);
        assert!(contents(directory)[settings].contains(&format!("admins: {members}\n")));
        assert_eq!(fs::metadata(directory.join(key)).unwrap().permissions().mode() & 0o777, 0o600);

        let before = contents(directory);
        assert!(succeeds(directory, &add).contains("nothing was changed") && contents(directory) == before);

        // Replacing the key needs no restart.
        fs::remove_file(directory.join(key)).unwrap();
        let output = succeeds(directory, &add);
        assert!(output.contains("stays valid") && !output.contains(restart), "{output}");
        assert_eq!(changed(&before, directory), [key, "keys.json"]);
    }
}
