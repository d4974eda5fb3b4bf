//! A secret that is given in place of a path is not printed.

use std::process::Command;

use crate::fixture::node::binary;

const CONTENTS: [&str; 4] = [
    "postgres://shop:hunter2@127.0.0.1:1/shop",
    "authorization=Bearer hunter2",
    "x\n-----BEGIN PRIVATE KEY-----\nhunter2",
    r#"{"private_key": "hunter2"}"#,
];

fn assert_hidden(arguments: &[&str], expected: &str) {
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new(binary()).args(arguments).current_dir(&directory).output().unwrap();

    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success() && text.contains(expected) && !text.contains("hunter2"), "{arguments:?}: {text}");
}

#[test]
fn no_file_setting_prints_a_secret() {
    for key in crate::repository::manual::file_settings().iter().map(String::as_str).chain(["MISSPELLED_FILE"]) {
        for contents in CONTENTS {
            assert_hidden(&["check-config", "--set", &format!("{key}={contents}")], key);
        }
    }

    for key in ["ADMIN_PASSWORD_FILE", "BROKER_URL_FILE"] {
        assert_hidden(&["check-config", "--set", &format!("{key}=Xy/hunter2")], key);
        assert_hidden(&["check-config", "--set", &format!("{key}=/missing/password")], "/missing/password");
    }

    let issuer = "--set=AUTH_OIDC_ISSUERS=http://localhost:1";
    let token = "--set=AUTH_OIDC_TOKEN_FILES=http://localhost:1=hunter2";
    assert_hidden(&["check-config", "--set=AUTH=off", "--set=AUTH_AUDIENCES=a", issuer, token], "AUTH_OIDC_TOKEN_FILES");
}

#[test]
fn no_file_flag_prints_a_secret() {
    for contents in CONTENTS {
        assert_hidden(&["topics", "list", "--project=p", "--endpoint=127.0.0.1:1", "--key-file", contents], "--key-file");
        assert_hidden(&["check-config", "--config", contents], "--config");
    }
    assert_hidden(&["diagnose", "--admin=127.0.0.1:1", "--password-file=hunter2"], "No such file");
}
