//! Expires messages by a [`Cutoff`].

use std::sync::Arc;

use async_trait::async_trait;

use super::Queues;
use crate::broker::{
    Cutoff, EngineError, QueueRef, Reach, SeqSet, Urgency,
    common::scan::{self, Backlog, Listed, READ_BYTES},
    engine::cutoff::{Candidate, Custody},
    redis::{calls, chunk::Entry},
};

const DISCARDS_PER_CALL: usize = 200;

fn candidate(entry: &Entry, message: &calls::HeldMessage) -> Candidate {
    let custody = match message.is_unacked {
        true if message.is_waiting => Custody::Waiting,
        true => Custody::Unacked,
        false => Custody::Acked,
    };
    Candidate {
        published_ms: entry.publish_ms,
        rank: entry.sequence + message.index,
        key: entry.key(message.index as u16),
        custody,
    }
}

/// Lists a queue's messages from the entries of its index.
struct Entries<'a> {
    queues: &'a Queues,
    key: &'a str,
    from: u64,
    /// The sequences of the entries that the queue no longer needs.
    unneeded: SeqSet,
}

#[async_trait]
impl Backlog for Entries<'_> {
    async fn next_page(&mut self, cutoff: &Cutoff) -> Result<Option<Vec<Listed>>, EngineError> {
        let with_deferred = matches!(cutoff.reach, Reach::Scan { .. });
        let call = calls::Held { from: self.from, from_ms: cutoff.reach.start_ms(), before_ms: cutoff.time_ms, with_deferred };
        let page = self.queues.executor.run(self.key, call).await?;
        if page.is_empty() {
            return Ok(None);
        }

        let mut entries = Vec::new();
        let mut bytes = 0;
        for held in page {
            let (_, entry) = Entry::read(&held.row, true)?;
            self.from = entry.sequence + u64::from(entry.count);
            if !held.is_needed {
                self.unneeded.insert_range(entry.sequence..self.from);
            } else {
                let must_read = held.messages.iter().any(|message| cutoff.must_read(&candidate(&entry, message)));
                if must_read {
                    bytes += u64::from(entry.bytes);
                }
                entries.push((entry, held.messages, must_read));
            }
            if bytes >= READ_BYTES {
                break;
            }
        }

        let unread: Vec<_> = entries.iter().filter_map(|(entry, _, must_read)| must_read.then_some(entry)).collect();
        let mut chunks = self.queues.chunks(self.key, &unread).await?.into_iter();
        let mut listed = Vec::new();
        for (entry, messages, must_read) in entries {
            let chunk = if must_read { chunks.next().flatten() } else { None };
            if must_read && chunk.is_none() {
                continue;
            }

            for message in messages {
                let index = message.index as u16;
                let id = chunk.as_ref().map_or(0, |chunk| entry.first_id + chunk.id_offset(index));
                let stored = chunk.as_ref().map(|chunk| chunk.message(index)).unwrap_or_default();
                listed.push(Listed { candidate: candidate(&entry, &message), id, stored });
            }
        }
        Ok(Some(listed))
    }

    fn unneeded(self) -> SeqSet {
        self.unneeded
    }
}

impl Queues {
    pub async fn find_expired(self: &Arc<Self>, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        let queue = self.view(queue).await?;
        scan::cut_off(Entries { queues: self, key: &queue.key, from: 0, unneeded: SeqSet::default() }, cutoff).await
    }

    pub async fn discard(self: &Arc<Self>, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError> {
        let queue = self.view(queue).await?;
        let mut from = 0;
        loop {
            let sequences: Vec<u64> = offsets.iter_from(from).take(DISCARDS_PER_CALL).collect();
            let Some(last) = sequences.last() else { return Ok(()) };
            from = last + 1;
            self.run(&queue, Urgency::Now, calls::Discard { sequences: &sequences }).await?;
        }
    }
}
