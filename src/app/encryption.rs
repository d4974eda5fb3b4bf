//! Reads `ENCRYPTION_KEYS_FILE`, and reloads it.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Error;
use crate::{
    broker::{Engine, Kind, engine::pages::Pages},
    connector::{Connector, encryption::Encryption, record, resources::topics::StoredTopic},
    model::encryption::{EncryptionKeys, KeyId},
    recovery::{self, key_holders::first_key_holder},
    settings::{Config, keys::ENVIRONMENT_PREFIX},
    util::text_file::{reload_status::FileKind, watched::Watched},
};

const WARNING: &str = "the file of encryption keys changed but can't be used; keeping the previous keys";
/// A rejected file is tried again every few seconds, and a search can read the whole broker. The next search waits this many
/// times as long as the last one took.
const REST_PER_SEARCH: u32 = 20;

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

    let reloader = Arc::new(Reloader {
        path,
        broker: connector.engine().clone(),
        encryption: connector.encryption().clone(),
        rejected: Mutex::default(),
    });
    crate::util::task::spawn(watched.follow_async(FileKind::EncryptionKeys, WARNING, move || reloader.clone().reload()));
}

struct Reloader {
    path: PathBuf,
    broker: Arc<dyn Engine>,
    encryption: Arc<Encryption>,
    rejected: Mutex<Option<Rejection>>,
}

#[derive(Clone)]
struct Rejection {
    keys: EncryptionKeys,
    error: String,
    until: Instant,
}

impl Reloader {
    async fn reload(self: Arc<Self>) -> Result<(), String> {
        let keys = EncryptionKeys::read(&self.path)?;
        self.check(&keys).await?;

        let count = keys.keys.len();
        self.encryption.reload(keys).await;
        tracing::info!(keys = count, "loaded the encryption keys");
        Ok(())
    }

    /// Fails if the file drops a version that is still needed, because this node may have the last copy of it.
    async fn check(&self, keys: &EncryptionKeys) -> Result<(), String> {
        let dropped = self.encryption.dropped_by(keys);
        if dropped.is_empty() {
            return Ok(());
        }

        let began = Instant::now();
        let earlier = self.rejected.lock().clone();
        if let Some(rejection) = earlier.filter(|rejection| rejection.keys == *keys && began < rejection.until) {
            return Err(rejection.error);
        }

        let path = self.path.display();
        let found = self.find_need(&dropped.keys().copied().collect()).await;
        let found = found.map_err(|error| {
            format!("{path}: the file drops a version, and the broker cannot tell whether it is needed: {error}")
        })?;
        let Some((id, resource)) = found else { return Ok(()) };

        let error = format!(
            "{path}: the file lacks {}, with the ID {}, which {resource} needs; install a copy that has that version",
            dropped[&id],
            hex::encode(id)
        );
        let until = Instant::now() + began.elapsed() * REST_PER_SEARCH;
        *self.rejected.lock() = Some(Rejection { keys: keys.clone(), error: error.clone(), until });
        Err(error)
    }

    /// Topics come first. If none encrypts with a version, no message of it arrives during the search.
    async fn find_need(&self, ids: &BTreeSet<KeyId>) -> Result<Option<(KeyId, String)>, recovery::Error> {
        let mut topics = Pages::new(self.broker.as_ref(), Kind::Topic, "projects/");
        while let Some(found) = topics.next_record().await? {
            let stored: StoredTopic = record::decode(&found)?;
            if let Some(id) = self.encryption.version_for(stored.key()).filter(|id| ids.contains(id)) {
                return Ok(Some((id, found.name)));
            }
        }

        first_key_holder(self.broker.as_ref(), ids).await
    }
}
