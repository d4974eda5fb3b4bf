//! Connections to Redis: one to each primary, reopened whenever it breaks.
//!
//! A call on a broken connection waits briefly for the next attempt and then fails. Requests are not retried after a lost
//! response, because only the caller knows how to do that safely.

mod batcher;
mod blocking;
mod cluster;
mod combining;
mod dial;
mod functions;
mod link;
mod listener;
mod outage;
mod probe;
mod replication;
mod request;
mod sentinels;
mod sync_test;

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, RwLock};
use rand::seq::IteratorRandom;
use redis::{Cmd, Value, aio::PubSub};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

pub(crate) use self::{
    blocking::Dedicated,
    listener::Heard,
    replication::Mark,
    request::{Failure, Request},
};
use self::{link::Link, sentinels::Membership};
use super::{
    address::{Address, Arrangement, Endpoint},
    durability::{Durability, Status},
    keys::CATALOG,
    library,
    slots::{SlotMap, slot_of},
};
use crate::{
    broker::{EngineError, Guarantee, Metric, MetricValue},
    model::meter::{Histogram, add},
    util::retry::Throttle,
};

/// Something happened to a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Happened {
    Lost,
    /// Another server is the master, though the old one may still answer.
    Moved,
    /// It is there again, perhaps to another server.
    Restored,
}

/// What the connections of this node did so far.
#[derive(Default)]
struct Traffic {
    /// From a request to its answer.
    took: Histogram,
    /// Requests that were not sent, or whose answer was lost.
    failed: AtomicU64,
    connects: AtomicU64,
}

/// All connections of one broker.
pub struct Shards {
    /// The last key that a function rejected for its format.
    pub unsupported_key: Mutex<Option<String>>,
    traffic: Traffic,
    address: Address,
    durability: Durability,
    links: Mutex<HashMap<Endpoint, Arc<Link>>>,
    slots: RwLock<SlotMap>,
    /// The configuration epoch of the primary that the Sentinels named last.
    sentinel_epoch: AtomicU64,
    sentinel_membership: Mutex<Membership>,
    sentinel_warnings: Throttle,
    /// Any primary has had a replica since this node started.
    has_seen_replica: AtomicBool,
    /// Stands in while no primary has been examined, as when a failover has replaced them all.
    last_guarantee: Mutex<Guarantee>,
    /// Wakes the one task that asks the Cluster or the Sentinels for the current primaries.
    topology_stale: Arc<Notify>,
    happened: mpsc::UnboundedSender<Happened>,
    stop: CancellationToken,
    this: Weak<Self>,
}

