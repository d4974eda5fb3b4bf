//! The clients. Publishes, pulls, acks and dead-letter forwarding overlap. Seeks and resource changes wait for those, so that
//! the oracle knows their order, and overlap only with background work and faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use futures::FutureExt;
use rand::{
    Rng,
    distr::weighted::WeightedIndex,
    rngs::SmallRng,
    seq::{IndexedRandom, IteratorRandom},
};

use super::{
    oracle::{ACK_DEADLINE_MS, Fact, Message, Oracle, Subscription, number_of},
    scheduling::when_woken,
    world::{Completion, World},
};
use crate::{
    broker::{
        AckOrder, Append, Backoff, DeadlineChange, Deferral, Demand, Effect, Engine, EngineError, Expect, Filter, Kind,
        LeaseToken, Outcome, PeekRequest, QueueConfig, QueueRef, SeekTarget, Session, Target, TopicConfig, TopicRef, Urgency,
        conformance::{START_MS, Shorthand, change, lease_request, retry},
    },
    model::EncodedMessage,
};

pub const WEEK_MS: u64 = 7 * 86_400_000;
const MAX_CALLS: usize = 6;

type Resource = (Kind, u64);
type Update = Box<dyn FnOnce(&mut Oracle)>;

pub struct Clients {
    /// Weights of the kinds of call, which differ from seed to seed.
    mix: WeightedIndex<u32>,
    /// The probability of a publish of many small messages, which fill index blocks, instead of a few that fill segments.
    small_batches: f64,
    subscribers: BTreeMap<u64, Subscriber>,
    versions: BTreeMap<Resource, u64>,
    /// A change that failed, and what it means if it turns out to have happened.
    in_doubt: Option<(Resource, Update)>,
    last_id: u64,
}

#[derive(Default)]
struct Subscriber {
    /// Sessions without a pull in flight. One whose pull failed is not used again.
    idle: Vec<Arc<Session>>,
    received: Vec<(usize, LeaseToken)>,
    /// Shared with the call that forwards dead letters, while there is one.
    forwarder: Rc<()>,
}

impl Clients {
    /// With `fill_blocks`, the workload is one that makes the broker write index pages.
    pub fn new(random: &mut SmallRng, fill_blocks: bool) -> Self {
        let weights = [40, 50, 50, 20, 10, 2, 3, 10, 2].map(|weight| weight * random.random_range(1..5));
        Self {
            mix: WeightedIndex::new(weights).unwrap(),
            small_batches: if fill_blocks { 0.4 } else { *[0.0, 0.02, 0.15].choose(random).unwrap() },
            subscribers: BTreeMap::new(),
            versions: BTreeMap::new(),
            in_doubt: None,
            last_id: 0,
        }
    }

    pub fn disconnect(&mut self) {
        self.subscribers.values_mut().for_each(|subscriber| subscriber.idle.clear());
    }

    fn subscriber(&mut self, id: u64) -> &mut Subscriber {
        self.subscribers.entry(id).or_default()
    }

    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

fn topic_ref(id: u64) -> TopicRef {
    TopicRef { channel: format!("p/t{id}").into(), incarnation: id }
}

pub fn queue_ref(id: u64) -> QueueRef {
    QueueRef { channel: format!("p/s{id}").into(), incarnation: id }
}

impl World {
    pub async fn create_resources(&mut self) {
        for _ in 0..self.choose(&[1, 1, 2]) {
            let (id, retention_ms) = (self.clients.new_id(), self.choose(&[None, None, None, Some(120_000), Some(WEEK_MS)]));
            let effect = Effect::OpenTopic(TopicConfig { topic: topic_ref(id), retention_ms });
            self.change((Kind::Topic, id), effect, move |oracle| _ = oracle.topics.insert(id, retention_ms)).await;
            self.subscribe(id).await;
        }
    }

    pub async fn start_call(&mut self) {
        if self.calls.len() >= MAX_CALLS {
            return self.resume_call();
        }
        let topic = *self.oracle.topics.keys().choose(&mut self.random).unwrap();
        let id = *self.oracle.subscriptions.keys().choose(&mut self.random).unwrap();
        let (count, forward) = (self.choose(&[1, 5, 30, 300]), self.random.random_bool(0.6));
        match self.random.sample(&self.clients.mix) {
            0 => self.publish(topic),
            1 => self.pull(id, count),
            2 => self.acknowledge(id, count),
            3 => self.modify(id, count),
            4 => self.forward_dead_letters(id, count, forward),
            5 => self.seek(id).await,
            6 => self.administer(topic, id).await,
            7 => self.defer(id, count),
            _ => self.pull_paused(id, count),
        }
    }

