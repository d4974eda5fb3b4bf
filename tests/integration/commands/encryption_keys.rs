//! `landline encryption-keys` and `landline init --encrypt`. tests/system/diagnostics runs nodes with their files.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::PathBuf,
    process::Command,
    thread,
};

use tempfile::TempDir;

use crate::fixture::{node::binary, ports};

const KEY: &str = "projects/shop/locations/eu/keyRings/ring/cryptoKeys/orders";
const DEFAULT_KEY: &str = "projects/landline/locations/global/keyRings/landline/cryptoKeys/default";
const FILE: &str = "encryption-keys.yaml";
const PLATFORMS: [(&str, &str); 2] =
    [("host --name pubsub.shop.example", "landline.yaml"), ("kubernetes --namespace q", "values.yaml")];

struct Directory(TempDir);

impl Directory {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn with_key() -> Self {
        let directory = Self::new();
        directory.keys(&format!("create {KEY}"), 0);
        directory
    }

    /// Returns both outputs.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let output = Command::new(binary()).args(line.split(' ')).env_clear().current_dir(self.0.path()).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    #[track_caller]
    fn keys(&self, line: &str, code: i32) -> String {
        self.run(&format!("encryption-keys {line} --set ENCRYPTION_KEYS_FILE={FILE}"), code)
    }

    #[track_caller]
    fn changes_nothing(&self, line: &str, code: i32, expected: &str) {
        let before = self.read(FILE);
        let output = self.keys(line, code);
        assert!(output.contains(expected), "{line}: {output}");
        assert!(self.read(FILE) == before, "{line} has changed the file");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn mode(&self) -> u32 {
        fs::metadata(self.path(FILE)).unwrap().permissions().mode() & 0o777
    }

    fn secrets(&self) -> Vec<String> {
        self.read(FILE).lines().filter_map(|line| Some(line.split_once("secret: ")?.1.replace('"', ""))).collect()
    }
}

#[test]
fn a_key_is_created_once_and_only_its_owner_can_read_it() {
    let directory = Directory::new();
    let created = directory.keys(&format!("create {KEY} --project shop --project billing"), 0);
    let listed = directory.keys("list", 0);

    assert!(created.contains("Back up") && listed.starts_with(&format!("{KEY} for billing, shop\n  version 1 ")), "{listed}");
    assert!(created.contains("is a new file") && !directory.keys(&format!("create {KEY}3"), 0).contains("new file"));
    assert!(!(created + &listed).contains(&directory.secrets()[0]));
    assert_eq!(directory.mode(), 0o600);

    directory.changes_nothing(&format!("create {KEY} --project billing,shop"), 0, "already exists");
    directory.changes_nothing(&format!("create {KEY}"), 1, "exists for other projects");
    directory.changes_nothing(&format!("create {KEY:k<1100}"), 1, "name is too long");
    directory.changes_nothing("create orders", 2, "projects/*/locations/*/keyRings/*/cryptoKeys/*");
    directory.changes_nothing(&format!("rotate {KEY}2"), 1, "has no key");
}

#[test]
fn simultaneous_rotations_lose_no_version() {
    let directory = Directory::with_key();
    let first = directory.secrets().remove(0);

    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| directory.keys(&format!("rotate {KEY}"), 0));
        }
    });

    assert_eq!((directory.secrets().len(), &directory.secrets()[0]), (9, &first));
    assert!(directory.keys("list", 0).contains("version 9 "));
}

#[test]
fn the_preview_without_a_node_names_the_audit_records() {
    let directory = Directory::new();
    directory.keys(&format!("create {KEY} --default"), 0);
    directory.keys(&format!("rotate {KEY}"), 0);

    directory.changes_nothing(&format!("destroy {KEY} --version 1 --offline"), 2, "the records in AUDIT_TOPIC");
}

#[test]
fn a_version_is_destroyed_only_after_a_rotation_and_with_confirmation() {
    let directory = Directory::with_key();
    let destroy = format!("destroy {KEY} --version 1 --offline");
    directory.changes_nothing(&format!("{destroy} --yes"), 1, "rotate the key first");

    directory.keys(&format!("rotate {KEY}"), 0);
    directory.changes_nothing(&destroy, 2, "add --yes");
    directory.changes_nothing(
        &format!("destroy {KEY} --version 1 --yes --admin 127.0.0.1:{}", ports::reserve()),
        1,
        "add --offline",
    );
    directory.changes_nothing(&format!("destroy {KEY} --version 3 --yes"), 1, "has no version 3");

    // Neither the target of a link nor the remains of an interrupted run may keep the secret.
    let secrets = directory.secrets();
    fs::rename(directory.path(FILE), directory.path("target.yaml")).unwrap();
    fs::copy(directory.path("target.yaml"), directory.path("target.yaml.new")).unwrap();
    symlink("target.yaml", directory.path(FILE)).unwrap();
    directory.keys(&format!("{destroy} --yes"), 0);

    assert_eq!(directory.secrets(), secrets[1..]);
    for entry in fs::read_dir(directory.0.path()).unwrap() {
        assert!(!fs::read_to_string(entry.unwrap().path()).unwrap().contains(&secrets[0]));
    }
    directory.changes_nothing(&format!("{destroy} --yes"), 0, "already destroyed");
}

