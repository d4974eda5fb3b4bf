//! Divides the messages of some publishes into chunks.

use std::collections::BTreeMap;

use crate::{
    broker::{
        Append,
        postgres::{
            hints::{Hint, MAX_HINTED_MESSAGES},
            journal::encode,
            log::{Directory, SEAL_BYTES},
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
    /// By queue: the bitmap of the messages that its filter rejected, and their bytes.
    pub exclusions: BTreeMap<u64, (Vec<u8>, i64)>,
}

impl Draft {
    pub fn new(start: usize, messages: &[&EncodedMessage]) -> Self {
        let wires: Vec<&[u8]> = messages.iter().map(|message| &message.wire()[..]).collect();
        let mut keys: Vec<u64> = messages.iter().map(|message| message.ordering_key_hash()).collect();
        if keys.iter().all(|key| *key == 0) {
            keys.clear();
        }
        let lengths = wires.iter().map(|wire| wire.len() as u32).collect();
        Self { start, directory: Directory { lengths, keys }, body: wires.concat(), exclusions: BTreeMap::new() }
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

    /// As counted in backlogs.
    pub fn bytes(&self) -> usize {
        self.body.len() + self.count() * SEAL_BYTES as usize
    }

    pub fn hint(&self, published_ms: u64) -> Option<Hint> {
        if self.count() > MAX_HINTED_MESSAGES {
            return None;
        }
        let exclusions = self.exclusions.iter().map(|(queue, (bitmap, _))| (*queue, bitmap.clone())).collect();
        Some(Hint { published_ms, directory: encode(&self.directory).ok()?, exclusions })
    }

    pub fn disk_bytes(&self) -> usize {
        let data = self.body.len() + size_of_val(self.directory.keys.as_slice()) + 2 * self.count();
        data + data / TOAST_OVERHEAD_DIVISOR + (1 + self.exclusions.len()) * (ROW_OVERHEAD_BYTES + self.count() / 8)
    }
}

pub fn drafts(appends: &[Append]) -> Vec<Draft> {
    let messages: Vec<&EncodedMessage> = appends.iter().flat_map(|append| &append.messages).collect();
    let (mut drafts, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (end, message) in (1..).zip(&messages) {
        bytes += message.wire().len();
        if bytes >= CHUNK_BYTES || end - start == CHUNK_MESSAGES || end == messages.len() {
            drafts.push(Draft::new(start, &messages[start..end]));
            (start, bytes) = (end, 0);
        }
    }
    let mut offset = 0;
    for append in appends {
        for target in &append.targets {
            for index in target.filtered.iter().map(|index| offset + *index as usize) {
                let at = drafts.partition_point(|draft| draft.end() <= index);
                drafts[at].exclude(target.queue.incarnation, index);
            }
        }
        offset += append.messages.len();
    }
    drafts
}
