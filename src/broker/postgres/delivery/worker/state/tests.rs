//! Runs the workers of several nodes against a model of the database, with events in random order.

mod consumer;
mod node;
mod store;

use std::{cell::RefCell, ops::Range, sync::Arc};

use futures::FutureExt;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{
    runtime::Handle,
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
    Demand, EngineError, LeaseToken, QueueConfig, Session, TopicRef, Urgency,
    conformance::{START_MS, lease_request, stream_demand},
    postgres::{
        Durability,
        database::{Database, Purpose, closed, url::Url},
        encoding::encode,
        log::{Directory, Header, Tally, hints::Hint},
        node::TAKEOVER_MS,
        queue::{
            calls::{Grant, Message, Reply, Settlement},
            journal::{NewRow, Revision, Update},
            spill::{Limits, THRESHOLD},
        },
    },
};

const SEEDS: u64 = 2000;
/// A consumer may wait this many times the delay of a takeover, which is far less than an ack deadline.
const MAX_TICKS: u32 = 20;
const MAX_ROUNDS_PER_TICK: u32 = 2000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Network {
    /// Notifications are only late, and every frozen node resumes. There are no polls, which would hide a missed wakeup.
    Reliable,
    /// Notifications are also lost or reordered, connections break, and nodes stay frozen.
    Lossy,
    /// The same without any notifications.
    Pooler,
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
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Violation {
    KeptWaiting,
    LeasedTwice,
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
    store: Store,
    /// Steps need one. It is closed, and never connects.
    database: Arc<Database>,
    nodes: Vec<Node>,
    consumers: Vec<Consumer>,
    leases: Vec<Lease>,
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
        let mut has_worked = self.nodes[at].advance(&mut self.store, &self.database);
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
            _ => (any, Event::Work),
        };
        self.happen(at, event);
    }

    /// Returns whether anything happened.
    fn round(&mut self) -> bool {
        let mut is_busy = false;
        for at in 0..self.nodes.len() {
            is_busy |= self.happen(at, Event::Receive) | self.happen(at, Event::Work);
        }
        for consumer in 0..self.consumers.len() {
            is_busy |= self.happen(self.consumers[consumer].node, Event::Consume(consumer));
        }
        is_busy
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
            if self.leases.iter().enumerate().any(|(at, lease)| self.leases[..at].iter().any(|other| lease.overlaps(other))) {
                return Err(Violation::LeasedTwice);
            }
            let waits = |consumer: &Consumer| consumer.wants_messages() && !self.nodes[consumer.node].is_frozen;
            if !self.consumers.iter().any(waits) || self.store.available(self.now_ms()) == 0 {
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
async fn search(fault: Option<Fault>, is_wanted: impl Fn(Violation) -> bool) -> Option<String> {
    let url = Url::parse("postgres://landline@127.0.0.1:1/landline?sslmode=disable").unwrap();
    let database = Arc::new(Database::new(url, Durability::None, Handle::current()).unwrap());
    database.close();

    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let network = [Network::Reliable, Network::Lossy, Network::Reliable, Network::Lossy, Network::Pooler][seed as usize % 5];
        let nodes: Vec<_> = (0..random.random_range(2..=3)).map(|id| Node::new(id, network, fault)).collect();
        let count = random.random_range(1..=5);
        let consumers = (0..count).map(|id| Consumer::new(id, random.random_range(0..nodes.len()), random.random())).collect();
        let mut world = World {
            network,
            store: Store::new(),
            database: database.clone(),
            nodes,
            consumers,
            leases: Vec::new(),
            history: Vec::new(),
        };

        for _ in 0..6 {
            for _ in 0..random.random_range(0..80) {
                world.happen_at_random(&mut random).await;
            }
            match world.settle().await {
                Ok(()) => {}
                Err(found) if is_wanted(found) => {
                    return Some(format!("{found:?}, seed {seed}, {network:?}: {:?}", world.history));
                }
                Err(_) => break,
            }
        }
    }
    None
}

#[tokio::test(start_paused = true)]
async fn no_consumer_waits_while_a_message_is_available_and_none_is_leased_twice() {
    assert_eq!(search(None, |_| true).await, None);
}

#[tokio::test(start_paused = true)]
async fn planted_faults_are_found() {
    let mut missed = Vec::new();
    for (fault, expected) in [
        (Fault::NeverTakesOver, Violation::KeptWaiting),
        (Fault::LeavesWithItsTurn, Violation::KeptWaiting),
        (Fault::OffersNothingAfterRead, Violation::KeptWaiting),
        (Fault::IgnoresOtherNodes, Violation::KeptWaiting),
        (Fault::IgnoresPolls, Violation::KeptWaiting),
        (Fault::HasNoTimer, Violation::KeptWaiting),
        (Fault::IgnoresConflicts, Violation::LeasedTwice),
    ] {
        if search(Some(fault), |found| found == expected).await.is_none() {
            missed.push(fault);
        }
    }
    assert!(missed.is_empty(), "{missed:?}");
}
