//! Redrive: moves messages out of a subscription, usually one on a dead-letter topic, to where they came from.
//!
//! A message is leased, published and then acknowledged, so a crash can duplicate it but not lose it. Messages that stay are
//! held until the end, or the next lease would return them again, and are then released without counting as a delivery.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};

use super::{Operations, peek::MAX_FOUND};
use crate::{
    broker::{AckOrder, DeliveryState, LeaseToken, Leased, Urgency, engine::room::Cost},
    connector::{
        ConnectorError, SubscriptionEntry,
        delivery::{
            consumer::{Consumer, Found, Wanted},
            profile::Profile,
            screen::note_settled,
        },
        encryption::{WITHHELD, key_of},
        observer::traffic::Flow,
        publish::{self, Duplicates, PublishRequest},
        selector::Selector,
    },
    model::{EncodedMessage, SubscriptionName, TopicName, access::Permission},
    rules::dead_letter,
    util::task,
};

/// Messages of one replay.
pub const MAX_REPLAY: usize = 1000;
/// Messages leased at a time, and their bytes: they are in memory together.
const BATCH: usize = 500;
const BATCH_BYTES: u64 = 4 * 1024 * 1024;
/// Much longer than a batch takes, and short enough for messages that a server takes with it when it dies.
const LEASE_MS: u64 = 60_000;
/// No batch begins later than this after the first, so that messages that stay are held for less than a lease.
const LIMIT: Duration = Duration::from_secs(20);
/// The time for counting the selected messages that could not be leased.
const COUNT_LIMIT: Duration = Duration::from_secs(5);
/// Different reasons that are told.
const MAX_REASONS: usize = 10;
/// The most messages that one call passes over.
const MAX_HELD: usize = 100_000;
/// A node's estimate of the broker's clock can lag behind the latest publish time.
pub(crate) const CLOCK_MARGIN_MS: u64 = 1000;

/// A message is in memory as it was read, without its dead-letter attributes, and as the broker writes it.
static REDRIVE: Profile = Profile::forwarding(Cost { copies: 3, per_message: 512 });

/// The permissions, quotas and audit records of the caller.
pub(crate) trait Redriver: Send + Sync {
    fn may<'a>(&'a self, permission: Permission, resource: &'a str) -> BoxFuture<'a, bool>;

    /// Counts a publish against a project's quotas.
    fn charge_publish<'a>(&'a self, project: &'a str, bytes: usize) -> BoxFuture<'a, Result<(), ConnectorError>>;

    /// Fails if a publish to the topic would add to another project that is at its limit for stored bytes.
    fn check_storage(&self, topic: &TopicName, source_project: &str) -> Result<(), ConnectorError>;

    /// Called once for each topic or subscription that has received messages.
    fn record_destination(&self, name: &str);
}

/// What a replay did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replayed {
    /// Published to their topic and acknowledged.
    pub moved: usize,
    /// Left where they are.
    pub stayed: usize,
    /// Why messages stayed, and how many for each reason.
    pub reasons: BTreeMap<String, usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// Only the subscription that dead-lettered the message.
    SourceSubscription,
    /// Every subscription of that subscription's topic.
    SourceTopic,
    Topic(TopicName),
}

