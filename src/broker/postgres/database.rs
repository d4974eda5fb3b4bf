//! The connection pool, the search for the primary among the URL's hosts, and the mapping of errors.

pub mod activity;
pub mod commits;
pub mod connection;
pub mod durability;
mod pipeline;
mod pooler;
pub mod stalls;
pub mod standbys;
mod tls;
pub mod url;

use std::{
    error::Error,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use deadpool::managed::{self, Metrics, Object, Pool, PoolError, QueueMode, RecycleError, RecycleResult};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{OnceCell, OwnedSemaphorePermit, Semaphore, watch},
    time::timeout,
};
use tokio_postgres::error::SqlState;
use tokio_util::sync::CancellationToken;

use self::{
    activity::Waits,
    connection::{Connection, Listener},
    durability::Durability,
    pipeline::{Newest, Pipeline},
    url::{Host, Url},
};
use crate::{broker::EngineError, util::task};

const POOL_TIMEOUT: Duration = Duration::from_secs(15);
/// Firewalls and load balancers silently drop connections that are idle for a few minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// After the server has refused a connection, the pool grows by one at this interval.
const GROWTH_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between attempts when the server grants no connection at all.
const REFUSAL_PAUSE: Duration = Duration::from_millis(200);
/// For this long after a refusal, connections count as scarce.
const SCARCITY: Duration = Duration::from_secs(60);
const SCARCE_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Room for the connections that hang. Each ends at the statement timeout, so a node has far fewer.
const MAX_HUNG_CONNECTIONS: usize = 1024;

/// A server process keeps its snapshot while it sends a result, so a frozen node would keep deleted messages from being reused.
/// This makes the server close a connection that stops reading. The keepalives do the same for the idle connections of a machine
/// that has vanished, which would otherwise count towards `max_connections` for two hours.
const SESSION_TIMEOUTS: &str =
    "SET tcp_user_timeout = '5s'; SET tcp_keepalives_idle = 2; SET tcp_keepalives_interval = 1; SET tcp_keepalives_count = 3";
/// The read timeout as a `FROM` item, for statements that can return megabytes. Behind a pooler, a node has no session settings.
pub const READ_TIMEOUT: &str = "set_config('tcp_user_timeout', '5s', true) read_timeout";

/// The server's message, or the driver's with its causes, on one line.
pub fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        return error.message().to_owned();
    }
    let causes = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Whether a server has responded to an attempt to connect, and another attempt with the same settings would fail again.
fn is_failed_login(error: &tokio_postgres::Error) -> bool {
    /// Connection exceptions, insufficient resources, and a server that starts or stops.
    const TEMPORARY_CLASSES: [&str; 3] = ["08", "53", "57"];
    /// PgBouncer reports all of its own errors as protocol violations. These are about its capacity or its server.
    const TEMPORARY_AT_POOLER: [&str; 6] =
        ["no more connections", "cannot connect", "connect failed", "server conn", "timeout", "shutting down"];

    match error.as_db_error() {
        Some(error) if *error.code() == SqlState::PROTOCOL_VIOLATION => {
            !TEMPORARY_AT_POOLER.iter().any(|words| error.message().contains(words))
        }
        Some(error) => !TEMPORARY_CLASSES.iter().any(|class| error.code().code().starts_with(class)),
        None if error.source().is_some_and(|cause| cause.is::<std::io::Error>()) => tls::is_tls_error(error),
        // The driver itself has given up, as it does without a password, or without TLS that the URL requires.
        None => !error.is_closed(),
    }
}

impl From<tokio_postgres::Error> for EngineError {
    fn from(error: tokio_postgres::Error) -> Self {
        let text = format!("PostgreSQL: {}", describe(&error));
        match error.code() {
            Some(&SqlState::DISK_FULL) => Self::Full(text),
            Some(&SqlState::DATA_CORRUPTED | &SqlState::INDEX_CORRUPTED) => Self::Corrupt(text),
            _ => Self::Unavailable(text),
        }
    }
}

