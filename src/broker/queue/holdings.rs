//! The holders of a topic's messages by sequence, for bulk export and import.

use std::{collections::BTreeMap, ops::Range};

use serde::{Deserialize, Serialize};

use super::{Effects, Packed, Place, Queue, Retry, SeqSet, SnapshotState, topic_log::TopicLog};
use crate::broker::{
    Backoff,
    engine::bulk::{Attempts, Batch, Holder},
};

/// Stored in the embedded broker's log.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Holdings {
    pub sets: BTreeMap<Holder, SeqSet>,
    /// By queue and sequence.
    pub attempts: BTreeMap<u64, BTreeMap<u64, Attempts>>,
    /// In an export, further attempts by queue. There can be too many to list.
    #[serde(skip)]
    packed: BTreeMap<u64, Packed>,
}

impl Holdings {
    /// `retained` may include unacknowledged messages.
    pub fn add_queue(&mut self, queue: u64, unacked: SeqSet, mut retained: SeqSet, attempts: BTreeMap<u64, Attempts>) {
        retained.remove_all(&unacked);
        self.sets.extend([(Holder::Unacked(queue), unacked), (Holder::Acked(queue), retained)]);
        self.attempts.insert(queue, attempts);
    }

    /// `end` is the end of the topic's log.
    pub fn add_snapshot(&mut self, snapshot: u64, mut held: SeqSet, end: u64) {
        let last = held.runs().reduce(|last, run| if last.end == run.start { last.start..run.end } else { run });
        if let Some(tail) = last.filter(|last| last.end >= end) {
            held.remove_range(tail.clone());
            self.sets.entry(Holder::SnapshotTail(snapshot)).or_default().insert_range(tail);
        }
        self.sets.insert(Holder::Snapshot(snapshot), held);
    }

    /// The messages that have any holder.
    pub fn all(&self) -> SeqSet {
        let mut all = SeqSet::default();
        self.sets.values().for_each(|set| all.insert_all(set));
        all
    }

    /// The messages that have one of these holders.
    pub fn of(&self, holders: &[Holder]) -> SeqSet {
        let mut held = SeqSet::default();
        holders.iter().filter_map(|holder| self.sets.get(holder)).for_each(|set| held.insert_all(set));
        held
    }

    /// Sets the holders and attempts of a batch whose messages have these ascending sequences.
    pub fn describe(&self, batch: &mut Batch, sequences: &[u64]) {
        let (Some(&first), Some(&last)) = (sequences.first(), sequences.last()) else { return };
        for (holder, set) in self.sets.iter().filter(|(_, set)| set.next(first).is_some_and(|next| next <= last)) {
            let members = batch.holders.entry(*holder).or_default();
            sequences.iter().enumerate().filter(|(_, sequence)| set.contains(**sequence)).for_each(|(at, _)| members.insert(at));
        }
        for (queue, attempts) in &self.attempts {
            for (sequence, attempts) in attempts.range(first..=last) {
                batch.attempts.extend(sequences.binary_search(sequence).map(|at| ((*queue, at), *attempts)));
            }
        }
        for (queue, packed) in &self.packed {
            let attempts = sequences
                .iter()
                .enumerate()
                .filter_map(|(at, sequence)| Some(((*queue, at), packed.get(*sequence)?.attempts()?)));
            batch.attempts.extend(attempts);
        }
    }

    /// The inverse of [`describe`](Self::describe).
    pub fn extend(&mut self, batch: &Batch, sequences: &[u64]) {
        for (holder, members) in &batch.holders {
            let set = self.sets.entry(*holder).or_default();
            let held: Vec<u64> = members.iter().map(|at| sequences[at]).collect();
            held.chunk_by(|a, b| a + 1 == *b).for_each(|run| set.insert_range(run[0]..run[0] + run.len() as u64));
        }
        for ((queue, at), attempts) in &batch.attempts {
            self.attempts.entry(*queue).or_default().insert(sequences[*at], *attempts);
        }
    }
}

impl SnapshotState {
    /// Of the messages that the topic has gained up to `end`, the snapshot keeps only those `held`.
    pub fn narrow(&mut self, end: u64, held: &SeqSet) {
        self.unacked.insert_all(held);
        self.end = end;
    }
}

impl Retry {
    /// `None` if no delivery has failed.
    fn attempts(&self) -> Option<Attempts> {
        (self.failures > 0).then_some(Attempts {
            failures: self.failures,
            counted: self.counted,
            dead: self.place == Place::Dead,
        })
    }
}

impl Queue {
    /// The messages that have failed deliveries and are not packed, in any order.
    pub fn attempts(&self) -> impl Iterator<Item = (u64, Attempts)> + '_ {
        self.retries.iter().filter_map(|(sequence, retry)| Some((*sequence, retry.attempts()?)))
    }

    pub fn export(&self, holdings: &mut Holdings) {
        holdings.add_queue(self.config.queue.incarnation, self.unacked.clone(), self.retained.clone(), self.attempts().collect());
        holdings.packed.insert(self.config.queue.incarnation, self.packed.clone());
    }

    /// Of a range of fresh messages, the queue keeps only those that `holdings` assigns to it.
    pub fn narrow(&mut self, topic: &TopicLog, range: Range<u64>, holdings: &Holdings) {
        let (id, mut others) = (self.config.queue.incarnation, SeqSet::default());
        others.insert_range(range);
        others.remove_all(&holdings.of(&[Holder::Unacked(id)]));
        if !others.is_empty() {
            self.unacked.remove_all(&others);
            others.remove_all(&holdings.of(&[Holder::Acked(id)]));
            self.retained.remove_all(&others);
            self.reset_bytes(topic);
        }
    }

    /// Sets the failed deliveries of a message, by replaying the last one. Prepare it with [`Need::Replay`](super::Need::Replay).
    pub fn set_attempts(&mut self, topic: &TopicLog, sequence: u64, attempts: Attempts, now_ms: u64) {
        if !self.is_unacked(sequence) {
            return;
        }
        let (lease, limit) = (self.next_lease, self.config.max_delivery_attempts);
        self.lease_again(topic, &[sequence], lease, u64::MAX, now_ms + 1, now_ms);
        // This count decides whether the failure makes a dead letter.
        let counted = limit.filter(|_| attempts.dead).unwrap_or(0);
        self.retries.insert(sequence, Retry { counted, ..Retry::at(Place::Leased) });
        let fx = &mut Effects::default();
        if let Some(failed) = self.take_lease(sequence, fx) {
            self.fail(failed, now_ms, Backoff::None, fx);
        }
        if let Some(retry) = self.retries.get_mut(&sequence) {
            (retry.failures, retry.counted, retry.nacked) = (attempts.failures, attempts.counted, lease);
        }
        self.pack(sequence, true);
    }
}