impl Destination {
    /// As the admin API spells it.
    pub fn name(&self) -> &str {
        match self {
            Self::SourceSubscription => "source_subscription",
            Self::SourceTopic => "source_topic",
            Self::Topic(topic) => topic.as_str(),
        }
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Redriven {
    pub moved: usize,
    /// Selected, but not moved.
    pub failed: usize,
    pub reasons: BTreeMap<String, usize>,
    /// The call stopped at a limit before it had examined every message.
    pub more: bool,
    /// The subscription's backlog afterwards.
    pub remaining: u64,
    /// Later messages were left alone, so that messages which fail again are not redriven forever.
    pub cutoff_ms: u64,
}

impl Redriven {
    fn fail(&mut self, reason: &str, count: usize) {
        self.failed += count;
        if self.reasons.len() < MAX_REASONS || self.reasons.contains_key(reason) {
            *self.reasons.entry(reason.to_owned()).or_default() += count;
        }
    }
}

impl Operations {
    /// Moves up to `max` messages (1 to 1000) to `to`, or each to the topic of the subscription that gave it up, without what
    /// dead-lettering added. Goes on if the caller stops waiting.
    pub async fn replay(
        self: &Arc<Self>,
        name: &SubscriptionName,
        to: Option<TopicName>,
        max: usize,
        redriver: Option<Box<dyn Redriver>>,
    ) -> Result<Replayed, ConnectorError> {
        if !(1..=MAX_REPLAY).contains(&max) {
            let (low, high) = ("1".to_owned(), MAX_REPLAY.to_string());
            return Err(ConnectorError::OutOfBounds { field: "max", passed: max.to_string(), low, high });
        }
        let to = to.map_or(Destination::SourceTopic, Destination::Topic);
        let done = self.redrive_until(name, to, Selector::default(), max, None, redriver).await?;
        Ok(Replayed { moved: done.moved, stayed: done.failed, reasons: done.reasons })
    }

    /// Moves up to `limit` selected messages, without their dead-letter attributes. Continues if the caller is cancelled.
    /// `cutoff_ms` is that of an earlier call.
    pub(crate) async fn redrive_until(
        self: &Arc<Self>,
        name: &SubscriptionName,
        to: Destination,
        selector: Selector,
        limit: usize,
        cutoff_ms: Option<u64>,
        redriver: Option<Box<dyn Redriver>>,
    ) -> Result<Redriven, ConnectorError> {
        if limit == 0 {
            return Err(ConnectorError::TooSmall { field: "limit", passed: "0".into(), minimum: "1".into() });
        }
        let entry = self.resources.subscription(name).await?;
        if entry.subscription.detached {
            return Err(ConnectorError::Detached(name.id().to_owned()));
        }
        if let Destination::Topic(topic) = &to {
            self.resources.topic(topic).await?;
            if *topic == entry.subscription.topic {
                return Err(ConnectorError::argument(
                    "topic",
                    "the subscription is attached to this topic and would receive its messages again",
                ));
            }
        }
        let started_ms = self.broker.now_ms();
        let backlog = self.resources.records.backlog(name).await?.undelivered_messages as usize;
        let cutoff_ms = cutoff_ms.unwrap_or_else(|| self.broker.now_ms() + CLOCK_MARGIN_MS);
        let redrive = Redrive {
            operations: self.clone(),
            entry,
            to,
            redriver,
            unseen: selector.message_ids.clone(),
            selector,
            limit,
            backlog,
            started_ms,
            held: Vec::new(),
            errors: BTreeMap::new(),
            reached: BTreeSet::new(),
            result: Redriven { cutoff_ms, ..Redriven::default() },
        };
        self.delivery
            .tasks
            .spawn(task::boxed(redrive.run()))
            .await
            .unwrap_or_else(|e| Err(ConnectorError::Internal(format!("a redrive was interrupted: {e}"))))
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Subscription(SubscriptionName),
    Topic(TopicName),
}

struct Redrive {
    operations: Arc<Operations>,
    entry: Arc<SubscriptionEntry>,
    to: Destination,
    redriver: Option<Box<dyn Redriver>>,
    selector: Selector,
    limit: usize,
    /// The size of the backlog at the start.
    backlog: usize,
    started_ms: u64,
    /// Selected message IDs that have not been found yet.
    unseen: BTreeSet<String>,
    held: Vec<LeaseToken>,
    /// A target that has failed is not tried again, so that later messages do not overtake earlier ones.
    errors: BTreeMap<Target, String>,
    reached: BTreeSet<Target>,
    result: Redriven,
}

impl Redrive {
    async fn run(mut self) -> Result<Redriven, ConnectorError> {
        let scanned = self.scan().await;
        if scanned.is_ok() && !self.result.more {
            // An error here must not hide what was moved.
            self.result.more = !matches!(timeout(COUNT_LIMIT, self.count_unavailable()).await, Ok(Ok(())));
        }

        let broker = &self.operations.broker;
        // Released messages go to the front of the queue, so the last ones are released first.
        self.held.sort_unstable_by_key(|token| std::cmp::Reverse(token.sequence));
        for tokens in self.held.chunks(BATCH) {
            note_settled(&self.entry, broker.release(&self.entry.queue, tokens).await);
        }
        scanned?;
        if !self.result.more && !self.unseen.is_empty() {
            self.result.fail("the message ID is not in the backlog", self.unseen.len());
        }
        self.result.remaining = broker.stats(&self.entry.queue).await?.undelivered_messages;
        Ok(self.result)
    }

    async fn scan(&mut self) -> Result<(), ConnectorError> {
        let operations = self.operations.clone();
        let mut consumer = Consumer::of_node(&operations.delivery.state(&self.entry.queue), &REDRIVE);
        let until = Instant::now() + LIMIT;
        while self.result.moved < self.backlog && (self.selector.message_ids.is_empty() || !self.unseen.is_empty()) {
            let wanted = self.limit.min(self.backlog) - self.result.moved;
            if wanted == 0
                || self.held.len() >= MAX_HELD
                || Instant::now() >= until
                || operations.delivery.draining.is_cancelled()
            {
                self.result.more = true;
                break;
            }
            let limits = Wanted {
                messages: if self.selector.selects_all() && self.held.is_empty() { BATCH.min(wanted) } else { BATCH },
                bytes: BATCH_BYTES,
                deadline_ms: LEASE_MS,
                max_inflight: operations.options.max_inflight_per_subscription.saturating_add(MAX_HELD as u64),
            };
            match consumer.lease(&operations.delivery, &self.entry, limits).await? {
                Found::Messages(mut batch) => self.move_batch(batch.take(), wanted).await,
                Found::Gone => return Err(ConnectorError::not_found(&self.entry.subscription.name)),
                _ if consumer.lacks_memory() => {
                    operations.delivery.draining.run_until_cancelled(timeout_at(until, consumer.ready())).await;
                }
                _ => break,
            }
        }
        Ok(())
    }

    /// Counts the selected messages that the scan could not lease as failed. Call while the others are still held.
    async fn count_unavailable(&mut self) -> Result<(), ConnectorError> {
        let (operations, entry) = (self.operations.clone(), self.entry.clone());
        let has_seen_ids = !self.selector.message_ids.is_empty() && self.unseen.is_empty();
        if has_seen_ids || operations.broker.stats(&entry.queue).await?.undelivered_messages <= self.held.len() as u64 {
            return Ok(());
        }

        let held: HashSet<u64> = self.held.iter().map(|token| token.sequence).collect();
        let schedule = operations.schedule(&entry.subscription.name).await?;
        let mut new_keys = HashSet::new();
        let mut next = Some(0);
        while let Some(from) = next {
            let found = operations.search(&entry.subscription.name, &self.selector, from, MAX_FOUND).await?;
            next = found.next;

            for peeked in found.messages.iter().filter(|peeked| !held.contains(&peeked.place)) {
                let is_named = self.unseen.remove(&peeked.message_id);
                // A message that has arrived since the scan is no failure, or a redrive of a busy subscription could never succeed.
                let is_new = !is_named && peeked.failures == 0 && peeked.publish_time_ms + CLOCK_MARGIN_MS > self.started_ms;
                let reason = match peeked.standing {
                    _ if peeked.publish_time_ms > self.result.cutoff_ms => continue,
                    _ if schedule.due_ms_of(peeked).is_some() => "the message is scheduled; try again after its delivery time",
                    DeliveryState::Leased { .. } => {
                        "the message is in flight; try again after its ack deadline, or stop its consumer"
                    }
                    DeliveryState::Delayed { .. } => "the message is in backoff; try again when that has ended",
                    DeliveryState::Waiting if is_new => {
                        new_keys.insert(peeked.message.ordering_key_hash());
                        continue;
                    }
                    DeliveryState::InLine if new_keys.contains(&peeked.message.ordering_key_hash()) => continue,
                    DeliveryState::InLine => "the message waits for an earlier one with its ordering key",
                    DeliveryState::Dead => "the message is being forwarded to this subscription's dead-letter topic",
                    DeliveryState::Waiting => "the message was not available during the redrive; try again",
                };
                self.result.fail(reason, 1);
            }
        }
        Ok(())
    }

    async fn move_batch(&mut self, batch: Vec<Leased>, mut wanted: usize) {
        let mut groups: BTreeMap<Target, (Vec<LeaseToken>, Vec<EncodedMessage>)> = BTreeMap::new();
        for leased in batch {
            match if wanted > 0 { self.select(&leased).await } else { Ok(None) } {
                Ok(Some((target, message))) => {
                    groups.entry(target).or_default().extend([(leased.token, message)]);
                    wanted -= 1;
                    continue;
                }
                Ok(None) => {}
                Err(reason) => self.result.fail(&reason, 1),
            }
            self.held.push(leased.token);
        }
        for (target, (mut tokens, mut messages)) in groups {
            let transfer = async {
                self.hold_unwanted(&target, &mut tokens, &mut messages).await?;
                if tokens.is_empty() { Ok(()) } else { self.transfer(&target, &tokens, messages).await }
            };
            match transfer.await {
                Ok(()) => self.result.moved += tokens.len(),
                Err(error) => {
                    let reason = self.note_error(target, &error);
                    self.result.fail(&reason, tokens.len());
                    self.held.extend(tokens);
                }
            }
        }
    }

    /// Leaves out the messages that their topic would discard, because the redrive would then delete their only copy.
    async fn hold_unwanted(
        &mut self,
        target: &Target,
        tokens: &mut Vec<LeaseToken>,
        messages: &mut Vec<EncodedMessage>,
    ) -> Result<(), ConnectorError> {
        let Target::Topic(topic) = target else { return Ok(()) };
        let kept = self.operations.publisher.would_keep(topic, messages, self.to != Destination::SourceTopic).await?;

        let all = std::mem::take(tokens).into_iter().zip(std::mem::take(messages));
        for ((token, message), is_kept) in all.zip(kept) {
            if is_kept {
                tokens.push(token);
                messages.push(message);
            } else {
                self.result
                    .fail(&format!("{topic} has no subscription for the message and no retention, so it would discard it"), 1);
                self.held.push(token);
            }
        }
        Ok(())
    }

    /// Returns the target and original form of a selected message, or the reason why it cannot be moved.
    async fn select(&mut self, leased: &Leased) -> Result<Option<(Target, EncodedMessage)>, String> {
        let unreadable = |error| format!("a stored message can't be read: {error}");
        let (id, publish_time_ms) = EncodedMessage::sealed(&leased.message).unwrap_or_default();
        let stored = EncodedMessage::scan_system(leased.message.clone()).map_err(unreadable)?;
        // A seek can add messages to the backlog that the subscription would not deliver.
        if !self.entry.is_recipient(&leased.message) || self.entry.filter.as_ref().is_some_and(|filter| !filter.matches(&stored))
        {
            return Ok(None);
        }
        self.unseen.remove(id);
        // A message moves in its encrypted form, so only a search and another topic's rules need its key.
        let readable = self.operations.encryption.readable(stored);
        let lacks_key = key_of(readable.wire()).map(|key| format!("the message cannot be decrypted without {key}"));
        if !self.operations.selects(&self.selector, id, &readable).await {
            return lacks_key.filter(|_| self.selector.is_undecided(id, &readable)).map_or(Ok(None), Err);
        }
        if let Some(reason) = lacks_key.filter(|_| matches!(self.to, Destination::Topic(_))) {
            return Err(reason);
        }
        if publish_time_ms > self.result.cutoff_ms {
            let is_ahead = publish_time_ms > self.operations.broker.now_ms() + CLOCK_MARGIN_MS;
            let reason = "the message's publish time is ahead of the clock; try again when the clock has caught up";
            return if is_ahead { Err(reason.into()) } else { Ok(None) };
        }
        let (message, source) = dead_letter::original(leased.message.clone()).map_err(unreadable)?;
        let target = self.target(source, &message).await?;
        self.check(&target)?;
        Ok(Some((target, message)))
    }

    async fn target(&mut self, source: Option<SubscriptionName>, message: &EncodedMessage) -> Result<Target, String> {
        if let Destination::Topic(topic) = &self.to {
            return Ok(Target::Topic(topic.clone()));
        }
        let name = source.ok_or("no attribute names the subscription it came from")?;
        let target = Target::Subscription(name.clone());
        self.check(&target)?;
        let source = self.operations.resources.subscription(&name).await;

        if let Err(reason) = self.authorize(&name, source.as_deref().ok()).await {
            return Err(self.note_error(target, &ConnectorError::Text(reason.into())));
        }

        let source = source.map_err(|error| self.note_error(target.clone(), &error))?;
        match self.to {
            Destination::SourceTopic if source.subscription.topic == self.entry.subscription.topic => {
                Err(format!("{name} has the same topic, so this subscription would receive its messages again"))
            }
            Destination::SourceTopic => Ok(Target::Topic(source.subscription.topic.clone())),
            _ if source.queue == self.entry.queue => Err("the message came from this subscription".into()),
            _ if source.filter.as_ref().is_some_and(|filter| !filter.matches(message)) => {
                Err(format!("the filter of {name} would discard the message"))
            }
            _ => Ok(target),
        }
    }

    /// Checks the source that a message's attributes name. Any publisher can set those.
    async fn authorize(&self, name: &SubscriptionName, source: Option<&SubscriptionEntry>) -> Result<(), &'static str> {
        let Some(redriver) = &self.redriver else { return Ok(()) };

        // A denial must not reveal whether the subscription exists, or what its topic is.
        let resource =
            source.map_or_else(|| format!("projects/{}", name.project()), |source| source.subscription.topic.to_string());
        if !redriver.may(Permission::TopicsPublish, &resource).await {
            return Err("permission pubsub.topics.publish denied on its topic (or it may not exist)");
        }

        // The message skips the topic's schema and transforms.
        let Some(source) = source else { return Ok(()) };
        let dead_letter_topic =
            source.subscription.dead_letter_policy.as_ref().and_then(|policy| policy.dead_letter_topic.as_ref());
        if dead_letter_topic != Some(&self.entry.subscription.topic) && !redriver.may(Permission::TopicsUpdate, &resource).await {
            return Err("its dead letters do not go to this subscription's topic, so a redrive needs pubsub.topics.update");
        }
        Ok(())
    }

    /// Quotas apply only across projects, so that a project at its limit can still process its dead letters.
    async fn charge(&self, target: &Target, messages: &[EncodedMessage]) -> Result<(), ConnectorError> {
        let project = match target {
            Target::Subscription(name) => name.project(),
            Target::Topic(name) => name.project(),
        };
        let bytes = messages.iter().map(|message| message.wire().len()).sum();

        let Some(redriver) = &self.redriver else { return Ok(()) };
        let own_project = self.entry.subscription.name.project();
        if project != own_project {
            redriver.charge_publish(project, bytes).await?;
        }

        match target {
            Target::Topic(name) => redriver.check_storage(name, own_project),
            Target::Subscription(_) if project == own_project => Ok(()),
            Target::Subscription(name) => {
                redriver.check_storage(&self.operations.resources.subscription(name).await?.subscription.topic, own_project)
            }
        }
    }

    fn check(&self, target: &Target) -> Result<(), String> {
        self.errors.get(target).cloned().map_or(Ok(()), Err)
    }

    fn note_error(&mut self, target: Target, error: &ConnectorError) -> String {
        let reason = match &target {
            Target::Subscription(name) => format!("{name}: {error}"),
            Target::Topic(name) => format!("{name}: {}", error.with_details()),
        };
        self.errors.insert(target, reason.clone());
        reason
    }

    async fn transfer(
        &mut self,
        target: &Target,
        tokens: &[LeaseToken],
        messages: Vec<EncodedMessage>,
    ) -> Result<(), ConnectorError> {
        self.charge(target, &messages).await?;

        let operations = &self.operations;
        let encoded: Vec<_>;
        let request = match target {
            Target::Subscription(name) => PublishRequest::accepted(publish::Destination::Subscription(name), &messages),
            // The source topic's transforms and schema were applied when the message was first published.
            Target::Topic(name) if self.to == Destination::SourceTopic => {
                PublishRequest::accepted(publish::Destination::Topic(name), &messages)
            }
            Target::Topic(name) => {
                let encryption = &operations.encryption;
                encoded = messages.iter().map(|message| encryption.readable(message.clone()).wire().clone()).collect();
                PublishRequest::new(name, &encoded).with_duplicates(Duplicates::Never).decrypted_from(&messages)
            }
        };
        operations.publisher.publish(request).await.map_err(|error| match error {
            // The console stores the reasons in the broker.
            ConnectorError::Transform(_) | ConnectorError::SchemaViolation(_)
                if messages.iter().any(EncodedMessage::is_encrypted) =>
            {
                ConnectorError::Text(format!("its transforms or its schema rejected a message; {WITHHELD}"))
            }
            error => error,
        })?;
        if let Some(redriver) = &self.redriver
            && self.reached.insert(target.clone())
        {
            redriver.record_destination(match target {
                Target::Subscription(name) => name.as_str(),
                Target::Topic(name) => name.as_str(),
            });
        }

        operations.broker.acknowledge(&self.entry.queue, tokens, AckOrder::Any, Urgency::Now).await?;
        operations.observer.traffic.add(self.entry.queue.incarnation, Flow::Acknowledged, tokens.len());
        Ok(())
    }
}