#[test]
fn a_damaged_or_missing_file_is_not_replaced() {
    let directory = Directory::with_key();
    let text = directory.read(FILE);

    for damaged in ["", text.split("format:").next().unwrap()] {
        fs::write(directory.path(FILE), damaged).unwrap();
        for verb in ["create", "rotate"] {
            directory.changes_nothing(&format!("{verb} {KEY}"), 1, "incomplete");
        }
    }

    fs::remove_file(directory.path(FILE)).unwrap();
    assert!(directory.keys(&format!("rotate {KEY}"), 1).contains("No such file"));
}

#[test]
fn a_change_keeps_the_access_of_a_group_but_not_of_everyone() {
    let directory = Directory::with_key();
    for (before, after) in [(0o640, 0o640), (0o644, 0o600)] {
        fs::set_permissions(directory.path(FILE), fs::Permissions::from_mode(before)).unwrap();
        directory.keys(&format!("rotate {KEY}"), 0);
        assert_eq!(directory.mode(), after);
    }
}

#[test]
fn init_encrypts_only_on_request_and_a_later_run_gives_the_same_settings() {
    for (platform, settings) in PLATFORMS {
        let (new, later) = (Directory::new(), Directory::new());
        later.run(&format!("init {platform}"), 0);
        assert!(!later.path(FILE).exists() && !later.read(settings).contains("encryption"));
        assert!(later.run(&format!("encryption-keys create {KEY}"), 1).contains("--encrypt"));
        fs::write(later.path(".gitignore"), "mine").unwrap();

        for directory in [&new, &later] {
            let output = directory.run(&format!("init {platform} --encrypt"), 0);
            assert!(output.contains(&format!("Back up {FILE}")) && !output.contains(&directory.secrets()[0]), "{output}");
            assert!(directory.read(".gitignore").contains("\n*encryption-keys*\n"));
            assert!(directory.run("encryption-keys list", 0).contains("the default key"));
            assert_eq!(directory.mode(), 0o600);

            let secrets = directory.secrets();
            directory.run(&format!("init {platform} --encrypt"), 0);
            assert_eq!(directory.secrets(), secrets);
        }
        assert_eq!((new.read(settings), new.read("init.json")), (later.read(settings), later.read("init.json")));
    }
}

#[test]
fn init_adds_a_default_key_to_a_file_that_has_none() {
    for (platform, _) in PLATFORMS {
        let directory = Directory::new();
        directory.run(&format!("init {platform}"), 0);
        directory.keys(&format!("create {KEY}"), 0);
        let named = directory.secrets().remove(0);

        fs::write(directory.path(".gitignore"), "mine").unwrap();
        directory.run(&format!("init {platform} --convert"), 0);
        assert!(directory.read(".gitignore").contains("\n*encryption-keys*\n"));

        for _ in ["without the setting", "with the setting"] {
            assert!(directory.run(&format!("init {platform} --encrypt"), 0).contains("Added a default key"));
            assert!(directory.keys("list", 0).contains(&format!("{DEFAULT_KEY} for every project, the default key")));
            assert!(directory.secrets().len() == 2 && directory.secrets().contains(&named));
            fs::write(directory.path(FILE), directory.read(FILE).replace("default_key:", "#")).unwrap();
        }
    }
}

#[test]
fn neither_a_clone_nor_an_installed_copy_gets_versions_of_its_own() {
    for (platform, _) in PLATFORMS {
        let (original, installed) = (Directory::new(), Directory::new());
        original.run(&format!("init {platform} --encrypt"), 0);
        assert!(original.run(&format!("encryption-keys rotate {DEFAULT_KEY}"), 0).contains("Apply the change"));

        fs::rename(original.path(FILE), installed.path(FILE)).unwrap();
        installed.changes_nothing(&format!("rotate {DEFAULT_KEY}"), 1, "is a copy");

        assert!(original.run(&format!("encryption-keys create {KEY}"), 1).contains("a clone has no secrets"));
        original.run(&format!("init {platform} --encrypt"), 0);
        assert!(!original.path(FILE).exists());
    }
}

#[test]
fn only_a_valid_file_is_printed_as_a_secret() {
    let directory = Directory::new();
    directory.run("init kubernetes --namespace q --encrypt", 0);
    assert!(directory.run("secrets print", 0).contains("name: landline-encryption\n"));
    assert!(directory.run("secrets rotate encryption", 2).contains("landline encryption-keys rotate"));

    fs::write(directory.path(FILE), directory.read(FILE).replace("format: 1", "")).unwrap();
    assert!(!directory.run("secrets print", 1).contains("kind: Secret"));
}

#[test]
fn the_check_of_a_directory_needs_the_setting_but_not_the_keys() {
    let directory = Directory::new();
    directory.run("init host --name pubsub.shop.example --encrypt", 0);
    fs::remove_file(directory.path(FILE)).unwrap();
    directory.run("check-config --directory .", 0);

    fs::write(directory.path("landline.yaml"), directory.read("landline.yaml").replace("encryption_keys_file", "#")).unwrap();
    assert!(directory.run("check-config --directory .", 1).contains("no encryption keys"));
}
