//! The connection to one primary, and the task that checks and reopens it.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    Failure, Happened, Shards,
    batcher::Batcher,
    dial,
    dial::{Connection, unavailable},
    functions,
    listener::Listener,
    outage::Outage,
    replication::Replicas,
};
use crate::{
    broker::{
        EngineError,
        redis::{
            address::{Arrangement, Endpoint},
            durability::Status,
            lineage::Succession,
        },
    },
    model::meter::add,
    util::retry::Backoff,
};

/// How long a call waits for a broken connection to come back: a restart of a local server takes about this long.
const CONNECT_WAIT: Duration = Duration::from_millis(250);
pub(super) const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// How often a connected server's role, replicas and settings are checked.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// An open connection.
#[derive(Clone)]
pub(super) struct Live {
    pub connection: Connection,
    /// Counts the link's connections.
    pub generation: u64,
    /// With Sentinel, this differs from the link's endpoint.
    pub server: Arc<Endpoint>,
    /// The server's `run_id`, which changes when it restarts.
    pub run: Arc<str>,
}

enum State {
    Connecting,
    Connected(Live),
    Failed(EngineError),
}

impl State {
    fn live(&self) -> Option<&Live> {
        if let Self::Connected(live) = self { Some(live) } else { None }
    }
}

pub(super) struct Link {
    pub endpoint: Endpoint,
    /// The result of the latest check.
    pub status: Mutex<Option<Status>>,
    pub replicas: Replicas,
    pub batcher: Batcher,
    pub listener: Listener,
    pub outage: Mutex<Outage>,
    state: watch::Sender<State>,
    /// Counts the connections.
    generations: AtomicU64,
    recheck: Notify,
    pub closed: CancellationToken,
}

impl Link {
    pub(super) fn current(&self) -> Option<Live> {
        self.state.borrow().live().cloned()
    }

    /// Returns the connection, waiting briefly if it is being reopened.
    pub(super) async fn live(&self) -> Result<Live, Failure> {
        if self.closed.is_cancelled() {
            return Err(Failure::Unsent(format!("{}: the connection is closed", self.endpoint)));
        }
        if let Some(live) = self.current() {
            return Ok(live);
        }
        let _ = tokio::time::timeout(CONNECT_WAIT, self.until(|state| state.live().is_some())).await;
        match &*self.state.borrow() {
            State::Connected(live) => Ok(live.clone()),
            State::Connecting => Err(Failure::Unsent(format!("{}: not connected yet", self.endpoint))),
            State::Failed(EngineError::Unavailable(reason)) => Err(Failure::Unsent(reason.clone())),
            State::Failed(error) => Err(Failure::Unsent(format!("{}: {error}", self.endpoint))),
        }
    }

    pub(super) async fn first_attempt(&self) -> Result<(), EngineError> {
        self.until(|state| !matches!(state, State::Connecting)).await;
        if let State::Failed(error) = &*self.state.borrow() { Err(error.clone()) } else { Ok(()) }
    }

    /// Resolves when the connection of this generation is no longer in use.
    pub(super) async fn ended(&self, generation: u64) {
        self.until(|state| state.live().is_none_or(|live| live.generation != generation)).await;
    }

    async fn until(&self, condition: impl FnMut(&State) -> bool) {
        let _ = self.state.subscribe().wait_for(condition).await;
    }

    /// Brings the next check forward.
    pub(super) fn suspect(&self) {
        self.recheck.notify_one();
    }

    pub(super) fn close(&self) {
        self.closed.cancel();
        self.state.send_replace(State::Connecting);
        self.replicas.disconnect();
    }
}

impl Shards {
    pub(super) fn link(&self, endpoint: &Endpoint) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(endpoint) {
            return link.clone();
        }
        let link = Arc::new(Link {
            endpoint: endpoint.clone(),
            status: Mutex::default(),
            replicas: Replicas::new(self.slots.read().siblings_of(endpoint)),
            batcher: Batcher::default(),
            listener: Listener::default(),
            outage: Mutex::default(),
            state: watch::Sender::new(State::Connecting),
            generations: AtomicU64::new(0),
            recheck: Notify::new(),
            closed: self.stop.child_token(),
        });
        links.insert(endpoint.clone(), link.clone());

