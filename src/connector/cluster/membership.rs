//! The service that sends this node's heartbeats, keeps the list of live nodes, and elects the leader.
//!
//! A node reads the list again as soon as it hears of a new node. If that event is lost, two nodes push one subscription until the
//! next heartbeat; each message is still leased to only one of them.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::join_all;
use tokio::{
    sync::{
        Mutex,
        broadcast::{Receiver, error::RecvError},
        watch,
    },
    time::{Instant, timeout},
};

use super::{
    liveness::{self, Function, Heartbeat, Instance, LIFE_MS, Nodes, State},
    records::{self, ABSENT},
    stranding::Stranding,
};
use crate::{
    broker::{Engine, EngineError, Event, Kind, common::older_nodes},
    rules::expiry::STRANDED_MS,
    util::held_clock,
};

const BEAT: Duration = Duration::from_secs(2);
/// Any node deletes a heartbeat that expired this long ago. Until then, it shows that its node has vanished.
const FORGET_MS: u64 = STRANDED_MS;

/// Whether this node does the work that one node can do for all. A node that does not know of another leader is one itself, so
/// the work must tolerate several.
#[derive(Clone, Default)]
pub struct Leadership {
    is_follower: Arc<AtomicBool>,
}

impl Leadership {
    pub fn is_leader(&self) -> bool {
        !self.is_follower.load(Relaxed)
    }
}

/// The node renews the heartbeat of a function for as long as this exists.
pub struct Announcement {
    _token: Arc<()>,
}

/// A heartbeat of this node.
struct Own {
    announcements: Weak<()>,
    version: u64,
}

#[derive(Default)]
struct Records {
    own: BTreeMap<Function, Own>,
    /// Since when each heartbeat has been [`State::Ahead`], by name and version.
    ahead: HashMap<(String, u64), Instant>,
    has_listed: bool,
}

/// When this node last renewed a heartbeat.
#[derive(Clone, Copy)]
struct Renewal {
    /// By the store's clock.
    at_ms: u64,
    /// The end of the last outage, loss of data or jump of that clock.
    recovered: Option<Instant>,
}

impl Renewal {
    fn is_recent(self, now_ms: u64) -> bool {
        Duration::from_millis(self.age_ms(now_ms)) <= 2 * BEAT
    }

    fn age_ms(self, now_ms: u64) -> u64 {
        now_ms.abs_diff(held_clock::served_until_ms(self.at_ms))
    }
}

impl Own {
    fn is_announced(&self) -> bool {
        self.announcements.strong_count() > 0
    }
}

impl Records {
    fn announced(&self) -> impl Iterator<Item = Function> + '_ {
        self.own.iter().filter(|(_, own)| own.is_announced()).map(|(function, _)| *function)
    }

    /// The functions whose nodes this one needs to know: its own, and that of the leader.
    fn followed(&self) -> Vec<Function> {
        let mut functions: Vec<_> = self.announced().collect();
        if functions.first().is_some_and(|first| *first != Function::Pushing) {
            functions.push(Function::Pushing);
        }
        functions
    }
}

pub struct Membership {
    broker: Arc<dyn Engine>,
    pub instance: Instance,
    pub leadership: Leadership,
    pub(crate) stranding: Stranding,
    /// The live nodes except this one.
    others: watch::Sender<Nodes>,
    departures: AtomicU64,
    disturbed_ms: AtomicU64,
    renewal: watch::Sender<Option<Renewal>>,
    records: Mutex<Records>,
}

impl Membership {
    pub fn new(broker: Arc<dyn Engine>) -> Self {
        Self {
            disturbed_ms: AtomicU64::new(broker.now_ms()),
            stranding: Stranding::new(broker.clone()),
            broker,
            instance: Instance::random(),
            leadership: Leadership::default(),
            others: watch::Sender::new(Nodes::default()),
            departures: AtomicU64::new(0),
            renewal: watch::Sender::new(None),
            records: Mutex::default(),
        }
    }

