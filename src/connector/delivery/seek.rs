//! Seek: moves a subscription to another point of its retained messages.

use std::{sync::Arc, time::Duration};

use tokio::sync::oneshot;

use super::Delivery;
use crate::{
    broker::{Cutoff, EngineError, Filter, Reach, SeekTarget},
    connector::{
        ConnectorError, Stored, SubscriptionEntry, addressed,
        draft::Span,
        publish::{Destination, PublishRequest},
        resources::{delay::IntentStep, snapshots::StoredSnapshot, undo::Action, validate},
    },
    model::{
        EncodedMessage, Snapshot, SnapshotName, Subscription, SubscriptionName,
        limits::{MAX_PUBLISH_BYTES, MAX_PUBLISH_MESSAGES},
        recipients::Sources,
    },
    rules::delay::{Intent, Operation},
    util::{retry::Backoff, task},
};

/// With delayed delivery, a seek to a time that is at most this long ago is a purge. Clients purge by seeking to their own clock's time.
const PURGE_WINDOW_MS: u64 = 60_000;
const RECORD_RETRIES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// A seek of a subscription with delayed delivery that is about to be carried out.
pub(in crate::connector) struct DelayedSeek {
    operation: Operation,
    /// When it began. The backlog may not show a later message yet, so that could not be exempted from a ceiling.
    at_ms: u64,
    /// Whether the record has its intent, as far as this node knows.
    has_intent: bool,
    pub cutoff: Option<Cutoff>,
}

/// The time by which a seek to the past selects the messages of a subscription with delayed delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SeekBy {
    DeliveryTime,
    PublishTime,
}

/// Where a caller wants to go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SeekTo {
    /// Since the epoch. Messages published before it count as acknowledged, the others do not.
    Time(Span),
    /// Full name of a snapshot.
    Snapshot(String),
}

impl Delivery {
    /// Seeks. Every lease ends, and ids from before settle nothing any more. Returns how many scheduled messages were purged.
    pub async fn seek(
        self: &Arc<Self>,
        name: &SubscriptionName,
        target: Option<SeekTo>,
        by: SeekBy,
    ) -> Result<u64, ConnectorError> {
        let purged = self.seek_to(name, target.ok_or(ConnectorError::NoSeekTarget)?, by).await?;
        Box::pin(self.resources.undo.note_seek(name)).await;
        Ok(purged)
    }

    async fn seek_to(self: &Arc<Self>, name: &SubscriptionName, target: SeekTo, by: SeekBy) -> Result<u64, ConnectorError> {
        let arrived_ms = self.node.broker.now_ms();
        let (stored, version) = self.resources.records.read_stored_subscription(name).await?;
        let entry = Arc::new(SubscriptionEntry::new(stored.clone(), version)?);
        let subscription = &entry.subscription;
        if subscription.detached {
            return Err(ConnectorError::Detached(name.id().to_owned()));
        }
        self.resources.uses.record_use(subscription.incarnation);

        let mut sources = None;
        let target = match target {
            // Publish times are whole milliseconds. Rounding up keeps "before" exact: a message published at this very
            // time counts as not acknowledged, one published a nanosecond earlier as acknowledged.
            SeekTo::Time(time) => SeekTarget::Time(validate::timestamp("time", time)?.ms_rounded_up()),
            SeekTo::Snapshot(name) => {
                let StoredSnapshot { snapshot, sources: of_snapshot } =
                    self.resources.snapshots.read_stored(&SnapshotName::parse(&name)?).await?.0;
                check_topic(subscription, &snapshot)?;
                sources = Some(of_snapshot);
                SeekTarget::Snapshot(snapshot.incarnation)
            }
        };

        self.flush_dead_letters(&entry).await?;

        // A queue with too short a period would drop what the seek brings back. A purge must work even if no record can be written.
        let is_purge = matches!(target, SeekTarget::Time(time_ms) if time_ms + PURGE_WINDOW_MS > arrived_ms);
        if !is_purge && entry.timetable.is_none() {
            Box::pin(self.resources.retention.align(name)).await?;
        }
        self.resources.checkpoints.restart_for(subscription.incarnation).await?;

        let has_addressed = addressed::is_marked(self.node.broker.as_ref(), &subscription.topic).await?;
        if let (SeekTarget::Snapshot(snapshot), Some(sources), true) = (target, sources, has_addressed) {
            return self.seek_with_sources(stored, &entry, snapshot, sources).await.map(|()| 0);
        }
        let filter = (has_addressed || entry.filter.is_some()).then(|| seek_filter(entry.clone()));

        // Without delayed delivery, every seek to a time acknowledges the messages that were published before it.
        let operation = operation_of(target, if entry.timetable.is_some() { by } else { SeekBy::PublishTime }, arrived_ms);
        let Operation::Purge { time_ms, .. } = operation else {
            return self.carry_out_seek(&entry, target, filter, operation).await.map(|()| 0);
        };

        let count_scheduled = || async { self.backlog(&entry, None).await.map_or(0, |backlog| backlog.scheduled) };
        let before = if entry.timetable.is_some() { count_scheduled().await } else { 0 };

        let purge = async { self.carry_out_seek(&entry, target, filter, operation).await.map(|()| true) };
        self.resources.undo.undoably(Action::Purge { time_ms }, name.as_str(), purge).await?;

        let after = if before > 0 { count_scheduled().await } else { 0 };
        Ok(before.saturating_sub(after))
    }