pub fn closed() -> EngineError {
    EngineError::Unavailable("the broker is closed".into())
}

/// What all connections share.
pub struct Server {
    pub url: Url,
    pub durability: Durability,
    pub queries: AtomicU64,
    /// Nothing is written, so a role may have read-only transactions.
    pub only_reads: AtomicBool,
    /// The schema is current and the node writes batches, so new pooled connections are warmed up for them.
    pub writes_batches: AtomicBool,
    /// Whether the newest connection [has a session](Connection::has_session).
    pub has_sessions: AtomicBool,
    /// The driver's buffers of all connections.
    pub buffer_bytes: AtomicUsize,
    /// Identifies the server that the newest connection reached; 0 once that is no longer the primary.
    pub current_id: AtomicI64,
    /// The user with which the newest connection logged in.
    pub current_user: Mutex<Option<String>>,
    /// The commits that wait for a standby.
    pub commits: Waits,
    /// The `COPY` statements that wait for their client.
    pub copies: Waits,
    /// The server processes that were last seen working on a slow statement.
    pub busy_processes: watch::Sender<Vec<i32>>,
    runtime: Handle,
    /// Index of the host that was last found to be the primary.
    primary: AtomicUsize,
    /// The parent of every open connection's token.
    connections: Mutex<CancellationToken>,
    /// When a connection was last refused because there are too many.
    refused_at: Mutex<Option<Instant>>,
    /// When the server last rejected a connection, and why.
    pub rejection: Mutex<Option<(Instant, SqlState)>>,
    /// A server has responded, but TLS or the login failed, or the database does not exist.
    pub has_failed_login: AtomicBool,
    /// How many attempts to connect have reached a standby or a read-only server.
    pub read_only_responses: AtomicUsize,
}

impl Server {
    pub fn connection_token(&self) -> CancellationToken {
        self.connections.lock().child_token()
    }

    /// Records why a connection could not be opened.
    pub fn note_failure(&self, error: &tokio_postgres::Error) {
        if let Some(code) = error.code() {
            *self.rejection.lock() = Some((Instant::now(), code.clone()));
        }
        if is_failed_login(error) {
            self.has_failed_login.store(true, Relaxed);
        }

        // PgBouncer has no code of its own for this.
        if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) || describe(error).contains("no more connections allowed") {
            let previous = self.refused_at.lock().replace(Instant::now());
            if previous.is_none_or(|at| at.elapsed() >= SCARCITY) {
                tracing::warn!("PostgreSQL: {}; requests wait for the connections that this node has", describe(error));
            }
        }
    }

    pub fn connections_are_scarce(&self) -> bool {
        self.refused_at.lock().is_some_and(|at| at.elapsed() < SCARCITY)
    }

    /// Connects on the engine's runtime, because a socket stops working when the runtime that created it ends.
    pub async fn connect(self: &Arc<Self>, listener: Option<Listener>) -> Result<Connection, EngineError> {
        self.runtime.spawn(task::boxed(self.clone().find_primary(listener))).await.map_err(|_| closed())?
    }

    async fn open(self: &Arc<Self>, host: &Host, listener: Option<Listener>) -> Result<Connection, String> {
        let connection = Connection::open(self.clone(), host, listener).await?;
        self.has_sessions.store(connection.has_session(), Relaxed);
        if connection.has_session() {
            connection.script(SESSION_TIMEOUTS).await.map_err(|error| error.to_string())?;
        }
        Ok(connection)
    }

    async fn find_primary(self: Arc<Self>, listener: Option<Listener>) -> Result<Connection, EngineError> {
        let (hosts, mut errors) = (&self.url.hosts, Vec::new());
        for (index, host) in hosts.iter().enumerate().cycle().skip(self.primary.load(Relaxed)).take(hosts.len()) {
            match timeout(self.url.connect_timeout, self.open(host, listener.clone())).await {
                Ok(Ok(connection)) => {
                    self.primary.store(index, Relaxed);
                    return Ok(connection);
                }
                Ok(Err(error)) => errors.push(format!("{host}: {error}")),
                Err(_) => errors.push(format!("{host}: no response within {:?}", self.url.connect_timeout)),
            }
        }
        Err(EngineError::Unavailable(format!("PostgreSQL at {}", errors.join("; "))))
    }
}

