//! Runs the workers of several nodes against a model of the database, with events in random order.

mod consumer;
mod node;
mod store;

use std::{cell::RefCell, ops::Range, sync::Arc};

use async_trait::async_trait;
use futures::FutureExt;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{
    sync::{mpsc, oneshot},
    time::advance,
};

use self::{
    consumer::{Consumer, Lease},
    node::Node,
    store::Store,
};
use super::{
    steps::{Read, Receipt},
    *,
};
use crate::broker::{
    Deferral, Demand, EngineError, LeaseToken, QueueConfig, SeekTarget, Session, TopicRef, Urgency,
    conformance::{START_MS, lease_request, stream_demand},
    postgres::{
        database::{closed, connection::Connection},
        encoding::encode,
        log::{Directory, Header, SEAL_BYTES, Tally, hints::Hint, source::Source},
        node::TAKEOVER_MS,
        queue::{
            calls::{Grant, Message, Reply, Settlement},
            journal::{NewRow, Revision, Update},
            spill::{Limits, THRESHOLD},
            step::Step,
        },
        sql,
    },
    queue::{SeqSet, bits::block_of},
};

/// A consumer may wait this many times the delay of a takeover, which is far less than an ack deadline.
const MAX_TICKS: u32 = 20;
const MAX_ROUNDS_PER_TICK: u32 = 2000;
const RANDOM_PHASES: u32 = 6;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Network {
    /// Notifications are only late, and every frozen node resumes. There are no polls, which would hide a missed wakeup.
    Reliable,
    /// Notifications are also lost or reordered, connections break, and nodes stay frozen.
    Lossy,
    /// The same without any notifications.
    Pooler,
}

/// What the clients do in addition to publishing, pulling, acknowledging and releasing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Workload {
    Plain,
    OrderingKeys,
    Seeks,
    Deferrals,
    All,
}

impl Workload {
    fn seeds(self) -> u32 {
        if self == Self::Plain { 2000 } else { 200 }
    }

    fn has(self, part: Self) -> bool {
        self == part || self == Self::All
    }
}

/// A defect that the test plants in every worker.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    NeverTakesOver,
    LeavesWithItsTurn,
    OffersNothingAfterRead,
    IgnoresOtherNodes,
    IgnoresPolls,
    HasNoTimer,
    IgnoresConflicts,
    DropsKeysOfHints,
    WakesNoOwnerOfKey,
    AnnouncesNoSeek,
    HasNoTimerForDeferrals,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Violation {
    KeptWaiting,
    LeasedTwice,
    OutOfOrder,
    NeverIdle,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Work,
    Receive,
    Consume(usize),
    Publish { messages: usize, has_hint: bool },
    StopOrResume { consumer: usize, rests: bool },
    Settle { lease: usize, acknowledges: bool },
    Defer { lease: usize, for_ms: u64 },
    Seek { back_ms: u64 },
    FreezeOrThaw,
    Poll,
    LoseNotification,
    ReorderNotifications,
    LoseConnection,
}

fn queue() -> QueueRef {
    QueueRef { channel: "p/s".into(), incarnation: 1 }
}

struct World {
    network: Network,
    workload: Workload,
    store: Store,
    nodes: Vec<Node>,
    consumers: Vec<Consumer>,
    leases: Vec<Lease>,
    /// The latest target of any seek. Earlier messages may have been skipped.
    skipped_before_ms: u64,
    is_out_of_order: bool,
    /// What happened, with the time and the node.
    history: Vec<(u64, usize, Event)>,
}

impl World {
    fn now_ms(&self) -> u64 {
        self.nodes[0].state.host.now_ms()
    }

    fn notify(&mut self, sender: usize, message: impl Fn() -> Message) {
        for (at, node) in self.nodes.iter_mut().enumerate() {
            if at != sender && self.network != Network::Pooler {
                node.arriving.push_back(message());
            }
        }
    }

