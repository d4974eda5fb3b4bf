//! Waits until the replicas have a write. [`Quorum`] decides which must have it.
//!
//! `WAIT` blocks its connection, so it has one of its own. Writers that arrive during a wait share the next one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use redis::{Cmd, Value, aio::MultiplexedConnection, cmd, from_redis_value_ref};

use super::{
    Failure, Request, Shards, dial,
    dial::{Connection, unavailable},
    link::{Link, Live},
    request::send,
};
use crate::{
    broker::{
        EngineError,
        redis::{
            address::Arrangement,
            durability::{Durability, Status},
            keys,
            replicas::{Candidates, Poll, Quorum, Replication},
        },
    },
    model::meter::add,
};

/// After this long a write is reported as failed, although the primary has it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long after a failover the Cluster may not list the other replicas of the shard under their new primary.
const GOSSIP_DELAY: Duration = Duration::from_secs(10);
/// How long "this primary has no replicas" is trusted. Until then a write costs no extra round trip.
const STANDALONE_TTL: Duration = Duration::from_millis(250);
/// `WAIT` covers the replication stream up to its own connection's last write. This script is that write; unlike a plain
/// `SET`, it also runs when Redis is full, so that acks can free memory.
pub(super) const TOUCH: &str = "#!lua flags=allow-oom\nreturn redis.call('SET', KEYS[1], 1, 'EX', 60)";

const CUT_OFF: &str = "replicas are missing, and no majority of the Sentinels or of the Cluster's primaries confirms the primary";

/// The connection that a write is about to use. A later connection may lead to a server that never received the write.
#[derive(Clone)]
pub struct Mark {
    link: Arc<Link>,
    live: Live,
    standalone: bool,
}

impl Mark {
    /// Whether its connection is still in use.
    pub fn is_current(&self) -> bool {
        self.link.current().is_some_and(|live| live.generation == self.live.generation)
    }

    /// Whether the latest wait for this server's replicas has failed.
    pub fn is_behind(&self) -> bool {
        self.link.replicas.behind.load(Ordering::Relaxed)
    }

    /// Fails unless requests still go to the same server process, which has everything that was written since the mark.
    pub async fn check_same_server(&self) -> Result<(), Failure> {
        if self.link.live().await?.run == self.live.run { Ok(()) } else { Err(failed_over(&self.live)) }
    }
}

/// What a link knows about its primary's replicas.
#[derive(Default)]
pub(super) struct Replicas {
    /// With the run ID of the server that it describes.
    quorum: Mutex<(Arc<str>, Quorum)>,
    /// With the generation of the link's connection that it belongs to.
    connection: Mutex<Option<(u64, Connection)>>,
    /// If the server was a replica in a Cluster: how many other replicas its shard had, and when it was promoted.
    siblings: Option<(u32, Instant)>,
    /// The latest wait failed.
    behind: AtomicBool,
    tickets: AtomicU64,
    latest: tokio::sync::Mutex<Option<Waited>>,
}

struct Waited {
    /// The result holds for all lower tickets.
    tickets: u64,
    generation: u64,
    result: Result<(), Failure>,
}

impl Replicas {
    pub(super) fn new(siblings: Option<u32>) -> Self {
        Self { siblings: siblings.map(|count| (count, Instant::now())), ..Self::default() }
    }

    /// Replicas are remembered across connections to the same server, which may have been deposed in between.
    pub(super) fn connected_to(&self, live: &Live) {
        let mut quorum = self.quorum.lock();
        if quorum.0 != live.run {
            *quorum = (live.run.clone(), Quorum::default());
        }
        self.disconnect();
    }

    pub(super) fn expected(&self) -> u32 {
        self.quorum.lock().1.required()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection.lock().is_some()
    }

    pub(super) fn disconnect(&self) {
        *self.connection.lock() = None;
    }

    /// Fails if the node may be on the losing side of a partition.
    pub(super) fn check_not_cut_off(&self) -> Result<(), Failure> {
        if self.quorum.lock().1.is_cut_off() { Err(Failure::Unsent(CUT_OFF.into())) } else { Ok(()) }
    }

    pub(super) fn record(&self, live: &Live, poll: &Poll) {
        self.update(live, |quorum| quorum.record(poll, Instant::now()));
    }

    fn update<T>(&self, live: &Live, change: impl FnOnce(&mut Quorum) -> T) -> Option<T> {
        let (run, quorum) = &mut *self.quorum.lock();
        let was_cut_off = quorum.is_cut_off();
        let result = (*run == live.run).then(|| change(quorum));

        if quorum.is_cut_off() && !was_cut_off {
            tracing::warn!(server = %live.server, "{CUT_OFF}");
        }
        result
    }
}

