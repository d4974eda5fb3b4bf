//! Publishers and consumers that note what is confirmed to them.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use futures::{StreamExt, stream::FuturesUnordered};
use landline::api::proto::pubsub::{DeadLetterPolicy, PullRequest, RetryPolicy, StreamingPullRequest, Subscription, Topic};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::audit::Audit;
use crate::brokers::redis_placement::spread;
use crate::fixture::{
    Api, Received,
    api::{acknowledge, modify, publish_request, pull},
    message,
    message::Build,
    stream,
};

/// Clients wait this long after an error before they try again.
const PAUSE: Duration = Duration::from_millis(5);
/// Time a lease of 10 s leaves to settle what was received; later settlements are not booked.
const FRESH: Duration = Duration::from_secs(7);
/// The last leases of dead calls end a minute after an outage; on a busy machine a little more passes between two messages.
const PATIENCE: Duration = Duration::from_secs(120);
/// Publishers give up on a request after this long, and send the next.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(4);
/// Ordering keys of each publisher.
const KEYS: u64 = 4;
/// The usual [`Pace::backlog`].
const BACKLOG: usize = 600;

/// The attribute with a time in Unix milliseconds, and how far ahead that is at most.
pub const DUE: &str = "due";
const MAX_DELAY_MS: u64 = 2000;

static NUMBER: AtomicU64 = AtomicU64::new(1);

/// Messages that are published from now on have this number or a higher one.
pub fn next_number() -> u64 {
    NUMBER.load(Ordering::Relaxed)
}

pub fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

/// What a subscription promises.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    pub name: &'static str,
    pub ordered: bool,
    pub exactly_once: bool,
    /// Of the dead-letter policy; 0 without one.
    pub attempts: i32,
    /// Shortest time from a nack to the next delivery.
    pub backoff: Duration,
    /// How many of a hundred messages the consumers give back.
    nacks: u32,
    /// How many of a hundred they keep on a lease of 600 s until the load stops.
    pub holds: u32,
    /// Something other than the [`Load`] consumes it.
    pub external: bool,
    /// It has delayed delivery, and half of the messages of its topic have a time in the attribute [`DUE`].
    pub delayed: bool,
}

impl Rules {
    /// A subscription without options.
    pub fn plain(name: &'static str) -> Self {
        Self { name, holds: 0, ..PLAIN }
    }

    pub fn delayed(name: &'static str, ordered: bool) -> Self {
        Self { ordered, delayed: true, ..Self::plain(name) }
    }

    /// An ordered subscription that something other than the [`Load`] consumes.
    pub fn external(name: &'static str) -> Self {
        Self { ordered: true, external: true, ..Self::plain(name) }
    }

    /// An exactly-once subscription that something other than the [`Load`] consumes.
    pub fn external_once(name: &'static str) -> Self {
        Self { exactly_once: true, external: true, ..Self::plain(name) }
    }

    /// Whether a failed delivery ends the leases of what follows in its key.
    pub fn takes_back(&self) -> bool {
        self.ordered && !self.exactly_once
    }
}

const PLAIN: Rules = Rules {
    name: "plain",
    ordered: false,
    exactly_once: false,
    attempts: 0,
    backoff: Duration::ZERO,
    nacks: 10,
    holds: 2,
    external: false,
    delayed: false,
};

/// The subscriptions of a run. A held message would block its key, so none is held where there is order.
pub const SUBSCRIPTIONS: [Rules; 7] = [
    PLAIN,
    Rules { name: "once", exactly_once: true, ..PLAIN },
    Rules { name: "counted", attempts: 100, ..PLAIN },
    Rules { name: "buried", attempts: 5, nacks: 50, holds: 0, ..PLAIN },
    Rules { name: "ordered", ordered: true, holds: 0, ..PLAIN },
    Rules { name: "retried", backoff: Duration::from_secs(1), holds: 0, ..PLAIN },
    Rules { name: "strict", ordered: true, exactly_once: true, attempts: 5, nacks: 20, holds: 0, ..PLAIN },
];