    /// Adds a call. `confirmed` runs if it succeeds.
    fn call<T: 'static>(
        &mut self,
        call: impl Future<Output = Result<T, EngineError>> + 'static,
        confirmed: impl FnOnce(&mut Self, T) + 'static,
    ) {
        let complete = |result| -> Completion {
            Box::new(move |world: &mut Self| {
                if let Some(value) = world.success(result) {
                    confirmed(world, value);
                }
            })
        };
        self.calls.push(when_woken(call).map(complete).boxed_local());
    }

    fn success<T>(&self, result: Result<T, EngineError>) -> Option<T> {
        if let Err(error) = &result {
            self.note(format_args!("a call failed: {error}"));
            assert!(matches!(error, EngineError::Unavailable(_) | EngineError::Full(_)), "{error}");
        }
        result.ok()
    }

    fn new_message(&mut self, topic: u64, most_bytes: usize) -> EncodedMessage {
        let (number, key) = (self.oracle.messages.len(), self.random.random_range(0..4));
        let payload = (number as u32).to_le_bytes().repeat(self.random.random_range(1..=most_bytes / 4));
        let message = EncodedMessage::encode(&payload, [], ["", "a", "b", "c"][usize::from(key)]);
        let wire = message.wire().clone();
        self.oracle.messages.push(Message {
            topic,
            key,
            wire,
            stored: Fact::No,
            published_ms: 0,
            begun: self.step,
            confirmed: u64::MAX,
        });
        self.oracle.set_stored(number, Fact::Maybe);
        message
    }

    pub fn publish(&mut self, topic: u64) {
        let (most, most_bytes) = if self.random.random_bool(self.clients.small_batches) { (300, 4) } else { (4, 4000) };
        let first = self.oracle.messages.len();
        let numbers = first..first + self.random.random_range(1..=most);
        self.note(format_args!("publish {numbers:?} to {topic}"));
        let messages = numbers.clone().map(|_| self.new_message(topic, most_bytes)).collect();
        let target = |subscription: &Subscription| {
            let rejected = numbers.clone().filter(|number| !number.is_multiple_of(subscription.filter));
            Target {
                queue: subscription.config.queue.clone(),
                filtered: rejected.map(|number| (number - first) as u32).collect(),
            }
        };
        let targets = self.oracle.subscriptions.values().filter(|s| s.config.topic.incarnation == topic).map(target).collect();
        let keys = self.choose_keys(topic, numbers.clone());
        let (broker, topic) = (self.broker(), topic_ref(topic));
        let call = async move {
            let route_version = broker.route(&topic).await?.version;
            let append = Append::new(topic, messages, targets, route_version);
            let result = match keys {
                Some(keys) => broker.append_once(append, keys).await,
                None => broker.append(append).await,
            };
            match result {
                Err(EngineError::Full(_)) => Ok(None),
                other => other.map(Some),
            }
        };
        self.call(call, |world, appended| {
            let Some(appended) = appended else {
                for number in numbers {
                    world.check_first_copy(number, None);
                    world.oracle.set_stored(number, Fact::No);
                }
                return world.count("publishes rejected as full", 1);
            };
            world.note(format_args!("published {numbers:?} at {}", appended.publish_time_ms));
            world.count("messages published", numbers.len());
            for (at, (number, id)) in (0..).zip(numbers.zip(appended.message_ids)) {
                if appended.duplicates.contains(&at) {
                    world.check_duplicate(number, id);
                    continue;
                }
                world.check_first_copy(number, Some(id));
                world.oracle.confirm_publish(number, id, appended.publish_time_ms, world.step);
            }
        });
    }