struct Manager(Arc<Server>);

impl managed::Manager for Manager {
    type Type = Connection;
    type Error = EngineError;

    /// Boxed, because the future would otherwise be part of every call that waits for a connection.
    fn create(&self) -> impl Future<Output = Result<Connection, EngineError>> + Send {
        Box::pin(async {
            let connection = self.0.connect(None).await?;
            if self.0.writes_batches.load(Relaxed) {
                connection.warm_up().await?;
            }
            Ok(connection)
        })
    }

    async fn recycle(&self, connection: &mut Connection, metrics: &Metrics) -> RecycleResult<EngineError> {
        // Nodes that log in as the new user may be unable to see or terminate the sessions of the previous one.
        let is_outdated = connection.user() != self.0.current_user.lock().as_deref();
        if is_outdated || connection.is_closed() || metrics.last_used() > IDLE_TIMEOUT {
            Err(RecycleError::message("closed"))
        } else {
            Ok(())
        }
    }
}

/// Kinds of request that need different tables. A statement keeps its connection while it waits for a lock, so no kind may have
/// the whole pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Publish,
    /// With duplicate detection.
    KeyedPublish,
    Delivery,
    /// A read of the catalog.
    Lookup,
    /// A write to the catalog. Writes take turns, so more connections would not speed them up.
    Change,
    /// Trimming and compaction, whose writes take turns too.
    Cleanup,
}

impl Purpose {
    /// In the order of declaration.
    const ALL: [Self; 6] = [Self::Publish, Self::KeyedPublish, Self::Delivery, Self::Lookup, Self::Change, Self::Cleanup];

    fn max_connections(self, pool_size: usize) -> usize {
        let share = match self {
            Self::Publish | Self::KeyedPublish | Self::Delivery => pool_size * 3 / 4,
            Self::Lookup => pool_size / 2,
            Self::Change | Self::Cleanup => pool_size / 8,
        };
        share.max(1)
    }
}

/// The place in the pool of a connection that is in use.
pub struct Permits {
    _slot: OwnedSemaphorePermit,
    _share: Option<OwnedSemaphorePermit>,
}

/// A connection from the pool. Dropping it inside a transaction closes it, which rolls the transaction back.
pub struct Pooled {
    connection: Object<Manager>,
    /// Taken from the connection at the end, so that they are dropped after it has returned to the pool.
    permits: Option<Permits>,
}

impl Deref for Pooled {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        self.set_shared(false);
        self.permits = self.replace_permits(None);
        let is_replaced = self.permits.is_none();
        if is_replaced || self.in_transaction() || self.should_free_buffers() {
            self.close();
        }
    }
}

/// A connection that is taken from the pool when it is first needed.
pub struct LazyConnection<'d> {
    database: &'d Database,
    purpose: Purpose,
    pooled: OnceCell<Pooled>,
    /// While it is set, it takes the place of `pooled`.
    pipeline: Option<Arc<Pipeline>>,
}

impl LazyConnection<'_> {
    pub async fn get(&self) -> Result<&Connection, EngineError> {
        if let Some(pipeline) = &self.pipeline {
            return pipeline.get(self.database, self.purpose).await;
        }
        Ok(self.pooled.get_or_try_init(|| Box::pin(self.database.get_for(self.purpose))).await?)
    }

    /// Makes the next statement use a connection of its own, as a transaction must.
    pub fn leave_pipeline(&mut self) {
        self.pipeline = None;
    }

    /// Returns the connection to the pool.
    pub fn release(&mut self) {
        self.leave_pipeline();
        self.pooled.take();
    }

    /// The connection, if it has an open transaction.
    pub fn transaction(&self) -> Option<&Connection> {
        self.pooled.get().map(Deref::deref).filter(|connection| connection.in_transaction())
    }
}

