//! The records of all resources, which share one hash slot, and the changes that keep topics and queues in step with them.

pub mod builds;
pub mod changes;
pub mod effects;
mod formats;
mod lost;
pub mod notes;
mod route_holds;

use std::sync::{Arc, atomic::AtomicBool};

use bytes::Bytes;
use parking_lot::Mutex;
use redis::cmd;

use super::{
    calls,
    calls::{Response, StoredRoute},
    codec::{Reader, foreign_data},
    executor::Executor,
    keys,
    keys::{CATALOG, topic_key},
    queues::Queues,
    seeking::Seeking,
};
use crate::broker::{Attached, EngineError, Kind, Record, Route, TopicRef};

pub struct Catalog {
    executor: Arc<Executor>,
    queues: Arc<Queues>,
    seeking: Arc<Seeking>,
    /// The catalog's random ID when it was last read.
    id: Mutex<Option<String>>,
    /// Whether the store shared payloads when its format was last read. If Redis loses the catalog, that does not change.
    shares: AtomicBool,
}

fn code(kind: Kind) -> &'static str {
    match kind {
        Kind::Topic => "t",
        Kind::Subscription => "s",
        Kind::Snapshot => "n",
        Kind::Schema => "c",
        Kind::Policy => "p",
        Kind::System => "y",
    }
}

/// The kind a code stands for.
pub fn kind_of(byte: u8) -> Option<Kind> {
    [Kind::Topic, Kind::Subscription, Kind::Snapshot, Kind::Schema, Kind::Policy, Kind::System]
        .into_iter()
        .find(|kind| code(*kind).as_bytes() == [byte])
}

fn decode_record(kind: Kind, name: String, stored: &Bytes) -> Result<Record, EngineError> {
    let mut from = Reader(stored);
    let version = from.u64().map_err(|_| foreign_data(&format!("{} (field {name})", keys::bodies(code(kind)))))?;
    Ok(Record { name, version, body: Bytes::copy_from_slice(from.0) })
}

impl Catalog {
    pub fn new(executor: Arc<Executor>, queues: Arc<Queues>, seeking: Arc<Seeking>) -> Arc<Self> {
        let catalog = Arc::new(Self { executor, queues, seeking, id: Mutex::default(), shares: AtomicBool::new(true) });
        catalog.queues.reopen_with(&catalog);
        catalog
    }

    async fn field<T: Response>(&self, key: &str, field: &str) -> Result<Option<T>, EngineError> {
        self.executor.query(key, cmd("HGET").arg(key).arg(field)).await
    }

    pub async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
        let stored = self.field(&keys::bodies(code(kind)), name).await?;
        stored.map(|stored| decode_record(kind, name.to_owned(), &stored)).transpose()
    }

    pub async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        let found = self.executor.run(CATALOG, calls::ListRecords { kind: code(kind), prefix, after, limit }).await?;
        found.into_iter().filter_map(|(name, stored)| Some(decode_record(kind, name, &stored?))).collect()
    }

    pub async fn list_confirmed(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        let list = self.executor.durably(async |writer| {
            writer.cover(CATALOG).await?;
            self.list(kind, prefix, after, limit).await
        });
        list.await
    }

    pub async fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> Result<bool, EngineError> {
        let names = keys::record_names(code(kind));
        let first = [b"[", prefix.as_bytes()].concat();
        let last = [first.as_slice(), &[0xff]].concat();

        match self.executor.query::<u64>(&names, cmd("ZLEXCOUNT").arg(&names).arg(first).arg(last)).await {
            Ok(found) => Ok(found >= count as u64),
            // The command is not among the required permissions, and is not retried during a failover.
            Err(_) => Ok(self.list(kind, prefix, "", count).await?.len() >= count),
        }
    }

    /// The keys of all topics and queues.
    pub async fn registered(&self) -> Result<Vec<String>, EngineError> {
        self.executor.query(keys::REGISTRY, cmd("HKEYS").arg(keys::REGISTRY)).await
    }

    pub async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> {
        let key = topic_key(topic);
        let stored = self.read_route(&key, true).await?;

        let mut subscriptions = Vec::new();
        for (name, queue) in stored.subscriptions {
            let view = self.queues.view_at(&queue).ok_or_else(|| foreign_data(&keys::route(&key)))?;
            subscriptions.push(Attached { name, incarnation: view.queue.incarnation });
        }
        subscriptions.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Route { version: stored.version, subscriptions })
    }

    async fn read_route(&self, topic: &str, with_subscriptions: bool) -> Result<StoredRoute, EngineError> {
        self.queues.reopening(topic, || self.executor.run(topic, calls::ReadRoute { with_subscriptions })).await
    }
}
