//! Writes the record for an undo before its change.

use std::{convert::Infallible, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    Action, PREFIX, RecordedChange, Stage, Undo, UndoRecord,
    cleanup::{ABANDONED_AFTER, HEADROOM_DIVISOR},
    has_message_before,
    tombstones::{MissingTombstones, Removal},
};
use crate::{
    audit,
    broker::{
        Effect, EngineError, Expect, FAILOVER_TIME, Kind, Placement, QueueRef,
        engine::{bulk::Load, pages::Pages},
    },
    connector::{
        ConnectorError,
        resources::{
            archived::Archived,
            catalog::{queue_ref, topic_ref},
            placement::placement_of,
            topics::new_incarnation,
        },
        retry_budget::RetryBudget,
    },
    model::{Snapshot, SnapshotName, Subscription, resource::Labels},
};

const SHARD_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Undo {
    /// Runs a change that returns whether it took effect, and keeps what it removes from the resource `name`. A change without an
    /// [actor](audit::acting) is the node's own housekeeping, and is not kept.
    pub(in crate::connector) async fn undoably(
        &self,
        action: Action,
        name: &str,
        work: impl Future<Output = Result<bool, ConnectorError>>,
    ) -> Result<bool, ConnectorError> {
        let Some(actor) = audit::current_actor().filter(|_| self.window_ms() > 0) else { return work.await };
        let Some(record) = Box::pin(self.keep(action, name, actor)).await?.map(Box::new) else { return work.await };

        // If the change fails, the record stays pending, for the next attempt or the cleanup.
        let has_happened = tokio::select! {
            has_happened = work => has_happened?,
            never = Box::pin(self.renew_while_running(&record.change)) => match never {},
        };
        if has_happened && let Err(error) = Box::pin(self.finish_keeping(*record)).await {
            tracing::warn!(resource = name, %error, "cannot complete the record for an undo yet");
        }
        Ok(has_happened)
    }

    /// The cleanup removes a pending record that has kept its version for [`ABANDONED_AFTER`].
    async fn renew_while_running(&self, change: &RecordedChange) -> Infallible {
        loop {
            sleep(ABANDONED_AFTER / 6).await;

            if let Ok(Some(stored)) = self.read_record(change).await
                && stored.change.is_pending()
                && let Err(error) = self.renew_pending(stored).await
            {
                tracing::debug!(resource = change.resource_name, %error, "cannot renew the record for an undo");
            }
        }
    }

    async fn finish_keeping(&self, record: UndoRecord) -> Result<(), ConnectorError> {
        let mut retries = RetryBudget::default();
        while let Some(stored) = self.read_record(&record.change).await? {
            if !stored.change.is_pending() || self.confirm_change(stored).await? {
                return Ok(());
            }
            retries.spend().await?;
        }

        if record.change.is_pending() {
            self.record_loss(&record.change, "it was discarded before the change had ended");
        }

        // A purge that removed nothing is not worth the earlier changes.
        let supersedes_earlier = !record.change.removed_nothing;
        let mut missing = MissingTombstones::default();
        self.write_tombstone(record, &mut missing).await?;
        if supersedes_earlier { self.remove_earlier_changes(missing, Removal::All).await } else { Ok(()) }
    }

    /// Returns `None` if the change needs no record, or the broker is full. A record that is not pending has not been written.
    async fn keep(&self, action: Action, name: &str, actor: String) -> Result<Option<UndoRecord>, ConnectorError> {
        let Some(described) = self.describe_change(action, name, actor).await? else { return Ok(None) };

        let mut retries = RetryBudget::default();
        loop {
            let mut record = described.clone();
            let (expect, effect) = match self.find_earlier_attempt(&mut record.change).await? {
                Some(version) => (Expect::Version(version), Effect::None),
                None => match self.plan_snapshot(&mut record).await? {
                    Some(effect) => (Expect::Absent, effect),
                    None => return self.describe_empty_purge(record).await,
                },
            };

            match self.broker.change(record.to_write(expect, effect)?).await {
                Ok(_) => return Ok(Some(record)),
                Err(EngineError::Conflict(_)) => retries.spend().await?,
                // Deleting is how operators free space and remove what is damaged.
                Err(EngineError::Full(_)) => {
                    self.record_loss(&record.change, "nothing was kept, because the broker is full");
                    self.remove_earlier_changes(MissingTombstones::of(&record.change), Removal::All).await?;
                    return Ok(None);
                }
                Err(EngineError::Gone | EngineError::Corrupt(_)) => {
                    self.record_loss(&record.change, "nothing was kept, because the broker has lost the backlog");
                    record.change.stage = Stage::Discarded;
                    return Ok(Some(record));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn describe_change(&self, action: Action, name: &str, actor: String) -> Result<Option<UndoRecord>, ConnectorError> {
        let Some(found) = self.broker.get(action.kind(), name).await? else { return Ok(None) };
        let Some(resource) = Archived::decode(action.kind(), &found)? else { return Ok(None) };

        let (project, topic, topic_incarnation) = match &resource {
            Archived::Topic(stored) => (stored.topic.name.project(), &stored.topic.name, stored.topic.incarnation),
            // Only whoever may undo the detach can attach a detached subscription again.
            Archived::Subscription(stored) if !stored.subscription.detached => {
                (stored.subscription.name.project(), &stored.subscription.topic, stored.subscription.topic_incarnation)
            }
            _ => return Ok(None),
        };

        let id = new_incarnation();
        let at_ms = self.broker.now_ms();
        let change = RecordedChange {
            snapshot: Snapshot {
                name: SnapshotName::new(project, &format!("undo-{id:016x}"))?,
                incarnation: id,
                topic: topic.clone(),
                topic_incarnation,
                expire_time_ms: at_ms + self.window_ms(),
                labels: Labels::new(),
            },
            action,
            resource_name: name.to_owned(),
            resource_incarnation: resource.incarnation(),
            actor,
            at_ms,
            stage: Stage::Pending,
            backlog: None,
            remainder: None,
            removed_nothing: false,
            may_be_back: false,
            record_name: String::new(),
            version: 0,
        };

        let policy = self.policies.get_if_set(name).await?;
        Ok(Some(UndoRecord { change, resource, policy, unpurged_ids: Vec::new(), schema: None }))
    }

    /// Names the record. All attempts at one change get the same name, so a retry takes over the earlier snapshot instead of copying
    /// the backlog again. Returns the version of that attempt's record.
    ///
    /// If that attempt kept no messages, neither does the retry: some may be gone by now, and an undo of the rest would look complete.
    async fn find_earlier_attempt(&self, change: &mut RecordedChange) -> Result<Option<u64>, ConnectorError> {
        let time_ms = if let Action::Purge { time_ms } = change.action { time_ms } else { 0 };
        let prefix = format!("{PREFIX}{:016x}/{}-{time_ms}/", change.resource_incarnation, change.action.verb());

        let mut last = None;
        let mut pages = Pages::new(self.broker.as_ref(), Kind::Snapshot, &prefix);
        while let Some(found) = pages.next_record().await? {
            last = Some(found);
        }

        let Some(earlier) = last.as_ref().map(RecordedChange::decode).transpose()?.filter(RecordedChange::is_pending) else {
            let number = last.and_then(|last| last.name[prefix.len()..].parse::<u64>().ok()).map_or(0, |number| number + 1);
            change.record_name = format!("{prefix}{number:010}");
            return Ok(None);
        };

        change.snapshot = Snapshot { expire_time_ms: change.snapshot.expire_time_ms, ..earlier.snapshot };
        change.backlog = earlier.backlog;
        change.record_name = earlier.record_name;
        Ok(Some(earlier.version))
    }

    /// Returns the effect that keeps the messages, if they can be kept. `None` if a purge has nothing to remove.
    async fn plan_snapshot(&self, record: &mut UndoRecord) -> Result<Option<Effect>, EngineError> {
        let UndoRecord { change, resource: Archived::Subscription(stored), .. } = record else { return Ok(Some(Effect::None)) };
        let queue = queue_ref(&stored.subscription);

        // A change that needs the queue's shard fails here instead, so that its retry keeps the messages.
        let is_lost = !matches!(change.action, Action::Purge { .. }) && self.stays_lost(&queue).await;
        let stats = match if is_lost { Err(EngineError::Gone) } else { self.broker.stats(&queue).await } {
            Err(EngineError::Gone | EngineError::Corrupt(_)) => {
                self.record_loss(change, "its messages were not kept, because they cannot be read");
                return Ok(Some(Effect::None));
            }
            stats => stats?,
        };
        if matches!(change.action, Action::Purge { time_ms } if !has_message_before(&stats, time_ms)) {
            return Ok(None);
        }

        if !self.snapshot_fits(&stored.subscription, stats.backlog_bytes).await? {
            self.record_loss(change, "its messages were not kept, because the broker lacks the space");
            return Ok(Some(Effect::None));
        }
        change.backlog = Some((stats.undelivered_messages, stats.backlog_bytes));
        Ok(Some(Effect::TakeSnapshot { snapshot: change.id(), queue }))
    }

    /// Waits for a failover, after which the messages can be kept. The time counts from the start of the outage, or a client with
    /// a shorter deadline could never remove the subscription.
    async fn stays_lost(&self, queue: &QueueRef) -> bool {
        let Some(redis) = self.broker.redis_extras() else { return false };

        let started = Instant::now();
        while let Some(outage) = redis.queue_outage(queue).await {
            if outage.max(started.elapsed()) >= FAILOVER_TIME {
                return true;
            }
            sleep(SHARD_POLL_INTERVAL).await;
        }
        false
    }

    /// Whether the broker can keep a backlog of this size, with the free space below which the cleanup would evict it.
    pub(in crate::connector) async fn has_space_to_keep(
        &self,
        subscription: &Subscription,
        bytes: u64,
    ) -> Result<bool, EngineError> {
        let bulk = self.broker.bulk();
        let headroom = bytes / HEADROOM_DIVISOR;
        let load = Load { bytes: headroom, delivered_bytes: headroom, ..Load::default() };

        match bulk.check_space(&[(topic_ref(&subscription.topic, subscription.topic_incarnation), load)]).await {
            Ok(()) => self.snapshot_fits(subscription, bytes).await,
            Err(EngineError::Full(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// On Redis, a snapshot copies the messages that its subscription does not share. That must not fill the broker.
    async fn snapshot_fits(&self, subscription: &Subscription, bytes: u64) -> Result<bool, EngineError> {
        let bulk = self.broker.bulk();
        let topic = self.catalog.topic(&subscription.topic).await.ok().flatten();
        let is_spread = topic.is_some_and(|entry| placement_of(&entry.topic) == Placement::Spread);

        let partial_bytes = if is_spread || !subscription.filter.is_empty() { bytes } else { 0 };
        let load = Load { delivered_bytes: bytes, partial_bytes, ..Load::default() };
        match bulk.check_space(&[(topic_ref(&subscription.topic, subscription.topic_incarnation), load)]).await {
            Err(EngineError::Full(_)) => Ok(false),
            checked => checked.map(|()| true),
        }
    }
}