    pub fn pull(&mut self, id: u64, count: usize) {
        let (broker, queue, begun) = (self.broker(), queue_ref(id), self.step);
        let session = self.clients.subscriber(id).idle.pop().unwrap_or_else(|| {
            let session = Session::new(self.clients.new_id());
            broker.attach(&queue, &session);
            session
        });
        let request = Demand { deadline_ms: ACK_DEADLINE_MS, ..lease_request(&queue, &session, count) };
        self.call(async move { broker.leased(request).await }, move |world, leased| {
            world.count("messages delivered", leased.len());
            for leased in leased {
                let number = world.oracle.check_delivery(id, &leased, begun);
                world.note(format_args!("subscription {id} delivered {number} to {}: {:?}", session.id, leased.token));
                world.clients.subscriber(id).received.push((number, leased.token));
            }
            world.clients.subscriber(id).idle.insert(0, session);
        });
    }

    /// Mostly the latest deliveries. Some stay in the list, to be used again when they are stale.
    fn take_received(&mut self, id: u64, count: usize) -> (Vec<usize>, Vec<LeaseToken>) {
        let received = &mut self.clients.subscriber(id).received;
        let last = received.len().saturating_sub(count);
        let from = if self.random.random_bool(0.7) { last } else { self.random.random_range(0..=last) };
        let range = from..received.len().min(from + count);
        if self.random.random_bool(0.1) { received[range].iter().copied().unzip() } else { received.drain(range).unzip() }
    }

    pub fn acknowledge(&mut self, id: u64, count: usize) {
        let (broker, (numbers, tokens)) = (self.broker(), self.take_received(id, count));
        if numbers.is_empty() {
            return;
        }
        self.note(format_args!("subscription {id}: ack {numbers:?}"));
        numbers.iter().for_each(|number| self.oracle.begin_ack(id, *number));
        let urgency = self.choose(&[Urgency::Now, Urgency::CanWait]);
        self.call(
            async move { broker.acknowledge(&queue_ref(id), &tokens, AckOrder::Any, urgency).await },
            move |world, outcomes| {
                world.note(format_args!("subscription {id}: acked {numbers:?}: {outcomes:?}"));
                for (number, _) in numbers.into_iter().zip(outcomes).filter(|(_, outcome)| *outcome == Outcome::Done) {
                    world.oracle.confirm_ack(id, number, world.step);
                }
            },
        );
    }

    /// Nacks, extends or releases.
    fn modify(&mut self, id: u64, count: usize) {
        let (broker, (numbers, tokens)) = (self.broker(), self.take_received(id, count));
        let deadline = self.choose(&[Some(0), Some(0), Some(2 * ACK_DEADLINE_MS), None]);
        self.note(format_args!("subscription {id}: deadline {deadline:?} for {numbers:?}"));
        if deadline.is_none_or(|ms| ms == 0) {
            numbers.iter().zip(&tokens).for_each(|(number, token)| self.oracle.end_lease(id, *number, token.lease));
        }
        let call = async move {
            let Some(deadline_ms) = deadline else { return broker.release(&queue_ref(id), &tokens).await };
            let change =
                |token| DeadlineChange { token, deadline_ms, backoff: Backoff::Policy, max_life_ms: 0, order: AckOrder::Any };
            broker
                .modify_deadlines(&queue_ref(id), &tokens.into_iter().map(change).collect::<Vec<_>>(), Urgency::Now)
                .await
                .map(drop)
        };
        self.call(call, |_, ()| {});
    }

    /// Defers messages to scattered times within two minutes.
    fn defer(&mut self, id: u64, count: usize) {
        let (broker, (numbers, tokens)) = (self.broker(), self.take_received(id, count));
        self.note(format_args!("subscription {id}: defer {numbers:?}"));
        self.count("messages deferred", numbers.len());
        numbers.iter().zip(&tokens).for_each(|(number, token)| self.oracle.end_lease(id, *number, token.lease));
        let now_ms = self.now_ms();
        let defer = |token| Deferral { token, until_ms: now_ms + self.random.random_range(0..120_000) };
        let deferrals: Vec<_> = tokens.into_iter().map(defer).collect();
        self.call(async move { broker.defer(&queue_ref(id), &deferrals, 0).await }, |_, ()| {});
    }

    /// Leases as the consumer of a paused subscription does.
    fn pull_paused(&mut self, id: u64, count: usize) {
        let (broker, session) = (self.broker(), Session::new(self.clients.new_id()));
        let request = Demand { max_inflight: 0, ..lease_request(&queue_ref(id), &session, count) };
        self.call(async move { broker.leased(request).await }, move |_, leased| {
            assert!(leased.is_empty(), "subscription {id} delivered although it is paused");
        });
    }

