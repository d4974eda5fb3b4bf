//! For tests: a broker with one topic, spoken to through the port, on a clock that is set by hand. Each engine adds how it is
//! started.

pub mod account;
pub mod deduplication;
pub mod deferral;
pub mod fairness;
pub mod history;
pub mod key_windows;
pub mod ledger;
pub mod outages;
pub mod panics;
#[path = "../../tests/integration/fixture/ports.rs"]
pub mod ports;
pub mod promises;
#[allow(dead_code, reason = "shared with the integration tests")]
#[path = "../../tests/integration/fixture/redis_process.rs"]
pub mod redis_process;
pub mod tenants;
#[allow(dead_code, reason = "shared with the integration tests")]
#[path = "../../tests/integration/fixture/wait.rs"]
pub mod wait;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::LocalBoxFuture;

use super::{
    AckOrder, Append, Appended, Backoff, Change, ClientTag, DeadLetter, DeadlineChange, Demand, Effect, Engine, EngineError,
    Expect, Kind, LeaseMode, LeaseToken, Leased, Outcome, Peek, PeekRequest, Placement, QueueConfig, QueueRef, Session, Target,
    TopicConfig, TopicRef,
    common::matches::{FilteredQueues, Matches, complement},
    engine::{deduplication::Keys, room::Room},
    next_session_id,
};
use crate::{
    broker::{KeyWindows, Urgency},
    model::{EncodedMessage, RetryPolicy},
};

/// Declares the tests of some suites for an engine, each with the attribute. The engine's `Rig` must be in scope, with the
/// functions that [`Rigs`] names. The function after `then` runs at the end of each test.
macro_rules! suites {
    (#[$attribute:meta] $($suite:ident),+ $(; then $check:path)?) => {
        async fn after_test() {
            $($check().await;)?
        }

        const RIGS: $crate::broker::conformance::Rigs = $crate::broker::conformance::Rigs {
            with_topic_retention: |retention_ms| Box::pin(async move { Rig::with_topic_retention(retention_ms).await.into_any() }),
            for_wakeups: || Box::pin(async { Rig::for_wakeups().await.into_any() }),
        };

        $($crate::broker::conformance::$suite::tests!($suite, $attribute);)+
    };
}

/// Makes a test of each function that a suite lists in its `tests!`.
macro_rules! declare_tests {
    ($suite:ident, $attribute:meta; $($name:ident),+ $(,)?) => {
        mod $suite {
            $(
                #[tokio::test]
                #[$attribute]
                async fn $name() {
                    $crate::broker::conformance::$suite::$name(super::RIGS).await;
                    super::after_test().await;
                }
            )+
        }
    };
}

pub(crate) use {declare_tests, suites};

/// Starts the engine under test. The suites do not know its type, so they are compiled only once.
#[derive(Clone, Copy)]
pub struct Rigs {
    pub with_topic_retention: fn(Option<u64>) -> LocalBoxFuture<'static, Rig>,
    pub for_wakeups: fn() -> LocalBoxFuture<'static, Rig>,
}

impl Rigs {
    async fn start(self) -> Rig {
        self.with_topic_retention(None).await
    }

    async fn with_topic_retention(self, retention_ms: Option<u64>) -> Rig {
        (self.with_topic_retention)(retention_ms).await
    }

    /// Without periodic work, which would make up for a missing wakeup.
    async fn for_wakeups(self) -> Rig {
        (self.for_wakeups)().await
    }
}

pub const START_MS: u64 = 1_700_000_000_000;

/// How many seeds a random search tries: `few` before a commit, and `many` in `tests/run checks`. The profile `checks` in
/// `.config/nextest.toml` must select the test.
pub fn seed_count(few: u32, many: u32) -> u32 {
    if std::env::var_os("LANDLINE_WIDE_SEARCH").is_some() { many } else { few }
}

/// Awaits an event that must happen. The timeout only ends a test that hangs.
pub async fn expect<T>(what: &str, event: impl Future<Output = T>) -> T {
    tokio::time::timeout(wait::SOON, event).await.unwrap_or_else(|_| panic!("{what} did not happen"))
}