    /// Sends the first heartbeat for a function. If that fails, [`run`](Self::run) retries.
    pub async fn join(&self, function: Function) -> Announcement {
        let mut records = self.records.lock().await;
        let own = records.own.entry(function).or_insert(Own { announcements: Weak::new(), version: ABSENT });
        let token = own.announcements.upgrade().unwrap_or_default();
        own.announcements = Arc::downgrade(&token);
        drop(records);

        self.beat().await;
        Announcement { _token: token }
    }

    /// Deletes a heartbeat that is no longer announced, so that the other nodes need not wait for it to expire.
    pub async fn leave(&self, function: Function) {
        let mut records = self.records.lock().await;
        let Some(version) = records.own.get(&function).filter(|own| !own.is_announced()).map(|own| own.version) else { return };
        records.own.remove(&function);
        self.set_leader(self.is_first(&records));

        if version != ABSENT {
            records::delete(self.broker.as_ref(), &self.instance.record_name(function), version).await;
        }
    }

    /// Resolves once the other nodes can see this one.
    pub async fn listed(&self) {
        let _ = self.renewal.subscribe().wait_for(Option::is_some).await;
    }

    /// Whether every running node has had time to renew its heartbeat since the broker was last disturbed.
    pub fn is_settled(&self) -> bool {
        let Some(renewal) = *self.renewal.borrow() else { return false };
        renewal.is_recent(self.broker.now_ms()) && renewal.recovered.is_none_or(|at| at.elapsed() >= 2 * BEAT)
    }

    /// Whether another node was live when the broker last responded.
    pub fn has_others(&self) -> bool {
        !self.others.borrow().0.is_empty()
    }

    /// Increases when another node has stopped or failed.
    pub fn departures(&self) -> u64 {
        self.departures.load(Relaxed)
    }

    /// When clients may last have lost their connections: this node started or lost the broker, or another node left.
    pub fn disturbed_ms(&self) -> u64 {
        self.disturbed_ms.load(Relaxed)
    }

    pub fn note_disturbance(&self) {
        self.disturbed_ms.store(self.broker.now_ms(), Relaxed);
    }

    /// Changes when another node starts or stops.
    pub fn watch(&self) -> watch::Receiver<Nodes> {
        self.others.subscribe()
    }

    /// Whether a resource falls to this node among those with a function.
    pub fn owns(&self, function: Function, resource: &str) -> bool {
        let weight = |node: &Instance| weight(&node.record_name(function), resource);
        let own = (weight(&self.instance), &self.instance);
        self.others.borrow().with(function).all(|other| (weight(other), other) < own)
    }

    pub async fn run(&self) {
        let mut events = self.broker.events();
        let mut began = Instant::now();
        while timeout(BEAT.saturating_sub(began.elapsed()), self.news(&mut events)).await.unwrap_or(true) {
            began = Instant::now();
            self.beat().await;
        }
    }

    /// Waits for a reason to beat early: a new node takes its share of the resources at once, and a heartbeat may not have survived
    /// an outage. Returns false if the broker has closed.
    async fn news(&self, events: &mut Receiver<Event>) -> bool {
        loop {
            match events.recv().await {
                Ok(Event::RecordChanged { kind: Kind::System, name }) => {
                    let followed = self.records.lock().await.followed();
                    if followed.into_iter().any(|function| self.is_newcomer(function, &name)) {
                        return true;
                    }
                }
                Ok(Event::Reset) => {
                    self.note_disturbance();
                    return true;
                }
                Err(RecvError::Closed) => return false,
                _ => {}
            }
        }
    }

    fn is_newcomer(&self, function: Function, record_name: &str) -> bool {
        let Some(instance) = record_name.strip_prefix(function.prefix()) else { return false };
        instance != self.instance.0 && self.others.borrow().with(function).all(|other| other.0 != instance)
    }

    /// Renews this node's heartbeats and reads the others. After a failure, the list stays as it was.
    pub async fn beat(&self) {
        let mut records = self.records.lock().await;
        let result = self.renew_and_list(&mut records).await;
        if let Err(error) = &result {
            tracing::debug!(%error, "cannot announce this node to the others");
        }
        // A full broker may reject every heartbeat, and needs a leader to free space.
        self.set_leader(result.is_err() || self.is_first(&records));
    }

