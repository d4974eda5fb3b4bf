//! Encrypts the data of messages before a broker gets them, and decrypts it for their readers.
//!
//! A stored message names the key version that encrypted it, so it can be moved to any topic, archive or broker without a key.
//! A topic's settings decide only what happens to plain text. `docs/contributing/internals.md` describes the whole path.

mod agreement;
mod cipher;
mod current;
mod history;
mod keys;
mod topic;
mod waits;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use self::{
    agreement::Progress,
    keys::{Keys, View},
    waits::Waits,
};
pub(in crate::connector) use self::{
    cipher::{Decryptor, Encryptor},
    topic::Choice,
};
pub(crate) use self::{
    cipher::{KeyLabel, key_id_of, key_of},
    current::CurrentVersion,
    topic::{KeyHistory, TopicKey, accepting_unknown_keys},
};
use super::{ConnectorError, cluster::membership::Membership, supervisor::Supervisor};
use crate::{
    broker::Engine,
    model::{
        EncodedMessage,
        encryption::{EncryptionKeys, KeyId},
    },
};

/// Replaces an error's text that could quote the data of an encrypted message.
pub(crate) const WITHHELD: &str = "the error is withheld, because it could quote an encrypted message";

/// What a node can do with a topic's key. Each variant has the name of that key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KeyState {
    Plain,
    Encrypted(String),
    /// Publishes fail, because this node has no version that the topic's project may use.
    Missing(String),
    /// Another running node lacks the key. Publishes fail if the topic or the installation has encrypted before.
    Unshared(String),
    /// An earlier release accepted the name, and it has no effect until its key is added.
    Ignored(String),
}

/// A publish or a delivery that lacked a key on this node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Wait {
    /// The full name of the topic or subscription.
    pub resource: String,
    pub key: String,
    /// `None` for a publish, which can use any version.
    pub version: Option<u32>,
}

/// What has happened on this node since its start.
#[derive(Default)]
pub(crate) struct Counters {
    /// Messages that have left a backlog because their version was destroyed.
    pub erased_messages: AtomicU64,
    /// A message counts each time that it cannot be decrypted for a delivery.
    pub deferred_messages: AtomicU64,
    pub rejected_publishes: AtomicU64,
}

pub(crate) struct Encryption {
    broker: Arc<dyn Engine>,
    membership: Arc<Membership>,
    is_emulator: bool,
    view: watch::Sender<View>,
    /// This node has keys, or the installation has a default key. Publishers need not read the view otherwise.
    is_configured: AtomicBool,
    keys_changed: Notify,
    progress: Progress,
    waits: Waits,
    pub counters: Counters,
}

impl Encryption {
    /// Tells the other nodes which keys this one has. That must precede its first heartbeat, or they would take it for a node
    /// without keys.
    pub(super) async fn open(
        broker: &Arc<dyn Engine>,
        supervisor: &Supervisor,
        keys: EncryptionKeys,
        is_emulator: bool,
    ) -> Result<Arc<Self>, ConnectorError> {
        let encryption = Arc::new(Self {
            broker: broker.clone(),
            membership: supervisor.membership.clone(),
            is_emulator,
            view: watch::Sender::default(),
            is_configured: AtomicBool::new(false),
            keys_changed: Notify::new(),
            progress: Progress::default(),
            waits: Waits::default(),
            counters: Counters::default(),
        });
        encryption.set_keys(keys);
        encryption.follow_other_nodes(supervisor).await?;
        Ok(encryption)
    }

    /// Replaces the keys after their file has changed, and records what the file adds to the installation's history.
    pub async fn reload(&self, file: EncryptionKeys) {
        if self.view.borrow().keys.file == file {
            return;
        }

        self.set_keys(file);
        if let Err(error) = self.refresh(Duration::ZERO).await {
            tracing::debug!(%error, "cannot record the new encryption keys yet");
        }
    }

    pub(in crate::connector) fn set_keys(&self, file: EncryptionKeys) {
        if self.view.borrow().keys.file != file {
            let keys = Arc::new(Keys::new(file));
            self.update_view(|view| view.keys = keys);
            self.keys_changed.notify_one();
        }
    }