    /// Takes dead letters, and removes them if `forwarded` or else returns them to the backlog.
    pub fn forward_dead_letters(&mut self, id: u64, count: usize, forwarded: bool) {
        let (broker, forwarder, begun) = (self.broker(), self.clients.subscriber(id).forwarder.clone(), self.step);
        if Rc::strong_count(&forwarder) > 2 {
            return;
        }
        let take = async move { broker.dead_letters(&queue_ref(id), count, Duration::from_secs(5)).await };
        self.call(take, move |world, letters| {
            let limit = world.oracle.subscriptions[&id].config.max_delivery_attempts;
            let mut removed = Vec::new();
            for letter in &letters {
                let number = world.oracle.identify(&letter.message);
                assert!(limit.is_some_and(|limit| letter.attempts >= limit), "message {number} is a dead letter too early");
                world.oracle.check_unacked(id, number, begun);
                world.note(format_args!("subscription {id}: dead letter {number}, forwarded: {forwarded}"));
                if forwarded {
                    world.oracle.begin_ack(id, number);
                    removed.push(number);
                }
            }
            world.count("dead letters", letters.len());
            let (broker, tokens) = (world.broker(), letters.iter().map(|letter| letter.token).collect::<Vec<_>>());
            world.call(async move { broker.settle_dead_letters(&queue_ref(id), &tokens, forwarded).await }, move |world, ()| {
                removed.into_iter().for_each(|number| world.oracle.confirm_ack(id, number, world.step));
                drop(forwarder);
            });
        });
    }

    async fn seek(&mut self, id: u64) {
        self.finish_calls().await;
        let Subscription { ref config, filter: modulus, .. } = self.oracle.subscriptions[&id];
        let snapshots = self.oracle.snapshots.iter().filter(|(_, snapshot)| snapshot.topic == config.topic.incarnation);
        let (target, event) = match snapshots.choose(&mut self.random).filter(|_| self.random.random()) {
            Some((snapshot, _)) => (SeekTarget::Snapshot(*snapshot), "seeks to a snapshot"),
            None => {
                let published_ms = self.oracle.messages.choose(&mut self.random).map_or(START_MS, |message| message.published_ms);
                (SeekTarget::Time(self.choose(&[0, published_ms, published_ms + 1, self.now_ms()])), "seeks to a time")
            }
        };
        self.note(format_args!("subscription {id}: seek to {target:?}"));
        self.count(event, 1);
        let filter = (modulus > 1).then(|| -> Filter { Arc::new(move |message| number_of(message).is_multiple_of(modulus)) });
        let result = self.wait(self.broker().seek(&queue_ref(id), target, filter)).await;
        let confirmed = self.success(result).is_some();
        self.attempts.sought_at = self.step;
        self.oracle.seek(id, target, confirmed);
        self.forget_deliveries(id);
    }

    pub fn forget_deliveries(&mut self, id: u64) {
        self.clients.subscriber(id).received.clear();
    }

    async fn administer(&mut self, topic: u64, id: u64) {
        self.finish_calls().await;
        let (subscriptions, snapshot) = (self.oracle.subscriptions.len(), self.oracle.snapshots.keys().next().copied());
        match (self.random.random_range(0..7), snapshot) {
            (0 | 1, _) if subscriptions < 3 => self.subscribe(topic).await,
            (2, _) if subscriptions > 1 => {
                let effect = Effect::CloseQueue(queue_ref(id));
                self.change((Kind::Subscription, id), effect, move |oracle| _ = oracle.subscriptions.remove(&id)).await;
            }
            (3, _) => {
                let (snapshot, state) = (self.clients.new_id(), self.oracle.snapshot(id));
                let effect = Effect::TakeSnapshot { snapshot, queue: queue_ref(id) };
                self.change((Kind::Snapshot, snapshot), effect, move |oracle| _ = oracle.snapshots.insert(snapshot, state)).await;
            }
            (4 | 5, Some(snapshot)) => self.delete_snapshot(snapshot).await,
            _ => {}
        }
        if self.clients.in_doubt.is_some() {
            self.restart().await;
        }
    }

