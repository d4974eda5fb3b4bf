//! Queries to all nodes of a broker.
//!
//! Nodes have no connections to each other, so a query and its replies are short-lived system records. A node registers once
//! to receive queries. If it misses one or has no heartbeat, the caller reports it and removes its registration; if it is still
//! running, it registers again.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    sync::broadcast::{Receiver, error::RecvError},
    time::{Instant, sleep_until, timeout},
};

use super::{
    ConnectorConfig, ConnectorError,
    cluster::{
        liveness::{self, Function, Instance, Nodes},
        membership::Membership,
        records::{self, ABSENT, PEER_NODES, PEER_QUERIES, PEER_REPLIES, delete, write},
    },
    encryption::Encryption,
    key_uses::KeyUses,
    observer::{Observer, taps::TapRequest, uses::UseReport},
    supervisor::Supervisor,
};
use crate::{
    broker::{Engine, EngineError, Event, Kind, QueueRef, Record},
    util::retry::Backoff,
};

/// Queries or replies that are read at a time.
const PAGE: usize = 32;
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// For a query that deliveries or a topic's page wait for. The former is most likely right after a node has failed.
const SHORT_REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const REPLY_POLL: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));
/// The longest that registration delays startup or shutdown.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A query or reply of this age was abandoned.
const ABANDONED: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::connector) enum Query {
    Report(QueueRef),
    Tap(Box<TapRequest>),
    /// The node's version and a short report of every subscription.
    Survey,
    /// The node's instance ID, and the key versions that encrypt its new messages.
    CurrentVersions,
    /// For each entry, the sessions of those streams that are open on the node.
    OpenStreams(Vec<Streams>),
    /// By `project/id`.
    TopicCounters(String),
    SubscriptionCounters(QueueRef),
    /// The number of samples behind the node's charts.
    HistoryLength,
    /// Those samples, from the node with this ID.
    History(String),
    ReachesAllShards,
    /// What is wrong with the node itself.
    Findings,
    /// When the subscriptions with these incarnations were last used.
    Uses(Vec<u64>),
    /// The node's instance ID, and when it last accepted each service account key.
    KeyUses,
    /// The service account keys in the node's file.
    AcceptedKeys,
}

/// The streams of a queue that have one of these sessions.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::connector) struct Streams {
    pub queue: QueueRef,
    pub sessions: Vec<u64>,
}

impl Query {
    fn timeout(&self) -> Duration {
        match self {
            Self::OpenStreams(_)
            | Self::TopicCounters(_)
            | Self::SubscriptionCounters(_)
            | Self::ReachesAllShards
            | Self::Uses(_) => SHORT_REPLY_TIMEOUT,
            _ => REPLY_TIMEOUT,
        }
    }
}

/// The samples behind a node's charts.
pub(in crate::connector) trait Samples: Send + Sync {
    fn count(&self) -> u64;
    fn export(&self) -> Option<String>;
}

pub(in crate::connector) struct Replies<T> {
    /// With the node ID.
    pub received: Vec<(String, T)>,
    /// The IDs of the nodes that gave no usable reply.
    pub unreachable: Vec<String>,
    /// Those of them that replied that they do not know the query.
    pub unsupported: Vec<String>,
}

/// What happens to a node that does not reply.
#[derive(Clone, Copy, PartialEq)]
enum OnTimeout {
    Unregister,
    Keep,
}

fn encode(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}

fn instance(registration: &Record) -> Instance {
    Instance(registration.name.trim_start_matches(PEER_NODES).to_owned())
}

/// Returns each node's reply, which is empty if it did not arrive in time.
async fn exchange(
    broker: Arc<dyn Engine>,
    query: Bytes,
    nodes: Vec<Record>,
    wait: Duration,
    on_timeout: OnTimeout,
) -> Result<Vec<Bytes>, EngineError> {
    let broker = broker.as_ref();
    let id = format!("{:016}-{:016x}", broker.now_ms(), rand::random::<u64>());
    let version = write(broker, &format!("{PEER_QUERIES}{id}"), ABSENT, query).await?;
    let deadline = Instant::now() + wait;
    let replies = join_all(nodes.into_iter().map(|node| receive(broker, &id, node, deadline, on_timeout))).await;
    delete(broker, &format!("{PEER_QUERIES}{id}"), version).await;
    Ok(replies)
}

