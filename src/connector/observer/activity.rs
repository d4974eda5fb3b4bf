//! This node's recent observations of each subscription, which are the evidence for a diagnosis.
//!
//! They stay in memory and reach other nodes only on request. Times are milliseconds by the broker's clock, and 0 means never.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    contention::Contention,
    protected::{FromBacklog, FromTopic, Protected},
};
use crate::{
    broker::{ClientTag, QueueRef, Session},
    connector::observer::meters::PushAnswer,
    model::{meter::add, text::clipped},
    rules::{client_library::ClientLibrary, flow_control::Limits},
};

/// How long an observation counts as evidence: longer than the maximum retry backoff.
pub(in crate::connector) const RECENT_MS: u64 = 15 * 60_000;
/// A unary Pull counts as a connected consumer for this long.
const PULL_MS: u64 = 60_000;
/// Further principals that call Pull are listed as one consumer without a name.
const MAX_PULLING_PRINCIPALS: usize = 32;
const SAMPLE_INTERVAL_MS: u64 = 10_000;
/// Stale entries are not removed from a smaller table.
const MIN_PURGE_SIZE: usize = 1024;
/// How hyper's client begins the text of an error that occurred before it sent the request.
pub(crate) const CONNECT_ERROR: &str = "client error (Connect)";

pub(in crate::connector) type Attributes = Arc<BTreeMap<String, String>>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ConsumerKind {
    #[default]
    StreamingPull,
    Pull,
    Push,
    /// In the reports that nodes exchange, an export worker has the kind `Push`.
    Export,
}

impl std::fmt::Display for ConsumerKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::StreamingPull => "streaming_pull",
            Self::Pull => "pull",
            Self::Push => "push",
            Self::Export => "export",
        })
    }
}

/// A stream, a push worker, or one principal's unary Pull calls to one node. Only streams have a client and flow control.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Consumer {
    pub node: String,
    pub kind: ConsumerKind,
    /// `None` without credentials, and if the node's release does not report it.
    pub principal: Option<String>,
    pub client_id: String,
    pub address: String,
    pub user_agent: String,
    /// The library that the node takes the client for. Empty if the node's release does not report it.
    pub library: String,
    pub connected_seconds: u64,
    pub outstanding_messages: u64,
    pub outstanding_bytes: u64,
    /// The outstanding messages that wait until the busy client reads them.
    pub unread_messages: u64,
    /// 0 means no limit.
    pub max_outstanding_messages: u64,
    pub max_outstanding_bytes: u64,
    pub at_limit: bool,
    /// The low half of a stream's session ID. Nodes send it in [`Report::sessions`].
    #[serde(skip)]
    pub session: u32,
}

impl Consumer {
    /// Whether it would take a message now.
    pub fn is_idle(&self) -> bool {
        self.kind != ConsumerKind::Push && !self.at_limit && self.unread_messages == 0
    }
}

/// The unread messages of one stream, which may have closed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::connector) struct Wait {
    pub address: String,
    pub library: String,
    /// The library's setting that prevents the wait.
    pub remedy: String,
    pub messages: u64,
    pub longest_ms: u64,
}

/// Identifies the client of a stream.
#[derive(Debug, Default)]
pub(crate) struct Client {
    /// Shortened for display.
    pub id: String,
    pub principal: Option<String>,
    pub tag: Option<ClientTag>,
    /// The tag comes from a forwarded address, which other processes can have too.
    pub is_tag_shared: bool,
    /// The connection is that of an HTTP proxy.
    pub is_proxied: bool,
    pub address: String,
    pub user_agent: String,
    pub reader: ClientLibrary,
}

/// A StreamingPull stream.
#[derive(Debug)]
pub(crate) struct OpenStream {
    pub client: Client,
    pub session: Arc<Session>,
    pub limits: Limits,
    pub unread_messages: AtomicU64,
    /// The client is known not to read, so it gets no messages even below its limits.
    pub is_paused: AtomicBool,
}

impl OpenStream {
    pub fn new(client: Client, session: Arc<Session>, limits: Limits) -> Arc<Self> {
        Arc::new(Self { client, session, limits, unread_messages: AtomicU64::new(0), is_paused: AtomicBool::new(false) })
    }
}

