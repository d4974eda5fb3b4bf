//! When each key was last used, and which nodes accept it.

use std::{collections::HashMap, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Authenticator, Caller, review::Key};
use crate::connector::{Connector, ConnectorError, key_uses::KeyInUse, operations::key_ledger::KeyLedger};

#[derive(Serialize, Deserialize)]
pub(crate) struct KeyUsage {
    pub keys: Vec<UsedKey>,
    /// No use after this time is missing. `None` if a running node has not reported its uses.
    pub complete_since: Option<u64>,
    pub unreachable_nodes: Vec<String>,
    /// The nodes that did not say which keys they accept.
    #[serde(default)]
    pub unchecked_nodes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct UsedKey {
    #[serde(flatten)]
    pub key: Key,
    pub last_used: Option<u64>,
    /// The key has certainly not been used after this time.
    pub unused_since: Option<u64>,
    /// The nodes that have the key, if another node lacks it.
    #[serde(default)]
    pub only_on_nodes: Vec<String>,
}

impl Authenticator {
    pub(super) fn note_use(&self, caller: &Caller) {
        if let Some(id) = &caller.key_id {
            self.key_uses.note(id);
        }
    }

    /// For a stream, which uses its key without sending it again.
    pub(crate) fn use_key(&self, caller: &Caller) -> Option<KeyInUse> {
        caller.key_id.as_ref().map(|id| self.key_uses.begin(id))
    }

    /// Starts to share the uses of keys with the other nodes. Call it before the node serves.
    pub(crate) async fn share_key_uses(self: &Arc<Self>, connector: &Arc<Connector>) {
        let (broker, peers) = (connector.engine().clone(), connector.peers.clone());
        let ledger = KeyLedger::start(broker, peers, self.key_uses.clone(), &connector.supervisor).await;

        let own = Arc::downgrade(self);
        ledger.share_accepted_keys(move || json!(own.upgrade().map(|own| Vec::from_iter(own.keys().into_iter().map(Key::from)))));
        let _ = self.key_ledger.set(ledger);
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
        let (usage, accepted) = tokio::try_join!(ledger.usage(), ledger.accepted_keys::<Key>())?;

        let node_count = accepted.by_node.len();
        let keys = with_their_nodes(accepted.by_node).into_iter().map(|(key, nodes)| {
            let last_used = usage.last_used.get(&key.id).copied();
            let unused_since = usage.complete_since.map(|since| since.max(last_used.unwrap_or(key.created)));
            let only_on_nodes = if nodes.len() < node_count { nodes } else { Vec::new() };
            UsedKey { key, last_used, unused_since, only_on_nodes }
        });

        Ok(Some(KeyUsage {
            keys: keys.collect(),
            complete_since: usage.complete_since,
            unreachable_nodes: usage.unreachable_nodes,
            unchecked_nodes: accepted.unknown_nodes,
        }))
    }
}

/// Every key of any node, in the order of the files.
fn with_their_nodes(by_node: Vec<(String, Vec<Key>)>) -> Vec<(Key, Vec<String>)> {
    let mut all: Vec<(Key, Vec<String>)> = Vec::new();
    let mut positions = HashMap::new();

    for (node, keys) in by_node {
        for key in keys {
            let at = *positions.entry(key.id.clone()).or_insert(all.len());
            if at == all.len() {
                all.push((key, Vec::new()));
            }
            all[at].1.push(node.clone());
        }
    }
    all
}
