//! This node's keys and what it knows of the other nodes', and which versions may be used as a result.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    cipher::{KeyLabel, Version},
    history::History,
};
use crate::{
    connector::cluster::liveness::Instance,
    model::encryption::{EncryptionKeys, KeyId},
};

#[derive(Default)]
pub(super) struct Keys {
    pub file: EncryptionKeys,
    pub held: BTreeMap<KeyId, Arc<Version>>,
    pub destroyed: BTreeSet<KeyId>,
}

impl Keys {
    pub fn new(file: EncryptionKeys) -> Self {
        let mut keys = Self::default();
        for (name, key) in &file.keys {
            for version in &key.versions {
                let Some(secret) = &version.secret else {
                    keys.destroyed.insert(version.id);
                    continue;
                };
                let label = KeyLabel { name: name.clone(), version: version.number, id: version.id };
                keys.held.insert(version.id, Arc::new(Version::new(label, secret)));
            }
        }
        Self { file, ..keys }
    }

    pub fn has_any(&self) -> bool {
        !self.file.keys.is_empty()
    }

    pub fn allows(&self, name: &str, project: &str) -> bool {
        self.file.keys.get(name).is_some_and(|key| key.allows(project))
    }

    /// Newest first.
    fn ids_of<'a>(&'a self, name: &str) -> impl Iterator<Item = KeyId> + use<'a> {
        self.file.keys.get(name).into_iter().flat_map(|key| key.versions.iter().rev()).map(|version| version.id)
    }

    pub fn holdings(&self) -> Holdings {
        Holdings {
            held: self.held.keys().copied().collect(),
            destroyed: self.destroyed.clone(),
            default_key: self.file.default_key.clone(),
            default_versions: self.file.default_key.iter().flat_map(|name| self.ids_of(name)).collect(),
        }
    }
}

/// What a node tells the others about its keys. A node that tells nothing has none.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Holdings {
    held: BTreeSet<KeyId>,
    destroyed: BTreeSet<KeyId>,
    default_key: Option<String>,
    default_versions: BTreeSet<KeyId>,
}

/// What the nodes have recorded about versions.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// Every node had these at some time. They stay in use if a node joins without them.
    pub in_use: BTreeSet<KeyId>,
    /// The messages of these destroyed versions have been removed from all backlogs.
    pub swept: BTreeSet<KeyId>,
}

/// The broker's records, as this node last read them.
#[derive(Default)]
pub(super) struct Agreement {
    /// The other live nodes.
    pub nodes: BTreeMap<Instance, Holdings>,
    /// A node may be running although its heartbeat has expired, as after an outage of the broker.
    pub is_uncertain: bool,
    /// Releases that cannot decrypt no longer start on this broker.
    pub excludes_older_releases: bool,
    pub ledger: Ledger,
    pub ledger_version: u64,
}

#[derive(Clone, Default)]
pub(super) struct View {
    pub keys: Arc<Keys>,
    pub agreement: Arc<Agreement>,
    pub history: Arc<History>,
    /// Since when there have been [`differences`](Self::differences).
    pub differs_since: Option<Instant>,
}

impl View {
    /// The versions that this node has and that are neither destroyed nor retired, newest first. An older copy of the file
    /// still has a destroyed version, and the latest copy would erase whatever that encrypted.
    pub fn enabled<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<Version>> + use<'a> {
        let ids = self.keys.ids_of(name).filter(move |id| !self.is_destroyed(id) && !self.history.retired.contains(id));
        ids.filter_map(move |id| self.keys.held.get(&id))
    }

    /// Whether another node or an earlier file has destroyed the version.
    pub fn is_destroyed(&self, id: &KeyId) -> bool {
        let Agreement { nodes, ledger, .. } = &*self.agreement;
        self.history.destroyed.contains(id) || ledger.swept.contains(id) || nodes.values().any(|node| node.destroyed.contains(id))
    }

    /// The newest version that is in use or may be put to use.
    pub fn newest_shared(&self, name: &str) -> Option<Arc<Version>> {
        self.enabled(name).find(|version| self.is_in_use(version) || self.is_on_every_node(version.label.id)).cloned()
    }

    pub fn is_in_use(&self, version: &Version) -> bool {
        self.agreement.excludes_older_releases && self.agreement.ledger.in_use.contains(&version.label.id)
    }

    pub fn is_on_every_node(&self, id: KeyId) -> bool {
        !self.agreement.is_uncertain && self.nodes_without(id).next().is_none()
    }

    pub fn nodes_without(&self, id: KeyId) -> impl Iterator<Item = &Instance> {
        self.agreement.nodes.iter().filter(move |(_, node)| !node.held.contains(&id)).map(|(instance, _)| instance)
    }

    pub fn is_erased(&self, id: KeyId) -> bool {
        self.keys.destroyed.contains(&id) && self.agreement.nodes.values().all(|node| !node.held.contains(&id))
    }

    /// A node without a default key follows another's once that is in use, so that it stores no plain text in its place.
    pub fn default_key(&self) -> Option<&str> {
        let in_use = &self.agreement.ledger.in_use;
        let of_others = || self.agreement.nodes.values().find(|node| !node.default_versions.is_disjoint(in_use));
        self.keys.file.default_key.as_deref().or_else(|| of_others()?.default_key.as_deref()).or(self.agreed_default_key())
    }

    /// The last default key that every node had, unless this node's file explicitly has none. A node that never had the key
    /// looks like one that has lost its file, so both reject publishes, even before the first encrypted message.
    pub fn agreed_default_key(&self) -> Option<&str> {
        self.history.default_key.as_deref().filter(|_| !self.keys.file.allows_plain_text)
    }

    pub fn has_any_other_default(&self) -> bool {
        self.agreement.nodes.values().any(|node| node.default_key.is_some())
    }

    /// How this node's file differs from those of the other live nodes.
    pub fn differences(&self) -> Vec<String> {
        let nodes = &self.agreement.nodes;
        let unshared = self.keys.held.iter().filter(|(id, _)| self.nodes_without(**id).next().is_some());
        let mut lines: Vec<_> = unshared
            .map(|(id, version)| {
                format!("its file has {}, with the ID {}, and another node's does not", version.label, hex::encode(id))
            })
            .collect();

        let of_others: BTreeSet<&KeyId> = nodes.values().flat_map(|node| &node.held).collect();
        for id in of_others.into_iter().filter(|id| !self.keys.held.contains_key(*id)) {
            let verb = if self.keys.destroyed.contains(id) { "has destroyed" } else { "lacks" };
            lines.push(format!("its file {verb} the version with the ID {}, which another node has", hex::encode(id)));
        }

        let default_key = &self.keys.file.default_key;
        if nodes.values().any(|node| node.default_key != *default_key) {
            lines
                .push(format!("its default key is {}, unlike that of another node", default_key.as_deref().unwrap_or("not set")));
        }
        lines
    }

    /// Whether another node has a default key other than this one.
    pub fn has_other_default_than(&self, name: &str) -> bool {
        self.agreement.nodes.values().any(|node| node.default_key.as_ref().is_some_and(|other| other != name))
    }
}
