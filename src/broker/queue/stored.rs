//! A queue in a checkpoint.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use serde::{Deserialize, Serialize};

use super::{Dead, Keys, Lease, Queue, Retry, SeqSet, StoredDeferred, late_acks::POSTPONED, ordering::Overflow, packed::Groups};
use crate::broker::QueueConfig;

/// A queue as it is stored in a checkpoint. The encoding is positional: any change needs a new format version.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredQueue {
    pub(super) detached: bool,
    pub(super) unacked: SeqSet,
    pub(super) retained: SeqSet,
    pub(super) unacked_bytes: u64,
    pub(super) unmeasured: Range<u64>,
    pub(super) cursor: u64,
    pub(super) leases: Vec<Lease>,
    pub(super) retries: Vec<(u64, Retry)>,
    pub(super) ready: Vec<u64>,
    pub(super) delayed: BTreeSet<(u64, u64)>,
    pub(super) dead: BTreeMap<u64, Dead>,
    pub(super) keys: Keys,
    pub(super) next_lease: u64,
    pub(super) barrier: u64,
    pub(super) active_ms: u64,
    pub(super) settled: Vec<(u64, u64, u64)>,
}

/// What [`Packing`](super::Packing) adds to a [`StoredQueue`]. The encoding is positional too.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredPacked {
    overflows: Vec<(u64, Overflow)>,
    groups: Groups,
}

impl Queue {
    pub fn store(&self) -> StoredQueue {
        let mut retries: Vec<(u64, Retry)> = self.retries.iter().map(|(sequence, retry)| (*sequence, *retry)).collect();
        retries.sort_unstable_by_key(|(sequence, _)| *sequence);
        let mut leases: Vec<Lease> = self.leases.iter().copied().collect();
        leases.sort_unstable_by_key(|lease| lease.sequence);
        let postponed = self.late_acks.iter().map(|sequence| (0, sequence, POSTPONED));
        let windows = self.keys.store_windows().into_iter().map(|(key, window)| (0, key, window));
        let settled = self.settled_order.iter().filter_map(|(at, s)| Some((*at, *s, *self.settled.get(s)?)));
        StoredQueue {
            detached: self.detached,
            unacked: self.unacked.clone(),
            retained: self.retained.clone(),
            unacked_bytes: self.unacked_bytes,
            unmeasured: self.unmeasured.clone(),
            cursor: self.cursor,
            leases,
            retries,
            ready: self.ready.values().copied().collect(),
            delayed: self.delayed.clone(),
            dead: self.dead.clone(),
            keys: self.keys.clone(),
            next_lease: self.next_lease,
            barrier: self.barrier,
            active_ms: self.active_ms,
            settled: postponed.chain(windows).chain(settled).collect(),
        }
    }

    /// `None` if nothing is packed.
    pub fn store_packed(&self) -> Option<StoredPacked> {
        let stored = || StoredPacked { overflows: self.keys.store_overflows(), groups: self.packed.groups().clone() };
        (self.packed_memory_bytes() > 0).then(stored)
    }

    /// Completes a queue that was [loaded](Self::load) from the same checkpoint.
    pub fn load_packed(&mut self, stored: StoredPacked) {
        self.keys.load_overflows(stored.overflows);
        self.packed = stored.groups.into();
    }

    /// The queue of a checkpoint.
    pub fn load(config: QueueConfig, stored: StoredQueue, deferred: StoredDeferred) -> Self {
        let mut fresh = stored.unacked.clone();
        fresh.remove_range(0..stored.cursor);
        let mut queue = Self {
            detached: stored.detached,
            passed: stored.unacked.len() - fresh.len(),
            unacked: stored.unacked,
            retained: stored.retained,
            unacked_bytes: stored.unacked_bytes,
            unmeasured: stored.unmeasured,
            retries: stored.retries.into_iter().collect(),
            delayed: stored.delayed,
            dead_due_ms: stored.dead.values().map(|dead| dead.held_until_ms).min(),
            dead: stored.dead,
            keys: stored.keys,
            next_lease: stored.next_lease,
            barrier: stored.barrier,
            active_ms: stored.active_ms,
            ..Self::starting_at(config, stored.cursor)
        };
        queue.load_deferred(deferred);
        for lease in &stored.leases {
            queue.leases.insert(*lease);
        }
        for (at_ms, sequence, lease) in stored.settled {
            if !queue.keys.load_window(sequence, lease) {
                queue.remember_settled(sequence, lease, at_ms);
            }
        }
        for lease in stored.leases.iter().filter(|lease| lease.is_acked_early()) {
            queue.note_first_ack(lease.key);
        }
        for sequence in stored.ready {
            queue.make_ready(sequence, false);
        }
        queue
    }
}
