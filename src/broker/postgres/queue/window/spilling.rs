//! Messages leaving the window and returning to it. One that returns has a new sequence, and is *late*: the window may already
//! have messages that come after it in the log.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Window, former::Former};
use crate::broker::{
    LeaseToken,
    postgres::{
        log::{Address, Tally},
        queue::{
            journal::Loaded,
            spill::{Limits, Resume, Spill, Unload},
        },
    },
    queue::{Deferred, Need, Redelivery, Schedule, SeqSet, bits::block_of},
};

/// What spilling leaves in the window. Stored in checkpoints of format 2.
#[derive(Default, Serialize, Deserialize)]
pub struct Traces {
    /// The publish times of late messages by sequence. The index cannot hold them, because its times must not decrease.
    late_ms: BTreeMap<u64, u64>,
    /// The sequences of late messages by position.
    late: BTreeMap<u64, u64>,
    /// The sequence after the last late message without a key.
    retries_end: u64,
    pub(super) former: Former,
}

impl Traces {
    pub fn is_empty(&self) -> bool {
        self.late.is_empty() && self.former.is_empty()
    }

    /// `None` unless the message is late.
    pub(super) fn published_ms(&self, sequence: u64) -> Option<u64> {
        self.late_ms.get(&sequence).copied()
    }

    pub(super) fn retain(&mut self, unacked: &SeqSet) {
        self.late_ms.retain(|sequence, _| unacked.contains(*sequence));
        self.late.retain(|_, sequence| unacked.contains(*sequence));
    }
}

