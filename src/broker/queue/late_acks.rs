//! Acks that arrive while a later delivery of their ordered message is outstanding.
//!
//! Removing the message would free its ordering key while a consumer is still processing it. Ignoring the ack would redeliver the
//! message forever to consumers that always miss their deadline. So the removal is postponed until the later lease has ended.

use std::collections::BTreeSet;

use super::Queue;
use crate::broker::LeaseToken;

/// Takes the place of a lease in the `settled` lists of records and checkpoints. It matches no token.
pub(super) const POSTPONED: u64 = u64::MAX;

/// The sequences whose removal is postponed.
#[derive(Debug, Clone, Default)]
pub(super) struct LateAcks {
    all: BTreeSet<u64>,
    /// Those whose lease has ended.
    due: BTreeSet<u64>,
}

impl LateAcks {
    pub fn insert(&mut self, sequence: u64) {
        self.all.insert(sequence);
    }

    pub fn contains(&self, sequence: u64) -> bool {
        self.all.contains(&sequence)
    }

    pub fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        self.all.iter().copied()
    }

    pub fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub fn lease_ended(&mut self, sequence: u64) {
        if !self.all.is_empty() && self.contains(sequence) {
            self.due.insert(sequence);
        }
    }

    pub fn remove(&mut self, sequence: u64) {
        if !self.all.is_empty() && self.all.remove(&sequence) {
            self.due.remove(&sequence);
        }
    }
}

impl Queue {
    /// Whether the token's message has an ordering key and is outstanding under another lease.
    pub(super) fn is_superseded(&self, token: LeaseToken) -> bool {
        let lease = self.slot(token.sequence).map(|slot| self.leases.get(slot));
        lease.is_some_and(|lease| lease.key != 0 && lease.lease != token.lease)
    }

    /// Postpones a removal that a record or a checkpoint names.
    pub(super) fn postpone_removal(&mut self, sequence: u64) {
        self.late_acks.insert(sequence);
        match self.slot(sequence) {
            Some(slot) => self.note_first_ack(self.leases.get(slot).key),
            None => self.late_acks.lease_ended(sequence),
        }
    }

    /// The acknowledged messages whose later lease has ended, and the early acks that wait for no other message. The engine must
    /// remove them before it leases again.
    pub fn due_removals(&mut self) -> Vec<u64> {
        if !self.late_acks.has_due() {
            return self.due_early_acks();
        }

        // A node of an earlier release may have leased a message again, or spilled it.
        for sequence in std::mem::take(&mut self.late_acks.due) {
            if self.is_unacked(sequence) {
                self.postpone_removal(sequence);
            } else {
                self.late_acks.remove(sequence);
            }
        }
        self.late_acks.due.iter().copied().chain(self.due_early_acks()).collect()
    }
}
