//! The signing secret. A host's settings need no line for it, because a node finds it beside `keys.json`.

use super::{
    InitError,
    arguments::Secret,
    directory::{Directory, NewFile},
    kubernetes::VALUES,
    setup::{Platform, Setup},
};
pub(super) use crate::settings::keys::SIGNING_SECRET_NAME as FILE;

pub(super) fn file() -> NewFile {
    NewFile::secret(FILE, "keeps a backup from being used to create tokens", hex::encode(rand::random::<[u8; 32]>()) + "\n")
}

/// Keeps the current secret as the second line, so that the nodes can still decrypt the push keys that endpoints have cached.
pub(super) fn rotate(directory: &Directory) -> Result<(), InitError> {
    let current = if directory.has(FILE) { directory.read(FILE)? } else { String::new() };
    let mut next = file();
    if let Some(line) = current.trim().lines().next() {
        next.content.push_str(line);
        next.content.push('\n');
    }
    directory.replace(&next)
}

/// Fails unless the nodes would read the file. The values that earlier releases wrote leave the secret to the chart.
pub(super) fn check_used(directory: &Directory, setup: &Setup) -> Result<(), InitError> {
    let Platform::Kubernetes(cluster) = &setup.platform else { return Ok(()) };
    let name = Secret::Signing.object(cluster);
    if directory.read(VALUES)?.contains(&name) { Ok(()) } else { Err(InitError::NoSigningSecret) }
}