impl Window {
    /// The sequences of the unacknowledged late messages from a position on.
    pub(super) fn late_from(&self, position: u64) -> impl Iterator<Item = u64> + '_ {
        self.traces.late.range(position..).map(|(_, sequence)| *sequence).filter(|sequence| self.queue.is_unacked(*sequence))
    }

    pub(super) fn oldest_late(&self) -> Option<(u64, Address)> {
        self.late_from(0).next().and_then(|sequence| Some((sequence, self.address(sequence)?)))
    }

    /// Expires late messages by their publish times, and forgets what is no longer needed.
    pub(super) fn expire_traces(&mut self) {
        while let Some(&sequence) = self.traces.late.values().next() {
            let expiry_ms = self.traces.published_ms(sequence).unwrap_or_default().saturating_add(self.queue.config.retention_ms);
            if self.queue.is_unacked(sequence) && expiry_ms > self.now_ms {
                break;
            }
            self.traces.late.pop_first();
            self.traces.late_ms.remove(&sequence);
            if self.queue.is_unacked(sequence) {
                self.remove(&[sequence]);
            }
        }
        self.traces.former.expire(self.now_ms);
    }

    fn remove(&mut self, sequences: &[u64]) {
        self.prepare(Need::Settle(sequences));
        self.queue.remove_all(&self.index, sequences.iter().copied(), &mut self.effects);
    }

    /// Chooses the messages to spill: the end of each long queue of a key, and the redeliveries without a key.
    pub fn plan_unload(&self, limits: Limits) -> Unload {
        let mut unload = Unload::default();
        // For each key, the waiting messages after the last one that is outstanding or a dead letter.
        let mut lines: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for sequence in self.queue.needed().iter_from(0) {
            match self.entry(sequence) {
                None | Some((_, 0)) => {}
                Some((_, key)) if self.queue.is_key_sleeping(key) => {}
                Some((_, key)) if self.queue.is_waiting(sequence) => lines.entry(key).or_default().push(sequence),
                Some((_, key)) => _ = lines.remove(&key),
            }
        }
        let keep = limits.per_key(lines.len());
        for (key, line) in lines {
            let Some(first) = line.get(keep).and_then(|sequence| self.address(*sequence)) else { continue };
            unload.keys.push((key, Resume { position: first.position, low_water: line[keep / 2] }));
            for sequence in line[keep..].iter().copied() {
                unload.sequences.insert(sequence);
                let failed = self.queue.redelivery(sequence).filter(|redelivery| redelivery.failures > 0);
                failed.zip(self.address(sequence)).into_iter().for_each(|(failed, at)| unload.failed.insert(at.position, failed));
            }
        }
        for sequence in self.queue.redeliveries() {
            let Some((redelivery, address)) = self.queue.redelivery(sequence).zip(self.address(sequence)) else { continue };
            // A message that is ready goes behind those that were spilled before it.
            let due_ms = if redelivery.due_ms == 0 { self.now_ms - self.now_ms % 1000 } else { redelivery.due_ms };
            unload.sequences.insert(sequence);
            unload.retries.insert(address.position, Redelivery { due_ms, ..redelivery });
        }
        unload
    }

    /// Defers the messages that have a key. Adds the others to `schedule` by position, and returns them to be unloaded.
    pub fn defer(&mut self, messages: &[Deferred], schedule: &mut Schedule) -> SeqSet {
        let mut leaving = SeqSet::default();
        for deferred in messages.iter().copied() {
            if self.queue.leased_key(deferred) != Some(0) {
                self.queue.defer(deferred, &mut self.effects);
            } else if let Some(address) = self.address(deferred.sequence).filter(|_| !leaving.contains(deferred.sequence)) {
                schedule.insert(address.position, deferred.until_ms);
                leaving.insert(deferred.sequence);
            }
        }
        leaving
    }

    pub fn positions_of(&self, sequences: &SeqSet) -> impl Iterator<Item = u64> {
        sequences.iter_from(0).filter_map(|sequence| Some(self.address(sequence)?.position))
    }

    /// The key and the position of each message in the line of a deferred key.
    pub fn deferred_lines(&self) -> impl Iterator<Item = (u64, u64)> {
        self.queue.deferred_lines().filter_map(|(key, sequence)| Some((key, self.address(sequence)?.position)))
    }

    /// Removes the messages at some positions.
    pub fn discard(&mut self, positions: &SeqSet) {
        let is_named = |sequence: &u64| self.address(*sequence).is_some_and(|address| positions.contains(address.position));
        let sequences: Vec<u64> = self.queue.needed().iter_from(0).filter(is_named).collect();
        sequences.chunk_by(|a, b| block_of(*a) == block_of(*b)).for_each(|sequences| self.remove(sequences));
    }

    /// Removes messages, and returns their positions and their tally.
    pub fn unload(&mut self, sequences: &SeqSet) -> (SeqSet, Tally) {
        let (mut positions, mut tally, mut delivered) = (SeqSet::default(), Tally::default(), Vec::new());
        let mut descending: Vec<u64> = sequences.iter_from(0).collect();
        for sequence in descending.iter().copied() {
            let Some(((entry, _), address)) = self.entry(sequence).zip(self.address(sequence)) else { continue };
            positions.insert(address.position);
            tally = tally + Tally::one(entry.location.length);
            if self.queue.redelivery(sequence).is_some() {
                delivered.push((sequence, address.position));
            }
        }
        // Removing from the end of a key's queue is cheap, and one block at a time needs little memory.
        descending.reverse();
        descending.chunk_by(|a, b| block_of(*a) == block_of(*b)).for_each(|sequences| self.remove(sequences));
        self.traces.former.record(&delivered, self.now_ms);
        (positions, tally)
    }

    /// Loads spilled messages, and moves their failed deliveries from `spill` into the queue.
    pub fn reload(&mut self, chunk: &Loaded, spill: &mut Spill) {
        let first = self.append(chunk, chunk.published_ms.max(self.index.last_published_ms()));
        for ((position, sequence), index) in chunk.positions.iter().zip(first..).zip(0..) {
            self.traces.late.insert(position, sequence);
            self.traces.late_ms.insert(sequence, chunk.published_ms);
            let classes = if chunk.keys.get(index).is_some_and(|key| *key != 0) {
                &mut spill.failed
            } else {
                self.traces.retries_end = sequence + 1;
                spill.schedule.remove(position);
                &mut spill.retries
            };
            classes.remove(position).into_iter().for_each(|redelivery| self.queue.restore(sequence, redelivery));
        }
    }

    /// Whether messages without a key have returned that no lease call has reached.
    pub fn has_fresh_retries(&self) -> bool {
        self.next_sequence() - self.fresh() < self.traces.retries_end
    }

    /// The position of the message that a token was issued for, if the message has been unloaded since.
    pub fn former_position(&self, token: LeaseToken) -> Option<u64> {
        self.traces.former.position(token.sequence)
    }

    /// The token with the current sequence of its message, if that has returned to the window.
    pub fn redirect(&self, token: LeaseToken) -> LeaseToken {
        let late = self.former_position(token).and_then(|position| self.traces.late.get(&position));
        LeaseToken { sequence: late.copied().unwrap_or(token.sequence), ..token }
    }

    /// The sequence that the next loaded message gets.
    pub fn next_sequence(&self) -> u64 {
        self.index.next_sequence()
    }
}
