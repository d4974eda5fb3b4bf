//! Reads `ENCRYPTION_KEYS_FILE`, and reloads it.

use std::path::Path;

use super::Error;
use crate::{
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

/// Passes each valid version of the file to `apply`, beginning with the current one, which may be newer than what was loaded.
pub(super) fn follow(config: &Config, apply: impl Fn(EncryptionKeys) + Send + 'static) {
    // A pipe can be read only once.
    let Some(path) = path(config).filter(|path| path.is_file() || !path.exists()).map(Path::to_owned) else { return };
    let watched = Watched::new([path.clone()]).unseen();

    let reload = move || {
        let keys = EncryptionKeys::read(&path)?;
        let count = keys.keys.len();
        apply(keys);
        tracing::info!(keys = count, "loaded the encryption keys");
        Ok(())
    };
    crate::util::task::spawn(watched.follow(FileKind::EncryptionKeys, WARNING, reload));
}
