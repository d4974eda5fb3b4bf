//! Reads whole chunks, for the operations that examine or copy their messages.

use bytes::Bytes;
use redis::cmd;

use super::Queues;
use crate::broker::{
    EngineError,
    redis::{
        chunk::{Chunk, Entry},
        codec::foreign_data,
    },
};

impl Queues {
    /// `key` is that of a queue or a topic. A chunk that has been removed is `None`.
    pub async fn chunks(&self, key: &str, entries: &[&Entry]) -> Result<Vec<Option<Chunk>>, EngineError> {
        let reads = entries.iter().map(|entry| cmd("GET").arg(entry.payload_key(key)).clone()).collect();
        let payloads: Vec<Option<Bytes>> = self.executor.query_all(key, reads).await?;

        let read = |entry: &Entry, payload| Chunk::read(entry, payload).map_err(|_| foreign_data(&entry.payload_key(key)));
        entries.iter().zip(payloads).map(|(entry, payload)| payload.map(|payload| read(entry, payload)).transpose()).collect()
    }
}
