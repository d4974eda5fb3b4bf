//! What a worker knows about other nodes that write to its queue.

use std::time::Duration;

use tokio::time::Instant;

/// How long a queue counts as contended after another node has written to it.
const CONTENTION: Duration = Duration::from_secs(2);
/// The same after a write has lost to another node, because the replica must then be loaded again.
const CONTENTION_AFTER_CONFLICT: Duration = Duration::from_secs(60);
/// Nodes that take turns conflict only when one is late, and the lock would make them later still. They take it for this many
/// times as long as the conflict cost.
const CONFLICT_COST_FACTOR: u32 = 20;
/// Another node that has written to the queue is notified of every entry for this long, which covers its leases.
const SHARING: Duration = Duration::from_secs(900);

pub struct Contention {
    contended_until: Instant,
    shared_until: Instant,
}

impl Contention {
    pub fn new() -> Self {
        let now = Instant::now();
        Self { contended_until: now, shared_until: now }
    }

    /// Whether a step should take the queue's lock before it decides.
    pub fn needs_lock(&self) -> bool {
        self.contended_until > Instant::now()
    }

    /// Whether another node should be notified of every entry.
    pub fn is_shared(&self) -> bool {
        self.shared_until > Instant::now()
    }

    pub fn lock_for_a_while(&mut self) {
        self.lock_for(CONTENTION);
    }

    /// Another node may hold leases.
    pub fn note_sharing(&mut self) {
        self.shared_until = Instant::now() + SHARING;
    }

    /// A read found another node's entry.
    pub fn note_other_writer(&mut self) {
        self.lock_for(CONTENTION);
        self.note_sharing();
    }

    /// A write lost to another node's entry, and repeating the step took `cost`.
    pub fn note_conflict(&mut self, cost: Duration, takes_turns: bool) {
        let time = if takes_turns { cost * CONFLICT_COST_FACTOR } else { CONTENTION_AFTER_CONFLICT };
        self.lock_for(time.min(CONTENTION_AFTER_CONFLICT));
        self.note_sharing();
    }

    /// After a failed step, taking the lock makes the next read wait for a commit that is still in flight.
    pub fn note_failure(&mut self) {
        self.contended_until = Instant::now() + CONTENTION;
    }

    fn lock_for(&mut self, time: Duration) {
        self.contended_until = self.contended_until.max(Instant::now() + time);
    }
}