    fn work(&mut self, at: usize) -> bool {
        let mut has_worked = self.nodes[at].advance(&mut self.store);
        for output in self.nodes[at].take_outputs() {
            has_worked = true;
            match output {
                Output::Watch(topic) => self.nodes[at].is_watching = topic.is_some(),
                Output::Presence(presence) => self.notify(at, || Message::Presence(at as u64, presence)),
                Output::Entry(revision, Some(entry)) => self.notify(at, || Message::Entry(revision, entry.clone())),
                Output::Entry(revision, None) => self.notify(at, || Message::Journal(Some(revision.stamp))),
                Output::DeadLetters | Output::ExpiredLeases(_) => {}
            }
        }
        has_worked
    }

    /// Returns whether the event was possible.
    fn happen(&mut self, at: usize, event: Event) -> bool {
        let now_ms = self.now_ms();
        let is_faulty = self.network != Network::Reliable;
        let node = &mut self.nodes[at];
        let known_leases = self.leases.len();
        let mut is_possible = true;

        match event {
            Event::FreezeOrThaw => node.is_frozen = !node.is_frozen,
            Event::LoseNotification if is_faulty => is_possible = node.arriving.pop_back().is_some(),
            Event::ReorderNotifications if is_faulty => node.arriving.make_contiguous().reverse(),
            Event::LoseConnection if is_faulty => node.lose_connection(&mut self.store),
            _ if node.is_frozen => is_possible = false,
            Event::Work => is_possible = self.work(at),
            Event::Receive => is_possible = node.arriving.pop_front().map(|message| node.send(message)).is_some(),
            Event::Consume(consumer) => is_possible = self.consumers[consumer].advance(node, &mut self.leases),
            Event::StopOrResume { consumer, rests } => self.consumers[consumer].stop_or_resume(node, rests),
            Event::Settle { lease, acknowledges } => self.leases[lease].settle(node, acknowledges),
            Event::Defer { lease, for_ms } => self.leases[lease].defer(node, now_ms + for_ms),
            Event::Seek { back_ms } => {
                node.seek(now_ms - back_ms);
                self.skipped_before_ms = self.skipped_before_ms.max(now_ms - back_ms);
            }
            Event::Publish { messages, has_hint } => {
                let hint = Some(self.store.append(messages, now_ms)).filter(|_| has_hint);
                let head = self.store.head();
                node.send(Message::Head(head, hint.clone()));
                self.notify(at, || Message::Head(head, hint.clone()));
            }
            Event::Poll if is_faulty && node.is_watching => {
                let stamp = Some(self.store.revision().stamp);
                node.arriving.push_back(Message::Polled {
                    head: self.store.head(),
                    last_match: None,
                    stamp,
                    sent: Instant::now(),
                });
            }
            _ => is_possible = false,
        }

        self.is_out_of_order |= !self.leases[known_leases..].iter().all(|lease| self.is_in_order(lease));
        self.history.extend(is_possible.then_some((now_ms - START_MS, at, event)));
        is_possible
    }

    async fn happen_at_random(&mut self, random: &mut StdRng) {
        let any = random.random_range(0..self.nodes.len());
        let consumer = random.random_range(0..self.consumers.len());
        let own = self.consumers[consumer].node;

        let (at, event) = match random.random_range(0..64) {
            0 => return advance(Duration::from_millis([1, 60, 3000, 11_000][random.random_range(0..4_usize)])).await,
            1 => (any, Event::FreezeOrThaw),
            2 => (any, Event::LoseConnection),
            3 => (any, Event::ReorderNotifications),
            4 => (any, Event::Poll),
            5..8 => (any, Event::LoseNotification),
            8..11 => (any, Event::Publish { messages: random.random_range(1..=3), has_hint: random.random_ratio(3, 4) }),
            11..15 => (own, Event::StopOrResume { consumer, rests: random.random() }),
            15..18 if !self.leases.is_empty() => {
                (any, Event::Settle { lease: random.random_range(0..self.leases.len()), acknowledges: random.random() })
            }
            18..28 => (any, Event::Receive),
            28..40 => (own, Event::Consume(consumer)),
            40 if self.workload.has(Workload::Seeks) => {
                (any, Event::Seek { back_ms: [0, 100, 3_600_000][random.random_range(0..3_usize)] })
            }
            41..44 if self.workload.has(Workload::Deferrals) && !self.leases.is_empty() => {
                let for_ms = [30, 2000][random.random_range(0..2_usize)];
                (any, Event::Defer { lease: random.random_range(0..self.leases.len()), for_ms })
            }
            _ => (any, Event::Work),
        };
        self.happen(at, event);
    }