fn info_replication() -> Cmd {
    let mut info = cmd("INFO");
    info.arg("replication");
    info
}

fn replication(info: Option<&Value>) -> Replication {
    Replication::parse(&info.and_then(|info| from_redis_value_ref::<String>(info).ok()).unwrap_or_default())
}

fn failed_over(live: &Live) -> Failure {
    Failure::Lost(format!("{}: the primary changed or disconnected before the write was replicated", live.server))
}

impl Shards {
    /// Call before a write that must be replicated. Returns `None` if the durability setting opts out.
    ///
    /// # Errors
    /// [`EngineError::Unavailable`] if there is no connection.
    pub async fn mark(&self, slot: u16) -> Result<Option<Mark>, EngineError> {
        if self.durability == Durability::None {
            return Ok(None);
        }
        let link = self.link(&self.owner(slot)?);
        let live = link.live().await?;
        Ok(Some(Mark { standalone: self.required(&link) == 0, link, live }))
    }

    /// Waits until the replicas of the slot's primary have everything written since the mark. `key` is any key of the slot.
    ///
    /// # Errors
    /// [`EngineError::Unavailable`] if too few have it in time, or the primary has changed.
    pub async fn wait_for_replicas(&self, slot: u16, key: &str, mark: &Mark) -> Result<(), EngineError> {
        let owner = self.link(&self.owner(slot)?);
        if mark.standalone && self.is_standalone(&owner).await {
            return Ok(());
        }
        if !Arc::ptr_eq(&owner, &mark.link) {
            return Err(failed_over(&mark.live).into());
        }
        tokio::select! {
            biased;
            () = owner.ended(mark.live.generation) => Err(failed_over(&mark.live).into()),
            waited = Box::pin(self.shared_wait(&owner, &mark.live, key)) => Ok(waited?),
        }
    }

    /// Rejects a server whose replicas must be awaited and that does not allow it. Without replicas `WAIT` is never sent.
    pub(super) async fn check_wait(&self, connection: &mut MultiplexedConnection, seen: &Replication) -> Result<(), String> {
        if self.durability == Durability::None || seen.online() == 0 {
            return Ok(());
        }
        let mut probe = redis::pipe();
        probe.cmd("WAIT").arg(0).arg(1).cmd("EVAL").arg("return 1").arg(0);
        match probe.exec_async(connection).await {
            Err(error) if error.code().is_some() => Err(format!(
                "cannot wait for replicas ({error}); allow WAIT and EVAL, or set DURABILITY=none to accept that a failover \
                 loses recent writes"
            )),
            response => response.map_err(|error| error.to_string()),
        }
    }

    fn required(&self, link: &Link) -> u32 {
        link.replicas.expected().max(self.durability.minimum_replicas())
    }

    async fn is_standalone(&self, link: &Link) -> bool {
        let fresh = || link.replicas.quorum.lock().1.seen_standalone().is_some_and(|at| at.elapsed() < STANDALONE_TTL);
        if !fresh() {
            let _turn = link.replicas.latest.lock().await;
            // If the server fails now, the last observation stands: it has the write and had no replica to wait for.
            if !fresh() && link.current().is_some() {
                let _ = Box::pin(self.count_replicas(link)).await;
            }
        }
        self.required(link) == 0
    }

    /// Asks the primary how many replicas are online.
    pub(super) async fn count_replicas(&self, link: &Link) -> Result<u32, Failure> {
        let live = link.live().await?;
        let seen = replication(self.call_at(&link.endpoint, &Request::One(info_replication()), false).await?.first());
        self.observe_replicas(link, &live, &seen).await;
        Ok(seen.online())
    }

    pub(super) fn note_replicas(&self, seen: &Replication) {
        self.has_seen_replica.fetch_or(seen.online() > 0, Ordering::Relaxed);
    }

    /// Whether every primary should have a replica. A Cluster or a single address may have none by design.
    pub(super) fn expects_failover(&self) -> bool {
        matches!(self.address.arrangement, Arrangement::Sentinel(_)) || self.has_seen_replica.load(Ordering::Relaxed)
    }

    pub(super) async fn observe_replicas(&self, link: &Link, live: &Live, seen: &Replication) {
        self.note_replicas(seen);
        if link.replicas.update(live, |quorum| quorum.observe(seen, Instant::now())) != Some(true) {
            return;
        }
        let poll = match &self.address.arrangement {
            Arrangement::Single => self.poll_address(link, live).await,
            Arrangement::Sentinel(name) => match self.ask_sentinels(name).await {
                Ok((primary, poll)) if primary == *live.server => poll,
                _ => Poll::NoMajority { replicas: 0 },
            },
            Arrangement::Cluster => {
                let siblings = link.replicas.siblings.filter(|(_, promoted)| promoted.elapsed() < GOSSIP_DELAY);
                self.poll_primaries(&live.server, siblings.map_or(0, |(count, _)| count)).await
            }
        };
        link.replicas.record(live, &poll);
    }

