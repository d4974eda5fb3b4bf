//! Reads whole chunks, for the operations that examine or copy their messages.

use bytes::Bytes;
use redis::cmd;

use super::{Queues, view::QueueView};
use crate::broker::{
    EngineError,
    redis::{
        chunk::{Chunk, Entry, PayloadKeys},
        codec::foreign_data,
        slots::slot_of,
    },
};

impl Queues {
    /// `key` is that of a queue or a topic.
    pub async fn payload_keys(&self, key: &str) -> Result<PayloadKeys, EngineError> {
        match self.view_at(key) {
            Some(queue) => queue.payload_keys(&self.executor).await,
            None => Ok(PayloadKeys { base: key.into(), topic: key.into() }),
        }
    }

    /// Whether a function call can use the keys of both these queues and this topic.
    pub fn are_with_topic<'q>(&self, queues: impl IntoIterator<Item = &'q QueueView>, topic: &str) -> bool {
        if !self.executor.shards.is_cluster() {
            return true;
        }

        let slot = slot_of(topic);
        queues.into_iter().all(|queue| queue.slot == slot)
    }

    /// `key` is that of a queue or a topic. A chunk that has been removed is `None`.
    pub async fn chunks(&self, key: &str, entries: &[&Entry]) -> Result<Vec<Option<Chunk>>, EngineError> {
        let names = self.payload_keys(key).await?;
        let reads = entries.iter().map(|entry| cmd("GET").arg(entry.payload_key(&names)).clone()).collect();
        let payloads: Vec<Option<Bytes>> = self.executor.query_all(key, reads).await?;

        let read = |entry: &Entry, payload| Chunk::read(entry, payload).map_err(|_| foreign_data(&entry.payload_key(&names)));
        entries.iter().zip(payloads).map(|(entry, payload)| payload.map(|payload| read(entry, payload)).transpose()).collect()
    }
}
