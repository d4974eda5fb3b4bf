//! A cache of recent chunks that all subscriptions of a node share.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::{Address, Directory};
use crate::{
    broker::{
        EngineError,
        postgres::{database::connection::Connection, sql},
    },
    budget::broker_buffer,
    model::Seal,
};

const CACHE_BYTES: usize = 32 << 20;
const CHUNK_OVERHEAD_BYTES: usize = 256;
/// Bytes of bodies per query.
const FETCH_BYTES: i64 = 4 << 20;

/// A chunk with its body.
pub struct Chunk {
    pub positions: Range<u64>,
    pub published_ms: u64,
    pub first_id: u64,
    /// Where each message begins in the body, and where the last one ends.
    offsets: Vec<usize>,
    body: Vec<u8>,
}

impl Chunk {
    pub fn decode(stored: sql::StoredChunk) -> Result<Self, EngineError> {
        let (directory, _) = Directory::decode(&stored.directory)?;
        Ok(Self::new(stored.end_pos, stored.published_ms, stored.first_id, &directory.lengths, stored.body))
    }

    pub fn new(end: u64, published_ms: u64, first_id: u64, lengths: &[u32], body: Vec<u8>) -> Self {
        let ends = lengths.iter().scan(0, |offset, length| {
            *offset += *length as usize;
            Some(*offset)
        });
        let offsets = std::iter::once(0).chain(ends).collect();
        Self { positions: end.saturating_sub(lengths.len() as u64)..end, published_ms, first_id, offsets, body }
    }

    /// A message as it was published; `None` if it is not in this chunk or has been trimmed.
    pub fn message(&self, position: u64) -> Option<&[u8]> {
        let index = position.checked_sub(self.positions.start)? as usize;
        self.body.get(*self.offsets.get(index)?..*self.offsets.get(index + 1)?)
    }

    pub fn message_id(&self, position: u64) -> u64 {
        self.first_id + position.saturating_sub(self.positions.start)
    }

    fn find(&self, address: Address) -> Option<&[u8]> {
        self.message(address.position).filter(|_| address.published_ms == self.published_ms)
    }

    /// Copies the leading `wanted` messages that do not lie beyond this chunk into `out`, adding id and publish time.
    /// Returns the others.
    pub fn seal<'w>(&self, wanted: &'w [(Address, usize)], out: &mut [Option<Bytes>]) -> &'w [(Address, usize)] {
        let (own, rest) = wanted.split_at(wanted.partition_point(|(address, _)| address.position < self.positions.end));
        let found = || own.iter().filter_map(|(address, index)| Some((address.position, *index, self.find(*address)?)));
        let mut buffer = BytesMut::with_capacity(found().map(|(.., message)| message.len() + Seal::BYTES).sum());
        let seal = Seal::new(self.published_ms);
        for (position, index, message) in found() {
            buffer.extend_from_slice(message);
            seal.put(self.message_id(position), &mut buffer);
            out[index] = Some(buffer.split().freeze());
        }
        rest
    }

    fn memory_bytes(&self) -> usize {
        self.body.capacity() + size_of_val(self.offsets.as_slice()) + CHUNK_OVERHEAD_BYTES
    }
}

/// The chunks at the first of some ascending positions. A trimmed position yields the next chunk that is stored.
pub async fn fetch(connection: &Connection, topic: i64, positions: Vec<i64>) -> Result<Vec<Chunk>, EngineError> {
    let chunks = connection.call(sql::Bodies { topic, positions, max_bytes: FETCH_BYTES }).all().await?;
    chunks.into_iter().map(Chunk::decode).collect()
}

/// Evicts the oldest chunk first, which suits consumers that read the log in order.
#[derive(Default)]
pub struct Cache(Mutex<Contents>);

#[derive(Default)]
struct Contents {
    /// By topic and end position.
    chunks: BTreeMap<(u64, u64), Arc<Chunk>>,
    order: VecDeque<(u64, u64)>,
    bytes: usize,
}

impl Cache {
    pub fn insert(&self, topic: u64, chunk: Chunk) {
        let (key, contents) = ((topic, chunk.positions.end), &mut *self.0.lock());
        contents.bytes += chunk.memory_bytes();
        match contents.chunks.insert(key, Arc::new(chunk)) {
            Some(replaced) => contents.bytes -= replaced.memory_bytes(),
            None => contents.order.push_back(key),
        }
        while contents.bytes > broker_buffer(CACHE_BYTES)
            && let Some(oldest) = contents.order.pop_front()
        {
            contents.bytes -= contents.chunks.remove(&oldest).map_or(0, |chunk| chunk.memory_bytes());
        }
    }

    /// Frees the chunks of a deleted topic. Its remaining subscriptions read them again if they need them.
    pub fn forget(&self, topic: u64) {
        let contents = &mut *self.0.lock();
        for key in contents.order.iter().filter(|(other, _)| *other == topic) {
            contents.bytes -= contents.chunks.remove(key).map_or(0, |chunk| chunk.memory_bytes());
        }
        contents.order.retain(|(other, _)| *other != topic);
    }

    pub fn get(&self, topic: u64, address: Address) -> Option<Arc<Chunk>> {
        let contents = self.0.lock();
        let (_, chunk) = contents.chunks.range((topic, address.position + 1)..=(topic, u64::MAX)).next()?;
        chunk.find(address).map(|_| chunk.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_chunks_of_a_deleted_topic_are_freed() {
        let chunk = |end| Chunk::new(end, 0, 0, &[1], vec![0]);
        let cache = Cache::default();
        for (topic, end) in [(1, 1), (2, 1), (1, 2)] {
            cache.insert(topic, chunk(end));
        }

        cache.forget(1);
        let contents = cache.0.lock();
        assert_eq!(Vec::from_iter(contents.chunks.keys()), [&(2, 1)]);
        assert_eq!((contents.order.len(), contents.bytes), (1, chunk(1).memory_bytes()));
    }
}
