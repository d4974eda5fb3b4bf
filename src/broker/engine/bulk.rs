//! Bulk export and import of a topic's messages, in a form that is the same for every engine.
//!
//! A topic is one sequence of messages, however many copies the engine stores. Each message has one or more [`Holder`]s.

use std::{collections::BTreeMap, ops::Range};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::{
    broker::{EngineError, Filter, QueueConfig, TopicRef},
    model::{EncodedMessage, limits::MAX_PUBLISH_MESSAGES},
};

/// An exported batch ends once it reaches one of these.
pub const BATCH_MESSAGES: usize = 8192;
pub const BATCH_BYTES: usize = 4 << 20;
const RUN_BYTES: usize = 1 << 20;

/// A topic, which may be deleted, and everything that can hold its messages.
#[derive(Clone)]
pub struct Scope {
    pub topic: TopicRef,
    /// Detached queues are left out.
    pub queues: Vec<(QueueConfig, Option<Filter>)>,
    pub snapshots: Vec<u64>,
    /// Without this, an export leaves out what the topic retains, and its snapshots must be [closed](Bulk::close_snapshot).
    pub includes_log: bool,
}

/// Why a message is stored. The numbers are incarnations. Part of the archive format and of the embedded log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    /// Topic retention, which also covers every later message.
    Topic,
    /// A queue has not acknowledged it.
    Unacked(u64),
    /// A queue has acknowledged it and retains it.
    Acked(u64),
    Snapshot(u64),
    /// A snapshot that also holds every later message.
    SnapshotTail(u64),
}

/// The failed deliveries of an unacknowledged message. Part of the archive format and of the embedded log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempts {
    pub failures: u32,
    /// Failures under a dead-letter policy.
    pub counted: u32,
    /// The message is waiting to be forwarded to the dead-letter topic.
    pub dead: bool,
}

/// A set of indexes into a batch. Part of the archive format.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Members(Vec<u8>);

impl Members {
    pub fn insert(&mut self, index: usize) {
        if self.0.len() <= index / 8 {
            self.0.resize(index / 8 + 1, 0);
        }
        self.0[index / 8] |= 1 << (index % 8);
    }

    pub fn contains(&self, index: usize) -> bool {
        self.0.get(index / 8).is_some_and(|byte| (byte >> (index % 8)) & 1 == 1)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = usize> + '_ {
        (0..self.0.len() * 8).filter(|index| self.contains(*index))
    }
}

/// Consecutive messages of a topic, oldest first.
#[derive(Debug, Default)]
pub struct Batch {
    pub messages: Vec<EncodedMessage>,
    /// One per message.
    pub ids: Vec<u64>,
    /// One per message.
    pub published_ms: Vec<u64>,
    pub holders: BTreeMap<Holder, Members>,
    /// By queue and index.
    pub attempts: BTreeMap<(u64, usize), Attempts>,
    /// Messages that an export left out because they are corrupt.
    pub corrupt: u64,
}

impl Batch {
    /// Adds a message in its wire encoding.
    pub fn push(&mut self, id: u64, published_ms: u64, wire: bytes::Bytes) -> Result<(), EngineError> {
        let message =
            EncodedMessage::scan_stored(wire).map_err(|error| EngineError::Corrupt(format!("message {id}: {error}")))?;
        self.messages.push(message);
        self.ids.push(id);
        self.published_ms.push(published_ms);
        Ok(())
    }

    pub fn held_by(&self, holder: Holder) -> &Members {
        static NONE: Members = Members(Vec::new());
        self.holders.get(&holder).unwrap_or(&NONE)
    }

    /// Splits the batch into ranges that could each have been one publish: consecutive IDs, one time and a bounded size.
    pub fn runs(&self) -> Vec<Range<usize>> {
        let (mut runs, mut bytes) = (Vec::<Range<usize>>::new(), 0);
        for (at, message) in self.messages.iter().enumerate() {
            let follows = at > 0 && self.ids[at - 1] + 1 == self.ids[at] && self.published_ms[at - 1] == self.published_ms[at];
            match runs.last_mut() {
                Some(run) if follows && run.len() < MAX_PUBLISH_MESSAGES && bytes < RUN_BYTES => run.end += 1,
                _ => {
                    runs.push(at..at + 1);
                    bytes = 0;
                }
            }
            bytes += message.wire().len();
        }
        runs
    }
}

/// The messages that a partial restore is about to add to a topic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Load {
    pub messages: u64,
    /// A message counts once.
    pub bytes: u64,
    /// A message counts for each of its recipients.
    pub delivered_bytes: u64,
    /// The part of those whose recipients get only some messages of a publish.
    pub partial_bytes: u64,
}

impl Load {
    /// An estimate for an engine that has one log per topic.
    pub fn log_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.bytes / 16).saturating_add(self.messages.saturating_mul(32))
    }
}

/// Fails with [`EngineError::Full`] unless the bytes fit.
pub fn check_fit(needed: u64, free: u64, limit: &str) -> Result<(), EngineError> {
    if needed <= free {
        return Ok(());
    }
    Err(EngineError::Full(format!("the messages need about {needed} bytes, and {limit} has {free} left")))
}

#[async_trait]
pub trait Bulk: Send + Sync {
    /// Reads a topic that may be in use, without changing it. The export includes every message that is held from now until it
    /// is read. Queues and snapshots that no longer exist hold nothing.
    async fn export(&self, scope: Scope) -> Result<Box<dyn Export>, EngineError>;

    /// Whether messages that were published with SQL may still wait for a node. An export does not include them.
    async fn has_outbox_rows(&self) -> Result<bool, EngineError> {
        Ok(false)
    }

    /// Fails with [`EngineError::Full`] if the store is known to lack the space for these messages. A topic's incarnation can be 0.
    async fn check_space(&self, loads: &[(TopicRef, Load)]) -> Result<(), EngineError>;

    /// How much of the store's capacity is in use, on its fullest shard. 0 if it has no known limit.
    async fn used_percent(&self) -> Result<u64, EngineError>;

    /// Makes a snapshot keep the messages that it has, but no later ones. It can then be exported and dropped, but is no target
    /// for a seek. Does nothing if the snapshot is closed or does not exist.
    async fn close_snapshot(&self, topic: &TopicRef, snapshot: u64) -> Result<(), EngineError>;

    /// Whether a snapshot exists with all that it was taken with. An export cannot tell a lost snapshot from an empty one.
    async fn has_snapshot(&self, _topic: &TopicRef, _snapshot: u64) -> Result<bool, EngineError> {
        Ok(true)
    }

    /// Names the part of the store whose space a topic's log and snapshots take.
    fn shard_of(&self, _topic: &TopicRef) -> String {
        String::new()
    }

    /// Fills a topic whose queues and snapshots were just created. Nothing else may use the broker meanwhile.
    fn import(&self, scope: Scope) -> Box<dyn Import>;

    /// Completes the record changes that a killed process left unfinished.
    async fn recover(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Frees the space of deleted topics and queues now, instead of in the background.
    async fn reclaim(&self, _deleted: &[Scope]) -> Result<(), EngineError> {
        Ok(())
    }
}

#[async_trait]
pub trait Export: Send {
    /// Returns `None` at the end. A batch may be empty.
    async fn next(&mut self) -> Result<Option<Batch>, EngineError>;
}

#[async_trait]
pub trait Import: Send {
    /// Publish times never decrease.
    async fn write(&mut self, batch: &Batch) -> Result<(), EngineError>;

    /// Makes the import durable. IDs that are assigned afterwards are above all imported ones.
    async fn finish(self: Box<Self>) -> Result<(), EngineError>;
}