async fn receive(broker: &dyn Engine, id: &str, node: Record, deadline: Instant, on_timeout: OnTimeout) -> Bytes {
    let (name, mut poll) = (format!("{PEER_REPLIES}{id}/{}", node.name.trim_start_matches(PEER_NODES)), REPLY_POLL);
    while Instant::now() < deadline {
        poll.wait().await;
        if let Ok(Some(reply)) = broker.get(Kind::System, &name).await {
            delete(broker, &name, reply.version).await;
            return reply.body;
        }
    }
    if on_timeout == OnTimeout::Unregister {
        delete(broker, &node.name, node.version).await;
    }
    Bytes::new()
}

/// Answers queries. Causes no broker traffic unless there are any.
async fn serve(peers: Weak<Peers>, mut events: Receiver<Event>) {
    let mut maintain_at = Some(Instant::now());
    loop {
        let event = tokio::select! {
            event = events.recv() => Some(event),
            () = sleep_until(maintain_at.unwrap_or_else(Instant::now)), if maintain_at.is_some() => None,
        };
        let Some(peers) = peers.upgrade() else { return };
        match event {
            None => maintain_at = peers.maintain().await.unwrap_or(Some(RETRY_DELAY)).map(|wait| Instant::now() + wait),
            Some(Ok(Event::RecordChanged { kind: Kind::System, name })) => {
                if name == peers.registration() {
                    maintain_at = Some(Instant::now());
                } else if name.starts_with(PEER_QUERIES) {
                    maintain_at.get_or_insert(Instant::now() + ABANDONED);
                    crate::util::task::spawn(peers.reply(name));
                }
            }
            Some(Ok(Event::Reset) | Err(RecvError::Lagged(_))) => maintain_at = Some(Instant::now()),
            Some(Ok(_)) => {}
            Some(Err(RecvError::Closed)) => return,
        }
    }
}

/// This node's side of the queries.
pub(crate) struct Peers {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    encryption: Arc<Encryption>,
    pub(in crate::connector) observer: Arc<Observer>,
    pub(in crate::connector) membership: Arc<Membership>,
    /// Marks the queries of this node, so that it does not reply to them.
    caller: u64,
    pub(in crate::connector) samples: OnceLock<Arc<dyn Samples>>,
    /// Returns the reply to [`Query::Findings`].
    pub(in crate::connector) checks: OnceLock<Box<dyn Fn() -> serde_json::Value + Send + Sync>>,
    /// Empty on a node that checks no keys.
    pub(in crate::connector) key_uses: OnceLock<Arc<KeyUses>>,
    /// Returns the reply to [`Query::AcceptedKeys`].
    pub(in crate::connector) accepted_keys: OnceLock<Box<dyn Fn() -> serde_json::Value + Send + Sync>>,
}

impl Peers {
    pub fn new(
        broker: Arc<dyn Engine>,
        options: Arc<ConnectorConfig>,
        encryption: Arc<Encryption>,
        observer: Arc<Observer>,
        membership: Arc<Membership>,
    ) -> Self {
        Self {
            broker,
            options,
            encryption,
            observer,
            membership,
            caller: rand::random(),
            samples: OnceLock::new(),
            checks: OnceLock::new(),
            key_uses: OnceLock::new(),
            accepted_keys: OnceLock::new(),
        }
    }

    /// Makes this node answer other nodes' queries until it drains.
    pub async fn join(self: &Arc<Self>, supervisor: &Supervisor) {
        if !self.broker.capabilities().multiple_nodes {
            return;
        }
        let serving = supervisor.draining.clone().run_until_cancelled_owned(serve(Arc::downgrade(self), self.broker.events()));
        // A registered node without a heartbeat would be reported as failed.
        let _ = timeout(REGISTRATION_TIMEOUT, self.membership.listed()).await;
        // `serve` retries if this fails.
        let _ = timeout(REGISTRATION_TIMEOUT, self.register()).await;
        let (broker, name) = (self.broker.clone(), self.registration());
        supervisor.spawn(async move {
            serving.await;
            let leave = async {
                if let Ok(Some(record)) = broker.get(Kind::System, &name).await {
                    delete(broker.as_ref(), &record.name, record.version).await;
                }
            };
            let _ = timeout(REGISTRATION_TIMEOUT, leave).await;
        });
    }