#[derive(Debug)]
struct Connection {
    since_ms: u64,
    /// `None` for a push worker.
    stream: Option<Arc<OpenStream>>,
}

impl Connection {
    fn describe(&self, node: &str, now_ms: u64) -> Consumer {
        let connected_seconds = now_ms.saturating_sub(self.since_ms) / 1000;
        let common = Consumer { node: node.to_owned(), connected_seconds, ..Consumer::default() };
        let Some(stream) = &self.stream else { return Consumer { kind: ConsumerKind::Push, ..common } };

        let OpenStream { client, session, limits, unread_messages, is_paused } = &**stream;
        let (outstanding_messages, outstanding_bytes) = (session.outstanding_messages(), session.outstanding_bytes());
        Consumer {
            session: session.id as u32,
            principal: client.principal.clone(),
            client_id: client.id.clone(),
            address: client.address.clone(),
            user_agent: client.user_agent.clone(),
            library: client.reader.habits().name.to_owned(),
            outstanding_messages,
            outstanding_bytes,
            unread_messages: unread_messages.load(Relaxed),
            max_outstanding_messages: limits.max_messages(),
            max_outstanding_bytes: limits.max_bytes().unwrap_or_default(),
            at_limit: is_paused.load(Relaxed) || limits.budget(outstanding_messages, outstanding_bytes).is_none(),
            ..common
        }
    }
}

/// The latest of a series of failures.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::connector) struct Failure {
    pub count: u64,
    pub at_ms: u64,
    /// The version of the subscription's record. An update may be the fix, so it starts a new series.
    pub version: u64,
    /// The transform's function, or the push response class.
    pub subject: String,
    pub error: Protected<String, FromBacklog>,
    /// The same text, if it can quote neither a message nor the endpoint's response.
    #[serde(skip_serializing_if = "is_default")]
    pub public_error: Option<String>,
    pub message_id: String,
    /// The push endpoint's HTTP status.
    pub status: Option<u16>,
}

impl Failure {
    /// Returns the length of the series.
    fn follow(&mut self, next: Self) -> u64 {
        let continues = self.version == next.version && next.at_ms.saturating_sub(self.at_ms) < RECENT_MS;
        *self = Self { count: if continues { self.count + 1 } else { 1 }, ..next };
        self.count
    }
}

/// Dead letters of a subscription that followed each other within [`RECENT_MS`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::connector) struct DeadLetters {
    pub count: u64,
    pub first_ms: u64,
    pub last_ms: u64,
}

impl DeadLetters {
    pub fn merge(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            first_ms: self.first_ms.min(other.first_ms),
            last_ms: self.last_ms.max(other.last_ms),
        }
    }
}

/// Messages that were not delivered at the time that they name, and that followed each other within [`RECENT_MS`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::connector) struct MissedTimes {
    pub count: u64,
    pub last_ms: u64,
    /// The attribute of the last message, if it was unreadable.
    pub last_value: Protected<String, FromBacklog>,
}

impl MissedTimes {
    fn add(&mut self, count: u64, value: &str, now_ms: u64) {
        let earlier = if now_ms.saturating_sub(self.last_ms) < RECENT_MS { self.count } else { 0 };
        *self = Self { count: earlier + count, last_ms: now_ms, last_value: clipped(value).into_owned().into() };
    }
}

/// Acks are remembered in periods of this length, for [`ACKS_REMEMBERED_MS`].
const ACK_PERIOD_MS: u64 = 10_000;
const ACKS_REMEMBERED_MS: u64 = 60_000;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// One node's observations of one subscription. Empty fields are omitted, because a node can send thousands of these at once.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::connector) struct Report {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub consumers: Vec<Consumer>,
    /// The [session](Consumer::session) of each consumer.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sessions: Vec<u32>,
    /// The lowest lease number among the acks of about the last minute, if the subscription is ordered.
    #[serde(skip_serializing_if = "is_default")]
    pub lowest_acked_lease: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waits: Vec<Wait>,
    #[serde(skip_serializing_if = "is_default")]
    pub acked_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub nacked_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub nacks: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub expired_leases: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub dead_letters: DeadLetters,
    #[serde(skip_serializing_if = "is_default")]
    pub matched_ms: u64,
    /// Messages that the filter has excluded since its last match.
    #[serde(skip_serializing_if = "is_default")]
    pub excluded: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub excluded_sample: Option<Protected<Attributes, FromTopic>>,
    /// Unexpired deduplication keys that the topic has forgotten, and when it last did.
    #[serde(skip_serializing_if = "is_default")]
    pub forgotten_keys: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub forgot_keys_ms: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub transform: Failure,
    #[serde(skip_serializing_if = "is_default")]
    pub push: Failure,
    #[serde(skip_serializing_if = "is_default")]
    pub unreadable_times: MissedTimes,
    #[serde(skip_serializing_if = "is_default")]
    pub times_beyond_retention: MissedTimes,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub contention: Vec<Contention>,
}

