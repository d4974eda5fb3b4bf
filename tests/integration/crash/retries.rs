//! Publishers that retry until they are confirmed, into a topic with duplicate detection and exactly-once subscriptions.
//! Every key must have one message ID, reach every subscription, and be acknowledged once.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use landline::api::proto::pubsub::Subscription;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    load::pull_some,
    rule::{Breach, Rule, assert_none},
};
use crate::brokers::redis_placement::spread;
use crate::{
    delivery::deduplication::{deduplicating, keyed},
    fixture::{
        Api, Received,
        api::{acknowledge, publish_request},
        eventually, within,
    },
};

const PUBLISHERS: usize = 2;
/// Several, because a Redis Cluster stores each on its own primary.
const SUBSCRIPTIONS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Covers a recovery and the leases of pulls whose responses were lost, with their grace.
const DEADLINE: Duration = Duration::from_secs(150);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Ack {
    #[default]
    None,
    /// A request failed in transit, and its retry was rejected. The first one may have taken effect.
    InDoubt,
    Confirmed,
}

#[derive(Default)]
struct History {
    /// Indexed by key.
    acks: Vec<[Ack; SUBSCRIPTIONS]>,
    /// The ID of each key, from its first confirmation or delivery.
    ids: HashMap<usize, String>,
    /// Publish requests that failed or were abandoned.
    interrupted: usize,
    violations: Vec<Breach>,
}

impl History {
    fn check_id(&mut self, key: usize, id: &str, event: &str) {
        let known = self.ids.entry(key).or_insert_with(|| id.to_owned());
        if known != id {
            self.violations.push(Rule::Implied.breach(format!("key {key} has the ID {known}, but was {event} as {id}")));
        }
    }

    fn count(&self, state: Ack) -> usize {
        self.acks.iter().flatten().filter(|ack| **ack == state).count()
    }
}

struct Clients {
    api: Arc<Api>,
    topic: String,
    pace: Duration,
    history: Mutex<History>,
    stop_publishing: AtomicBool,
    stop_consuming: AtomicBool,
}

/// The clients run from [`start`](Self::start) to [`finish`](Self::finish), through all faults.
pub struct Retries {
    clients: Arc<Clients>,
    publishers: Vec<JoinHandle<()>>,
    consumers: Vec<JoinHandle<()>>,
}

impl Retries {
    /// Clients wait for about `pace` between requests.
    pub async fn start(api: &Arc<Api>, pace: Duration) -> Self {
        // In a Cluster, its publishes can then stop halfway.
        let topic = api.ok(spread(deduplicating(api, "retries"))).await.name;
        let (history, stop_publishing, stop_consuming) = Default::default();
        let clients = Arc::new(Clients { api: api.clone(), topic, pace, history, stop_publishing, stop_consuming });
        let mut consumers = Vec::new();
        for number in 0..SUBSCRIPTIONS {
            let id = format!("retries-{number}");
            let set = |subscription: &mut Subscription| {
                subscription.enable_exactly_once_delivery = true;
                subscription.ack_deadline_seconds = 10;
            };
            let subscription = api.create_subscription_with(&id, &clients.topic, set).await;
            consumers.push(tokio::spawn(clients.clone().consume(number, subscription)));
        }
        let publishers = (0..PUBLISHERS).map(|_| tokio::spawn(clients.clone().publish())).collect();
        Self { clients, publishers, consumers }
    }

    pub fn check(&self) {
        assert_none(&self.take_breaches());
    }

    pub fn take_breaches(&self) -> Vec<Breach> {
        std::mem::take(&mut self.clients.history().violations)
    }

    /// Waits until every key is confirmed and acknowledged everywhere.
    pub async fn finish(mut self) {
        let clients = self.clients.clone();
        clients.stop_publishing.store(true, Ordering::Relaxed);
        within(DEADLINE, "the last publishes", futures::future::try_join_all(&mut self.publishers)).await.unwrap();
        eventually("every key is acknowledged in every subscription", DEADLINE, async || {
            self.check();
            clients.history().count(Ack::None) == 0
        })
        .await;
        clients.stop_consuming.store(true, Ordering::Relaxed);
        within(DEADLINE, "the last pulls", futures::future::try_join_all(&mut self.consumers)).await.unwrap();
        self.check();
        let history = clients.history();
        assert!(history.count(Ack::Confirmed) > 0 && history.interrupted > 0, "the publishers did not retry");
        eprintln!(
            "duplicate detection: {} keys, {} interrupted publishes, {} confirmed acks and {} in doubt in {SUBSCRIPTIONS} \
             subscriptions; none lost, none acknowledged twice",
            history.acks.len(),
            history.interrupted,
            history.count(Ack::Confirmed),
            history.count(Ack::InDoubt),
        );
    }
}

