//! Expires messages by a [`Cutoff`].

use std::sync::Arc;

use super::Queues;
use crate::broker::{
    Cutoff, EngineError, QueueRef, Reach, SeqSet, Urgency,
    engine::cutoff::{Candidate, Custody},
    redis::{calls, chunk::Entry},
};

const DISCARDS_PER_CALL: usize = 200;
/// A round trip ends with the payload that reaches this size.
const READ_BYTES: u64 = 4 << 20;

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

impl Queues {
    pub async fn find_expired(self: &Arc<Self>, queue: &QueueRef, mut cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        let queue = self.view(queue).await?;
        let mut expired = SeqSet::default();
        let mut from = 0;
        loop {
            let with_deferred = matches!(cutoff.reach, Reach::Scan { .. });
            let call = calls::Held { from, from_ms: cutoff.reach.start_ms(), before_ms: cutoff.time_ms, with_deferred };
            let page = self.executor.run(&*queue.key, call).await?;
            if page.is_empty() {
                return Ok(expired);
            }

            let mut entries = Vec::new();
            let mut bytes = 0;
            for held in page {
                let (_, entry) = Entry::read(&held.row, true)?;
                from = entry.sequence + u64::from(entry.count);
                if !held.is_needed {
                    expired.insert_range(entry.sequence..from);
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
            let mut chunks = self.chunks(&queue.key, &unread).await?.into_iter();
            for (entry, messages, must_read) in entries {
                let chunk = if must_read { chunks.next().flatten() } else { None };
                if must_read && chunk.is_none() {
                    continue;
                }

                for message in messages {
                    let index = message.index as u16;
                    let id = chunk.as_ref().map_or(0, |chunk| entry.first_id + chunk.id_offset(index));
                    let stored = chunk.as_ref().map(|chunk| chunk.message(index));
                    if !cutoff.spares(&candidate(&entry, &message), id, stored.unwrap_or_default()) {
                        expired.insert(entry.sequence + message.index);
                    }
                }
            }
        }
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