    fn is_first(&self, records: &Records) -> bool {
        let Some(own) = records.announced().next() else { return true };
        self.others.borrow().with(Function::Pushing).all(|other| (own, &self.instance) < (Function::Pushing, other))
    }

    fn set_leader(&self, is_leader: bool) {
        self.leadership.is_follower.store(!is_leader, Relaxed);
        self.broker.set_leader(is_leader);
    }

    async fn renew(&self, function: Function, own: &mut Own) -> Result<(), EngineError> {
        let at_ms = self.broker.now_ms();
        let body = (at_ms + LIFE_MS).to_string();
        let result = records::write(self.broker.as_ref(), &self.instance.record_name(function), own.version, body.into()).await;
        let is_written = result.is_ok();
        match result {
            // A conflict means that the store lost data, or that this record was taken for a dead node's.
            Ok(version) | Err(EngineError::Conflict(version)) => own.version = version,
            Err(error) => return Err(error),
        }

        let last = *self.renewal.borrow();
        let is_steady = is_written && last.is_none_or(|last| last.is_recent(self.broker.now_ms()));

        // A broker that is merely slow disconnects no client.
        let has_lapsed = last.is_some_and(|last| last.age_ms(self.broker.now_ms()) > 2 * LIFE_MS);
        if has_lapsed || !is_written {
            self.note_disturbance();
        }

        let recovered = if is_steady { last.and_then(|last| last.recovered) } else { Some(Instant::now()) };
        self.renewal.send_replace(Some(Renewal { at_ms, recovered }));
        Ok(())
    }

    async fn renew_and_list(&self, records: &mut Records) -> Result<(), EngineError> {
        let mut renewals = Vec::new();
        for (function, own) in &mut records.own {
            if own.is_announced() {
                renewals.push(self.renew(*function, own));
            }
        }
        let results = join_all(renewals).await;
        results.into_iter().reduce(Result::or).transpose()?;

        let broker = self.broker.as_ref();
        let heartbeats = liveness::read(broker, &records.followed()).await?;
        let mut nodes = Nodes::of(&heartbeats);
        nodes.0.remove(&self.instance);

        // The engine has checked the nodes of the first list. Refusing to serve beside a later one would leave the store to it.
        let is_too_old = |node: &Instance| older_nodes::is_older(&node.0) && !self.others.borrow().contains(node);
        if std::mem::replace(&mut records.has_listed, true) && nodes.0.keys().any(is_too_old) {
            tracing::error!("{}", older_nodes::ADVICE);
        }

        let departed = self.others.borrow().0.keys().filter(|other| !nodes.contains(other)).count();
        if departed > 0 {
            self.departures.fetch_add(departed as u64, Relaxed);
            self.note_disturbance();
        }

        if *self.others.borrow() != nodes {
            tracing::debug!(?nodes, "the other nodes have changed");
            self.others.send_replace(nodes);
        }

        self.forget_dead(records, heartbeats).await;
        Ok(())
    }

    async fn forget_dead(&self, records: &mut Records, heartbeats: Vec<Heartbeat>) {
        let was_ahead = std::mem::take(&mut records.ahead);
        for Heartbeat { record, until_ms, state, .. } in heartbeats {
            let is_dead = match state {
                State::Live => false,
                State::Expired => until_ms + FORGET_MS < self.broker.now_ms(),
                // It would become live again when the clock catches up.
                State::Ahead => {
                    let key = (record.name.clone(), record.version);
                    let since = was_ahead.get(&key).copied().unwrap_or_else(Instant::now);
                    records.ahead.insert(key, since);
                    since.elapsed() >= Duration::from_millis(LIFE_MS)
                }
            };
            if is_dead {
                records::delete(self.broker.as_ref(), &record.name, record.version).await;
            }
        }
    }
}

/// How much a node wants a subscription. All nodes must agree, so this may never change (FNV-1a, then mixed).
fn weight(node: &str, subscription: &str) -> u64 {
    let bytes = node.bytes().chain([0]).chain(subscription.bytes());
    let sum = bytes.fold(0xcbf2_9ce4_8422_2325, |sum: u64, byte| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    let sum = (sum ^ (sum >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    sum ^ (sum >> 33)
}