#[derive(Debug, Default)]
struct Details {
    connections: BTreeMap<u64, Connection>,
    /// When each principal last called Pull.
    pulls: Vec<(Option<String>, u64)>,
    /// By session.
    waits: BTreeMap<u64, Wait>,
    /// The lowest lease number among the acks of each of the last periods of [`ACK_PERIOD_MS`], by the period's start.
    acked_leases: BTreeMap<u64, u64>,
    dead_letters: DeadLetters,
    excluded_sample: Option<Protected<Attributes, FromTopic>>,
    transform: Failure,
    push: Failure,
    unreadable_times: MissedTimes,
    times_beyond_retention: MissedTimes,
}

/// Apart from Pull and ordered acks, successful requests update only the atomic fields, once per batch.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    /// Messages that the filter has excluded since the last scrape.
    pub(super) newly_filtered: AtomicU64,
    /// The earlier ones that scrapes have counted under the subscription's own ID.
    pub(super) filtered_total: AtomicU64,
    pulled_ms: AtomicU64,
    acked_ms: AtomicU64,
    nacked_ms: AtomicU64,
    nacks: AtomicU64,
    matched_ms: AtomicU64,
    excluded: AtomicU64,
    sampled_ms: AtomicU64,
    forgotten_keys: AtomicU64,
    forgot_keys_ms: AtomicU64,
    details: Mutex<Details>,
}

/// Lists a consumer as connected until it is dropped.
pub(crate) struct Registration {
    activity: Arc<Activity>,
    id: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.activity.details.lock().connections.remove(&self.id);
    }
}

impl Activity {
    /// Registers a stream, or a push or export worker if `stream` is `None`.
    pub fn connect(self: &Arc<Self>, stream: Option<Arc<OpenStream>>, now_ms: u64) -> Registration {
        let connections = &mut self.details.lock().connections;
        let id = connections.last_key_value().map_or(0, |(id, _)| id + 1);
        connections.insert(id, Connection { since_ms: now_ms, stream });
        Registration { activity: self.clone(), id }
    }

    /// Records how many messages wait until a stream's client reads them, and for how long the oldest has waited.
    pub fn set_wait(&self, stream: &OpenStream, messages: u64, longest: Duration) {
        let waits = &mut self.details.lock().waits;
        if messages == 0 {
            waits.remove(&stream.session.id);
            return;
        }

        let Client { address, reader, .. } = &stream.client;
        let wait = waits.entry(stream.session.id).or_insert_with(|| Wait {
            address: address.clone(),
            library: reader.habits().name.to_owned(),
            remedy: reader.habits().remedy.to_owned(),
            ..Wait::default()
        });
        (wait.messages, wait.longest_ms) = (messages, longest.as_millis() as u64);
    }

    pub fn pulled(&self, principal: Option<&str>, now_ms: u64) {
        self.pulled_ms.store(now_ms, Relaxed);

        let pulls = &mut self.details.lock().pulls;
        pulls.retain(|(_, at_ms)| now_ms.saturating_sub(*at_ms) < PULL_MS);
        let find = |wanted: Option<&str>| pulls.iter().position(|(known, _)| known.as_deref() == wanted);
        let principal = principal.filter(|_| pulls.len() < MAX_PULLING_PRINCIPALS || find(principal).is_some());
        match find(principal) {
            Some(index) => pulls[index].1 = now_ms,
            None => pulls.push((principal.map(str::to_owned), now_ms)),
        }
    }

    pub fn acked(&self, now_ms: u64) {
        self.acked_ms.store(now_ms, Relaxed);
    }