    pub async fn delete_snapshot(&mut self, snapshot: u64) {
        let effect = Effect::DropSnapshot { snapshot, topic: topic_ref(self.oracle.snapshots[&snapshot].topic) };
        self.change((Kind::Snapshot, snapshot), effect, move |oracle| _ = oracle.snapshots.remove(&snapshot)).await;
    }

    async fn subscribe(&mut self, topic: u64) {
        let id = self.clients.new_id();
        let config = QueueConfig {
            queue: queue_ref(id),
            topic: topic_ref(topic),
            ordered: self.random.random(),
            exactly_once: self.random.random(),
            retry: self.choose(&[None, retry(500, 4000)]),
            max_delivery_attempts: self.choose(&[None, None, Some(2), Some(5)]),
            retention_ms: self.choose(&[200_000, WEEK_MS, WEEK_MS, WEEK_MS]),
            retain_acked: self.random.random_bool(0.25),
        };
        let effect = Effect::OpenQueue(config.clone());
        let subscription = Subscription { config, filter: self.choose(&[1, 1, 2, 17]), entries: BTreeMap::new() };
        self.change((Kind::Subscription, id), effect, move |oracle| _ = oracle.subscriptions.insert(id, subscription)).await;
    }

    /// Creates a resource, or deletes it if it exists.
    async fn change(&mut self, resource: Resource, effect: Effect, update: impl FnOnce(&mut Oracle) + 'static) {
        self.note(format_args!("{effect:?}"));
        let version = self.clients.versions.get(&resource).copied();
        let expect = version.map_or(Expect::Absent, Expect::Version);
        let change = change(resource.0, &resource.1.to_string(), expect, version.is_none(), effect);
        let result = self.wait(self.broker().change(change)).await;
        match self.success(result) {
            Some(_) if version.is_some() => self.clients.versions.remove(&resource),
            Some(version) => self.clients.versions.insert(resource, version),
            None => {
                self.clients.in_doubt = Some((resource, Box::new(update)));
                return;
            }
        };
        update(&mut self.oracle);
    }

    /// After a restart, the resources are the confirmed ones, with or without the change that was in doubt.
    pub async fn audit_resources(&mut self) {
        let mut found = BTreeMap::new();
        for kind in [Kind::Topic, Kind::Subscription, Kind::Snapshot] {
            let records = self.wait(self.broker().list(kind, "", "", usize::MAX)).await.unwrap();
            found.extend(records.iter().map(|record| ((kind, record.name.parse::<u64>().unwrap()), record.version)));
        }
        if let Some((resource, update)) = self.clients.in_doubt.take().filter(|_| found != self.clients.versions) {
            self.clients.versions.remove(&resource);
            self.clients.versions.extend(found.get_key_value(&resource));
            update(&mut self.oracle);
        }
        assert_eq!(found, self.clients.versions);
    }

    /// Reads a subscription's backlog and compares it with the broker's own counters.
    pub async fn backlog(&mut self, id: u64) -> Result<BTreeSet<usize>, EngineError> {
        let (mut backlog, mut bytes, mut next) = (BTreeSet::new(), 0, Some(0));
        while let Some(from) = next {
            let request = PeekRequest { queue: queue_ref(id), from, max_messages: 1000, max_bytes: u64::MAX };
            let page = self.wait(self.broker().peeked(request)).await?;
            for peeked in page.messages {
                assert!(backlog.insert(self.oracle.identify(&peeked.message)), "subscription {id} has a message twice");
                bytes += peeked.message.len() as u64;
            }
            next = page.next;
        }
        let stats = self.wait(self.broker().stats(&queue_ref(id))).await?;
        assert_eq!(stats.undelivered_messages, backlog.len() as u64, "subscription {id}");
        assert!(stats.backlog_bytes == bytes || self.corruption.is_some(), "subscription {id} has {bytes} bytes: {stats:?}");
        Ok(backlog)
    }

    pub fn subscription_ids(&self) -> Vec<u64> {
        self.oracle.subscriptions.keys().copied().collect()
    }

    pub async fn audit_backlogs(&mut self) {
        for id in self.subscription_ids() {
            let backlog = self.backlog(id).await.unwrap();
            self.note(format_args!("subscription {id} has {backlog:?}"));
            self.oracle.audit(id, &backlog, self.now_ms());
        }
    }
}