/// A topic and its subscriptions, before they are created.
pub struct Plan<'a> {
    pub topic: &'a str,
    /// In a Cluster, the subscriptions get slots of their own.
    pub is_spread: bool,
    pub rules: &'a [Rules],
    pub publishers: u64,
    /// Payloads are padded with spaces to this size.
    pub payload_bytes: usize,
    /// Sets what the rules do not describe.
    pub configure: &'a dyn Fn(&mut Subscription),
}

impl<'a> Plan<'a> {
    pub fn new(topic: &'a str, rules: &'a [Rules]) -> Self {
        Self { topic, rules, publishers: 1, payload_bytes: 0, is_spread: false, configure: &|_| {} }
    }

    /// The topic that has a subscription of every kind.
    pub fn orders(rules: &'a [Rules]) -> Self {
        Self { publishers: 4, ..Self::new("orders", rules) }
    }
}

/// What the load works on.
pub struct Target {
    topic: String,
    graveyard: String,
    rules: Vec<Rules>,
    /// Full names, in the order of `rules`.
    pub subscriptions: Vec<String>,
    publishers: u64,
    payload_bytes: usize,
}

impl Target {
    pub async fn create(api: &Api) -> Self {
        Self::planned(api, &Plan::orders(&SUBSCRIPTIONS)).await
    }

    pub async fn planned(api: &Api, plan: &Plan<'_>) -> Self {
        let dead = api.topic("dead");
        if plan.rules.iter().any(|rules| rules.attempts > 0) {
            api.create_topic("dead").await;
            api.create_subscription("graveyard", &dead).await;
        }
        let topic = Topic { name: api.topic(plan.topic), ..Default::default() };
        let topic = api.ok(if plan.is_spread { spread(topic) } else { topic }).await.name;
        let mut subscriptions = Vec::new();
        for rules in plan.rules {
            let set = |s: &mut Subscription| {
                s.ack_deadline_seconds = 10;
                s.enable_message_ordering = rules.ordered;
                s.enable_exactly_once_delivery = rules.exactly_once;
                let max_delivery_attempts = rules.attempts;
                let policy = DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts };
                s.dead_letter_policy = (max_delivery_attempts > 0).then_some(policy);
                let backoff = |times: u32| prost_types::Duration::try_from(rules.backoff * times).ok();
                let policy = RetryPolicy { minimum_backoff: backoff(1), maximum_backoff: backoff(3) };
                s.retry_policy = (!rules.backoff.is_zero()).then_some(policy);
                s.labels.extend(rules.delayed.then(|| ("landline-deliver-at".into(), DUE.into())));
                (plan.configure)(s);
            };
            subscriptions.push(api.create_subscription_with(rules.name, &topic, set).await);
        }
        Self {
            topic,
            graveyard: api.subscription("graveyard"),
            rules: plan.rules.to_vec(),
            subscriptions,
            publishers: plan.publishers,
            payload_bytes: plan.payload_bytes,
        }
    }

    /// Publishes one message for each ordering key, and returns whether that was confirmed.
    pub async fn publish(&self, api: &Api, audit: &Audit, keys: &[String]) -> bool {
        let numbers: Vec<_> = keys.iter().map(|_| NUMBER.fetch_add(1, Ordering::Relaxed)).collect();
        let width = self.payload_bytes;
        let is_delayed = self.rules.iter().any(|rules| rules.delayed);
        let messages = numbers.iter().zip(keys).map(|(number, key)| {
            let message = message(format!("{number:<width$}")).key(key);
            let due_ms = unix_ms() + rand::random_range(0..MAX_DELAY_MS);
            if is_delayed && number % 2 == 0 { message.attribute(DUE, &due_ms.to_string()) } else { message }
        });
        let call = api.call(publish_request(&self.topic, messages));
        let Ok(Ok(response)) = tokio::time::timeout(PUBLISH_TIMEOUT, call).await else { return false };
        assert_eq!(response.message_ids.len(), numbers.len());
        for ((id, number), key) in response.message_ids.iter().zip(numbers).zip(keys) {
            audit.published(id, number, key);
        }
        true
    }

    /// Acknowledges until every confirmed message is through, or nothing comes for longer than a lease lasts.
    pub async fn drain(&self, api: &Api, audit: &Audit) {
        self.drain_within(api, audit, PATIENCE).await;
    }

    /// The same, giving up when nothing comes for `patience`.
    pub async fn drain_within(&self, api: &Api, audit: &Audit, patience: Duration) {
        let drains = (0..self.subscriptions.len()).map(|number| self.drain_one(api, audit, number, patience));
        futures::future::join_all(drains).await;
    }

    async fn drain_one(&self, api: &Api, audit: &Audit, number: usize, patience: Duration) {
        let subscription = &self.subscriptions[number];
        let mut until = Instant::now() + patience;
        while !audit.complete(number) && Instant::now() < until {
            if self.rules[number].attempts > 0 {
                let dead = pull_some(api, &self.graveyard).await;
                dead.iter().for_each(|received| audit.buried(received));
                if !dead.is_empty() {
                    let _ = api.call(acknowledge(&self.graveyard, &dead)).await;
                }
            }
            let batch = if self.rules[number].external { Vec::new() } else { pull_some(api, subscription).await };
            if batch.is_empty() {
                tokio::time::sleep(PAUSE * 40).await;
                continue;
            }
            until = Instant::now() + patience;
            batch.iter().for_each(|received| audit.delivered(number, received));
            if api.call(acknowledge(subscription, &batch)).await.is_ok() {
                batch.iter().for_each(|received| audit.acked(number, received));
            }
        }
    }
}

