//! Forwards messages that reached their last delivery attempt. Every node does it; the broker gives each dead letter to one
//! of them for a while.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{
    Delivery,
    batch::{LeaseBatch, Verdict},
    profile::Profile,
};
use crate::{
    broker::{
        self, EngineError, Kind, Leased, QueueStats, Record, TopicRef,
        engine::{
            bulk::Load,
            room::{Cost, Fetched, Room},
        },
    },
    budget::{Account, Permit, Tier},
    connector::{
        ConnectorError, SubscriptionEntry,
        catalog::{queue_ref, topic_ref},
        observer::traffic::Flow,
        publish::{Destination, PublishRequest},
        record,
        supervisor::{Placement, Role},
    },
    model::{EncodedMessage, Subscription, SubscriptionName, TopicName, meter::add},
    rules::dead_letter,
    util::retry::Backoff,
};

/// Dead letters per publish. The broker also limits their bytes.
const BATCH: usize = 16;
/// The same while nothing suggests a lack of time, memory or space: each batch takes three syncs.
const LARGE_BATCH: usize = 250;
/// A dead letter is in memory as it was read, with its added attributes, and as the broker writes it.
static FORWARDING: Profile = Profile::forwarding(Cost { copies: 3, per_message: 512 });
/// Subscriptions whose statistics a scan reads at a time.
const CONCURRENCY: usize = 16;
/// How long the broker gives a dead letter to nobody else. Much longer than a publish takes, because a letter that is given
/// to two nodes is forwarded twice; what a node held that died waits this long.
const HOLD: Duration = Duration::from_secs(20);
/// Longest time to find out why transforms failed on the letters of one forwarding: most of the hold is for the publish.
const REASONS: Duration = Duration::from_secs(HOLD.as_secs() / 4);
/// The longest time that held dead letters wait for memory.
const MEMORY_WAIT: Duration = Duration::from_secs(HOLD.as_secs() / 4);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));
/// The longest time that a seek waits for dead letters: longer than a failed node can hold them.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(HOLD.as_secs() + 5);
/// On a full broker, a seek waits this long for another forwarder, whose batch may still fit into the reserve.
const FLUSH_STALL: Duration = Duration::from_secs(2);
const FLUSH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));
/// The dead letters that a seek reads in one call. While there are more, it forwards without knowing which came first.
const FLUSH_LISTED: usize = 10_000;

/// The result of forwarding one batch.
enum Forwarded {
    Nothing,
    /// They stay in the subscription while another project that they would add to is at its limit for stored bytes.
    OverQuota,
    Done,
    /// The messages are back in the subscription, for this reason.
    Returned(String),
    /// They need this much memory, and stay held.
    NoMemory(Account, usize),
}

pub(in crate::connector) struct Forwarder;

impl Role for Forwarder {
    type Owner = Delivery;

    const NAME: &'static str = "dead_letters";
    const PLACEMENT: Placement = Placement::OnDemand;
    const SCAN_INTERVAL: Duration = Duration::from_secs(300);