    pub fn acked_lease(&self, lease: u64, now_ms: u64) {
        let leases = &mut self.details.lock().acked_leases;
        leases.retain(|start_ms, _| start_ms.abs_diff(now_ms) < ACKS_REMEMBERED_MS);
        leases.entry(now_ms - now_ms % ACK_PERIOD_MS).and_modify(|lowest| *lowest = lease.min(*lowest)).or_insert(lease);
    }

    pub fn nacked(&self, count: usize, now_ms: u64) {
        add(&self.nacks, count as u64);
        self.nacked_ms.store(now_ms, Relaxed);
    }

    pub(in crate::connector) fn dead_lettered(&self, count: usize, now_ms: u64) {
        let series = &mut self.details.lock().dead_letters;
        let added = DeadLetters { count: count as u64, first_ms: now_ms, last_ms: now_ms };
        *series = if now_ms.saturating_sub(series.last_ms) < RECENT_MS { series.merge(added) } else { added };
    }

    pub(in crate::connector) fn forgot_keys(&self, count: u64, now_ms: u64) {
        add(&self.forgotten_keys, count);
        self.forgot_keys_ms.store(now_ms, Relaxed);
    }

    pub(in crate::connector) fn unreadable_time(&self, value: &str, now_ms: u64) {
        self.details.lock().unreadable_times.add(1, value, now_ms);
    }

    /// A message is deferred several times, so only its delivery is counted.
    pub(in crate::connector) fn time_beyond_retention(&self, is_delivered: bool, now_ms: u64) {
        self.details.lock().times_beyond_retention.add(is_delivered.into(), "", now_ms);
    }

    /// Records that the filter excluded `excluded` of a publish's `total` messages.
    pub(in crate::connector) fn filtered(&self, excluded: usize, total: usize, now_ms: u64, sample: impl FnOnce() -> Attributes) {
        add(&self.newly_filtered, excluded as u64);
        if excluded < total {
            self.matched_ms.store(now_ms, Relaxed);
            self.excluded.store(0, Relaxed);
            return;
        }
        add(&self.excluded, excluded as u64);
        if now_ms.abs_diff(self.sampled_ms.load(Relaxed)) >= SAMPLE_INTERVAL_MS {
            self.sampled_ms.store(now_ms, Relaxed);
            self.details.lock().excluded_sample = Some(sample().into());
        }
    }

    pub fn transform_failed(&self, subscription: &str, version: u64, function: &str, error: &str, message_id: &str, now_ms: u64) {
        let failures = self.details.lock().transform.follow(Failure {
            at_ms: now_ms,
            version,
            subject: clipped(function).into(),
            error: clipped(error).into_owned().into(),
            message_id: message_id.into(),
            ..Failure::default()
        });
        // Logs the 1st, 10th, 100th failure and so on. The error is left out because it can quote the message.
        if failures == 10u64.pow(failures.ilog10()) {
            tracing::warn!(subscription, function, message_id, failures, "a message transform fails; run `landline diagnose`");
        }
    }

    pub fn push_failed(&self, version: u64, class: PushAnswer, status: Option<u16>, error: &str, now_ms: u64) {
        let error = clipped(error).into_owned();
        // A later transport error can quote the endpoint, as with the debug data of a GOAWAY frame.
        let is_public = class != PushAnswer::Unreachable || error.starts_with(CONNECT_ERROR);

        self.details.lock().push.follow(Failure {
            at_ms: now_ms,
            version,
            subject: class.label().into(),
            public_error: is_public.then(|| error.clone()),
            error: error.into(),
            status,
            ..Failure::default()
        });
    }

    /// The most messages that one stream has outstanding, or `None` if there is no stream.
    pub(super) fn largest_stream(&self) -> Option<u64> {
        let details = self.details.lock();
        let streams = details.connections.values().filter_map(|connection| connection.stream.as_ref());
        streams.map(|stream| stream.session.outstanding_messages()).max()
    }

    /// Whether a stream of the connection with this address has unread messages.
    pub fn has_unread(&self, address: &str) -> bool {
        let details = self.details.lock();
        let mut streams = details.connections.values().filter_map(|connection| connection.stream.as_ref());
        streams.any(|stream| stream.unread_messages.load(Relaxed) > 0 && stream.client.address == address)
    }