    /// A replica also goes missing when it is promoted, and only a new connection shows that the address now leads to it.
    async fn poll_address(&self, link: &Link, live: &Live) -> Poll {
        let is_connecting = link.current().is_none();
        link.replicas.disconnect();

        if is_connecting || self.wait_connection(link, live).await.is_ok() {
            Poll::Majority(Candidates::default())
        } else {
            Poll::NoMajority { replicas: 0 }
        }
    }

    async fn shared_wait(&self, link: &Link, live: &Live, key: &str) -> Result<(), Failure> {
        let replicas = &link.replicas;
        let ticket = replicas.tickets.fetch_add(1, Ordering::AcqRel);
        let mut latest = replicas.latest.lock().await;
        if let Some(waited) = latest.as_ref().filter(|waited| ticket < waited.tickets && waited.generation == live.generation) {
            return waited.result.clone();
        }
        let tickets = replicas.tickets.load(Ordering::Acquire);
        let result = self.wait(link, live, key).await;
        // A redirection concerns only this caller's slot.
        if matches!(&result, Err(Failure::Refused(code, _)) if code == "MOVED" || code == "ASK") {
            self.topology_stale.notify_one();
            return result;
        }
        match (replicas.behind.swap(result.is_err(), Ordering::Relaxed), &result) {
            (false, Err(failure)) => {
                link.suspect();
                tracing::warn!(error = %EngineError::from(failure.clone()), "writes fail until the Redis replicas catch up");
            }
            (true, Ok(())) => tracing::info!(server = %live.server, "writes are confirmed again"),
            _ => {}
        }
        *latest = Some(Waited { tickets, generation: live.generation, result: result.clone() });
        result
    }

    async fn wait(&self, link: &Link, live: &Live, key: &str) -> Result<(), Failure> {
        let mut connection = self.wait_connection(link, live).await.map_err(|error| Failure::Unsent(error.to_string()))?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let (mut asked, mut written) = (self.required(link), None);
        loop {
            let (mut touch, mut wait) = (cmd("EVAL"), cmd("WAIT"));
            touch.arg(TOUCH).arg(1).arg(keys::wait(key));
            wait.arg(asked).arg(deadline.saturating_duration_since(Instant::now()).as_millis() as u64 + 1);
            let request = Request::Many(vec![info_replication(), touch, wait, info_replication()]);
            let responses = send(&mut connection, &request, false).await;
            if let Err(Failure::Lost(_)) = responses {
                link.replicas.disconnect();
            }
            let responses = responses?;
            let (written, seen) = (*written.get_or_insert(replication(responses.first()).offset), replication(responses.last()));
            let (true, Some(&Value::Int(acks))) = (seen.is_primary, responses.get(2)) else { return Err(failed_over(live)) };
            self.observe_replicas(link, live, &seen).await;
            // `WAIT` counts every replication client, so the offsets must show that the awaited ones are among them.
            let counts = link.replicas.update(live, |quorum| (quorum.reached(&seen, written), quorum.required()));
            let current = link.current().is_some_and(|current| current.generation == live.generation);
            let Some((reached, required)) = counts.filter(|_| current) else { return Err(failed_over(live)) };
            let (acks, minimum) = (acks as u32, self.durability.minimum_replicas());
            let (have, required) = if acks < minimum { (acks, required.max(minimum)) } else { (reached.min(acks), required) };
            if have >= required {
                return Ok(());
            }
            if acks < asked {
                return Err(Failure::Lost(format!("{}: {have} of {required} replicas have the write", live.server)));
            }
            // A replica has come online meanwhile, or a client that is not awaited was faster.
            asked = required.max(acks + 1);
        }
    }

    async fn wait_connection(&self, link: &Link, live: &Live) -> Result<Connection, EngineError> {
        let open = link.replicas.connection.lock().clone();
        if let Some((_, connection)) = open.filter(|(generation, open)| *generation == live.generation && !open.is_closed()) {
            return Ok(connection);
        }
        let mut connection = dial::connect(&self.address, &live.server, &self.address.login()).await?;
        add(&self.traffic.connects, 1);
        // Behind a DNS name or a proxy, the same address may now lead to another server.
        if Status::read(&mut connection, false).await.map_err(|e| unavailable(&live.server, e))?.run != *live.run {
            self.broken(link, live.generation);
            return Err(failed_over(live).into());
        }
        *link.replicas.connection.lock() = Some((live.generation, connection.clone()));
        Ok(connection)
    }
}
