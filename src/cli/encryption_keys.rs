//! `landline encryption-keys`: creates, rotates and destroys the keys that encrypt messages.

mod file;

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};

use self::file::KeysFile;
use super::{
    CommandError, Conclusion,
    init::{self, InitError},
    terminal,
};
use crate::{
    model::{
        encryption::{EncryptionKey, EncryptionKeys, KEY_NAME_PATTERN, KeyVersion, is_key_name},
        projects::{EVERY_PROJECT, Projects},
    },
    settings::Config,
    util::text_file::path::shown,
};

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Verb {
    /// Add a key to ENCRYPTION_KEYS_FILE, which is created if necessary
    Create(Create),
    /// Add a version to a key; new messages use it once every node has it
    Rotate {
        /// The key's full name
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// With --yes, destroy a version of a key, which erases the messages that it encrypted
    Destroy {
        /// The key's full name
        #[arg(value_parser = parse_name)]
        name: String,

        /// The version's number
        #[arg(long, value_name = "NUMBER")]
        version: u32,

        /// Confirm that the messages are erased for good
        #[arg(long)]
        yes: bool,
    },
    /// List the keys and their versions, without their secrets
    List,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Create {
    /// The name that topics have in kms_key_name: projects/PROJECT/locations/LOCATION/keyRings/RING/cryptoKeys/KEY
    #[arg(value_parser = parse_name)]
    name: String,

    /// A project whose topics may use the key, or * for all; may be repeated. By default, the project in the key's name
    #[arg(long, value_name = "ID", value_delimiter = ',', value_parser = parse_project)]
    project: Vec<String>,

    /// Use the key for all topics that name no key, in every project
    #[arg(long, conflicts_with = "project")]
    default: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum EncryptionKeysError {
    #[error(
        "ENCRYPTION_KEYS_FILE is not set; pass the node's settings file with --config, or add --set ENCRYPTION_KEYS_FILE=FILE"
    )]
    NoFile,
    #[error("{}: {}", shown(.0), .1)]
    File(PathBuf, #[source] io::Error),
    /// The text names the file.
    #[error("{0}")]
    Unreadable(String),
    #[error("nothing was changed, because no node could read the resulting file, as happens if a key's name is too long: {0}")]
    WouldBeUnreadable(String),
    #[error(
        "{} is a copy, and the next one would overwrite the change; run this command in the directory of `landline init`, without \
         ENCRYPTION_KEYS_FILE. If that directory is no longer used, remove the file's first line",
        .0.display()
    )]
    Copy(PathBuf),
    #[error(transparent)]
    Directory(#[from] InitError),
    #[error("the file has no key {0}; `landline encryption-keys list` shows its keys")]
    UnknownKey(String),
    #[error("{0} has no version {1}; `landline encryption-keys list` shows its versions")]
    UnknownVersion(String, u32),
    #[error("{0} exists for other projects, so nothing was changed; edit its `projects` in the file")]
    OtherProjects(String),
    #[error("{0} has the highest possible version number; create another key")]
    LastVersion(String),
    #[error("version {1} of {0} encrypts new messages; rotate the key first, and wait until every node has the new version")]
    NewestVersion(String, u32),
}

pub(super) fn run(verb: &Verb, config: &Config) -> Result<Conclusion, CommandError> {
    let (conclusion, report) = carry_out(verb, config).map_err(CommandError::EncryptionKeys)?;
    terminal::print(&report)?;
    Ok(conclusion)
}

fn carry_out(verb: &Verb, config: &Config) -> Result<(Conclusion, Vec<String>), EncryptionKeysError> {
    let (path, apply) = locate(config)?;
    let file = KeysFile::new(&path)?;

    let (is_changed, line) = match verb {
        Verb::List => return Ok((Conclusion::Success, list(&file.read()?))),
        Verb::Destroy { name, version, yes: false } => {
            let mut keys = file.read()?;
            let before = keys.clone();
            let line = destroy(&mut keys, name, *version)?;
            if keys != before {
                return Ok((Conclusion::Unconfirmed, warning(&keys, name, *version)));
            }
            (false, line)
        }
        Verb::Destroy { name, version, yes: true } => file.change(|keys| destroy(keys, name, *version))?,
        Verb::Rotate { name } => file.change(|keys| rotate(keys, name))?,
        Verb::Create(Create { name, project, default }) => file.create_or_change(|keys| create(keys, name, project, *default))?,
    };

    let mut report = vec![line];
    if is_changed {
        report.push(match verb {
            Verb::Destroy { .. } => {
                format!("Replace every copy of {}, because an earlier one still has the version.", path.display())
            }
            _ => format!("Back up {} now, apart from the archives. If it is lost, so are the messages.", path.display()),
        });
        report.extend(apply);
    }
    Ok((Conclusion::Success, report))
}

/// Gives an existing file a default key with this name, unless it has one. Returns whether the file has changed.
pub(super) fn add_default_key(path: &Path, name: &str) -> Result<bool, EncryptionKeysError> {
    let add = |keys: &mut EncryptionKeys| match keys.default_key {
        Some(_) => Ok(()),
        None => create(keys, name, &[], true).map(drop),
    };
    KeysFile::new(path)?.change(add).map(|(is_changed, ())| is_changed)
}

/// Returns the file, and the lines that say how a change reaches the nodes.
fn locate(config: &Config) -> Result<(PathBuf, Vec<String>), EncryptionKeysError> {
    if !config.encryption_keys_file.as_os_str().is_empty() {
        return Ok((
            config.encryption_keys_file.clone(),
            vec!["Give every node this file. The nodes need no restart.".to_owned()],
        ));
    }
    if !init::is_directory(Path::new(".")) {
        return Err(EncryptionKeysError::NoFile);
    }

    let command = init::encryption::apply_command(Path::new("."))?;
    Ok((init::encryption::FILE.into(), vec!["Apply the change. The nodes need no restart:".to_owned(), format!("  {command}")]))
}

fn create(file: &mut EncryptionKeys, name: &str, projects: &[String], is_default: bool) -> Result<String, EncryptionKeysError> {
    let projects = Projects(match projects {
        [] if is_default => [EVERY_PROJECT.to_owned()].into(),
        [] => name.split('/').skip(1).take(1).map(str::to_owned).collect(),
        listed => listed.iter().cloned().collect(),
    });

    let mut line = match file.keys.get(name) {
        Some(key) if key.projects != projects => return Err(EncryptionKeysError::OtherProjects(name.to_owned())),
        Some(_) => format!("{name} already exists."),
        None => {
            let line = format!("Created {name} for {}.", describe(&projects));
            file.keys.insert(name.to_owned(), EncryptionKey { versions: vec![KeyVersion::generate(1)], projects });
            line
        }
    };

    if is_default {
        file.default_key = Some(name.to_owned());
        file.allows_plain_text = false;
        line += " It is the default key.";
    }
    Ok(line)
}

fn rotate(file: &mut EncryptionKeys, name: &str) -> Result<String, EncryptionKeysError> {
    let versions = versions(file, name)?;
    let number = versions.last().and_then(|newest| newest.number.checked_add(1));
    let number = number.ok_or_else(|| EncryptionKeysError::LastVersion(name.to_owned()))?;

    versions.push(KeyVersion::generate(number));
    Ok(format!("Added version {number} to {name}."))
}

fn destroy(file: &mut EncryptionKeys, name: &str, number: u32) -> Result<String, EncryptionKeysError> {
    let versions = versions(file, name)?;
    let is_newest = versions.last().is_some_and(|newest| newest.number == number);

    match versions.iter_mut().find(|version| version.number == number) {
        None => Err(EncryptionKeysError::UnknownVersion(name.to_owned(), number)),
        Some(KeyVersion { secret: None, .. }) => Ok(format!("Version {number} of {name} is already destroyed.")),
        Some(_) if is_newest => Err(EncryptionKeysError::NewestVersion(name.to_owned(), number)),
        Some(version) => {
            version.secret = None;
            Ok(format!("Destroyed version {number} of {name}."))
        }
    }
}

fn warning(file: &EncryptionKeys, name: &str, number: u32) -> Vec<String> {
    let mut lines = vec![
        format!("This would destroy version {number} of {name}."),
        "Every message that it encrypted would be erased, in backlogs and in backups. That cannot be undone.".to_owned(),
    ];
    if file.default_key.as_deref() == Some(name) {
        lines.push("This is the default key, so that includes the records in AUDIT_TOPIC, unless it has its own key.".to_owned());
    }
    lines.push("Nothing was changed. To destroy the version, add --yes.".to_owned());
    lines
}

fn versions<'f>(file: &'f mut EncryptionKeys, name: &str) -> Result<&'f mut Vec<KeyVersion>, EncryptionKeysError> {
    file.keys.get_mut(name).map(|key| &mut key.versions).ok_or_else(|| EncryptionKeysError::UnknownKey(name.to_owned()))
}

fn list(file: &EncryptionKeys) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, key) in &file.keys {
        let default = if file.default_key.as_ref() == Some(name) { ", the default key" } else { "" };
        lines.push(format!("{name} for {}{default}", describe(&key.projects)));

        for KeyVersion { number, id, secret } in &key.versions {
            let state = if secret.is_some() { "enabled" } else { "destroyed" };
            lines.push(format!("  version {number}  {}  {state}", hex::encode(id)));
        }
    }
    lines
}

fn describe(projects: &Projects) -> String {
    match projects.0.len() {
        _ if projects.allows_all() => "every project".to_owned(),
        0 => "no project".to_owned(),
        _ => Vec::from_iter(projects.0.iter().map(String::as_str)).join(", "),
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    let has_project = text.split('/').nth(1).is_some_and(|project| project != EVERY_PROJECT && Projects::is_item(project));
    let is_valid = is_key_name(text) && has_project && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| text.to_owned()).ok_or_else(|| format!("must have the form {KEY_NAME_PATTERN}"))
}

fn parse_project(text: &str) -> Result<String, &'static str> {
    Projects::is_item(text).then(|| text.to_owned()).ok_or("must be a project ID, or * for every project")
}