    /// Runs a query on every node, including this one.
    pub(in crate::connector) async fn query<T: DeserializeOwned>(&self, query: &Query) -> Result<Replies<T>, ConnectorError> {
        let mut others = self.others().await?;
        let failed = self.take_failed(&mut others).await?;
        for node in &failed {
            delete(self.broker.as_ref(), &node.name, node.version).await;
        }

        let mut replies = self.ask(query, others, OnTimeout::Unregister).await;
        replies.unreachable.extend(failed.iter().map(|node| String::from_utf8_lossy(&node.body).into_owned()));
        replies.unreachable.sort();
        Ok(replies)
    }

    /// The same, but leaves failed nodes registered, so that the next diagnosis still reports them.
    pub(in crate::connector) async fn poll<T: DeserializeOwned>(&self, query: &Query) -> Result<Replies<T>, ConnectorError> {
        let mut others = self.others().await?;
        self.take_failed(&mut others).await?;
        Ok(self.ask(query, others, OnTimeout::Keep).await)
    }

    /// The same, for a caller that must hear from every node. Also returns the other live nodes, of which those that are starting
    /// or stopping are not asked, and the last time that a node vanished.
    pub(in crate::connector) async fn poll_live<T: DeserializeOwned>(
        &self,
        query: &Query,
    ) -> Result<(Replies<T>, BTreeSet<Instance>, u64), ConnectorError> {
        let mut others = self.others().await?;

        let (mut live, mut vanished_ms) = (BTreeSet::new(), 0);
        if self.broker.capabilities().multiple_nodes {
            (live, vanished_ms) = liveness::read_live_and_vanished(self.broker.as_ref()).await?;
            live.remove(&self.membership.instance);
        }

        others.retain(|node| live.contains(&instance(node)));
        Ok((self.ask(query, others, OnTimeout::Keep).await, live, vanished_ms))
    }

    /// The IDs of the other nodes that have not stopped cleanly, including failed ones that no diagnosis has reported yet.
    pub(in crate::connector) async fn registered(&self) -> Result<BTreeSet<String>, EngineError> {
        Ok(self.others().await?.iter().map(|node| String::from_utf8_lossy(&node.body).into_owned()).collect())
    }

    /// The registrations of the other nodes.
    async fn others(&self) -> Result<Vec<Record>, EngineError> {
        if !self.broker.capabilities().multiple_nodes {
            return Ok(Vec::new());
        }
        let mut others = records::list(self.broker.as_ref(), PEER_NODES).await?;
        others.retain(|node| node.name != self.registration());
        Ok(others)
    }

    /// Takes the nodes that are not live out of `others`.
    async fn take_failed(&self, others: &mut Vec<Record>) -> Result<Vec<Record>, EngineError> {
        if others.is_empty() || !self.membership.is_settled() {
            return Ok(Vec::new());
        }

        let live = Nodes::read(self.broker.as_ref(), &[Function::Pushing]).await?;
        Ok(others.extract_if(.., |node| !live.contains(&instance(node))).collect())
    }

    async fn ask<T: DeserializeOwned>(&self, query: &Query, others: Vec<Record>, on_timeout: OnTimeout) -> Replies<T> {
        let mut bodies = vec![(self.options.node_id.clone(), self.evaluate(query).await)];
        if !others.is_empty() {
            let ids: Vec<String> = others.iter().map(|node| String::from_utf8_lossy(&node.body).into()).collect();
            // A task, so that the records are deleted even if the caller is cancelled.
            let body = encode(&(self.caller, query));
            let task = crate::util::task::spawn(exchange(self.broker.clone(), body, others, query.timeout(), on_timeout));
            // A broker that rejects writes still leaves this node's reply.
            let received = task.await.ok().and_then(Result::ok).unwrap_or_else(|| vec![Bytes::new(); ids.len()]);
            bodies.extend(ids.into_iter().zip(received));
        }
        bodies.sort_by(|a, b| a.0.cmp(&b.0));
        let mut replies = Replies { received: Vec::new(), unreachable: Vec::new(), unsupported: Vec::new() };
        for (node, body) in bodies {
            match serde_json::from_slice(&body) {
                Ok(Some(reply)) => replies.received.push((node, reply)),
                Ok(None) => {
                    replies.unsupported.push(node.clone());
                    replies.unreachable.push(node);
                }
                Err(_) => replies.unreachable.push(node),
            }
        }
        replies
    }

