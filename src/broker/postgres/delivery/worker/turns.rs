//! Decides which node wakes a consumer when a queue has consumers waiting on several.
//!
//! The nodes tell each other whether they have one, and derive the same order from the queue's state. The first node acts at
//! once, or withdraws if its consumers are busy. The others act only if the queue has not moved after a short delay, so a wrong
//! list of nodes costs that delay or a conflict, and never a delivery. Nodes that announce nothing, such as those behind a
//! pooler, always act at once.

use std::{
    collections::BTreeSet,
    hash::{Hash, Hasher},
    time::Duration,
};

use siphasher::sip::SipHasher13;
use tokio::time::Instant;

use crate::broker::postgres::queue::{calls::Presence, replica::Replica};

/// Identifies the next delivery. Acks do not change it. The queues of a topic that keep up have the same one, so that their
/// leases share a statement.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Turn {
    topic: u64,
    cursor: u64,
    lease: u64,
}

impl Turn {
    pub fn of(replica: &Replica) -> Self {
        let Replica { state, window, .. } = replica;
        let lease = if window.available() > 0 { window.queue.next_lease_from(0) } else { 0 };
        Self { topic: state.config.topic.incarnation, cursor: state.backlog.cursor(), lease }
    }
}

/// A turn that this node is leaving to others.
#[derive(Clone, Copy)]
struct Yielded {
    turn: Turn,
    until: Instant,
}

#[derive(Default)]
pub struct Turns {
    node: u64,
    takeover: Duration,
    /// The other nodes that have announced a waiting consumer.
    others: BTreeSet<u64>,
    /// This node has announced one.
    is_listed: bool,
    /// It has asked the others to announce theirs.
    has_asked: bool,
    must_announce: bool,
    yielded: Option<Yielded>,
    /// The turn for which a consumer was woken.
    taken: Option<Turn>,
    /// The nodes that let that turn pass.
    late: Vec<u64>,
    /// The time of an expiry that is due, and until when it is left to others.
    expiry: Option<(u64, Instant)>,
}

impl Turns {
    pub fn new(node: u64, takeover: Duration) -> Self {
        Self { node, takeover, ..Self::default() }
    }

    pub fn has_others(&self) -> bool {
        !self.others.is_empty()
    }

    pub fn hear(&mut self, node: u64, presence: Presence) {
        if presence == Presence::Withdrawn {
            self.others.remove(&node);
        } else {
            self.others.insert(node);
        }
        if presence == Presence::Joined {
            self.repeat_announcement();
        }
    }

    pub fn retain(&mut self, is_live: impl FnMut(&u64) -> bool) {
        self.others.retain(is_live);
    }

    pub fn is_listed(&self) -> bool {
        self.is_listed
    }

    pub fn set_listed(&mut self, is_listed: bool) {
        self.must_announce |= self.is_listed != is_listed;
        self.is_listed = is_listed;
    }

    /// For nodes that have missed the announcement, or have found this node late.
    pub fn repeat_announcement(&mut self) {
        self.must_announce |= self.is_listed;
    }

    pub fn take_announcement(&mut self) -> Option<Presence> {
        if !std::mem::take(&mut self.must_announce) {
            return None;
        }
        if !self.is_listed {
            return Some(Presence::Withdrawn);
        }
        let has_asked = std::mem::replace(&mut self.has_asked, true);
        Some(if has_asked && self.has_others() { Presence::Waiting } else { Presence::Joined })
    }

    /// Whether to wake a consumer now. `turn` is `None` if there is nothing to deliver.
    pub fn claim(&mut self, turn: Option<Turn>, has_waiting: bool) -> bool {
        let yielded = self.yielded.take();
        let Some(turn) = turn.filter(|_| has_waiting || self.is_listed) else { return false };
        if !self.has_others() {
            return has_waiting;
        }

        let now = Instant::now();
        let ahead = self.ahead(turn);
        let mut until = now + self.delay(&ahead);
        if let Some(yielded) = yielded.filter(|yielded| yielded.turn == turn) {
            until = until.min(yielded.until);
        }
        if until > now {
            self.yielded = Some(Yielded { turn, until });
            return false;
        }

        if has_waiting {
            self.taken = Some(turn);
            self.late = ahead;
        } else if self.taken != Some(turn) {
            self.set_listed(false);
        }
        has_waiting
    }

    /// When [`claim`](Self::claim) must be called again.
    pub fn deadline(&self) -> Option<Instant> {
        self.yielded.map(|yielded| yielded.until)
    }

    /// A consumer has leased or stopped waiting. If it found messages that other nodes should have taken, those nodes lose their
    /// turns until they announce themselves again.
    pub fn finish(&mut self, has_messages: bool) {
        self.taken = None;
        for node in self.late.drain(..).filter(|_| has_messages) {
            self.others.remove(&node);
        }
    }

    /// How much longer to wait for another node to journal what became due at `due_ms`.
    pub fn expiry_delay(&mut self, due_ms: u64) -> Duration {
        let now = Instant::now();
        let until = match self.expiry {
            Some((known_ms, until)) if known_ms == due_ms => until,
            _ => now + self.delay(&self.ahead(due_ms)),
        };
        self.expiry = Some((due_ms, until));
        until.saturating_duration_since(now)
    }

    /// The nodes before this one, by rendezvous hashing: any two nodes agree on their order, whichever others they know.
    fn ahead(&self, key: impl Hash) -> Vec<u64> {
        let score = |node: u64| {
            let mut hasher = SipHasher13::new_with_keys(node, 0);
            key.hash(&mut hasher);
            hasher.finish()
        };
        let own = score(self.node);
        self.others.iter().copied().filter(|node| score(*node) < own).collect()
    }

    fn delay(&self, ahead: &[u64]) -> Duration {
        self.takeover * ahead.len().min(2) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::postgres::node::TAKEOVER_MS;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_left_messages_waiting_delays_no_more_until_it_is_heard_again() {
        let mut turns = Turns::new(1, Duration::from_millis(TAKEOVER_MS));
        for has_messages in [true, true, false] {
            turns.hear(2, Presence::Waiting);
            let mut delays = 0;
            for turn in (0..40).map(|cursor| Turn { topic: 1, cursor, lease: 0 }) {
                while !turns.claim(Some(turn), true) {
                    tokio::time::sleep_until(turns.deadline().unwrap()).await;
                    delays += 1;
                }
                turns.finish(has_messages);
            }
            assert!(if has_messages { delays == 1 } else { delays > 1 }, "{delays}");
        }
    }
}