/// What there is now; nothing when the server is away.
#[allow(deprecated)]
pub async fn pull_some(api: &Api, subscription: &str) -> Vec<Received> {
    let answer = api.call(PullRequest { return_immediately: true, ..pull(subscription, 20) }).await;
    answer.map(|a| a.received_messages.into_iter().map(Received::decode).collect()).unwrap_or_default()
}

/// A message whose lease was extended by 600 s.
struct Held {
    number: usize,
    received: Received,
    /// Whether the server said so.
    confirmed: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// The mean time between the requests of a publisher or an idle consumer. Without one, batches are larger too.
    pub interval: Duration,
    /// Publishers wait while this many messages are unacknowledged, so that a slow machine does not fall ever further behind.
    pub backlog: usize,
}

/// Running clients.
pub struct Load {
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
    /// Messages whose lease is kept on purpose, to be acked when the load ends.
    held: Arc<std::sync::Mutex<Vec<Held>>>,
    target: Arc<Target>,
    api: Arc<Api>,
    audit: Arc<Audit>,
}

impl Load {
    pub fn paced(api: &Arc<Api>, target: &Arc<Target>, audit: &Arc<Audit>, interval: Duration) -> Self {
        Self::start(api, target, audit, Pace { interval, backlog: BACKLOG })
    }

    pub fn start(api: &Arc<Api>, target: &Arc<Target>, audit: &Arc<Audit>, pace: Pace) -> Self {
        let stop = CancellationToken::new();
        let held = Arc::default();
        let mut tasks = Vec::new();
        for first_key in 0..target.publishers {
            let keys = first_key * KEYS..(first_key + 1) * KEYS;
            tasks.push(tokio::spawn(publish(api.clone(), target.clone(), audit.clone(), stop.clone(), keys, pace)));
        }
        for (number, rules) in target.rules.iter().enumerate().filter(|(_, rules)| !rules.external) {
            let consumer = Consumer {
                api: api.clone(),
                audit: audit.clone(),
                stop: stop.clone(),
                held: Arc::clone(&held),
                target: target.clone(),
                number,
                pace: pace.interval,
            };
            // Unary pulls and a stream, or two streams.
            if number % 2 == 0 {
                tasks.push(tokio::spawn(consumer.clone().pull()));
            } else {
                tasks.push(tokio::spawn(consumer.clone().stream()));
            }
            if rules.nacks >= 50 {
                tasks.push(tokio::spawn(consumer.clone().bury()));
            }
            tasks.push(tokio::spawn(consumer.stream()));
        }
        Self { stop, tasks, held, target: target.clone(), api: api.clone(), audit: audit.clone() }
    }

