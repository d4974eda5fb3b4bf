//! Divides the messages of some publishes into chunks.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    broker::{
        Append,
        postgres::{
            encoding::encode,
            log::{
                Directory, SEAL_BYTES,
                hints::{Hint, MAX_HINTED_MESSAGES},
            },
        },
    },
    model::EncodedMessage,
};

/// A chunk is read as a whole, so these bound the cost of redelivering one message.
const CHUNK_BYTES: usize = 256 << 10;
const CHUNK_MESSAGES: usize = 1000;
/// Estimates for the size limit: a row's header, columns and index entry, and the share that TOAST adds to a body.
const ROW_OVERHEAD_BYTES: usize = 128;
const TOAST_OVERHEAD_DIVISOR: usize = 20;

/// A chunk that has no position yet.
pub struct Draft {
    /// Index of its first message in the batch.
    pub start: usize,
    pub directory: Directory,
    pub body: Vec<u8>,
    /// By queue: the bitmap of the messages that its filter rejected, and their bytes. A [sparse](crate::broker::postgres::log::verdicts)
    /// queue is listed if it takes anything, and another queue if it rejects anything.
    pub exclusions: BTreeMap<u64, (Vec<u8>, i64)>,
    /// The queues that may take something, if any sparse queue takes nothing.
    pub recipients: Option<BTreeSet<u64>>,
}

impl Draft {
    pub fn new(start: usize, messages: &[&EncodedMessage]) -> Self {
        let wires: Vec<&[u8]> = messages.iter().map(|message| &message.wire()[..]).collect();
        let mut keys: Vec<u64> = messages.iter().map(|message| message.ordering_key_hash()).collect();
        if keys.iter().all(|key| *key == 0) {
            keys.clear();
        }
        let lengths = wires.iter().map(|wire| wire.len() as u32).collect();
        Self {
            start,
            directory: Directory { lengths, keys },
            body: wires.concat(),
            exclusions: BTreeMap::new(),
            recipients: None,
        }
    }

    pub fn count(&self) -> usize {
        self.directory.lengths.len()
    }

    pub fn end(&self) -> usize {
        self.start + self.count()
    }

    fn exclude(&mut self, queue: u64, index_in_batch: usize) {
        let (index, count) = (index_in_batch - self.start, self.count());
        let (bitmap, bytes) = self.exclusions.entry(queue).or_insert_with(|| (vec![0; count.div_ceil(8)], 0));
        bitmap[index / 8] |= 1 << (index % 8);
        *bytes += i64::from(self.directory.lengths[index] + SEAL_BYTES);
    }

    /// Gives a message to a sparse queue.
    fn include(&mut self, queue: u64, index_in_batch: usize) {
        let index = index_in_batch - self.start;
        let count = self.count();
        let all_bytes = self.bytes() as i64;
        let full_bitmap = || (0..count).step_by(8).map(|first| u8::MAX >> (first + 8).saturating_sub(count)).collect();

        let (bitmap, bytes) = self.exclusions.entry(queue).or_insert_with(|| (full_bitmap(), all_bytes));
        bitmap[index / 8] &= !(1 << (index % 8));
        *bytes -= i64::from(self.directory.lengths[index] + SEAL_BYTES);
        if *bytes == 0 {
            bitmap.clear();
        }
    }

    /// As counted in backlogs.
    pub fn bytes(&self) -> usize {
        self.body.len() + self.count() * SEAL_BYTES as usize
    }

    pub fn hint(&self, published_ms: u64) -> Option<Hint> {
        if self.count() > MAX_HINTED_MESSAGES {
            return self.recipients.clone().map(Hint::only_recipients);
        }
        let exclusions = self.exclusions.iter().map(|(queue, (bitmap, _))| (*queue, bitmap.clone())).collect();
        Some(Hint { published_ms, directory: encode(&self.directory).ok()?, exclusions, recipients: self.recipients.clone() })
    }

    pub fn disk_bytes(&self) -> usize {
        let data = self.body.len() + size_of_val(self.directory.keys.as_slice()) + 2 * self.count();
        data + data / TOAST_OVERHEAD_DIVISOR + (1 + self.exclusions.len()) * (ROW_OVERHEAD_BYTES + self.count() / 8)
    }
}

/// The publishes have the same route.
pub fn drafts(publishes: &[Append]) -> Vec<Draft> {
    let messages: Vec<&EncodedMessage> = publishes.iter().flat_map(|publish| &publish.messages).collect();
    let (mut drafts, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (end, message) in (1..).zip(&messages) {
        bytes += message.wire().len();
        if bytes >= CHUNK_BYTES || end - start == CHUNK_MESSAGES || end == messages.len() {
            drafts.push(Draft::new(start, &messages[start..end]));
            (start, bytes) = (end, 0);
        }
    }
    let mut offset = 0;
    for append in publishes {
        for target in &append.targets {
            for index in target.filtered.iter().map(|index| offset + *index as usize) {
                let at = drafts.partition_point(|draft| draft.end() <= index);
                drafts[at].exclude(target.queue.incarnation, index);
            }
        }
        for (queue, taken) in &append.matches.accepted {
            for index in taken.iter().map(|index| offset + *index as usize) {
                let at = drafts.partition_point(|draft| draft.end() <= index);
                drafts[at].include(queue.incarnation, index);
            }
        }
        offset += append.messages.len();
    }

    if let Some(append) = publishes.first().filter(|first| first.matches.filtered.is_some()) {
        let all = append.targets.len() + append.matches.filtered_queues().len();
        for draft in &mut drafts {
            let unfiltered = append.targets.iter().map(|target| target.queue.incarnation);
            let recipients: BTreeSet<u64> = unfiltered.chain(draft.exclusions.keys().copied()).collect();
            draft.recipients = (recipients.len() < all).then_some(recipients);
        }
    }
    drafts
}
