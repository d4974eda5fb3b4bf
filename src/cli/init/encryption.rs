//! `landline init --encrypt`: the file of encryption keys, with a default key for all topics.

use std::path::Path;

use serde_json::Value;

use super::{
    InitError,
    arguments::{Cluster, Secret},
    directory::{Directory, NewFile},
    edit::Document,
    gitignore, host, kubernetes,
    setup::{Platform, RECORD, Setup},
};
use crate::{
    cli::encryption_keys,
    model::{
        encryption::{EncryptionKey, EncryptionKeys, KeyVersion},
        projects::{EVERY_PROJECT, Projects},
    },
};

pub(in crate::cli) const FILE: &str = "encryption-keys.yaml";
/// Marks the file, so that `landline encryption-keys` changes no copy of it. The next copy would overwrite the new version.
pub(in crate::cli) const ORIGIN: &str = "# Change this file only in the directory of `landline init`. The nodes have copies.";
pub(super) const ADVICE: &str = "Back up encryption-keys.yaml now, and keep it apart from the archives. If it is lost, so are the \
    messages, also those in backups.";

const DEFAULT_KEY: &str = "projects/landline/locations/global/keyRings/landline/cryptoKeys/default";
const HOST_SETTING: &str = "encryption_keys_file";
const CHART_SECTION: &str = "encryption";

pub(in crate::cli) fn text(keys: &EncryptionKeys) -> String {
    format!("{ORIGIN}\n{}", keys.render())
}

/// The command that gives the nodes a changed file. Fails in a clone, where a new file would replace the nodes' keys.
pub(in crate::cli) fn apply_command(directory: &Path) -> Result<String, InitError> {
    let setup = Setup::read(directory)?;
    if !setup.site.encrypt {
        return Err(InitError::NoEncryption);
    }
    if !directory.join(FILE).exists() {
        return Err(InitError::MissingSecret(directory.join(FILE)));
    }

    Ok(match setup.platform {
        Platform::Host => host::install(FILE),
        Platform::Kubernetes(_) => Secret::Encryption.replace_command(),
    })
}

pub(super) fn file() -> NewFile {
    let key = EncryptionKey { versions: vec![KeyVersion::generate(1)], projects: Projects([EVERY_PROJECT.to_owned()].into()) };
    let keys = EncryptionKeys {
        keys: [(DEFAULT_KEY.to_owned(), key)].into(),
        default_key: Some(DEFAULT_KEY.to_owned()),
        allows_plain_text: false,
    };
    NewFile::secret(FILE, "the keys that encrypt the messages", text(&keys))
}

/// The line for `landline.yaml` or `values.yaml`, if the installation encrypts.
pub(super) fn setting(setup: &Setup) -> String {
    match &setup.platform {
        _ if !setup.site.encrypt => String::new(),
        Platform::Host => {
            format!("{HOST_SETTING}: /etc/landline/{FILE}  # a copy; change it in the directory of `landline init`\n")
        }
        Platform::Kubernetes(cluster) => format!("{CHART_SECTION}: {{keysSecret: {}}}\n", Secret::Encryption.object(cluster)),
    }
}

/// Adds encryption to an existing directory. Returns the lines to print.
///
/// The record is written last, so an interrupted run can be repeated. The keys are excluded from Git before they exist.
pub(super) fn add(directory: &Directory, mut setup: Setup, given: &Setup) -> Result<Vec<String>, InitError> {
    setup.site.encrypt = true;
    setup.check_unchanged(given)?;

    let (settings, commands) = match &setup.platform {
        Platform::Host => (host::SETTINGS, host_commands()),
        Platform::Kubernetes(cluster) => (kubernetes::VALUES, kubernetes_commands(cluster)),
    };
    let staged = directory.stage(settings, &with_setting(directory, settings, &setup)?)?;

    gitignore::exclude_encryption_keys(directory)?;
    let outcome = if directory.has(FILE) {
        add_default_key(directory)?
    } else {
        directory.write_new(&[file()])?;
        format!("Wrote {FILE}, with a default key for all topics.")
    };
    directory.commit(settings, staged)?;
    directory.replace(&setup.record()?)?;

    let mut report = vec![
        outcome,
        ADVICE.to_owned(),
        format!("Commit {settings}, {RECORD} and {}.", gitignore::NAME),
        String::new(),
        "When every node runs this release, apply the change:".to_owned(),
    ];
    report.extend(super::commands(directory.path(), commands));
    Ok(report)
}

/// Whether the directory has a valid file of keys, with which topics that name no key stay in plain text.
pub(super) fn lacks_default_key(directory: &Directory) -> bool {
    EncryptionKeys::read(&directory.join(FILE)).is_ok_and(|keys| keys.default_key.is_none())
}

/// Adds the default key in a directory that is already set up for encryption. Returns the lines to print.
pub(super) fn complete(directory: &Directory, setup: &Setup, given: &Setup) -> Result<Vec<String>, InitError> {
    setup.check_unchanged(given)?;
    let command = apply_command(directory.path())?;

    let mut report = vec![add_default_key(directory)?, ADVICE.to_owned(), String::new(), "Apply the change:".to_owned()];
    report.extend(super::commands(directory.path(), vec![command]));
    Ok(report)
}

fn add_default_key(directory: &Directory) -> Result<String, InitError> {
    check(directory)?;

    let path = directory.join(FILE);
    match encryption_keys::add_default_key(&path, DEFAULT_KEY) {
        Ok(true) => Ok(format!("Added a default key for all topics to {FILE}.")),
        Ok(false) => Ok(format!("{FILE} already has a default key for all topics.")),
        Err(error) => Err(InitError::Invalid(path, error.to_string())),
    }
}

/// A truncated or mistyped file must not reach the nodes.
pub(super) fn check(directory: &Directory) -> Result<(), InitError> {
    let invalid = |(place, why)| InitError::Invalid(directory.join(FILE), format!("{place}: {why}"));
    EncryptionKeys::parse(&directory.read(FILE)?).map(drop).map_err(invalid)
}

fn host_commands() -> Vec<String> {
    vec![host::install(&format!("{FILE} {}", host::SETTINGS)), "sudo systemctl restart landline".to_owned()]
}

fn kubernetes_commands(cluster: &Cluster) -> Vec<String> {
    let (release, namespace) = (kubernetes::release(cluster), kubernetes::namespace(cluster));
    vec![
        // Unlike `apply`, it cannot replace the keys that another clone has created.
        "landline secrets print encryption | kubectl create -f -".to_owned(),
        format!(r#"helm upgrade {release} "$CHART" --namespace {namespace} -f {}"#, kubernetes::VALUES),
    ]
}

/// The text of a settings file that may have been edited, with the [`setting`].
fn with_setting(directory: &Directory, name: &str, setup: &Setup) -> Result<String, InitError> {
    let mut file = Document::read(directory, name)?;
    let current = file.value();

    // Someone has set up encryption by hand. New keys would replace theirs.
    let is_set = |value: &Value| !value.is_null() && *value != "";
    let settings = [&current[HOST_SETTING], &current[CHART_SECTION]["keysSecret"], &current["settings"]["ENCRYPTION_KEYS_FILE"]];
    if settings.into_iter().any(is_set) && !directory.has(FILE) {
        return Err(InitError::MissingSecret(directory.join(FILE)));
    }

    file.merge(&setting(setup), &[])?;
    Ok(file.text())
}