    /// The versions that this node has, and that a file leaves out although nobody has destroyed them.
    pub fn dropped_by(&self, file: &EncryptionKeys) -> BTreeMap<KeyId, KeyLabel> {
        let listed: BTreeSet<KeyId> = file.keys.values().flat_map(|key| &key.versions).map(|version| version.id).collect();
        let view = self.view();
        let dropped = view.keys.held.iter().filter(|(id, _)| !listed.contains(*id) && !view.is_destroyed(id));
        dropped.map(|(id, version)| (*id, version.label.clone())).collect()
    }

    fn view(&self) -> View {
        self.view.borrow().clone()
    }

    fn update_view(&self, update: impl FnOnce(&mut View)) {
        self.view.send_modify(|view| {
            update(view);
            view.differs_since = (!view.differences().is_empty()).then(|| view.differs_since.unwrap_or_else(Instant::now));
            self.is_configured.store(view.keys.has_any() || view.default_key().is_some(), Relaxed);
        });
    }

    pub(in crate::connector) fn is_configured(&self) -> bool {
        self.is_configured.load(Relaxed)
    }

    /// For how long this node's file has differed from another running node's, and how. `None` if it does not.
    pub fn differences(&self) -> Option<(Duration, Vec<String>)> {
        let view = self.view();
        view.differs_since.map(|since| (since.elapsed(), view.differences()))
    }

    /// Whether the broker may hold encrypted messages.
    pub(in crate::connector) fn has_begun(&self) -> bool {
        self.view.borrow().agreement.excludes_older_releases
    }

    /// Whether the version was destroyed here, and no running node still has its secret.
    pub fn is_erased(&self, id: KeyId) -> bool {
        self.view.borrow().is_erased(id)
    }

    /// Resolves once this node knows of a destroyed version.
    pub(in crate::connector) async fn any_destroyed(&self) {
        let _ = self.view.subscribe().wait_for(|view| !view.keys.destroyed.is_empty()).await;
    }

    pub(in crate::connector) fn decryptor(&self) -> Decryptor {
        Decryptor::new(self.view.borrow().keys.clone())
    }

    /// The message in plain text. If this node cannot decrypt it, it stays encrypted and so has no data.
    pub(in crate::connector) fn readable(&self, message: EncodedMessage) -> EncodedMessage {
        if !message.is_encrypted() {
            return message;
        }
        let decrypted = self.decryptor().decrypt(message.wire());
        decrypted.and_then(|wire| EncodedMessage::scan_system(wire).ok()).unwrap_or(message)
    }

    /// Encrypts a message that was made from `original` with the same version, so that destroying that version erases both.
    pub(in crate::connector) fn encrypt_like(
        &self,
        original: &EncodedMessage,
        message: &EncodedMessage,
    ) -> Result<EncodedMessage, ConnectorError> {
        let Some(label) = key_of(original.wire()) else { return Ok(message.clone()) };
        let view = self.view();
        let version = view.keys.held.get(&label.id).ok_or_else(|| ConnectorError::Key(format!("This node lacks {label}.")))?;
        Encryptor::new(version)?.encrypt(message)
    }

    /// Encrypts a text that goes to the other nodes through the broker. `None` if this node has no key.
    pub(in crate::connector) fn conceal(&self, text: &str) -> Result<Option<String>, ConnectorError> {
        let view = self.view();
        let Some(version) = view.keys.held.values().max_by_key(|version| view.is_on_every_node(version.label.id)) else {
            return Ok(None);
        };

        let encrypted = Encryptor::new(version)?.encrypt(&EncodedMessage::encode(text.as_bytes(), [], ""))?;
        Ok(Some(STANDARD.encode(encrypted.wire())))
    }

    /// The text that another node has [concealed](Self::conceal), if this node has the key.
    pub(in crate::connector) fn reveal(&self, concealed: &str) -> Option<String> {
        let wire = self.decryptor().decrypt(&STANDARD.decode(concealed).ok()?)?;
        String::from_utf8(EncodedMessage::scan_system(wire).ok()?.data().to_vec()).ok()
    }
}
