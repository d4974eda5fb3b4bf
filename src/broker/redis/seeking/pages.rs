//! Reads indexes in pages of whole publishes, so that the memory of a seek or a snapshot does not depend on the backlog.

use bytes::Bytes;
use redis::cmd;
use tokio::sync::SemaphorePermit;

use super::Seeking;
use crate::broker::{
    EngineError,
    engine::bulk::Holder,
    redis::{
        calls::{self, EntryState},
        chunk::Entry,
        keys,
        merge::{Index, Merge},
        queues::view::QueueView,
    },
};

/// A page ends with the publish that reaches one of these. They also limit each call about it to some milliseconds.
const PAGE_ENTRIES: usize = 500;
const PAGE_MESSAGES: usize = 2000;
const PAGE_BYTES: usize = 2 << 20;

/// The payloads of all pages on one node. Copying takes about four times their size in memory.
pub(super) const TOTAL_BYTES: usize = 4 * PAGE_BYTES;

pub(super) struct Page<'a> {
    /// In publish order.
    pub entries: Vec<(Holder, Entry)>,
    _memory: Option<SemaphorePermit<'a>>,
}

pub(super) struct Pages<'a> {
    seeking: &'a Seeking,
    indexes: Vec<Index>,
    merge: Merge,
}

impl<'a> Pages<'a> {
    /// Fixes the end of each index, in the given order.
    pub async fn new(seeking: &'a Seeking, mut indexes: Vec<Index>) -> Result<Self, EngineError> {
        let merge = Merge::new(&seeking.executor, &mut indexes, (0, 0), u64::MAX).await?;
        Ok(Self { seeking, indexes, merge })
    }

    /// The caller must have dropped the previous page. Fails with [`EngineError::Stale`] if a seek has replaced an index.
    pub async fn next(&mut self) -> Result<Option<Page<'a>>, EngineError> {
        let mut entries = Vec::new();
        let mut messages = 0;
        let mut bytes = 0;
        while entries.len() < PAGE_ENTRIES && messages < PAGE_MESSAGES && bytes < PAGE_BYTES {
            let Some((_, copies)) = self.merge.next(&self.seeking.executor, &self.indexes).await? else { break };
            for (index, entry) in copies {
                messages += usize::from(entry.count);
                bytes += entry.bytes as usize;
                entries.push((self.indexes[index].holder, entry));
            }
        }
        if entries.is_empty() {
            return Ok(None);
        }

        let memory = self.seeking.memory.acquire_many(bytes.min(TOTAL_BYTES) as u32).await;
        Ok(Some(Page { entries, _memory: memory.ok() }))
    }
}

pub(super) fn index_of(queue: &QueueView) -> Index {
    Index::new(Holder::Unacked(queue.queue.incarnation), queue.key.to_string(), keys::index(&queue.key))
}

impl Seeking {
    pub(super) async fn states(&self, queue: &QueueView, entries: &[&Entry]) -> Result<Vec<EntryState>, EngineError> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }

        let entries: Vec<_> = entries.iter().map(|entry| (entry.sequence, entry.count)).collect();
        self.executor.run(&*queue.key, calls::ExportStates { entries: &entries }).await
    }

    /// Returns the message IDs of each entry. They can be missing for one that has been removed.
    pub(super) async fn ids(&self, key: &str, entries: &[&Entry]) -> Result<Vec<Vec<u64>>, EngineError> {
        let names = self.queues.payload_keys(key).await?;
        let mut reads = Vec::new();
        for entry in entries.iter().filter(|entry| entry.has_gaps()) {
            let count = usize::from(entry.count);
            reads.push(cmd("GETRANGE").arg(entry.payload_key(&names)).arg(count * 4).arg(count * 6 - 1).clone());
        }
        let mut tables = self.executor.query_all::<Bytes>(key, reads).await?.into_iter();

        let ids = entries.iter().map(|entry| {
            if !entry.has_gaps() {
                return (entry.first_id..).take(entry.count.into()).collect();
            }
            let table = tables.next().unwrap_or_default();
            table.as_chunks().0.iter().map(|offset| entry.first_id + u64::from(u16::from_le_bytes(*offset))).collect()
        });
        Ok(ids.collect())
    }
}