/// Calls without the arguments that most tests have no use for.
#[async_trait]
pub trait Shorthand: Engine {
    async fn append_once(&self, append: Append, keys: Keys) -> Result<Appended, EngineError> {
        self.append(Append { keys: Some(keys), ..append }).await
    }

    async fn leased(&self, demand: Demand) -> Result<Vec<Leased>, EngineError> {
        Ok(self.lease(demand, Room::unlimited()).await?.value)
    }

    async fn peeked(&self, request: PeekRequest) -> Result<Peek, EngineError> {
        Ok(self.peek(request, Room::unlimited()).await?.value)
    }

    async fn dead_letters(&self, queue: &QueueRef, max: usize, hold: Duration) -> Result<Vec<DeadLetter>, EngineError> {
        Ok(self.take_dead_letters(queue, max, hold, Room::unlimited()).await?.value)
    }
}

impl<E: Engine + ?Sized> Shorthand for E {}

/// A broker with one topic.
pub struct Rig<B: ?Sized = dyn Engine> {
    pub broker: Arc<B>,
    pub clock: Arc<AtomicU64>,
    pub topic: TopicRef,
    /// Of the queues' records, by incarnation.
    pub versions: HashMap<u64, u64>,
}

impl<B: Engine> Rig<B> {
    pub fn into_any(self) -> Rig {
        Rig { broker: self.broker, clock: self.clock, topic: self.topic, versions: self.versions }
    }
}

impl<B: Engine + ?Sized> Rig<B> {
    /// Creates the topic in an empty broker.
    pub async fn with_topic(broker: Arc<B>, clock: Arc<AtomicU64>, retention_ms: Option<u64>) -> Self {
        let topic = TopicRef { channel: "p/topic".into(), incarnation: 1 };
        let rig = Self { broker, clock, topic: topic.clone(), versions: HashMap::new() };
        let effect = Effect::OpenTopic(TopicConfig { topic, retention_ms });
        rig.change(change(Kind::Topic, "topic", Expect::Absent, true, effect)).await.unwrap();
        rig
    }

    pub async fn change(&self, change: Change) -> Result<u64, EngineError> {
        self.broker.change(change).await
    }

    pub fn config(&self, incarnation: u64) -> QueueConfig {
        QueueConfig {
            queue: QueueRef { channel: format!("p/s{incarnation}").into(), incarnation },
            topic: self.topic.clone(),
            ordered: false,
            exactly_once: false,
            retry: None,
            max_delivery_attempts: None,
            retention_ms: 7 * 86_400_000,
            retain_acked: false,
        }
    }

    pub async fn queue(&mut self, incarnation: u64, adjust: impl FnOnce(&mut QueueConfig)) -> QueueRef {
        self.placed_queue(incarnation, Placement::default(), adjust).await
    }

    pub async fn placed_queue(
        &mut self,
        incarnation: u64,
        placement: Placement,
        adjust: impl FnOnce(&mut QueueConfig),
    ) -> QueueRef {
        let mut config = self.config(incarnation);
        adjust(&mut config);
        let queue = config.queue.clone();
        let expect = self.versions.get(&incarnation).map_or(Expect::Absent, |v| Expect::Version(*v));
        let name = format!("s{incarnation}");
        let update = change(Kind::Subscription, &name, expect, true, Effect::OpenQueue(config));
        let version = self.broker.change(update.placed(placement)).await.unwrap();
        self.versions.insert(incarnation, version);
        queue
    }

    /// Gives the topic a retention of its own.
    pub async fn retain_by_topic(&self, retention_ms: u64) {
        let record = self.broker.get(Kind::Topic, "topic").await.unwrap().unwrap();
        let effect = Effect::OpenTopic(TopicConfig { topic: self.topic.clone(), retention_ms: Some(retention_ms) });
        self.change(change(Kind::Topic, "topic", Expect::Version(record.version), true, effect)).await.unwrap();
    }

    pub async fn snapshot(&self, snapshot: u64, queue: &QueueRef) {
        let effect = Effect::TakeSnapshot { snapshot, queue: queue.clone() };
        let name = format!("snapshot{snapshot}");
        self.change(change(Kind::Snapshot, &name, Expect::Absent, true, effect)).await.unwrap();
    }