    /// Seeks to a snapshot that may hold messages which were published to its sources alone.
    async fn seek_with_sources(
        self: &Arc<Self>,
        stored: Stored,
        entry: &Arc<SubscriptionEntry>,
        snapshot: u64,
        sources: Sources,
    ) -> Result<(), ConnectorError> {
        let name = &entry.subscription.name;
        let target = SeekTarget::Snapshot(snapshot);
        if sources.is_empty() {
            tracing::warn!(
                subscription = %name,
                "an older release created the snapshot, so the seek leaves out messages that were restored for another subscription"
            );
            return self.carry_out_seek(entry, target, Some(seek_filter(entry.clone())), Operation::Other).await;
        }

        let sources = self.resources.source_moves.inherit(&entry.subscription, sources).await?;
        let afterwards = SubscriptionEntry::new(Stored { sources: sources.clone(), ..stored }, 0)?;
        let is_wanted = |message: &EncodedMessage, published_ms: u64| afterwards.accepts(message, published_ms);
        let mut omitted = Vec::new();
        if !sources.is_empty() {
            omitted = self.node.broker.omitted_by_seek(&entry.queue, snapshot, &is_wanted, MAX_PUBLISH_BYTES).await?;
        }

        // Copies follow the rest of the backlog. A client repeats a seek that takes too long, and each attempt would add its own.
        let breaks_order = entry.subscription.enable_message_ordering && !omitted.is_empty();
        if breaks_order || omitted.iter().map(|message| message.wire().len()).sum::<usize>() > MAX_PUBLISH_BYTES {
            return Err(ConnectorError::SnapshotNeedsNewSubscription(name.to_string()));
        }

        let moved = self.resources.source_moves.begin(name, sources).await?;
        self.carry_out_seek(entry, target, Some(seek_filter(Arc::new(afterwards))), Operation::Other).await?;
        for messages in omitted.chunks(MAX_PUBLISH_MESSAGES) {
            // A scan removes the former address.
            let copies: Result<Vec<_>, _> =
                messages.iter().map(|message| EncodedMessage::scan_system(message.wire().clone())).collect();
            self.publisher.publish(PublishRequest::accepted(Destination::Subscription(name), &copies?)).await?;
        }

        if let Err(error) = self.resources.source_moves.finish(name, moved).await {
            tracing::debug!(subscription = %name, %error, "cannot remove the sources of an earlier snapshot");
        }
        Ok(())
    }

    async fn carry_out_seek(
        self: &Arc<Self>,
        entry: &Arc<SubscriptionEntry>,
        target: SeekTarget,
        filter: Option<Filter>,
        operation: Operation,
    ) -> Result<(), ConnectorError> {
        if entry.timetable.is_some() {
            return self.seek_delayed(entry, target, filter, operation).await;
        }

        let outcome = self.node.broker.seek(&entry.queue, target, filter).await;
        self.conclude_seek(entry, target, outcome).await
    }