    /// Publishes a message and lets the nodes wake a consumer. All consumers but one then stop before they lease. Random events
    /// seldom produce this, because almost any later one wakes a consumer again.
    fn leave_after_wake_up(&mut self, random: &mut StdRng) {
        self.happen(random.random_range(0..self.nodes.len()), Event::Publish { messages: 1, has_hint: true });
        for _ in 0..MAX_ROUNDS_PER_TICK {
            if !self.round_of_nodes() {
                break;
            }
        }

        let remaining = random.random_range(0..self.consumers.len());
        for consumer in 0..self.consumers.len() {
            if consumer != remaining && self.consumers[consumer].wants_messages() {
                self.happen(self.consumers[consumer].node, Event::StopOrResume { consumer, rests: random.random() });
            }
        }
    }

    /// Returns whether anything happened.
    fn round_of_nodes(&mut self) -> bool {
        let mut is_busy = false;
        for at in 0..self.nodes.len() {
            is_busy |= self.happen(at, Event::Receive) | self.happen(at, Event::Work);
        }
        is_busy
    }

    /// The same for the nodes and then the consumers.
    fn round(&mut self) -> bool {
        let mut is_busy = self.round_of_nodes();
        for consumer in 0..self.consumers.len() {
            is_busy |= self.happen(self.consumers[consumer].node, Event::Consume(consumer));
        }
        is_busy
    }

    /// Ending a lease can also end the later ones of its ordering key, so only messages without a key are compared.
    fn has_double_lease(&self) -> bool {
        let unkeyed: Vec<_> = self.leases.iter().filter(|lease| self.store.key(lease.position) == 0).collect();
        unkeyed.iter().enumerate().any(|(at, lease)| unkeyed[..at].iter().any(|other| lease.overlaps(other)))
    }

    /// Whether each earlier message of a new lease's key has been acknowledged, skipped or delivered to the same session.
    fn is_in_order(&self, lease: &Lease) -> bool {
        let key = self.store.key(lease.position);
        let precedes = |other: &Lease| other.is_acknowledged || other.session == lease.session;
        let is_done = |position| self.leases.iter().any(|other| other.position == position && precedes(other));

        let mut earlier = self.store.first_since(self.skipped_before_ms)..lease.position;
        key == 0 || earlier.all(|position| self.store.key(position) != key || is_done(position))
    }

    /// Runs without further faults until the consumers of the running nodes have what there is.
    async fn settle(&mut self) -> Result<(), Violation> {
        for at in 0..self.nodes.len() {
            if self.nodes[at].is_frozen && self.network == Network::Reliable {
                self.happen(at, Event::FreezeOrThaw);
            } else if self.nodes[at].is_frozen && self.store.lock == Some(at) {
                // The database ends a stalled transaction.
                self.happen(at, Event::LoseConnection);
            }
        }

        for _ in 0..MAX_TICKS {
            if (0..MAX_ROUNDS_PER_TICK).all(|_| self.round()) {
                return Err(Violation::NeverIdle);
            }
            if self.has_double_lease() {
                return Err(Violation::LeasedTwice);
            }
            if self.is_out_of_order {
                return Err(Violation::OutOfOrder);
            }

            let waits = |consumer: &&Consumer| consumer.wants_messages() && !self.nodes[consumer.node].is_frozen;
            let demands: Vec<_> = self.consumers.iter().filter(waits).map(|consumer| consumer.demand.clone()).collect();
            if demands.is_empty() || !self.store.has_messages_for(demands, self.now_ms()) {
                return Ok(());
            }

            advance(Duration::from_millis(TAKEOVER_MS)).await;
            for at in 0..self.nodes.len() {
                self.happen(at, Event::Poll);
            }
        }
        Err(Violation::KeptWaiting)
    }
}