    pub async fn delete_snapshot(&self, snapshot: u64) {
        let effect = Effect::DropSnapshot { snapshot, topic: self.topic.clone() };
        self.delete(Kind::Snapshot, &format!("snapshot{snapshot}"), effect).await;
    }

    pub async fn delete(&self, kind: Kind, name: &str, effect: Effect) {
        let record = self.broker.get(kind, name).await.unwrap().unwrap();
        self.change(change(kind, name, Expect::Version(record.version), false, effect)).await.unwrap();
    }

    pub async fn publish(&self, texts: &[&str]) -> Vec<u64> {
        self.publish_keyed(&texts.iter().map(|t| (*t, "")).collect::<Vec<_>>()).await
    }

    pub async fn publish_keyed(&self, messages: &[(&str, &str)]) -> Vec<u64> {
        self.publish_filtered(messages, Vec::new()).await
    }

    pub async fn publish_filtered(&self, messages: &[(&str, &str)], targets: Vec<Target>) -> Vec<u64> {
        let encoded = messages.iter().map(|(text, key)| EncodedMessage::encode(text.as_bytes(), [], key)).collect();
        self.append(encoded, targets).await.unwrap().message_ids
    }

    /// The same for one filtered queue, in the form that the connector uses.
    pub async fn publish_matched(&self, messages: &[(&str, &str)], target: Target) -> Vec<u64> {
        let encoded = messages.iter().map(|(text, key)| EncodedMessage::encode(text.as_bytes(), [], key)).collect();
        let mut append = self.routed(encoded, Vec::new()).await.unwrap();
        append.targets.retain(|other| other.queue != target.queue);

        let taken = complement(&target.filtered, messages.len());
        let accepted = Vec::from_iter((!taken.is_empty()).then(|| (target.queue.clone(), taken)));
        let matches = Matches { filtered: FilteredQueues::new(vec![target.queue]), accepted };
        self.broker.append(Append { matches, ..append }).await.unwrap().message_ids
    }

    /// Appends with the route as it is now; `filtered` are the targets that leave something out.
    pub async fn append(&self, messages: Vec<EncodedMessage>, filtered: Vec<Target>) -> Result<Appended, EngineError> {
        self.broker.append(self.routed(messages, filtered).await?).await
    }

    /// Appends messages with duplicate detection. Each is its text and the number of its key.
    pub async fn publish_once(&self, messages: &[(&str, Option<u64>)], window_ms: u64, limit: u64) -> Appended {
        let encoded = messages.iter().map(|(text, _)| EncodedMessage::encode(text.as_bytes(), [], "")).collect();
        let keys = Keys { hashes: messages.iter().map(|(_, key)| key.map(key_hash)).collect(), window_ms, limit };
        self.broker.append_once(self.routed(encoded, Vec::new()).await.unwrap(), keys).await.unwrap()
    }

    /// The request that [`append`](Self::append) makes.
    pub async fn routed(&self, messages: Vec<EncodedMessage>, filtered: Vec<Target>) -> Result<Append, EngineError> {
        let route = self.broker.route(&self.topic).await?;
        let targets = route.subscriptions.iter().map(|attached| {
            let queue = QueueRef { channel: format!("p/{}", attached.name).into(), incarnation: attached.incarnation };
            let known = filtered.iter().find(|t| t.queue == queue).cloned();
            known.unwrap_or(Target { queue, filtered: Vec::new() })
        });
        let targets = targets.collect();
        Ok(Append::new(self.topic.clone(), messages, targets, route.version))
    }

    pub fn session(&self, queue: &QueueRef) -> Arc<Session> {
        let session = Session::new(next_session_id());
        self.broker.attach(queue, &session);
        session
    }

    /// A session of a client, and the other sessions of that client that hold read messages.
    pub async fn client_session(&self, queue: &QueueRef, client_id: &str) -> (Arc<Session>, Vec<u64>) {
        let session = Session::new(ClientTag::new(client_id).unwrap().next_session_id());
        self.broker.attach(queue, &session);

        let others = self.broker.join_client(queue, &session, Duration::from_secs(3600)).await.unwrap();
        (session, others)
    }

