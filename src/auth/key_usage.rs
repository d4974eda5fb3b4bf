//! When each key was last used.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Authenticator, Caller, review::Key};
use crate::connector::{Connector, ConnectorError, key_uses::KeyHold, operations::key_ledger::KeyLedger};

#[derive(Serialize, Deserialize)]
pub(crate) struct KeyUsage {
    pub keys: Vec<UsedKey>,
    /// No use after this time is missing. `None` if a running node has not reported its uses.
    pub complete_since: Option<u64>,
    pub unreachable_nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct UsedKey {
    #[serde(flatten)]
    pub key: Key,
    pub last_used: Option<u64>,
    /// The key has certainly not been used after this time.
    pub unused_since: Option<u64>,
}

impl Authenticator {
    pub(super) fn note_use(&self, caller: &Caller) {
        if let Some(id) = &caller.key_id {
            self.key_uses.note(id);
        }
    }

    /// For a stream, which uses its key without sending it again.
    pub(crate) fn hold_key(&self, caller: &Caller) -> Option<KeyHold> {
        caller.key_id.as_ref().map(|id| self.key_uses.hold(id))
    }

    /// Starts to share the uses of keys with the other nodes. Call it before the node serves.
    pub(crate) async fn share_key_uses(&self, connector: &Arc<Connector>) {
        let (broker, peers) = (connector.engine().clone(), connector.peers.clone());
        let _ = self.key_ledger.set(KeyLedger::start(broker, peers, self.key_uses.clone(), &connector.supervisor).await);
    }

    /// Call it after the last request and before the broker is closed.
    pub(crate) async fn save_key_uses(&self) {
        if let Some(ledger) = self.key_ledger.get() {
            ledger.stop().await;
        }
    }

    /// `None` if this node checks no keys.
    pub(crate) async fn key_usage(&self) -> Result<Option<KeyUsage>, ConnectorError> {
        let Some(ledger) = self.key_ledger.get() else { return Ok(None) };
        let usage = ledger.usage().await?;

        let keys = self.keys().into_iter().map(|key| {
            let last_used = usage.last_used.get(&key.id).copied();
            let unused_since = usage.complete_since.map(|since| since.max(last_used.unwrap_or(key.created)));
            UsedKey { key: key.into(), last_used, unused_since }
        });
        let keys = keys.collect();
        Ok(Some(KeyUsage { keys, complete_since: usage.complete_since, unreachable_nodes: usage.unreachable_nodes }))
    }
}
