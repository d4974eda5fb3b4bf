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

/// Fails unless the nodes would read the file. The values that earlier releases wrote leave the secret to the chart.
pub(super) fn check_used(directory: &Directory, setup: &Setup) -> Result<(), InitError> {
    let Platform::Kubernetes(cluster) = &setup.platform else { return Ok(()) };
    let name = Secret::Signing.object(cluster);
    if directory.read(VALUES)?.contains(&name) { Ok(()) } else { Err(InitError::NoSigningSecret(name)) }
}
