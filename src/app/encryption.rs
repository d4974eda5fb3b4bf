//! Reads `ENCRYPTION_KEYS_FILE`, and reloads it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use super::Error;
use crate::{
    connector::{Connector, encryption::Encryption},
    model::encryption::EncryptionKeys,
    settings::{Config, keys::ENVIRONMENT_PREFIX},
    tls::Watched,
    util::text_file::reload_status::FileKind,
};

const WARNING: &str = "the file of encryption keys changed but can't be used; keeping the previous keys";

fn path(config: &Config) -> Option<&Path> {
    Some(config.encryption_keys_file.as_path()).filter(|path| !path.as_os_str().is_empty())
}

/// A missing file prevents the start. It may have named a default key, without which new topics would store plain text.
pub(super) fn load(config: &Config) -> Result<EncryptionKeys, Error> {
    let keys = path(config).map(EncryptionKeys::read).transpose();
    keys.map(Option::unwrap_or_default).map_err(|why| Error::File(format!("{ENVIRONMENT_PREFIX}ENCRYPTION_KEYS_FILE: {why}")))
}

/// Gives the node each acceptable version of the file, beginning with the current one, which may be newer than what was loaded.
pub(super) fn follow(config: &Config, connector: &Connector) {
    // A pipe can be read only once.
    let Some(path) = path(config).filter(|path| path.is_file() || !path.exists()).map(Path::to_owned) else { return };
    let watched = Watched::new([path.clone()]).unseen();

    let reloader = Arc::new(Reloader { path, encryption: connector.encryption.clone() });
    crate::util::task::spawn(watched.follow_async(FileKind::EncryptionKeys, WARNING, move || reloader.clone().reload()));
}

struct Reloader {
    path: PathBuf,
    encryption: Arc<Encryption>,
}

impl Reloader {
    async fn reload(self: Arc<Self>) -> Result<(), String> {
        let keys = EncryptionKeys::read(&self.path)?;

        let count = keys.keys.len();
        self.encryption.reload(keys).await;
        tracing::info!(keys = count, "loaded the encryption keys");
        Ok(())
    }
}