impl Clients {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    async fn publish(self: Arc<Self>) {
        while !self.stop_publishing.load(Ordering::Relaxed) {
            let keys = {
                let acks = &mut self.history().acks;
                let first = acks.len();
                acks.resize(first + rand::random_range(1..5), Default::default());
                first..acks.len()
            };
            // The client gives up on a request, at any stage of it.
            if rand::random_bool(0.3) {
                let patience = Duration::from_micros(rand::random_range(0..3000));
                let confirmed = timeout(patience, self.try_to_publish(keys.clone())).await.is_ok();
                self.history().interrupted += usize::from(!confirmed);
            }
            // A batch is formed anew for a retry, so it can overlap with one that another node is handling or has confirmed.
            let earlier = keys.start.saturating_sub(rand::random_range(0..40));
            let overlapping = async {
                if rand::random_bool(0.3) {
                    self.try_to_publish(earlier..keys.end).await;
                }
            };
            let until_confirmed = async {
                while !self.try_to_publish(keys.clone()).await {
                    sleep(RETRY_DELAY + self.pace / 4).await;
                }
            };
            tokio::join!(until_confirmed, overlapping);
            sleep(self.pace.mul_f64(rand::random_range(0.0..2.0))).await;
        }
    }

    async fn try_to_publish(&self, keys: Range<usize>) -> bool {
        let messages = keys.clone().map(|key| keyed(&key.to_string(), &key.to_string()));
        let result = self.api.call(publish_request(&self.topic, messages)).await;
        let mut history = self.history();
        match &result {
            Ok(response) => keys.zip(&response.message_ids).for_each(|(key, id)| history.check_id(key, id, "confirmed")),
            Err(_) => history.interrupted += 1,
        }
        result.is_ok()
    }

    /// One request at a time, so a delivery that follows a confirmed ack cannot have been on its way already.
    async fn consume(self: Arc<Self>, number: usize, subscription: String) {
        loop {
            let is_last = self.stop_consuming.load(Ordering::Relaxed);
            let received = pull_some(&self.api, &subscription).await;
            if received.is_empty() {
                if is_last {
                    return;
                }
                sleep(self.pace).await;
            }
            for message in &received {
                let (mut history, key) = (self.history(), key_of(message));
                history.check_id(key, message.id(), "delivered");
                if std::mem::take(&mut history.acks[key][number]) == Ack::Confirmed {
                    history
                        .violations
                        .push(Rule::Acks.breach(format!("key {key} was delivered on {subscription} after its confirmed ack")));
                }
            }
            self.acknowledge(number, &subscription, received).await;
        }
    }

    /// Retries until each ack is confirmed or rejected permanently.
    async fn acknowledge(&self, number: usize, subscription: &str, mut pending: Vec<Received>) {
        let mut rejected = Ack::None;
        while !pending.is_empty() {
            let failed = match self.api.call(acknowledge(subscription, &pending)).await {
                Ok(()) => Some(Default::default()),
                Err(failure) => failure.info.filter(|info| info.reason.contains("ACK")).map(|info| info.metadata),
            };
            if let Some(failed) = failed {
                let mut history = self.history();
                pending.retain(|message| {
                    let outcome = match failed.get(&message.ack_id) {
                        Some(reason) if reason.starts_with("TRANSIENT") => return true,
                        Some(_) => rejected,
                        None => Ack::Confirmed,
                    };
                    let key = key_of(message);
                    if std::mem::replace(&mut history.acks[key][number], outcome) == Ack::Confirmed {
                        history.violations.push(Rule::Acks.breach(format!("key {key} was acknowledged twice on {subscription}")));
                    }
                    false
                });
            }
            if !pending.is_empty() {
                rejected = Ack::InDoubt;
                sleep(RETRY_DELAY + self.pace / 4).await;
            }
        }
    }
}

fn key_of(received: &Received) -> usize {
    received.text().parse().unwrap()
}
