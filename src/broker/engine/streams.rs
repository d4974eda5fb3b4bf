//! Plain streams in the broker's store, which programs read and write with the store's own clients.

use async_trait::async_trait;

use crate::broker::EngineError;

/// The names and values of an entry's fields.
pub type Fields = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Entries are published to a topic.
    Inbound,
    /// Entries are the messages of a subscription.
    Outbound,
}

pub struct Entry {
    pub id: String,
    /// Empty if the entry is far too large to be a message.
    pub fields: Fields,
}

pub struct Status {
    pub length: u64,
    pub groups: Vec<Group>,
}

pub struct Group {
    pub name: String,
    /// The ID of the last entry delivered to the group.
    pub last_read: String,
    pub pending: u64,
}

/// One node's handle on a stream. Only the holder of the stream's lock works on it.
#[async_trait]
pub trait NativeStream: Send + Sync {
    /// Takes or renews the lock and returns the stream's length, or `None` if another handle has the lock. An outbound stream is
    /// first trimmed to the entries that some consumer group has not acknowledged.
    async fn lock(&self) -> Result<Option<u64>, EngineError>;

    /// Needs no lock.
    async fn status(&self) -> Result<Status, EngineError>;

    /// Lets another node take over at once.
    async fn unlock(&self) -> Result<(), EngineError>;

    /// Adds entries durably. Returns false, and adds none, if the lock has been lost.
    async fn append(&self, entries: &[Fields]) -> Result<bool, EngineError>;

    /// Reads the oldest entries that fit both limits. If the first does not, the inner error is its size.
    async fn read(&self, max_entries: usize, max_bytes: usize) -> Result<Result<Vec<Entry>, usize>, EngineError>;

    /// Returns when the stream may have entries, and in time to renew the lock.
    async fn wait(&mut self);

    /// Adds entries durably to the rejects stream that belongs to this one.
    async fn reject(&self, entries: &[Fields]) -> Result<(), EngineError>;

    async fn remove(&self, ids: &[String]) -> Result<(), EngineError>;
}
