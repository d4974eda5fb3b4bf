//! Starts real servers on every kind of broker and speaks to them over gRPC and REST.

pub mod api;
pub mod call;
pub mod certificates;
pub mod clock;
pub mod codec;
pub mod collector;
pub mod encryption;
pub mod failure;
pub mod keys;
mod lists;
pub mod message;
pub mod monitoring;
pub mod node;
pub mod ports;
pub mod postgres;
pub mod redis;
#[allow(dead_code, reason = "shared with the unit tests")]
mod redis_process;
pub mod replicated;
pub mod rest;
pub mod sink;
pub mod stream;
pub mod tls;
pub mod wait;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, SystemTime},
};

use tempfile::TempDir;

pub use self::{
    api::{Api, Transport},
    failure::{Failure, code},
    message::{Received, message},
    stream::Stream,
    wait::{eventually, within},
};
use self::{
    clock::HeldClock,
    node::{Node, NodeSpec},
    postgres::Postgres,
    redis::{Redis, RedisCluster, Sentinel, as_node},
};

/// As the value of `ADMIN_ADDRESS`: each server gets an address of its own.
pub const OWN_ADDRESS: &str = "own";

/// Where the messages of a test are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    /// The embedded broker on disk.
    Embedded,
    /// One Redis.
    Redis,
    /// A Redis Cluster of three primaries.
    RedisCluster,
    /// Two servers on one Redis; calls go to them in turn.
    TwoNodes,
    /// Two servers on a Redis with a replica and a sentinel that lets it take over.
    Sentinel,
    /// One node on PostgreSQL.
    Postgres,
    /// Two nodes on one PostgreSQL server; calls go to them in turn.
    PostgresTwoNodes,
}

/// One or two servers on a fresh store. Everything ends with it.
pub struct Fixture {
    /// First, so that the servers end before what they stand on.
    pub nodes: Vec<Node>,
    pub redis: Option<Redis>,
    pub cluster: Option<RedisCluster>,
    pub sentinel: Option<Sentinel>,
    pub postgres: Option<Postgres>,
    pub folder: TempDir,
    /// The admin address of each server, where the settings ask for [`OWN_ADDRESS`].
    pub admins: Vec<String>,
    apis: AtomicU64,
    clock: Option<HeldClock>,
}

impl Fixture {
    /// Starts servers with default settings.
    pub async fn start(backend: Backend) -> Self {
        Self::start_with(backend, &[]).await
    }

    /// Starts servers with further settings, named without the prefix `CONNECTORS_GCP_`.
    pub async fn start_with(backend: Backend, settings: &[(&str, &str)]) -> Self {
        Self::try_start(backend, settings).unwrap_or_else(|e| panic!("start: {e}"))
    }

    /// The same on a clock that moves only in [`advance`](Self::advance) and [`lapse`](Self::lapse). It governs leases, backoffs,
    /// publish times and heartbeats, but not the timers of a connection or a stream.
    pub async fn start_held(backend: Backend, settings: &[(&str, &str)]) -> Self {
        Self::launch(backend, settings, |_| Vec::new(), true).unwrap_or_else(|e| panic!("start: {e}"))
    }

    /// The node has 200 MB for its data, in its own mount namespace. That is enough for three segments of the log.
    pub fn start_on_small_disk(backend: Backend, settings: &[(&str, &str)]) -> Self {
        let wrapper = |folder: &Path| {
            let data = folder.join("data");
            let script = format!("mkdir -p {0} && mount -t tmpfs -o size=200m tmpfs {0} && exec \"$0\"", data.display());
            ["unshare", "--map-root-user", "--mount", "sh", "-c", &script].map(str::to_owned).to_vec()
        };
        Self::try_start_in(backend, settings, wrapper).unwrap_or_else(|e| panic!("start: {e}"))
    }

    /// The same, for tests that expect the start to fail.
    ///
    /// # Errors
    /// The server's log.
    pub fn try_start(backend: Backend, settings: &[(&str, &str)]) -> Result<Self, String> {
        Self::try_start_in(backend, settings, |_| Vec::new())
    }

    /// The same with a program around each server, made from the fixture's folder.
    ///
    /// # Errors
    /// The server's log.
    pub fn try_start_in(
        backend: Backend,
        settings: &[(&str, &str)],
        wrapper: impl Fn(&Path) -> Vec<String>,
    ) -> Result<Self, String> {
        Self::launch(backend, settings, wrapper, false)
    }

