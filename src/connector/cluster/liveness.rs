//! The heartbeats in a shared broker, and the list of live nodes that follows from them.
//!
//! A heartbeat is a system record that says until when its node is alive. A node has one for each of its functions, because the nodes
//! of every release divide the work of a function by the names under its prefix.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use tokio::time::Instant;

use super::records;
use crate::{
    broker::{Engine, EngineError, Record, common::older_nodes::VERSION_MARK},
    connector::secret::SigningId,
    util::held_clock,
};

/// How long a heartbeat is valid. Some renewals may be lost or late.
pub(super) const LIFE_MS: u64 = 8000;
const RENEWAL_POLL: Duration = Duration::from_millis(100);
/// Release 0.10.0 takes a node without this for one that cannot decrypt, and keeps neither the pulse nor the use of keys.
const PULSE_MARK: &str = "+pulse";
/// Precedes the ID of the node's signing secret.
const SIGNING_MARK: &str = "+s";
/// Precedes the ID of the secret that this one has replaced.
const REPLACED_MARK: &str = "+r";

/// A role that a node announces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Function {
    /// Every node has this.
    Pushing,
    /// The node has `EXPORTS_FILE`.
    Exporting,
}

impl Function {
    pub(super) fn prefix(self) -> &'static str {
        match self {
            Self::Pushing => records::PUSH_NODES,
            Self::Exporting => records::EXPORT_NODES,
        }
    }
}

/// Identifies one run of a node, because a node ID may be configured twice. It is a random number followed by marks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instance(pub String);

impl Instance {
    pub(super) fn random() -> Self {
        Self(format!("{:016x}{VERSION_MARK}{}{PULSE_MARK}", rand::random::<u64>(), env!("CARGO_PKG_VERSION")))
    }

    pub(in crate::connector) fn add_signing_id(&mut self, id: &SigningId) {
        let replaced = id.previous.as_ref().map(|previous| format!("{REPLACED_MARK}{previous}")).unwrap_or_default();
        self.0 = self.0.replacen(VERSION_MARK, &format!("{replaced}{SIGNING_MARK}{}{VERSION_MARK}", id.current), 1);
    }

    /// Empty if the node has no signing secret.
    pub(in crate::connector) fn signing_id(&self) -> &str {
        self.marked(SIGNING_MARK)
    }

    /// Whether the node can decrypt the push keys with the secret of this ID.
    pub(in crate::connector) fn has_secret(&self, id: &str) -> bool {
        self.signing_id() == id || self.marked(REPLACED_MARK) == id
    }

    fn marked(&self, mark: &str) -> &str {
        let unversioned = self.0.split(VERSION_MARK).next().unwrap_or_default();
        unversioned.split_once(mark).and_then(|(_, rest)| rest.split('+').next()).unwrap_or_default()
    }

    pub(super) fn record_name(&self, function: Function) -> String {
        [function.prefix(), &self.0].concat()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    Live,
    Expired,
    /// It was written before the store's clock moved back, as it can in a failover. A running node soon replaces it.
    Ahead,
}

pub struct Heartbeat {
    pub record: Record,
    pub function: Function,
    pub until_ms: u64,
    pub state: State,
}

impl Heartbeat {
    pub(super) fn instance(&self) -> Instance {
        Instance(self.record.name.trim_start_matches(self.function.prefix()).to_owned())
    }
}

pub(super) async fn read(broker: &dyn Engine, functions: &[Function]) -> Result<Vec<Heartbeat>, EngineError> {
    let asked_ms = broker.now_ms();
    let mut heartbeats = Vec::new();
    for &function in functions {
        for record in records::list(broker, function.prefix()).await? {
            let until_ms: u64 = std::str::from_utf8(&record.body).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
            let until_ms = until_ms.checked_sub(LIFE_MS).map_or(until_ms, |at_ms| held_clock::served_until_ms(at_ms) + LIFE_MS);
            let state = if until_ms <= asked_ms {
                State::Expired
            } else if until_ms > broker.now_ms() + 2 * LIFE_MS {
                State::Ahead
            } else {
                State::Live
            };
            heartbeats.push(Heartbeat { record, function, until_ms, state });
        }
    }
    Ok(heartbeats)
}

/// The live nodes, with the functions of each.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Nodes(pub(super) BTreeMap<Instance, Vec<Function>>);

impl Nodes {
    /// Reads those that have one of some functions.
    pub async fn read(broker: &dyn Engine, functions: &[Function]) -> Result<Self, EngineError> {
        Ok(Self::of(&read(broker, functions).await?))
    }

    pub(super) fn of(heartbeats: &[Heartbeat]) -> Self {
        let mut nodes = Self::default();
        for heartbeat in heartbeats.iter().filter(|heartbeat| heartbeat.state == State::Live) {
            nodes.0.entry(heartbeat.instance()).or_default().push(heartbeat.function);
        }
        nodes
    }

    pub fn into_instances(self) -> BTreeSet<Instance> {
        self.0.into_keys().collect()
    }

    pub fn contains(&self, instance: &Instance) -> bool {
        self.0.contains_key(instance)
    }

    pub(super) fn with(&self, function: Function) -> impl Iterator<Item = &Instance> {
        self.0.iter().filter(move |(_, functions)| functions.contains(&function)).map(|(instance, _)| instance)
    }
}

/// The live nodes, and the last time at which the heartbeat of another expired, or 0. A node that stops deletes its heartbeat.
pub async fn read_live_and_vanished(broker: &dyn Engine) -> Result<(BTreeSet<Instance>, u64), EngineError> {
    let heartbeats = read(broker, &[Function::Pushing]).await?;
    let expired = heartbeats.iter().filter(|heartbeat| heartbeat.state == State::Expired);
    Ok((Nodes::of(&heartbeats).into_instances(), expired.map(|heartbeat| heartbeat.until_ms).max().unwrap_or(0)))
}

pub async fn is_any_exporting(broker: &dyn Engine) -> Result<bool, EngineError> {
    Ok(!Nodes::read(broker, &[Function::Exporting]).await?.0.is_empty())
}

pub async fn is_any_running(broker: &dyn Engine) -> Result<bool, EngineError> {
    is_running(broker, |_| true).await
}

/// Waits until a selected node renews its heartbeat, or until every running one would have. The store's clock can only shorten
/// that wait.
pub async fn is_running(broker: &dyn Engine, is_selected: impl Fn(&Instance) -> bool) -> Result<bool, EngineError> {
    let mut first_seen = HashMap::new();
    loop {
        let asked = Instant::now();
        let mut may_renew = false;
        let mut heartbeats = read(broker, &[Function::Pushing]).await?;
        heartbeats.retain(|heartbeat| is_selected(&heartbeat.instance()));

        for Heartbeat { record, state, .. } in heartbeats {
            let (version, seen) = *first_seen.entry(record.name).or_insert((record.version, Instant::now()));
            if version != record.version {
                return Ok(true);
            }
            may_renew |= state != State::Expired && asked < seen + Duration::from_millis(LIFE_MS);
        }

        if !may_renew {
            return Ok(false);
        }
        tokio::time::sleep(RENEWAL_POLL).await;
    }
}