/// The first of some violations that a seed leads to, with its history.
async fn search(workload: Workload, fault: Option<Fault>, is_wanted: impl Fn(Violation) -> bool) -> Option<String> {
    let seeds = if fault.is_some() {
        workload.seeds()
    } else {
        crate::broker::conformance::seed_count(workload.seeds() / 10, workload.seeds())
    };
    for seed in 0..u64::from(seeds) {
        let mut random = StdRng::seed_from_u64(seed);
        let network = [Network::Reliable, Network::Lossy, Network::Reliable, Network::Lossy, Network::Pooler][seed as usize % 5];
        let nodes: Vec<_> = (0..random.random_range(2..=3)).map(|id| Node::new(id, network, fault)).collect();
        let count = random.random_range(1..=5);
        let consumers = (0..count).map(|id| Consumer::new(id, random.random_range(0..nodes.len()), random.random())).collect();
        let mut world = World {
            network,
            workload,
            store: Store::new(workload.has(Workload::OrderingKeys)),
            nodes,
            consumers,
            leases: Vec::new(),
            skipped_before_ms: 0,
            is_out_of_order: false,
            history: Vec::new(),
        };

        for phase in 0..=RANDOM_PHASES {
            if phase == RANDOM_PHASES {
                world.leave_after_wake_up(&mut random);
            } else {
                for _ in 0..random.random_range(0..80) {
                    world.happen_at_random(&mut random).await;
                }
            }

            match world.settle().await {
                Ok(()) => {}
                Err(found) if is_wanted(found) => {
                    return Some(format!("{found:?}, {workload:?}, seed {seed}, {network:?}: {:?}", world.history));
                }
                Err(_) => break,
            }
        }
    }
    None
}

#[tokio::test(start_paused = true)]
async fn no_consumer_waits_while_a_message_is_available_and_none_is_leased_twice() {
    assert_eq!(search(Workload::Plain, None, |_| true).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_rules_hold_with_ordering_keys_seeks_and_deferrals() {
    let mut found = Vec::new();
    for workload in [Workload::OrderingKeys, Workload::Seeks, Workload::Deferrals, Workload::All] {
        found.extend(search(workload, None, |_| true).await);
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[tokio::test(start_paused = true)]
async fn planted_faults_are_found() {
    let mut missed = Vec::new();
    for (workload, fault, expected) in [
        (Workload::Plain, Fault::NeverTakesOver, Violation::KeptWaiting),
        (Workload::Plain, Fault::LeavesWithItsTurn, Violation::KeptWaiting),
        (Workload::Plain, Fault::OffersNothingAfterRead, Violation::KeptWaiting),
        (Workload::Plain, Fault::IgnoresOtherNodes, Violation::KeptWaiting),
        (Workload::Plain, Fault::IgnoresPolls, Violation::KeptWaiting),
        (Workload::Plain, Fault::HasNoTimer, Violation::KeptWaiting),
        (Workload::Plain, Fault::IgnoresConflicts, Violation::LeasedTwice),
        (Workload::OrderingKeys, Fault::DropsKeysOfHints, Violation::OutOfOrder),
        (Workload::OrderingKeys, Fault::WakesNoOwnerOfKey, Violation::KeptWaiting),
        (Workload::Seeks, Fault::AnnouncesNoSeek, Violation::KeptWaiting),
        (Workload::Deferrals, Fault::HasNoTimerForDeferrals, Violation::KeptWaiting),
    ] {
        if search(workload, Some(fault), |found| found == expected).await.is_none() {
            missed.push(fault);
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}