        let shards = self.this.clone();
        let maintained = link.clone();
        super::spawn_supervised("Redis connection", link.closed.clone(), move || {
            maintain(shards.clone(), maintained.clone()).map(drop)
        });
        link
    }

    pub(super) fn connected(&self) -> Vec<(Arc<Link>, Live)> {
        self.links.lock().values().filter_map(|link| Some((link.clone(), link.current()?))).collect()
    }

    /// Drops a connection, unless it has been replaced already.
    pub(super) fn broken(&self, link: &Link, generation: u64) {
        let lost = link.state.send_if_modified(|state| {
            let same = state.live().is_some_and(|live| live.generation == generation);
            if same {
                *state = State::Connecting;
            }
            same
        });
        if lost {
            let _ = self.happened.send(Happened::Lost);
        }
    }

    /// Connects to the primary behind an endpoint and reads its settings.
    pub(super) async fn dial_primary(&self, endpoint: &Endpoint) -> Result<(Endpoint, Connection, Status), EngineError> {
        let server = match &self.address.arrangement {
            Arrangement::Sentinel(name) => self.ask_sentinels(name).await?.0,
            _ => endpoint.clone(),
        };
        let mut connection = dial::connect(&self.address, &server, &self.address.login()).await?;
        let mut status = Status::read(&mut connection, true).await.map_err(|e| unavailable(&server, e))?;
        self.test_sync(endpoint, &mut connection, &mut status).await;
        Ok((server, connection, status))
    }

    /// Fails if the server is not of the kind that the URL names, or cannot confirm writes at this node's durability.
    pub(super) async fn check_primary(&self, connection: &mut Connection, status: &Status) -> Result<(), String> {
        if status.is_cluster && !self.is_cluster() {
            return Err("this server is in Cluster mode; start BROKER_URL with redis+cluster:// or rediss+cluster://".into());
        }
        status.check(self.durability)?;
        self.check_wait(connection, &status.replication).await
    }

    async fn connect(&self, link: &Link, generation: u64) -> Result<Live, EngineError> {
        let (server, mut connection, status) = self.dial_primary(&link.endpoint).await?;
        self.check_primary(&mut connection, &status).await.map_err(|e| unavailable(&server, e))?;
        status.rewrite_inherited_file(&mut connection).await.map_err(|e| unavailable(&server, e))?;
        functions::verify(&mut connection, &server.to_string()).await?;
        let live = Live { connection, generation, server: Arc::new(server), run: status.run.as_str().into() };
        link.replicas.connected_to(&live);
        self.observe_replicas(link, &live, &status.replication).await;
        *link.status.lock() = Some(status);
        add(&self.traffic.connects, 1);
        Ok(live)
    }

    async fn recheck(&self, link: &Link, live: &mut Live, succession: &mut Succession) -> Result<(), String> {
        let earlier = link.status.lock().clone();
        let with_config = earlier.as_ref().is_none_or(|earlier| earlier.should_read_config(&self.address, self.durability));
        let mut status = Status::read(&mut live.connection, with_config).await.map_err(|e| e.to_string())?;
        if let Some(earlier) = &earlier {
            status.keep_sync_test(earlier);
        }
        *link.status.lock() = Some(status.clone());

        self.check_primary(&mut live.connection, &status).await?;
        self.observe_replicas(link, live, &status.replication).await;
        self.recheck_on_new_connection(link, live, status, succession).await
    }

    /// Fails if a single address now leads to the primary's successor, and repeats the test of a hidden sync policy.
    ///
    /// A new connection can fail while the open one works, as at `maxclients` or during a change of password. That proves nothing.
    async fn recheck_on_new_connection(
        &self,
        link: &Link,
        live: &Live,
        mut status: Status,
        succession: &mut Succession,
    ) -> Result<(), String> {
        if self.address.arrangement != Arrangement::Single && !status.needs_sync_test(&self.address, self.durability) {
            return Ok(());
        }
        let Ok(mut connection) = dial::connect(&self.address, &live.server, &self.address.login()).await else { return Ok(()) };
        let Ok(reached) = Status::read(&mut connection, false).await else { return Ok(()) };

        if reached.run == status.run {
            self.test_sync(&link.endpoint, &mut connection, &mut status).await;
            *link.status.lock() = Some(status);
        } else if reached.replication.is_primary && succession.should_follow(&reached.lineage, &status.lineage, Instant::now()) {
            return Err("the address leads to another primary".into());
        }
        Ok(())
    }
}

/// Keeps a link connected to a usable primary. Returns `None` when the broker has been dropped.
async fn maintain(shards: Weak<Shards>, link: Arc<Link>) -> Option<()> {
    let mut previous: Option<(Arc<Endpoint>, Arc<str>)> = None;
    loop {
        let generation = link.generations.fetch_add(1, Ordering::Relaxed) + 1;
        link.outage.lock().disconnected_at = Some(Instant::now());
        let mut live = reconnect(&shards, &link, generation).await?;
        link.outage.lock().disconnected_at = None;

        let happened = shards.upgrade()?.happened.clone();
        let failed = matches!(link.state.send_replace(State::Connected(live.clone())), State::Failed(_));
        if let Some((server, run)) = previous.replace((live.server.clone(), live.run.clone())) {
            if failed || run != live.run {
                tracing::info!(server = %live.server, restarted = server == live.server && run != live.run, "reconnected to Redis");
            }
            // Behind a single address, the former primary may still be running.
            if server != live.server || run != live.run {
                let _ = happened.send(Happened::Moved);
            }
        }
        let _ = happened.send(Happened::Restored);
        tokio::select! {
            () = link.ended(generation) => {}
            monitored = monitor(&shards, &link, &mut live) => monitored?,
        }
    }
}

async fn reconnect(shards: &Weak<Shards>, link: &Link, generation: u64) -> Option<Live> {
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let shards = shards.upgrade()?;
        let error = match shards.connect(link, generation).await {
            Ok(live) => return Some(live),
            Err(error) => error,
        };
        let before = link.state.send_replace(State::Failed(error.clone()));
        // The failure of the first connection is reported by whoever waits for it.
        if generation > 1 && !matches!(before, State::Failed(known) if known == error) {
            tracing::warn!(%error, "Redis is unavailable");
        }
        if shards.is_cluster() {
            shards.topology_stale.notify_one();
        }
        drop(shards);
        backoff.wait().await;
    }
}

/// Rechecks the server until it fails a check, and then drops the connection.
async fn monitor(shards: &Weak<Shards>, link: &Link, live: &mut Live) -> Option<()> {
    let mut succession = Succession::default();
    loop {
        let _ = tokio::time::timeout(RECHECK_INTERVAL, link.recheck.notified()).await;
        let shards = shards.upgrade()?;
        if let Err(error) = shards.recheck(link, live, &mut succession).await {
            tracing::debug!(server = %live.server, error, "Redis failed a check");
            shards.broken(link, live.generation);
            return Some(());
        }
    }
}