    fn launch(
        backend: Backend,
        settings: &[(&str, &str)],
        wrapper: impl Fn(&Path) -> Vec<String>,
        holds_clock: bool,
    ) -> Result<Self, String> {
        let folder = tempfile::Builder::new().prefix("landline-test-").tempdir().map_err(|e| e.to_string())?;
        let mut fixture = Self {
            clock: holds_clock.then(|| HeldClock::start(folder.path())),
            nodes: Vec::new(),
            redis: None,
            cluster: None,
            sentinel: None,
            postgres: None,
            folder,
            admins: Vec::new(),
            apis: AtomicU64::new(0),
        };
        let path = fixture.folder.path().to_owned();
        let url = match backend {
            Backend::Embedded => format!("embedded:{}", path.join("data").display()),
            Backend::Redis | Backend::TwoNodes => as_node(&fixture.redis.insert(Redis::start(&path)).url()),
            Backend::Postgres | Backend::PostgresTwoNodes => fixture.postgres.insert(Postgres::start("")).url(),
            Backend::RedisCluster => as_node(&fixture.cluster.insert(RedisCluster::start(&path)).url()),
            Backend::Sentinel => as_node(&fixture.sentinel.insert(Sentinel::start(&path)).url()),
        };
        for number in 0..if matches!(backend, Backend::TwoNodes | Backend::Sentinel | Backend::PostgresTwoNodes) { 2 } else { 1 }
        {
            let mut env = vec![
                ("CONNECTORS_GCP_BROKER_URL".to_owned(), url.clone()),
                ("CONNECTORS_GCP_PORT".to_owned(), ports::reserve().to_string()),
                ("CONNECTORS_GCP_ADMIN_ADDRESS".to_owned(), String::new()),
            ];
            env.extend(fixture.clock.as_ref().map(HeldClock::variable));
            for (key, value) in settings {
                let mut value = (*value).to_owned();
                if (*key, value.as_str()) == ("ADMIN_ADDRESS", OWN_ADDRESS) {
                    value = format!("127.0.0.1:{}", ports::reserve());
                    fixture.admins.push(value.clone());
                }
                env.push((format!("CONNECTORS_GCP_{key}"), value));
            }
            let log = path.join(format!("node-{number}.log"));
            fixture.nodes.push(Node::start(NodeSpec { wrapper: wrapper(&path), env, log })?);
        }
        Ok(fixture)
    }

    /// Lets time pass while the nodes serve. Without a held clock, it sleeps.
    pub async fn advance(&self, time: Duration) {
        match &self.clock {
            Some(clock) => clock.advance(time),
            None => tokio::time::sleep(time).await,
        }
    }

    /// Lets a lease or a backoff of this length end, and checks that nothing is delivered just before.
    pub async fn wait_out(&self, seconds: u64, mut is_delivered: impl AsyncFnMut() -> bool) {
        const MARGIN: Duration = Duration::from_millis(50);
        self.advance(Duration::from_secs(seconds) - MARGIN).await;
        assert!(!is_delivered().await, "a message was delivered before {seconds} s had passed");
        self.advance(MARGIN + Duration::from_secs(1)).await;
    }

    /// Lets time pass in which no node renews its heartbeat or accepts an extension. Stop the nodes or the broker first.
    pub async fn lapse(&self, time: Duration) {
        match &self.clock {
            Some(clock) => clock.lapse(time),
            None => tokio::time::sleep(time).await,
        }
    }

    /// The broker's time.
    pub fn now(&self) -> SystemTime {
        self.clock.as_ref().map_or_else(SystemTime::now, HeldClock::now)
    }

    /// The folder of the embedded broker.
    pub fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// A client in a project of its own, over gRPC.
    pub async fn api(&self) -> Api {
        self.api_over(Transport::Grpc).await
    }

    /// A client in a project of its own.
    pub async fn api_over(&self, transport: Transport) -> Api {
        let number = self.apis.fetch_add(1, Ordering::Relaxed);
        let addresses: Vec<_> = self.nodes.iter().map(|n| n.address).collect();
        self.connect(&addresses, format!("test-project-{number}"), transport).await
    }

    /// On the real clock, its leases outlast the test, so that a slow machine causes no redelivery.
    async fn connect(&self, addresses: &[SocketAddr], project: String, transport: Transport) -> Api {
        let mut api = Api::connect(addresses, project, transport).await;
        api.ack_deadline_seconds = self.clock.is_none().then_some(600);
        api
    }

    /// One client a transport, each in a project of its own: a case runs once with each.
    pub async fn apis(&self) -> [Api; 2] {
        [self.api_over(Transport::Grpc).await, self.api_over(Transport::Rest).await]
    }

    /// A client of one node only, in the project of another client.
    pub async fn api_of_node(&self, node: usize, like: &Api) -> Api {
        self.connect(&[self.nodes[node].address], like.project.clone(), Transport::Grpc).await
    }

    /// Kills every server (SIGKILL) and starts it again on its port and data.
    pub fn crash_and_restart(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
        self.nodes.iter_mut().for_each(Node::restart);
    }
}

/// The size of a costly test: `usual`, or `full` in `tests/run tests:full-size`.
pub fn sized(usual: usize, full: usize) -> usize {
    if std::env::var_os("LANDLINE_FULL_SIZE").is_some() { full } else { usual }
}

/// Wall-clock time as a protobuf timestamp, moved by `offset_seconds`.
pub fn timestamp(offset_seconds: i64) -> prost_types::Timestamp {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    prost_types::Timestamp { seconds: now.as_secs() as i64 + offset_seconds, nanos: now.subsec_nanos() as i32 }
}

/// A protobuf duration.
pub fn seconds(seconds: i64) -> prost_types::Duration {
    prost_types::Duration { seconds, nanos: 0 }
}

/// An update mask.
pub fn mask(paths: &[&str]) -> prost_types::FieldMask {
    prost_types::FieldMask { paths: paths.iter().map(|p| p.to_string()).collect() }
}