    async fn evaluate(&self, query: &Query) -> Bytes {
        match query {
            Query::Report(queue) => encode(&self.observer.report(queue).await),
            Query::Tap(request) => encode(&self.observer.taps.drain(request)),
            Query::OpenStreams(entries) => {
                let open = |streams: &Streams| self.observer.open_streams(&streams.queue, &streams.sessions);
                encode(&entries.iter().map(open).collect::<Vec<_>>())
            }
            // A hung shard must not make the reply late.
            Query::ReachesAllShards => match self.broker.redis_extras() {
                Some(redis) => encode(&(timeout(query.timeout() / 2, redis.reaches_all_shards()).await == Ok(true))),
                None => encode(&true),
            },
            Query::CurrentVersions => {
                encode(&self.encryption.current_versions().await.ok().map(|versions| (&self.membership.instance.0, versions)))
            }
            Query::Survey => encode(&self.observer.node_report()),
            Query::Findings => encode(&self.checks.get().map(|checks| checks())),
            Query::Uses(incarnations) => {
                let uses = self.observer.uses.report(incarnations, self.broker.now_ms());
                let stranded_ms = self.membership.stranding.last_ms();
                encode(&UseReport { disturbed_ms: self.membership.disturbed_ms(), stranded_ms, uses })
            }
            Query::KeyUses => {
                encode(&(&self.membership.instance.0, self.key_uses.get().map(|uses| uses.report()).unwrap_or_default()))
            }
            Query::AcceptedKeys => encode(&self.accepted_keys.get().map(|keys| keys())),
            Query::TopicCounters(channel) => encode(&self.observer.topic_counters(channel)),
            Query::SubscriptionCounters(queue) => encode(&self.observer.subscription_counters(queue).await),
            Query::HistoryLength => encode(&self.samples.get().map(|samples| samples.count())),
            Query::History(node) => {
                encode(&self.samples.get().filter(|_| *node == self.options.node_id).and_then(|samples| samples.export()))
            }
        }
    }

    async fn reply(self: Arc<Self>, name: String) {
        let Ok(Some(record)) = self.broker.get(Kind::System, &name).await else { return };
        let body = match serde_json::from_slice::<(u64, Query)>(&record.body) {
            Ok((caller, _)) if caller == self.caller => return,
            Ok((_, query)) => self.evaluate(&query).await,
            // A query of a later release.
            Err(_) => encode(&()),
        };
        let name = format!("{PEER_REPLIES}{}/{}", name.trim_start_matches(PEER_QUERIES), self.membership.instance.0);
        if let Err(error) = write(self.broker.as_ref(), &name, ABSENT, body).await {
            tracing::debug!(%error, "cannot reply to another node");
        }
    }

    fn registration(&self) -> String {
        format!("{PEER_NODES}{}", self.membership.instance.0)
    }

    async fn register(&self) -> Result<(), EngineError> {
        if self.broker.get(Kind::System, &self.registration()).await?.is_none() {
            write(self.broker.as_ref(), &self.registration(), ABSENT, self.options.node_id.clone().into()).await?;
        }
        Ok(())
    }

    /// Restores the registration and deletes abandoned records. Returns when to do it again, if that is needed.
    async fn maintain(&self) -> Result<Option<Duration>, EngineError> {
        self.register().await?;
        let mut again = None;
        for prefix in [PEER_QUERIES, PEER_REPLIES] {
            let cutoff = format!("{prefix}{:016}", self.broker.now_ms().saturating_sub(ABANDONED.as_millis() as u64));
            for record in self.broker.list(Kind::System, prefix, "", PAGE).await? {
                again = Some(ABANDONED);
                if record.name < cutoff {
                    delete(self.broker.as_ref(), &record.name, record.version).await;
                }
            }
        }
        Ok(again)
    }
}