impl Shards {
    fn new(address: Address, durability: Durability, happened: mpsc::UnboundedSender<Happened>) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            unsupported_key: Mutex::default(),
            traffic: Traffic::default(),
            address,
            durability,
            links: Mutex::default(),
            slots: RwLock::default(),
            sentinel_epoch: AtomicU64::new(0),
            sentinel_membership: Mutex::default(),
            sentinel_warnings: Throttle::default(),
            has_seen_replica: AtomicBool::new(false),
            last_guarantee: Mutex::default(),
            topology_stale: Arc::default(),
            happened,
            stop: CancellationToken::new(),
            this: this.clone(),
        })
    }

    /// Connects. The first connection is made before this answers, so that a wrong address or an unfit server is told at
    /// once.
    ///
    /// # Errors
    /// [`EngineError::Unavailable`] when a server is rejected or that of the catalog is unreachable; [`EngineError::Corrupt`]
    /// when one holds newer data.
    pub async fn open(
        address: Address,
        durability: Durability,
        happened: mpsc::UnboundedSender<Happened>,
    ) -> Result<Arc<Self>, EngineError> {
        let shards = Self::new(address, durability, happened);
        let stop_on_error = shards.stop.clone().drop_guard();
        if shards.is_cluster() {
            shards.refresh_slots().await?;
        }
        for endpoint in shards.masters() {
            let Err(error) = shards.link(&endpoint).first_attempt().await else { continue };
            let has_catalog = shards.owner(slot_of(CATALOG))? == endpoint;
            // A frozen server accepts connections, so only a response shows that it has been rejected.
            if has_catalog || shards.slots_according_to(&endpoint).await.is_ok() {
                return Err(error);
            }
            tracing::warn!(%error, "a Redis shard is unreachable; requests that need it fail until it returns");
        }
        match &shards.address.arrangement {
            Arrangement::Single => {}
            Arrangement::Cluster => shards.follow_cluster(),
            Arrangement::Sentinel(name) => shards.follow_sentinels(name),
        }
        stop_on_error.disarm();
        Ok(shards)
    }

    /// Runs a loop until the broker is closed.
    pub fn supervise<S, F>(&self, name: &'static str, state: S, run: fn(S) -> F)
    where
        S: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        spawn_supervised(name, self.stop.clone(), move || run(state.clone()));
    }

    pub fn is_cluster(&self) -> bool {
        self.address.arrangement == Arrangement::Cluster
    }

    pub fn database(&self) -> i64 {
        self.address.database
    }

    pub fn stopped(&self) -> &CancellationToken {
        &self.stop
    }

    /// Every server that holds slots; the only one where there is no cluster.
    pub fn masters(&self) -> Vec<Endpoint> {
        if !self.is_cluster() {
            return vec![self.address.endpoints[0].clone()];
        }
        self.slots.read().primaries()
    }

    /// Sends to the server that has the slot.
    ///
    /// # Errors
    /// [`Failure`]; see there for what may have happened.
    pub async fn call(&self, slot: u16, request: &Request) -> Result<Vec<Value>, Failure> {
        if !self.is_cluster() {
            return self.call_at(&self.address.endpoints[0], request, false).await;
        }
        self.call_cluster(slot, request).await
    }

    /// Sends commands for any slots, in one round trip per server. Returns the position and result of those that were answered,
    /// and follows no redirection.
    pub async fn try_each(&self, commands: Vec<(u16, Cmd)>) -> Vec<(usize, Value)> {
        let mut servers: HashMap<Endpoint, (Vec<usize>, Vec<Cmd>)> = HashMap::new();
        for (at, (slot, command)) in commands.into_iter().enumerate() {
            if let Ok(owner) = self.owner(slot) {
                let (positions, commands) = servers.entry(owner).or_default();
                positions.push(at);
                commands.push(command);
            }
        }
        let calls = servers.into_iter().map(|(server, (positions, commands))| async move {
            positions.into_iter().zip(self.call_at(&server, &Request::Independent(commands), false).await.unwrap_or_default())
        });
        futures::future::join_all(calls).await.into_iter().flatten().collect()
    }

    /// The server that has a slot.
    pub fn owner(&self, slot: u16) -> Result<Endpoint, Failure> {
        if !self.is_cluster() {
            return Ok(self.address.endpoints[0].clone());
        }
        let owner = self.slots.read().owner(slot).cloned();
        owner.ok_or_else(|| Failure::Unsent("the cluster's slots are not known".into()))
    }

    /// Sends to one server.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn call_at(&self, endpoint: &Endpoint, request: &Request, asking: bool) -> Result<Vec<Value>, Failure> {
        let began = tokio::time::Instant::now();
        let answer = self.exchange(endpoint, request, asking).await;
        match &answer {
            Err(Failure::Unsent(_) | Failure::Lost(_)) => add(&self.traffic.failed, 1),
            _ => self.traffic.took.observe(began.elapsed()),
        }
        answer
    }

    async fn exchange(&self, endpoint: &Endpoint, request: &Request, asking: bool) -> Result<Vec<Value>, Failure> {
        let link = self.link(endpoint);
        let mut live = link.live().await?;
        let answer = functions::send(&mut live.connection, request, asking).await;
        match &answer {
            Err(Failure::Lost(_)) => self.broken(&link, live.generation),
            // The server is no longer the primary.
            Err(Failure::Refused(code, _)) if matches!(code.as_str(), "READONLY" | "MASTERDOWN" | "LOADING") => {
                self.broken(&link, live.generation);
            }
            Err(failure) if failure.unsupported_key().is_some() => {
                *self.unsupported_key.lock() = failure.unsupported_key().map(str::to_owned);
            }
            _ => {}
        }
        answer
    }

    /// Opens a connection for notifications. The primary is random, because one may be cut off from the rest of its Cluster.
    ///
    /// # Errors
    /// [`EngineError::Unavailable`], or [`EngineError::Full`] from a server that rejects subscriptions while it is full.
    pub async fn subscribe(&self, channels: &[String]) -> Result<PubSub, EngineError> {
        let chosen = self.connected().into_iter().choose(&mut rand::rng());
        let (link, live) = chosen.ok_or_else(|| EngineError::Unavailable("not connected to Redis".into()))?;
        // On an idle node, this is the first sign that the server has failed.
        let mut connection =
            dial::pubsub(&self.address, &live.server, &self.address.login()).await.inspect_err(|_| link.suspect())?;

        let failed = |error: redis::RedisError| match error.to_string() {
            reply if reply.contains("maxmemory") => EngineError::Full(reply),
            reply => EngineError::Unavailable(reply),
        };
        for channel in channels {
            dial::bounded(&self.address, &live.server, async { connection.subscribe(channel).await.map_err(failed) }).await?;
        }
        Ok(connection)
    }

    /// Asks the primary that has the catalog whether it accepts writes. The failure of another shard affects only its own topics
    /// and subscriptions, and all nodes alike, so it must not take them out of the load balancer.
    ///
    /// # Errors
    /// [`EngineError::Unavailable`] if it does not.
    pub async fn check_writable(&self) -> Result<(), EngineError> {
        let server = self.owner(slot_of(CATALOG))?;
        self.call_at(&server, &Request::One(library::write_probe()), false).await?;
        if self.durability != Durability::None {
            self.link(&server).replicas.check_not_cut_off()?;
        }
        let Durability::Replicas(wanted) = self.durability else { return Ok(()) };
        let online = self.count_replicas(&self.link(&server)).await?;
        let few = || EngineError::Unavailable(format!("{server}: {online} of {wanted} replicas are connected"));
        if online < wanted { Err(few()) } else { Ok(()) }
    }

    /// Fails if a node must not start on one of the connected primaries.
    pub fn check_persistence(&self) -> Result<(), EngineError> {
        for (link, live) in self.connected() {
            let checked = link.status.lock().as_ref().map(|status| status.check_persistence(&self.address, self.durability));
            checked.transpose().map_err(|reason| dial::unavailable(&live.server, reason))?;
        }
        Ok(())
    }

    /// The weakest guarantee among the primaries, as last observed.
    pub fn guarantee(&self) -> Guarantee {
        let of_link = |link: &Arc<Link>| {
            let status: Status = link.status.lock().clone()?;
            Some(status.guarantee(&self.address, self.durability, link.replicas.expected(), self.expects_failover()))
        };
        let current = self.links.lock().values().filter_map(of_link).reduce(Guarantee::weakest);

        let mut last = self.last_guarantee.lock();
        if let Some(current) = current {
            *last = current;
        }
        last.clone()
    }

    pub fn stale_sentinels(&self) -> u64 {
        self.sentinel_membership.lock().stale as u64
    }

    /// What the connections of this node are and did, for operators.
    pub fn metrics(&self) -> Vec<Metric> {
        let open: usize = self.connected().iter().map(|(link, _)| 1 + usize::from(link.replicas.is_connected())).sum();
        let counter = |counter: &AtomicU64| MetricValue::Counter(counter.load(Ordering::Relaxed));
        let (took, failed) = (MetricValue::Histogram(self.traffic.took.view()), counter(&self.traffic.failed));
        let stale = MetricValue::Gauge(self.stale_sentinels() as f64);
        [
            ("connections", "Open connections to Redis", MetricValue::Gauge(open as f64)),
            ("connects_total", "Connections opened to Redis, including the initial ones", counter(&self.traffic.connects)),
            ("request_failures_total", "Redis requests that were not sent or whose response was lost", failed),
            ("request_duration_seconds", "Latency of Redis requests", took),
            ("stale_sentinels", "Unreachable Sentinels that the others still count towards a majority", stale),
        ]
        .map(|(name, about, value)| Metric { name, about, value })
        .into()
    }

    pub fn close(&self) {
        self.stop.cancel();
        self.links.lock().values().for_each(|link| link.close());
    }
}

/// Starts a loop that runs until `stop`, and starts it again after a panic.
fn spawn_supervised<F>(name: &'static str, stop: CancellationToken, start: impl FnMut() -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    crate::util::task::spawn(async move { crate::util::supervision::supervise(name, &stop, start).await });
}

impl Drop for Shards {
    fn drop(&mut self) {
        self.close();
    }
}