pub struct Database {
    pub server: Arc<Server>,
    pool: Pool<Manager>,
    /// One permit per connection that may be in use.
    slots: Arc<Semaphore>,
    /// The same for each [`Purpose`].
    shares: [Arc<Semaphore>; Purpose::ALL.len()],
    /// How many of the `pool_size` permits are withheld because the server refused their connections, and when that changed.
    withheld: Mutex<(usize, Instant)>,
    /// While set, calls fail at once instead of each waiting for a timeout.
    outage: Mutex<Option<EngineError>>,
    newest_pipeline: Mutex<Newest>,
}

impl Database {
    pub fn new(url: Url, durability: Durability, runtime: Handle) -> Result<Self, EngineError> {
        let (queries, buffer_bytes, primary, connections, refused_at) = Default::default();
        let rejection = Mutex::default();
        let server = Arc::new(Server {
            url,
            durability,
            queries,
            buffer_bytes,
            runtime,
            primary,
            connections,
            refused_at,
            rejection,
            has_failed_login: AtomicBool::new(false),
            read_only_responses: AtomicUsize::new(0),
            current_id: 0.into(),
            current_user: Mutex::default(),
            commits: Waits::default(),
            copies: Waits::default(),
            busy_processes: watch::Sender::default(),
            only_reads: false.into(),
            writes_batches: false.into(),
            has_sessions: false.into(),
        });
        let max_size = server.url.pool_size + MAX_HUNG_CONNECTIONS;
        let pool = Pool::builder(Manager(server.clone())).max_size(max_size).queue_mode(QueueMode::Lifo).build();
        Ok(Self {
            pool: pool.map_err(|error| EngineError::Unavailable(error.to_string()))?,
            slots: Arc::new(Semaphore::new(server.url.pool_size)),
            shares: Purpose::ALL.map(|purpose| Arc::new(Semaphore::new(purpose.max_connections(server.url.pool_size)))),
            withheld: Mutex::new((0, Instant::now())),
            outage: Mutex::default(),
            newest_pipeline: Mutex::new(Newest::new()),
            server,
        })
    }

    /// Fails during an outage and after closing.
    pub fn check_available(&self) -> Result<(), EngineError> {
        self.outage.lock().clone().or_else(|| self.pool.is_closed().then(closed)).map_or(Ok(()), Err)
    }