    /// Those of the sessions that belong to an open stream.
    pub(super) fn open_streams(&self, sessions: &[u64]) -> Vec<u64> {
        let details = self.details.lock();
        let streams = details.connections.values().filter_map(|connection| connection.stream.as_ref());
        streams.map(|stream| stream.session.id).filter(|id| sessions.contains(id)).collect()
    }

    fn is_recent(&self, now_ms: u64) -> bool {
        [&self.pulled_ms, &self.acked_ms, &self.nacked_ms, &self.matched_ms, &self.sampled_ms, &self.forgot_keys_ms]
            .iter()
            .any(|at_ms| now_ms.saturating_sub(at_ms.load(Relaxed)) < RECENT_MS)
            || now_ms.saturating_sub(self.details.lock().dead_letters.last_ms) < RECENT_MS
    }

    pub(super) fn report(&self, node: &str, now_ms: u64) -> Report {
        let details = self.details.lock();
        let mut consumers: Vec<_> = details.connections.values().map(|connection| connection.describe(node, now_ms)).collect();
        for (principal, _) in details.pulls.iter().filter(|(_, at_ms)| now_ms.saturating_sub(*at_ms) < PULL_MS) {
            consumers.push(Consumer {
                node: node.to_owned(),
                kind: ConsumerKind::Pull,
                principal: principal.clone(),
                ..Consumer::default()
            });
        }
        let acked_leases = details.acked_leases.range(now_ms.saturating_sub(ACKS_REMEMBERED_MS)..);
        Report {
            sessions: consumers.iter().map(|consumer| consumer.session).collect(),
            lowest_acked_lease: acked_leases.map(|(_, lease)| *lease).min(),
            consumers,
            waits: details.waits.values().cloned().collect(),
            acked_ms: self.acked_ms.load(Relaxed),
            nacked_ms: self.nacked_ms.load(Relaxed),
            nacks: self.nacks.load(Relaxed),
            expired_leases: 0,
            dead_letters: details.dead_letters,
            matched_ms: self.matched_ms.load(Relaxed),
            excluded: self.excluded.load(Relaxed),
            excluded_sample: details.excluded_sample.clone(),
            forgotten_keys: self.forgotten_keys.load(Relaxed),
            forgot_keys_ms: self.forgot_keys_ms.load(Relaxed),
            transform: details.transform.clone(),
            push: details.push.clone(),
            unreadable_times: details.unreadable_times.clone(),
            times_beyond_retention: details.times_beyond_retention.clone(),
            contention: Vec::new(),
        }
    }
}

/// The activity of every subscription that this node has served, by queue incarnation.
#[derive(Default)]
pub(super) struct Activities {
    pub known: HashMap<u64, Arc<Activity>>,
    purge_at: usize,
}

impl Activities {
    pub fn get_or_create(&mut self, queue: &QueueRef, now_ms: u64) -> Arc<Activity> {
        if self.known.len() >= self.purge_at {
            self.known.retain(|_, activity| Arc::strong_count(activity) > 1 || activity.is_recent(now_ms));
            self.purge_at = MIN_PURGE_SIZE.max(self.known.len() * 2);
        }
        self.known.entry(queue.incarnation).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_principals_is_listed_for_a_minute_after_their_pulls() {
        let activity = Activity::default();
        (0..200).for_each(|number| activity.pulled(Some(&(number % 100).to_string()), 1));
        assert_eq!(activity.report("node", 1).consumers.len(), MAX_PULLING_PRINCIPALS + 1);

        activity.pulled(Some("0"), 2);
        let principals: Vec<_> = activity.report("node", 1 + PULL_MS).consumers.into_iter().map(|pull| pull.principal).collect();
        assert_eq!(principals, [Some("0".to_owned())]);
    }

    #[test]
    fn a_push_error_is_public_unless_it_can_quote_the_endpoint() {
        for (class, error, is_public) in [
            (PushAnswer::Unreachable, "client error (Connect): tcp connect error: marker", true),
            (PushAnswer::Unreachable, "client error (SendRequest): http2 error: marker", false),
            (PushAnswer::Internal, "no token: marker", true),
        ] {
            let activity = Activity::default();
            activity.push_failed(1, class, None, error, 1);
            assert_eq!(format!("{:?}", activity.report("node", 1)).contains("marker"), is_public, "{error}");
        }
    }
}