    /// Stops the clients; the leases they hold are settled afterwards.
    pub async fn stop(self) {
        self.stop.cancel();
        for task in self.tasks {
            task.await.expect("a client of the load");
        }
        let held = std::mem::take(&mut *self.held.lock().expect("the held messages"));
        let (api, audit, target) = (self.api, self.audit, self.target);
        tokio::spawn(async move {
            for Held { number, received, confirmed } in held {
                let subscription = &target.subscriptions[number];
                if !confirmed {
                    // The extension may hold all the same; a nack ends it, and does nothing otherwise.
                    audit.nack_sent(number, &received);
                    let request = modify(subscription, [&received], 0);
                    while api.call(request.clone()).await.is_err_and(|failure| passes(failure.code)) {
                        tokio::time::sleep(PAUSE).await;
                    }
                    continue;
                }
                let request = acknowledge(subscription, [&received]);
                loop {
                    match api.call(request.clone()).await {
                        Ok(_) => break audit.acked(number, &received),
                        // The lease may have been lost with a store that failed over.
                        Err(failure) if !passes(failure.code) => break,
                        Err(_) => tokio::time::sleep(PAUSE).await,
                    }
                }
            }
        });
    }
}

/// Whether a retry of the call may succeed.
pub fn passes(code: tonic::Code) -> bool {
    use tonic::Code::{Aborted, Cancelled, DeadlineExceeded, Internal, ResourceExhausted, Unavailable, Unknown};
    matches!(code, Aborted | Cancelled | DeadlineExceeded | Internal | ResourceExhausted | Unavailable | Unknown)
}

/// Publishes, one request after the other, so that each key's messages have an order.
async fn publish(
    api: Arc<Api>,
    target: Arc<Target>,
    audit: Arc<Audit>,
    stop: CancellationToken,
    keys: std::ops::Range<u64>,
    pace: Pace,
) {
    let any_key = || {
        let key = rand::random_range(keys.start..keys.end + KEYS);
        if keys.contains(&key) { format!("key-{key}") } else { String::new() }
    };
    while !stop.is_cancelled() {
        let count = rand::random_range(1..if pace.interval.is_zero() { 20 } else { 3 });
        // Messages of one key that are published together are also leased together.
        let batch = if rand::random_bool(0.5) { vec![any_key(); count] } else { (0..count).map(|_| any_key()).collect() };
        if audit.behind() > pace.backlog || !target.publish(&api, &audit, &batch).await {
            tokio::time::sleep(PAUSE).await;
        }
        if !pace.interval.is_zero() {
            let delay = pace.interval.mul_f64(rand::random_range(0.0..2.0));
            stop.run_until_cancelled(tokio::time::sleep(delay)).await;
        }
    }
}

#[derive(Clone)]
struct Consumer {
    api: Arc<Api>,
    audit: Arc<Audit>,
    stop: CancellationToken,
    held: Arc<std::sync::Mutex<Vec<Held>>>,
    target: Arc<Target>,
    number: usize,
    pace: Duration,
}

/// Acks that went through a stream and are not confirmed, by ack id.
type Sent = HashMap<String, (Received, Instant)>;

impl Consumer {
    fn running(&self) -> bool {
        !self.stop.is_cancelled()
    }

    async fn idle(&self, at_least: Duration) {
        self.stop.run_until_cancelled(tokio::time::sleep(self.pace + at_least)).await;
    }

    fn subscription(&self) -> &str {
        &self.target.subscriptions[self.number]
    }

    /// Takes in what arrives on the dead-letter topic.
    async fn bury(self) {
        while self.running() {
            let dead = pull_some(&self.api, &self.target.graveyard).await;
            dead.iter().for_each(|received| self.audit.buried(received));
            if dead.is_empty() || self.api.call(acknowledge(&self.target.graveyard, &dead)).await.is_err() {
                self.idle(PAUSE * 4).await;
            }
        }
    }