    pub fn lazy(&self, purpose: Purpose) -> LazyConnection<'_> {
        LazyConnection { database: self, purpose, pooled: OnceCell::new(), pipeline: None }
    }

    /// The same for short reads of queues, which share a [pipeline] if they can.
    pub fn pipelined(&self) -> LazyConnection<'_> {
        let pipeline = self.can_pipeline().then(|| self.newest_pipeline.lock().join());
        LazyConnection { pipeline, ..self.lazy(Purpose::Delivery) }
    }

    /// When one statement has its response, PgBouncer can give the server to another client, with a part of the next statement.
    pub fn can_pipeline(&self) -> bool {
        self.server.has_sessions.load(Relaxed)
    }

    /// Waits for a connection, also if the server grants fewer than `pool_size`. For tasks of which a node has only a few.
    pub async fn get(&self) -> Result<Pooled, EngineError> {
        self.wait_for(None, None).await
    }

    /// The same for a request.
    pub async fn get_for(&self, purpose: Purpose) -> Result<Pooled, EngineError> {
        self.wait_for(Some(purpose), None).await
    }

    /// The same for a caller that limits its own share of the pool. The permit is released with the connection's slot.
    pub async fn get_with(&self, share: OwnedSemaphorePermit) -> Result<Pooled, EngineError> {
        self.wait_for(None, Some(share)).await
    }

    async fn wait_for(&self, purpose: Option<Purpose>, share: Option<OwnedSemaphorePermit>) -> Result<Pooled, EngineError> {
        let mut refusal = None;
        let result = timeout(POOL_TIMEOUT, self.acquire(purpose, share, &mut refusal)).await;
        let busy = || EngineError::Unavailable(format!("no PostgreSQL connection became free within {POOL_TIMEOUT:?}"));
        result.unwrap_or_else(|_| Err(refusal.unwrap_or_else(busy)))
    }

    async fn acquire(
        &self,
        purpose: Option<Purpose>,
        mut share: Option<OwnedSemaphorePermit>,
        refusal: &mut Option<EngineError>,
    ) -> Result<Pooled, EngineError> {
        self.check_available()?;
        if let Some(purpose) = purpose {
            share = Some(self.shares[purpose as usize].clone().acquire_owned().await.map_err(|_| closed())?);
        }
        loop {
            self.check_available()?;
            self.grow();
            let slot = self.slots.clone().acquire_owned().await.map_err(|_| closed())?;
            let started = Some(Instant::now());
            match self.pool.get().await {
                Ok(connection) => {
                    connection.replace_permits(Some(Permits { _slot: slot, _share: share }));
                    return Ok(Pooled { connection, permits: None });
                }
                Err(PoolError::Backend(error)) if *self.server.refused_at.lock() >= started => *refusal = Some(error),
                Err(PoolError::Backend(error)) => return Err(error),
                Err(_) => return Err(closed()),
            }
            if self.shrink() {
                slot.forget();
            } else {
                tokio::time::sleep(REFUSAL_PAUSE).await;
            }
        }
    }

    /// Returns false for the last permit, which is never withheld.
    fn shrink(&self) -> bool {
        let mut withheld = self.withheld.lock();
        let shrinks = withheld.0 + 1 < self.server.url.pool_size;
        *withheld = (withheld.0 + usize::from(shrinks), Instant::now());
        shrinks
    }

    fn grow(&self) {
        let mut withheld = self.withheld.lock();
        if withheld.0 > 0 && withheld.1.elapsed() >= GROWTH_INTERVAL {
            *withheld = (withheld.0 - 1, Instant::now());
            self.slots.add_permits(1);
        }
    }

    /// Closes the connections that a burst left behind, so that other nodes can have them.
    pub fn close_idle(&self) {
        let limit = if self.server.connections_are_scarce() { SCARCE_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        drop(self.pool.retain(|connection, metrics| !connection.is_closed() && metrics.last_used() <= limit));
    }

    /// Starts or ends an outage and returns the previous state.
    pub fn set_outage(&self, outage: Option<EngineError>) -> Option<EngineError> {
        std::mem::replace(&mut self.outage.lock(), outage)
    }

    /// Closes every connection, failing the statements in flight.
    pub fn disconnect(&self) {
        std::mem::take(&mut *self.server.connections.lock()).cancel();
    }

    pub fn connections_in_use(&self) -> usize {
        let status = self.pool.status();
        status.size.saturating_sub(status.available)
    }

    pub fn close(&self) {
        self.slots.close();
        self.shares.iter().for_each(|share| share.close());
        self.pool.close();
        self.disconnect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When a node restarts, thousands of streams wait at once, and each has three futures that contain this one.
    #[tokio::test]
    async fn waiting_for_a_connection_takes_little_memory() {
        let url = Url::parse("postgres://landline@127.0.0.1/landline").unwrap();
        let database = Database::new(url, Durability::default(), Handle::current()).unwrap();

        let bytes = size_of_val(&database.get_for(Purpose::Delivery));
        assert!(bytes <= 2048, "{bytes}");
    }
}
