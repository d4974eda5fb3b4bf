//! What a worker's state machine knows of its node, and what it tells the node.

use std::{sync::Arc, time::Duration};

use crate::broker::{
    Event, QueueRef,
    common::outages::Knowledge,
    postgres::{
        node::Node,
        queue::{calls::Presence, journal::Revision, spill::Limits},
    },
};

pub enum Output {
    /// Starts the hints about the queue and this topic, or stops them.
    Watch(Option<u64>),
    Presence(Presence),
    /// Tells the other nodes of a committed entry, with its content if they can replay it.
    Entry(Revision, Option<Vec<u8>>),
    DeadLetters,
    /// The number of leases that this node has expired so far.
    ExpiredLeases(u64),
}

/// No method waits or fails.
pub trait Host {
    /// The database's time.
    fn now_ms(&self) -> u64;

    /// How long to sleep before checking whether it is `at_ms`.
    fn until(&self, at_ms: u64) -> Duration;

    fn outages(&self) -> Knowledge;

    fn has_notifications(&self) -> bool;

    fn has_peers(&self) -> bool;

    fn hears(&self, node: u64) -> bool;

    fn poll_interval(&self) -> Duration;

    fn limits(&self) -> Limits;

    fn is_stopping(&self) -> bool;

    fn output(&self, queue: &QueueRef, output: Output);
}

impl Host for Arc<Node> {
    fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn until(&self, at_ms: u64) -> Duration {
        self.clock.until(at_ms)
    }

    fn outages(&self) -> Knowledge {
        self.outages.knowledge()
    }

    fn has_notifications(&self) -> bool {
        self.notifications.arrive()
    }

    fn has_peers(&self) -> bool {
        self.notifications.has_peers()
    }

    fn hears(&self, node: u64) -> bool {
        self.notifications.hears(node)
    }

    fn poll_interval(&self) -> Duration {
        self.poll_pace().0
    }

    fn limits(&self) -> Limits {
        self.spill_limits()
    }

    fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    fn output(&self, queue: &QueueRef, output: Output) {
        let id = queue.incarnation;
        match output {
            Output::Watch(topic) => self.workers.watch(id, topic),
            Output::Presence(presence) => self.notifications.post_presence(id, presence),
            Output::Entry(revision, entry) => self.notifications.post_entry(id, revision, entry.as_deref()),
            Output::DeadLetters => self.emit(Event::DeadLetters(queue.clone())),
            Output::ExpiredLeases(count) => self.workers.set_expired_leases(id, count),
        }
    }
}
