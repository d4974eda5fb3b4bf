//! The record and the retention of a subscription with delayed delivery.
//!
//! An engine knows only publish times. It is therefore told to keep such a subscription's messages, and the connector has them
//! removed by their delivery times.

use super::{Stored, config, update, was_written};
use crate::{
    broker::{Cutoff, Effect, Listing},
    connector::{
        Error, SubscriptionEntry,
        cluster::older::{Feature, missing_features},
        resources::Resources,
        retry_budget::RetryBudget,
    },
    model::SubscriptionName,
    rules::controls::{Controls, Hold, MAX_DELAY_MS},
};

/// Longer than any message can wait and then be retained.
pub(super) const ENGINE_RETENTION_MS: u64 = 2 * MAX_DELAY_MS;

impl Resources {
    /// Writes an update, which releases the scheduled messages if it removes or changes their label. Returns false when another
    /// change came first.
    pub(super) async fn write_update(&self, before: &Stored, next: &mut Stored, version: u64) -> Result<bool, Error> {
        if next.subscription.message_retention_ms < before.subscription.message_retention_ms {
            next.guard_retention();
        }

        let delay = Controls::of(&next.subscription.labels).delay;
        let ended = Controls::of(&before.subscription.labels).delay.filter(|former| Some(former) != delay.as_ref());
        let Some(ended) = ended.filter(|_| !next.subscription.detached) else { return self.write(next, version).await };

        next.delay_history.release(ended, self.broker.now_ms());
        was_written(self.catalog.change_and_wake(update(next, version, Effect::OpenQueue(config(next)))?).await)
    }

    /// Records for how long some messages have held back their ordering keys.
    pub(in crate::connector) async fn record_holds(
        &self,
        name: &SubscriptionName,
        holds: &[Hold],
        now_ms: u64,
    ) -> Result<(), Error> {
        self.amend(name, |next| next.delay_history.holds.add(holds, now_ms, next.subscription.message_retention_ms)).await
    }

    /// Call this when a message waits for most of the retention period. After a failure, the next call or the janitor tries again.
    pub(in crate::connector) async fn guard_retention_once(&self, entry: &SubscriptionEntry) {
        let name = &entry.subscription.name;
        if let Err(error) = entry.retention_guarded.get_or_try_init(|| self.amend(name, Stored::guard_retention)).await {
            tracing::debug!(subscription = %name, %error, "cannot guard the retention period against release 0.4.0");
        }
    }

    /// Changes a record in a way that does not concern the engine. `change` returns whether there is anything to write.
    async fn amend(&self, name: &SubscriptionName, change: impl Fn(&mut Stored) -> bool) -> Result<(), Error> {
        let mut retries = RetryBudget::default();
        loop {
            let (mut next, version) = self.read_stored(name).await?;
            if !change(&mut next) || self.write_with(&next, version, Effect::None).await? {
                return Ok(());
            }
            retries.spend().await?;
        }
    }

    /// Hands retention back to the engine once the released messages have expired, and takes it over from a queue that release 0.4.0
    /// has configured. A concurrent change leaves that to the next call.
    pub(in crate::connector) async fn align_retention(&self, stored: &Stored, version: u64) -> Result<(), Error> {
        let now_ms = self.broker.now_ms();
        let mut next = stored.clone();
        next.delay_history.date_releases(now_ms);
        next.delay_history.expire(&stored.subscription, self.broker.cleanup_ms().await?);

        let wanted = config(&next);
        let found = self.broker.schedule_stats(&wanted.queue, Listing::Nothing).await?;
        let age_ms = found.stats.oldest_unacked_ms.map(|oldest_ms| now_ms.saturating_sub(oldest_ms));
        let has_guard_changed = next.review_guard(age_ms);
        let is_misaligned = found.retention_ms.is_some_and(|ms| ms != wanted.retention_ms);

        // Release 0.4.0, which lacks that feature, records no holds.
        if next.subscription.enable_message_ordering
            && next.retention_guard.is_some()
            && next.timetable().is_some()
            && (is_misaligned || missing_features(self.broker.as_ref()).await?.contains(&Feature::RateUnits))
        {
            next.delay_history.holds.add_unknown(now_ms, next.subscription.message_retention_ms);
        }

        if is_misaligned || next.delay_history != stored.delay_history {
            self.write(&next, version).await?;
        } else if has_guard_changed {
            // Configuring the queue would count as use, and put off the subscription's expiration.
            self.write_with(&next, version, Effect::None).await?;
        }
        Ok(())
    }

    /// Does that once for each version of the record. After a failure, the next call tries again.
    pub(in crate::connector) async fn align_retention_once(&self, entry: &SubscriptionEntry) {
        let align = || async {
            let (stored, version) = self.read_stored(&entry.subscription.name).await?;
            self.align_retention(&stored, version).await
        };
        if let Err(error) = entry.retention_aligned.get_or_try_init(align).await {
            tracing::debug!(subscription = %entry.subscription.name, %error, "cannot check the queue's retention");
        }
    }

    /// Removes the messages whose retention has ended, acknowledged or not.
    pub(in crate::connector) async fn expire_messages(&self, name: &SubscriptionName) -> Result<(), Error> {
        let now_ms = self.broker.cleanup_ms().await?;
        let (stored, version) = self.read_stored(name).await?;
        let Some(timetable) = stored.timetable() else { return Ok(()) };

        let entry = SubscriptionEntry::new(stored.clone(), version)?;
        let since_ms = timetable.retained_since_ms(now_ms);
        let cutoff = Cutoff::new(since_ms, timetable.is_ordered, move |message, published_ms, is_unacked| {
            if entry.accepts(message) { timetable.retention_start_ms(message, published_ms, is_unacked) } else { published_ms }
        });
        let queue = config(&stored).queue;
        let expired = self.broker.find_expired(&queue, cutoff).await?;

        // A message that held back its key may have been acknowledged before the search reached it. The record then shows that.
        if !expired.is_empty() && self.read_stored(name).await?.0.timetable() == stored.timetable() {
            self.broker.discard(&queue, expired).await?;
        }
        Ok(())
    }
}
