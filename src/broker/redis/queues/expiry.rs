//! Expires messages by a [`Cutoff`], for which the node reads their payloads.

use std::sync::Arc;

use super::Queues;
use crate::broker::{
    Cutoff, EngineError, QueueRef, SeqSet, Urgency,
    redis::{calls, chunk::Entry},
};

const DISCARDS_PER_CALL: usize = 200;
/// A round trip ends with the payload that reaches this size.
const READ_BYTES: u64 = 4 << 20;

impl Queues {
    pub async fn find_expired(self: &Arc<Self>, queue: &QueueRef, mut cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        let queue = self.view(queue).await?;
        let mut expired = SeqSet::default();
        let mut from = 0;
        loop {
            let page = self.executor.run(&*queue.key, calls::Held { from, before_ms: cutoff.time_ms }).await?;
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
                    let must_read = held.messages.iter().any(|message| message.waiting_key.is_none());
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
                for message in messages {
                    if let Some(key) = message.waiting_key {
                        // The message's ID is at least this.
                        cutoff.spare_waiting(key.0, entry.first_id + message.index);
                    } else if let Some(chunk) = &chunk
                        && chunk.spared_id(&entry, message.index as u16, message.is_unacked, &mut cutoff).is_none()
                    {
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