    pub async fn lease(&self, queue: &QueueRef, session: &Arc<Session>, max_messages: usize) -> Vec<Leased> {
        self.broker.leased(lease_request(queue, session, max_messages)).await.unwrap()
    }

    /// Leases as a StreamingPull stream does.
    pub async fn lease_as_stream(&self, queue: &QueueRef, session: &Arc<Session>, max_messages: usize) -> Vec<Leased> {
        self.broker.leased(stream_demand(queue, session, max_messages)).await.unwrap()
    }

    /// Leases with ordering keys sharing a window, if there is one.
    pub async fn lease_shared(
        &self,
        queue: &QueueRef,
        session: &Arc<Session>,
        max_messages: usize,
        window: Option<u64>,
    ) -> Vec<Leased> {
        self.broker.leased(Demand { shared_window: window, ..lease_request(queue, session, max_messages) }).await.unwrap()
    }

    pub async fn pull(&self, queue: &QueueRef, max_messages: usize) -> Vec<Leased> {
        self.lease(queue, &Session::new(next_session_id()), max_messages).await
    }

    pub async fn texts(&self, queue: &QueueRef, max_messages: usize) -> Vec<String> {
        self.pull(queue, max_messages).await.iter().map(text).collect()
    }

    pub async fn ack(&self, queue: &QueueRef, leased: &[Leased]) -> Vec<Outcome> {
        self.broker.acknowledge(queue, &tokens(leased), AckOrder::Any, Urgency::Now).await.unwrap()
    }

    pub async fn modify(&self, queue: &QueueRef, leased: &[Leased], deadline_ms: u64) -> Vec<Outcome> {
        let change = |l: &Leased| DeadlineChange {
            token: l.token,
            deadline_ms,
            backoff: Backoff::Policy,
            max_life_ms: 0,
            order: AckOrder::Any,
        };
        self.broker.modify_deadlines(queue, &leased.iter().map(change).collect::<Vec<_>>(), Urgency::Now).await.unwrap()
    }

    pub fn pass(&self, ms: u64) {
        self.clock.fetch_add(ms, Ordering::AcqRel);
    }

    pub fn now_ms(&self) -> u64 {
        self.clock.load(Ordering::Acquire)
    }
}

pub fn lease_request(queue: &QueueRef, session: &Arc<Session>, max_messages: usize) -> Demand {
    Demand {
        queue: queue.clone(),
        session: session.clone(),
        max_messages,
        max_bytes: u64::MAX,
        deadline_ms: 10_000,
        max_inflight: 20_000,
        record_version: 0,
        mode: LeaseMode::Polling,
        shared_window: None,
        max_per_line: None,
        run_length: None,
        max_per_key: None,
        key_windows: KeyWindows::Never,
        cooldown: Arc::default(),
    }
}

pub fn stream_demand(queue: &QueueRef, session: &Arc<Session>, max_messages: usize) -> Demand {
    Demand { mode: LeaseMode::Prefetching, ..lease_request(queue, session, max_messages) }
}

/// A key for duplicate detection with evenly distributed bits, as the connector's are.
pub fn key_hash(number: u64) -> u128 {
    siphasher::sip128::SipHasher13::new().hash(&number.to_le_bytes()).as_u128()
}

pub fn tokens(leased: &[Leased]) -> Vec<LeaseToken> {
    leased.iter().map(|l| l.token).collect()
}

pub fn change(kind: Kind, name: &str, expect: Expect, present: bool, effect: Effect) -> Change {
    Change::new(kind, name.into(), expect, present.then(|| Bytes::from_static(b"{}")), effect)
}

/// The payload of a leased message.
pub fn text(leased: &Leased) -> String {
    let message = EncodedMessage::scan(leased.message.clone()).unwrap();
    String::from_utf8(message.data().to_vec()).unwrap()
}

pub fn retry(minimum_backoff_ms: u64, maximum_backoff_ms: u64) -> Option<RetryPolicy> {
    Some(RetryPolicy { minimum_backoff_ms, maximum_backoff_ms })
}