    async fn conclude_seek(
        &self,
        entry: &SubscriptionEntry,
        target: SeekTarget,
        outcome: Result<(), EngineError>,
    ) -> Result<(), ConnectorError> {
        let name = &entry.subscription.name;
        self.observer.traffic.mark_changed(entry.subscription.incarnation);
        match (outcome, target) {
            (Ok(()), _) => Ok(()),
            (Err(EngineError::Gone), SeekTarget::Time(_)) => Err(ConnectorError::not_found(name)),
            // The queue or the snapshot was deleted after it was read.
            (Err(EngineError::Gone), SeekTarget::Snapshot(_)) => match self.resources.records.read_subscription(name).await {
                Ok(_) => Err(ConnectorError::NotFound("snapshot".into())),
                Err(error) => Err(error),
            },
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Stores the seek's intent. Only a replay needs the record, and any other seek must work without memory to spare.
    pub(in crate::connector) async fn begin_seek(
        &self,
        name: &SubscriptionName,
        operation: Operation,
    ) -> Result<DelayedSeek, ConnectorError> {
        let begun = Box::pin(self.resources.retention.align_with(name, IntentStep::Begin(operation))).await;
        let now_ms = self.node.broker.now_ms();
        let intent = begun.as_ref().ok().and_then(|stored| stored.replay_history.intent);
        let mut seek = DelayedSeek {
            operation,
            at_ms: intent.map_or(now_ms, |intent| intent.at_ms),
            has_intent: intent.is_some(),
            cutoff: None,
        };

        if let Operation::Replay { time_ms, logged_before_ms } = &mut seek.operation {
            let stored = begun?;
            *logged_before_ms = stored.replay_history.logged_before_ms(*time_ms);
            seek.cutoff = Some(stored.cutoff(*time_ms, Reach::Replay { logged_before_ms: *logged_before_ms }, now_ms)?);
        }
        Ok(seek)
    }

    /// The seek ends with its request, so that it cannot override a later one. It is recorded even if the caller has left.
    async fn seek_delayed(
        self: &Arc<Self>,
        entry: &Arc<SubscriptionEntry>,
        target: SeekTarget,
        filter: Option<Filter>,
        operation: Operation,
    ) -> Result<(), ConnectorError> {
        let name = &entry.subscription.name;
        let mut seek = self.begin_seek(name, operation).await?;
        let cutoff = seek.cutoff.take();

        let (report, reported) = oneshot::channel();
        let recording = self.tasks.spawn(task::boxed(self.clone().record_when_ended(name.clone(), seek, reported)));
        let outcome = match cutoff {
            Some(cutoff) => self.node.broker.replay(&entry.queue, cutoff, filter).await,
            None => self.node.broker.seek(&entry.queue, target, filter).await,
        };
        let _ = report.send(outcome.is_ok());
        self.conclude_seek(entry, target, outcome).await?;

        recording.await.map_err(|error| ConnectorError::Internal(format!("cannot record the seek of {name}: {error}")))
    }

    async fn record_when_ended(
        self: Arc<Self>,
        name: SubscriptionName,
        seek: DelayedSeek,
        has_succeeded: oneshot::Receiver<bool>,
    ) {
        let has_succeeded = has_succeeded.await == Ok(true);
        let DelayedSeek { operation, at_ms, has_intent, .. } = seek;

        let step = match (has_succeeded, has_intent) {
            (true, _) => IntentStep::Record(Intent { operation, at_ms, barrier: None }),
            (false, true) => IntentStep::Finish,
            (false, false) => IntentStep::Record(Intent::new(operation, at_ms, None)),
        };

        // A seek is how operators free space and memory, so it must not fail for lack of them.
        if let Err(error) = self.record_seek(&name, step).await {
            tracing::warn!(subscription = %name, %error, "cannot record a seek yet; will retry");
            self.tasks.spawn(task::boxed(self.clone().retry_recording(name, step, at_ms)));
        }
    }

    async fn retry_recording(self: Arc<Self>, name: SubscriptionName, step: IntentStep, sought_ms: u64) {
        let mut backoff = RECORD_RETRIES;
        while backoff.wait_unless(&self.draining).await {
            let found = self.resources.records.read_stored_subscription(&name).await;
            if found.is_ok_and(|(stored, _)| stored.replay_history.has_purge_after(sought_ms)) {
                return;
            }

            if !matches!(
                self.record_seek(&name, step).await,
                Err(ConnectorError::Full(_) | ConnectorError::Unavailable(_) | ConnectorError::Contended)
            ) {
                return;
            }
        }
    }

    async fn record_seek(&self, name: &SubscriptionName, step: IntentStep) -> Result<(), ConnectorError> {
        match self.resources.retention.align_with(name, step).await {
            Err(ConnectorError::NotFound(_)) => Ok(()),
            recorded => recorded.map(drop),
        }
    }
}

/// Selects the messages that a seek reaches and that are for the subscription. An engine passes no publish time, so delivery drops
/// what was restored for a source too late.
fn seek_filter(entry: Arc<SubscriptionEntry>) -> Filter {
    Arc::new(move |message| entry.accepts(message, 0))
}

/// What a seek does on a subscription with delayed delivery.
pub(in crate::connector) fn operation_of(target: SeekTarget, by: SeekBy, arrived_ms: u64) -> Operation {
    match target {
        // The same request a minute later is a replay, and must not reach back to before this purge.
        SeekTarget::Time(time_ms) if time_ms + PURGE_WINDOW_MS > arrived_ms => {
            Operation::Purge { time_ms, latest_ms: time_ms.saturating_sub(1) }
        }
        SeekTarget::Time(time_ms) if by == SeekBy::DeliveryTime => Operation::Replay { time_ms, logged_before_ms: 0 },
        SeekTarget::Time(time_ms) => Operation::Purge { time_ms, latest_ms: u64::MAX },
        SeekTarget::Snapshot(_) => Operation::Other,
    }
}

fn check_topic(subscription: &Subscription, snapshot: &Snapshot) -> Result<(), ConnectorError> {
    if subscription.topic == snapshot.topic && subscription.topic_incarnation == snapshot.topic_incarnation {
        return Ok(());
    }
    Err(ConnectorError::SnapshotOfOtherTopic {
        subscription: subscription.topic.to_string(),
        snapshot: snapshot.topic.to_string(),
    })
}
