//! `landline encryption-keys`: creates, rotates and destroys the keys that encrypt messages.

mod file;
mod findings;
mod installation;

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};

use self::{file::KeysFile, installation::Installation};
use super::{
    CommandError, Conclusion,
    admin_client::{AdminError, AdminOptions},
    init::{self, InitError},
    terminal,
};
use crate::{
    model::{
        encryption::{EncryptionKey, EncryptionKeys, KEY_NAME_PATTERN, KeyId, KeyVersion, is_key_name},
        projects::{EVERY_PROJECT, Projects},
        text::count,
    },
    recovery::key_holders::HolderKind,
    settings::Config,
    util::text_file::path::shown,
};

const UNCHECKED: &str =
    "No node was asked. Unacknowledged messages and the records in AUDIT_TOPIC are erased too, if they need the version.";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Verb {
    /// Add a key to ENCRYPTION_KEYS_FILE, which is created if necessary
    Create(Create),
    /// Add a version to a key; new messages use it once every node has it
    Rotate {
        /// The key's full name
        #[arg(value_parser = parse_name)]
        name: String,

        #[command(flatten)]
        nodes: Nodes,
    },
    /// Show what needs a version of a key; with --yes, destroy it, which erases the messages that it encrypted
    Destroy(Destroy),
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

    #[command(flatten)]
    nodes: Nodes,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Destroy {
    /// The key's full name
    #[arg(value_parser = parse_name)]
    name: String,

    /// The version's number
    #[arg(long, value_name = "NUMBER")]
    version: u32,

    /// Confirm that the messages are erased for good
    #[arg(long)]
    yes: bool,

    /// Destroy the version even if unacknowledged messages need it
    #[arg(long)]
    erase_unacknowledged: bool,

    #[command(flatten)]
    nodes: Nodes,
}

// How to reach the installation. A doc comment here would replace the help text of the commands.
#[derive(Debug, Clone, Args)]
pub(crate) struct Nodes {
    /// Change the file without asking the nodes, and so without any check of what they use or store
    #[arg(long)]
    offline: bool,

    #[command(flatten)]
    admin: AdminOptions,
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
    #[error(
        "nothing was changed, because the nodes could not be asked what needs the version: {0}. Name a running node with --admin. \
         If none can run, add --offline"
    )]
    NotAsked(#[source] AdminError),
    #[error(
        "nothing was changed, because node {0} encrypts with {1}, which this file lacks. Use the latest copy of this \
         installation's file. To change this one regardless, add --offline"
    )]
    NotLatest(String, String),
    #[error(
        "nothing was changed, because these nodes did not reply, and may still encrypt with the version: {0}. A node must run this \
         release. If it has failed for good, run `landline diagnose`, which reports it once, and try again"
    )]
    Unreachable(String),
    #[error("nothing was changed, because a node is starting or stopping; try again")]
    NodeInTransition,
    #[error(
        "nothing was changed, because these nodes do not encrypt with a later version than {0} yet: {1}. Give every node the \
         rotated file. If a container mounts only that file, restart the container"
    )]
    NotRotated(u32, String),
    #[error(
        "the file was not changed, because the version is needed by {}. Wait until they are processed, or add --erase-unacknowledged",
        count(*.0, "unacknowledged message")
    )]
    Unacknowledged(u64),
    #[error("the version was not destroyed, because the broker could not record that no node may encrypt with it: {0}")]
    NotRetired(#[source] AdminError),
    #[error("the version was not destroyed, because the audit records could not be encrypted again: {0}")]
    AuditLog(#[source] AdminError),
    #[error("the version was not destroyed, because the file changed while the nodes were asked; try again")]
    ChangedMeanwhile,
}

pub(super) fn run(verb: &Verb, config: &Config) -> Result<Conclusion, CommandError> {
    let (path, apply) = locate(config)?;
    let file = KeysFile::new(&path)?;

    let is_new = !file.exists()?;
    let (is_changed, line) = match verb {
        Verb::List => {
            terminal::print(&list(&file.read()?))?;
            return Ok(Conclusion::Success);
        }
        Verb::Create(Create { name, project, default, nodes }) => {
            let keys = if is_new { EncryptionKeys::default() } else { file.read()? };
            check_copy(&keys, name, nodes, config)?;
            file.create_or_change(|keys| create(keys, name, project, *default))?
        }
        Verb::Rotate { name, nodes } => {
            check_copy(&file.read()?, name, nodes, config)?;
            file.change(|keys| rotate(keys, name))?
        }
        Verb::Destroy(arguments) => match destroy_if_allowed(&file, arguments, config)? {
            Some(outcome) => outcome,
            None => return Ok(Conclusion::Unconfirmed),
        },
    };

    let mut report = vec![line];
    if is_new {
        let path = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
        report.push(format!(
            "{} is a new file. If the nodes already have keys, delete it, and run this command on their file.",
            path.display()
        ));
    }
    if is_changed {
        report.push(match verb {
            Verb::Destroy(_) => {
                format!("Replace every copy of {}, because an earlier one still has the version.", path.display())
            }
            _ => format!("Back up {} now, apart from the archives. If it is lost, so are the messages.", path.display()),
        });
        report.extend(apply);
    }
    terminal::print(&report)?;
    Ok(Conclusion::Success)
}

/// Compares the file with the nodes, if the command names any. A key must often exist before a node runs, and adding one erases
/// nothing, so the command continues if they cannot be asked.
fn check_copy(keys: &EncryptionKeys, name: &str, nodes: &Nodes, config: &Config) -> Result<(), CommandError> {
    if nodes.offline || nodes.admin.endpoint.explicit().is_none() {
        return Ok(());
    }

    let asked = Installation::at(&nodes.admin, config)
        .map_err(|error| error.to_string())
        .and_then(|installation| installation.nodes().map_err(|error| error.to_string()));
    match asked {
        Ok(found) => {
            findings::require_latest(keys, &found)?;
            terminal::print(&findings::describe_nodes(&found, name))?;
        }
        Err(error) => eprintln!("landline: warning: the file was not compared with the nodes: {}", terminal::printable(&error)),
    }
    Ok(())
}

/// Prints what the installation reports. Returns whether the file has changed and a line about that, or `None` after a preview.
fn destroy_if_allowed(file: &KeysFile, arguments: &Destroy, config: &Config) -> Result<Option<(bool, String)>, CommandError> {
    let (name, number) = (arguments.name.as_str(), arguments.version);
    let before = file.read()?;
    let mut after = before.clone();
    let (id, line) = destroy(&mut after, name, number)?;
    if after == before {
        return Ok(Some((false, line)));
    }

    let installation = if arguments.nodes.offline { None } else { Some(Installation::at(&arguments.nodes.admin, config)?) };
    let holders = match &installation {
        Some(installation) => {
            // The nodes come first. Once none encrypts with the version, the count can only fall.
            let nodes = installation.nodes().map_err(EncryptionKeysError::NotAsked)?;
            findings::require_latest(&before, &nodes)?;
            terminal::print(&findings::describe_nodes(&nodes, name))?;
            findings::require_rotated(&nodes, name, number)?;
            if arguments.yes {
                // A stopped node was not asked, and may return with a file from before the rotation.
                installation.retire(id).map_err(EncryptionKeysError::NotRetired)?;
            }

            let holders = installation.holders(id).map_err(EncryptionKeysError::NotAsked)?;
            terminal::print(&findings::describe_holders(&holders, number))?;
            holders
        }
        None => {
            terminal::print(&[UNCHECKED.to_owned()])?;
            Vec::new()
        }
    };

    let unacknowledged = findings::total(&holders, HolderKind::Unacknowledged);
    if !arguments.yes {
        let flags = if unacknowledged > 0 { "--yes and --erase-unacknowledged" } else { "--yes" };
        terminal::print(&[
            format!("This would destroy version {number} of {name}."),
            "Every message that it encrypted would be erased, also in backups. That cannot be undone.".to_owned(),
            format!("Nothing was changed. To destroy the version, add {flags}."),
        ])?;
        return Ok(None);
    }
    if unacknowledged > 0 && !arguments.erase_unacknowledged {
        return Err(EncryptionKeysError::Unacknowledged(unacknowledged).into());
    }

    if let Some(installation) = installation.filter(|_| findings::total(&holders, HolderKind::AuditLog) > 0) {
        let records = installation.reencrypt_audit_log(id).map_err(EncryptionKeysError::AuditLog)?;
        terminal::print(&[format!("Encrypted {} again.", count(records, "audit record"))])?;
    }

    let replace = |keys: &mut EncryptionKeys| {
        if *keys != before {
            return Err(EncryptionKeysError::ChangedMeanwhile);
        }
        *keys = after;
        Ok(line)
    };
    Ok(Some(file.change(replace)?))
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
            vec![
                "Give every node this file. A node needs no restart, unless it is in a container that mounts only the file."
                    .to_owned(),
            ],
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
    Ok(format!("Added version {number} to {name}. New messages use it only once every node has it."))
}

/// Also returns the version's ID.
fn destroy(file: &mut EncryptionKeys, name: &str, number: u32) -> Result<(KeyId, String), EncryptionKeysError> {
    let versions = versions(file, name)?;
    let is_newest = versions.last().is_some_and(|newest| newest.number == number);

    match versions.iter_mut().find(|version| version.number == number) {
        None => Err(EncryptionKeysError::UnknownVersion(name.to_owned(), number)),
        Some(KeyVersion { id, secret: None, .. }) => Ok((*id, format!("Version {number} of {name} is already destroyed."))),
        Some(_) if is_newest => Err(EncryptionKeysError::NewestVersion(name.to_owned(), number)),
        Some(version) => {
            version.secret = None;
            Ok((version.id, format!("Destroyed version {number} of {name}.")))
        }
    }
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
    if file.allows_plain_text {
        lines.push("Default key: none".into());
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