    async fn pull(self) {
        while self.running() {
            let received = pull_some(&self.api, self.subscription()).await;
            if received.is_empty() {
                self.idle(PAUSE).await;
            }
            let since = Instant::now();
            // All are booked before the first is settled: the client had them together.
            received.iter().for_each(|received| self.audit.delivered(self.number, received));
            for received in received {
                self.settle(received, since).await;
            }
        }
    }

    async fn stream(self) {
        while self.running() {
            let request = StreamingPullRequest { max_outstanding_messages: 20, ..stream::first(self.subscription()) };
            let opening = stream::Stream::open(self.api.channel(), request);
            let Ok(Ok(mut stream)) = tokio::time::timeout(FRESH, opening).await else {
                self.idle(PAUSE).await;
                continue;
            };
            stream.keep_alive();
            let (mut sent, mut waiting) = (Sent::new(), VecDeque::new());
            let mut settling = FuturesUnordered::new();
            // One request at a time would fall behind the redeliveries on a slow machine, but order needs it.
            let concurrency = if self.target.rules[self.number].ordered { 1 } else { 20 };
            while self.running() {
                while settling.len() < concurrency
                    && let Some((received, since)) = waiting.pop_front()
                {
                    settling.push(self.settle(received, since));
                }
                // Read on meanwhile: what arrives is booked when it arrives, however long a server that starts takes to answer.
                let response = tokio::select! {
                    Some(()) = settling.next() => continue,
                    response = stream.response(Duration::from_millis(200)) => response,
                };
                match response {
                    Ok(Some(response)) => {
                        for id in response.acknowledge_confirmation.iter().flat_map(|c| &c.ack_ids) {
                            let known = sent.remove(id).filter(|(_, since)| since.elapsed() < FRESH);
                            if let Some((received, _)) = known {
                                self.audit.acked(self.number, &received);
                            }
                        }
                        let since = Instant::now();
                        let received: Vec<_> = response.received_messages.into_iter().map(Received::decode).collect();
                        received.iter().for_each(|received| self.audit.delivered(self.number, received));
                        for received in received {
                            // The stream confirms acks where delivery is exactly-once.
                            if self.target.rules[self.number].exactly_once && rand::random_range(0..3) == 0 {
                                self.audit.ack_sent(self.number, &received);
                                stream.ack(&received);
                                sent.insert(received.ack_id.clone(), (received, since));
                            } else {
                                waiting.push_back((received, since));
                            }
                        }
                    }
                    Err(None) => {}
                    _ => break,
                }
            }
            while settling.next().await.is_some() {}
            for (received, since) in waiting {
                self.settle(received, since).await;
            }
            // A node or a load balancer may accept a stream and end it at once.
            self.idle(PAUSE).await;
        }
    }

    /// Acks most, nacks some, keeps a few.
    async fn settle(&self, received: Received, since: Instant) {
        let (rules, number, subscription) = (&self.target.rules[self.number], self.number, self.subscription());
        let fresh = || since.elapsed() < FRESH;
        let choice = rand::random_range(0..100);
        if choice < rules.nacks {
            let sent = Instant::now();
            self.audit.nack_sent(number, &received);
            if self.api.call(modify(subscription, [&received], 0)).await.is_ok() && fresh() {
                self.audit.nacked(number, &received, sent);
            }
        } else if choice < rules.nacks + rules.holds {
            let confirmed = self.api.call(modify(subscription, [&received], 600)).await.is_ok();
            if confirmed && fresh() {
                self.audit.held(number, &received);
            }
            self.held.lock().expect("the held messages").push(Held { number, received, confirmed });
        } else {
            self.audit.ack_sent(number, &received);
            if self.api.call(acknowledge(subscription, [&received])).await.is_ok() && fresh() {
                self.audit.acked(number, &received);
            }
        }
    }
}
