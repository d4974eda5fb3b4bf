//! The leases of one queue: a slab, with a list for every span of deadlines so that expiry touches only what is due.

use std::collections::BTreeMap;

use super::seq_map::SeqMap;
use crate::broker::{LeaseToken, engine::leasing::SPAN_MS};

const NONE: u32 = u32::MAX;
/// A slab up to this size is kept when it runs empty: 256 KiB, what a busy queue fills again at once.
const KEEP: usize = 4096;
/// Consecutive sequences that share an entry of the lookup table.
const GROUP: u64 = 16;

/// One outstanding delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Lease {
    pub sequence: u64,
    /// The lease call that gave it; a later delivery of the message has a larger number.
    pub lease: u64,
    pub session: u64,
    /// Ordering key hash, 0 without one or on a queue without ordering.
    pub key: u64,
    pub deadline_at_ms: u64,
    pub leased_at_ms: u64,
    /// Encoded bytes of the message.
    pub length: u32,
    /// Which delivery this is, from 1.
    pub attempt: u32,
}

impl Lease {
    /// Enough of a token for the queue's own calls, which ignore the transaction.
    pub(super) fn token(&self) -> LeaseToken {
        LeaseToken { transaction: 0, sequence: self.sequence, lease: self.lease, attempt: self.attempt }
    }
}

#[derive(Debug, Clone)]
struct Node {
    lease: Lease,
    previous: u32,
    next: u32,
}

/// All leases of a queue.
#[derive(Debug, Clone, Default)]
pub struct Leases {
    nodes: Vec<Node>,
    free: Vec<u32>,
    spans: BTreeMap<u64, u32>,
    /// The slot of each leased sequence.
    slots: SeqMap<[u32; GROUP as usize]>,
    count: usize,
    /// Those of them that are early acks.
    acked_early: usize,
}

fn span_of(deadline_at_ms: u64) -> u64 {
    deadline_at_ms.div_ceil(SPAN_MS)
}

impl Leases {
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn acked_early(&self) -> usize {
        self.acked_early
    }

    /// The leases that consumers hold.
    pub fn outstanding(&self) -> usize {
        self.count - self.acked_early
    }

    pub fn get(&self, slot: u32) -> &Lease {
        &self.nodes[slot as usize].lease
    }

    /// The slot of a message's lease.
    pub fn slot_of(&self, sequence: u64) -> Option<u32> {
        Some(self.slots.get(&(sequence / GROUP))?[(sequence % GROUP) as usize]).filter(|slot| *slot != NONE)
    }

    pub fn insert(&mut self, lease: Lease) {
        let node = Node { lease, previous: NONE, next: NONE };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.nodes[slot as usize] = node;
                slot
            }
            None => {
                self.nodes.push(node);
                (self.nodes.len() - 1) as u32
            }
        };
        self.count += 1;
        self.acked_early += usize::from(lease.is_acked_early());
        self.link(slot);
        self.slots.entry(lease.sequence / GROUP).or_insert([NONE; GROUP as usize])[(lease.sequence % GROUP) as usize] = slot;
    }

    pub fn remove(&mut self, slot: u32) -> Lease {
        self.unlink(slot);
        let lease = self.nodes[slot as usize].lease;
        if let Some(group) = self.slots.get_mut(&(lease.sequence / GROUP)) {
            group[(lease.sequence % GROUP) as usize] = NONE;
            if group.iter().rev().all(|slot| *slot == NONE) {
                self.slots.remove(&(lease.sequence / GROUP));
            }
        }
        self.free.push(slot);
        self.count -= 1;
        self.acked_early -= usize::from(lease.is_acked_early());
        if self.count == 0 && self.nodes.len() > KEEP {
            // Give the memory of a burst back.
            *self = Self::default();
        }
        lease
    }

    pub fn set_deadline(&mut self, slot: u32, deadline_at_ms: u64) {
        let old = self.nodes[slot as usize].lease.deadline_at_ms;
        if span_of(old) == span_of(deadline_at_ms) {
            self.nodes[slot as usize].lease.deadline_at_ms = deadline_at_ms;
            return;
        }
        self.unlink(slot);
        self.nodes[slot as usize].lease.deadline_at_ms = deadline_at_ms;
        self.link(slot);
    }

    pub fn set_session(&mut self, sequence: u64, session: u64) {
        if let Some(slot) = self.slot_of(sequence) {
            self.nodes[slot as usize].lease.session = session;
        }
    }

    /// Moves every lease to an earlier time.
    pub fn set_back(&mut self, by_ms: u64) {
        let mut slots = Vec::with_capacity(self.count);
        for head in self.spans.values() {
            let mut at = *head;
            while at != NONE {
                slots.push(at);
                at = self.nodes[at as usize].next;
            }
        }
        for slot in slots {
            let lease = &mut self.nodes[slot as usize].lease;
            lease.leased_at_ms = lease.leased_at_ms.saturating_sub(by_ms);
            let deadline_at_ms = lease.deadline_at_ms.saturating_sub(by_ms);
            self.set_deadline(slot, deadline_at_ms);
        }
    }

    /// The time at which the first leases are certainly over.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.spans.keys().next().map(|span| span * SPAN_MS)
    }

    /// The leases of the earliest span if all of it is over at `now_ms`, ordered by deadline, then sequence.
    pub fn due(&self, now_ms: u64) -> Option<Vec<Lease>> {
        let (span, head) = self.spans.iter().next()?;
        if span * SPAN_MS > now_ms {
            return None;
        }
        let mut due = Vec::new();
        let mut at = *head;
        while at != NONE {
            due.push(*self.get(at));
            at = self.nodes[at as usize].next;
        }
        due.sort_by_key(|lease| (lease.deadline_at_ms, lease.sequence));
        Some(due)
    }

    /// All leases that are certainly over at `now_ms`.
    pub fn due_by(&self, now_ms: u64) -> impl Iterator<Item = &Lease> {
        self.iter().take_while(move |lease| span_of(lease.deadline_at_ms) * SPAN_MS <= now_ms)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.spans.values().flat_map(move |head| {
            let mut at = *head;
            std::iter::from_fn(move || {
                let node = self.nodes.get(at as usize)?;
                at = node.next;
                Some(&node.lease)
            })
        })
    }

    fn link(&mut self, slot: u32) {
        let span = span_of(self.get(slot).deadline_at_ms);
        let head = self.spans.insert(span, slot).unwrap_or(NONE);
        self.nodes[slot as usize].next = head;
        self.nodes[slot as usize].previous = NONE;
        if head != NONE {
            self.nodes[head as usize].previous = slot;
        }
    }

    fn unlink(&mut self, slot: u32) {
        let Node { lease, previous, next } = self.nodes[slot as usize].clone();
        if next != NONE {
            self.nodes[next as usize].previous = previous;
        }
        if previous != NONE {
            self.nodes[previous as usize].next = next;
        } else if next != NONE {
            self.spans.insert(span_of(lease.deadline_at_ms), next);
        } else {
            self.spans.remove(&span_of(lease.deadline_at_ms));
        }
    }
}