    async fn select(&self, delivery: &Delivery, _: Kind, records: Vec<Record>) -> Vec<String> {
        let decode = |found: &Record| {
            let decoded =
                record::decode::<Subscription>(found).inspect_err(|e| tracing::error!("{}", e.internal().unwrap_or_default()));
            decoded
                .ok()
                .filter(|found| found.dead_letter_policy.is_some())
                .map(|found| (found.name.to_string(), queue_ref(&found)))
        };
        let (names, queues): (Vec<_>, Vec<_>) = records.iter().filter_map(decode).unzip();
        let quiet = delivery.node.broker.quiet_stats(&queues).await.unwrap_or_default();
        let mut busy: Vec<_> = names.into_iter().zip(queues).collect();
        busy.retain(|(_, queue)| {
            quiet.get(&queue.incarnation).is_none_or(|stats| stats.dead_letters + stats.outstanding_messages > 0)
        });
        // Reading the statistics also processes expired leases, which can produce dead letters.
        let check = |(name, queue)| async move {
            delivery.node.broker.stats(&queue).await.map_or(true, |s| s.dead_letters > 0).then_some(name)
        };
        let checks: Vec<_> = busy.into_iter().map(check).collect();
        stream::iter(checks).buffer_unordered(CONCURRENCY).collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    /// What cannot be published at all goes back to the subscription: it is redelivered, and forwarded after its next failure.
    #[tracing::instrument(name = "dead_letters", skip_all)]
    async fn work(self: Arc<Self>, delivery: Arc<Delivery>, name: String, stop: CancellationToken) {
        let Ok(name) = SubscriptionName::parse(&name) else { return };
        let warn = async |why: &str| {
            let state = delivery.resources.subscription(&name).await.map(|entry| delivery.state(&entry.queue));
            if state.is_ok_and(|state| state.dead_letter_warnings.is_due()) {
                tracing::warn!(subscription = %name, "dead letters are not forwarded: {why}");
            }
        };
        // After a failure, the worker stays until the broker offers the held messages again.
        let mut stay_until = Instant::now();
        let mut backoff = RETRY_BACKOFF;
        let mut permit = None;
        let mut most = LARGE_BATCH;
        while !stop.is_cancelled() {
            let began = Instant::now();
            let forwarded = delivery.forward_some(&name, most, permit.take()).await;
            // A nearly full broker can still take small batches, and each frees space for the next.
            if matches!(forwarded, Err(_) | Ok(Forwarded::NoMemory(..))) {
                most = BATCH;
            }

            match forwarded {
                Ok(Forwarded::Done) => tokio::task::consume_budget().await,
                Ok(Forwarded::Returned(why)) => warn(&why).await,
                Ok(Forwarded::OverQuota) => {
                    warn("a project that they would add to has reached LIMIT_STORED_BYTES").await;
                    backoff.wait_unless(&stop).await;
                }
                Ok(Forwarded::Nothing) if began < stay_until => _ = backoff.wait_unless(&stop).await,
                Ok(Forwarded::Nothing) | Err(ConnectorError::NotFound(_)) => return,
                Ok(Forwarded::NoMemory(account, size)) => {
                    let wait = async {
                        sleep(HOLD - MEMORY_WAIT).await;
                        account.acquire(size).await
                    };
                    permit = stop.run_until_cancelled(wait).await;
                    stay_until = began + 2 * HOLD;
                }
                Err(error) => {
                    let cause = if let ConnectorError::Key(text) = &error { Some(text.as_str()) } else { error.internal() };
                    warn(cause.unwrap_or("the broker is busy")).await;
                    stay_until = Instant::now() + HOLD;
                    backoff.wait_unless(&stop).await;
                }
            }
        }
    }
}

impl Delivery {
    /// Forwards the pending dead letters before a seek, which would treat them as backlog. It does not wait for the messages that
    /// fail meanwhile, because a purge removes all that is published until it has finished.
    pub(in crate::connector) async fn flush_dead_letters(&self, entry: &SubscriptionEntry) -> Result<(), ConnectorError> {
        let name = &entry.subscription.name;
        let Some(topic) = dead_letter_topic(entry) else { return Ok(()) };
        let stats = self.resources.records.backlog(name).await?;
        if stats.dead_letters == 0 {
            return Ok(());
        }

        let topic = match self.resources.records.read_topic(topic).await {
            // Forwarding would return them to the backlog too.
            Err(ConnectorError::NotFound(_)) => return Ok(()),
            found => found.map(|(topic, _)| topic_ref(&topic.name, topic.incarnation))?,
        };

        let deadline = Instant::now() + FLUSH_TIMEOUT;
        let mut backoff = FLUSH_BACKOFF;
        let mut progressed_at = Instant::now();
        let mut awaited: Option<HashSet<u64>> = None;
        let mut before = u64::MAX;
        loop {
            let mut listed = match self.node.broker.list_dead_letters(&entry.queue, FLUSH_LISTED).await {
                Err(EngineError::Gone) => return Err(ConnectorError::not_found(name)),
                listed => listed?,
            };
            if listed.len() < FLUSH_LISTED {
                listed.retain(|sequence| awaited.as_ref().is_none_or(|awaited| awaited.contains(sequence)));
                awaited = Some(listed.iter().copied().collect());
            }

            let pending = listed.len() as u64;
            if pending == 0 {
                return Ok(());
            }
            if pending < std::mem::replace(&mut before, pending) {
                progressed_at = Instant::now();
            }
            if Instant::now() >= deadline {
                return Err(ConnectorError::Unavailable(format!(
                    "{pending} dead letters of {name} must be forwarded before a seek"
                )));
            }

            match self.forward_some(name, BATCH, None).await {
                Ok(Forwarded::Done | Forwarded::Returned(_)) => progressed_at = Instant::now(),
                // A forwarder that found no space holds them too, so waiting for the end of its hold would not help.
                Ok(Forwarded::Nothing) if progressed_at.elapsed() > FLUSH_STALL && self.lacks_space(&topic, &stats).await => {
                    return Err(ConnectorError::DeadLettersNeedSpace { name: name.to_string(), count: pending });
                }
                // Another task or node is forwarding them, or they wait for memory.
                Ok(Forwarded::Nothing | Forwarded::NoMemory(..)) => backoff.wait().await,
                Ok(Forwarded::OverQuota) | Err(ConnectorError::Full(_) | ConnectorError::FanOut(_)) => {
                    return Err(ConnectorError::DeadLettersNeedSpace { name: name.to_string(), count: pending });
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether the broker is known to be too full for a batch of a backlog's dead letters.
    async fn lacks_space(&self, topic: &TopicRef, stats: &QueueStats) -> bool {
        let bulk = self.node.broker.bulk();
        let messages = stats.dead_letters.min(BATCH as u64);
        let bytes = messages * stats.backlog_bytes.div_ceil(stats.undelivered_messages.max(1));

        let load = Load { messages, bytes, delivered_bytes: bytes, partial_bytes: 0 };
        matches!(bulk.check_space(&[(topic.clone(), load)]).await, Err(EngineError::Full(_)))
    }

    /// Whether forwarding waits for the transforms of the subscription or of its dead-letter topic.
    async fn runs_transforms(&self, entry: &SubscriptionEntry) -> bool {
        let Some(topic) = dead_letter_topic(entry) else { return false };
        !entry.transforms.is_empty() || self.resources.topic(topic).await.is_ok_and(|topic| !topic.transforms.is_empty())
    }

    /// Within the subscription's own project, forwarding frees what it adds.
    fn is_over_quota(&self, entry: &SubscriptionEntry) -> bool {
        let is_other = |project: &str| project != entry.subscription.name.project();
        dead_letter_topic(entry).is_some_and(|topic| self.observer.storage.full_project(topic.as_str(), is_other).is_some())
    }

    /// `permit` is memory that the caller has already waited for.
    async fn forward_some(
        &self,
        name: &SubscriptionName,
        most: usize,
        permit: Option<Permit>,
    ) -> Result<Forwarded, ConnectorError> {
        let entry = self.resources.subscription(name).await?;
        if self.is_over_quota(&entry) {
            return Ok(Forwarded::OverQuota);
        }
        let state = self.state(&entry.queue);
        let (tier, most) = if self.runs_transforms(&entry).await { (Tier::Long, BATCH) } else { (Tier::Short, most) };
        let account = state.memory.in_tier(tier);
        let room = Room::new(permit.unwrap_or_else(|| account.permit()), FORWARDING.cost, MEMORY_WAIT);
        let Fetched { value: letters, memory } = match self.node.broker.take_dead_letters(&entry.queue, most, HOLD, room).await {
            Err(EngineError::Gone) => return Ok(Forwarded::Nothing),
            fetched => fetched?,
        };
        let permit = match memory {
            Ok(_) if letters.is_empty() => return Ok(Forwarded::Nothing),
            Ok(permit) => permit,
            Err(shortfall) => return Ok(Forwarded::NoMemory(account, shortfall.bytes)),
        };
        let held_until_ms = self.node.broker.now_ms() + HOLD.as_millis() as u64;
        let mut batch = LeaseBatch::of_dead_letters(&state, &FORWARDING, letters, held_until_ms, permit);
        let entry = self.resources.current(entry).await?;
        let rejection = match dead_letter_topic(&entry) {
            None => Some("the subscription has no dead-letter topic any more".to_owned()),
            Some(topic) => {
                let errors = self.transforms.errors_of(name.as_str(), &entry.transforms, &batch.messages, REASONS).await;
                self.publish_dead_letters(&entry, topic, &batch.messages, errors).await?
            }
        };
        if rejection.is_some() {
            add(&state.meter.dead_letters_returned, batch.messages.len() as u64);
        }
        let verdict = if rejection.is_some() { Verdict::Nack(broker::Backoff::None) } else { Verdict::Forwarded };
        batch.decide(std::iter::repeat(verdict)).try_write().await?;
        // The backlog changes only now, after the messages were counted.
        self.observer.traffic.mark_changed(entry.queue.incarnation);
        Ok(rejection.map_or(Forwarded::Done, Forwarded::Returned))
    }

    /// Publishes messages that failed their last attempt, each with its reason, which the broker does not store. They are still
    /// leased: the caller removes them if this returns true, and otherwise nacks them, which leaves them to the forwarder.
    pub(crate) async fn forward_failed(
        &self,
        entry: &SubscriptionEntry,
        failed: Vec<(Leased, String)>,
    ) -> Result<bool, ConnectorError> {
        let Some(topic) = dead_letter_topic(entry).filter(|_| !self.is_over_quota(entry)) else { return Ok(false) };
        let (mut letters, errors): (Vec<_>, Vec<_>) = failed.into_iter().map(|(letter, reason)| (letter, Some(reason))).unzip();
        // A dead letter is the message as it is stored: encrypted, and before the subscription's transforms.
        let are_as_stored = entry.transforms.is_empty() && !self.state(&entry.queue).has_encrypted_messages.load(Relaxed);
        let changed = if are_as_stored { 0 } else { letters.len() };
        for letter in &mut letters[..changed] {
            let from = letter.token.sequence;
            let request =
                broker::PeekRequest { queue: entry.queue.clone(), from, max_messages: 1, max_bytes: u64::from(u32::MAX) };
            let mut peek = self.node.broker.peek(request, Room::unlimited()).await?.value;
            let Some(stored) = peek.messages.pop().filter(|found| found.sequence == from) else { return Ok(false) };
            letter.message = stored.message;
        }
        Ok(self.publish_dead_letters(entry, topic, &letters, errors).await?.is_none())
    }

    /// Publishes and counts dead letters. Returns the reason if they cannot be published and a retry would not help.
    async fn publish_dead_letters(
        &self,
        source: &SubscriptionEntry,
        topic: &TopicName,
        letters: &[Leased],
        errors: Vec<Option<String>>,
    ) -> Result<Option<String>, ConnectorError> {
        let name = &source.subscription.name;
        let forwarded = |(letter, error): (&Leased, Option<String>)| {
            dead_letter::forwarded(letter.message.clone(), name, letter.delivery_attempt, error.as_deref())
        };
        let messages: Vec<EncodedMessage> = match letters.iter().zip(errors).map(forwarded).collect() {
            Ok(messages) => messages,
            Err(error) => return Ok(Some(format!("a stored message can't be read: {error}"))),
        };
        match self.publisher.publish(PublishRequest::accepted(Destination::Topic(topic), &messages).using_reserve()).await {
            Ok(_) => {}
            Err(ConnectorError::NotFound(_)) => return Ok(Some(format!("the topic {topic} does not exist"))),
            Err(error) => return Err(error),
        }
        let state = self.state(&source.queue);
        let count = messages.len();
        add(&state.meter.dead_lettered, count as u64);
        state.activity.dead_lettered(count, self.node.broker.now_ms());
        self.observer.traffic.add(source.queue.incarnation, Flow::DeadLettered, count);
        if self
            .resources
            .topic(topic)
            .await
            .is_ok_and(|topic| topic.route.current().is_some_and(|route| route.queues().next().is_none()))
        {
            add(&state.meter.dead_letters_unsubscribed, count as u64);
        }
        Ok(None)
    }
}

fn dead_letter_topic(entry: &SubscriptionEntry) -> Option<&TopicName> {
    entry.subscription.dead_letter_policy.as_ref()?.dead_letter_topic.as_ref()
}

#[cfg(test)]
mod tests;
