//! Moves messages that their subscription would not deliver now, because they wait for their time or it is paused.
//!
//! They can be older than the mirror. The node that has them therefore appends them to a staging
//! subscription on a topic of its own, from which they are copied like any backlog.

use std::time::{Duration, SystemTime};

use super::{Cutover, end::End};
use crate::{
    api::proto::pubsub::Subscription,
    model::migration::{Audit, staging_name},
    tools::mirror::{
        error::{Error, Result},
        resource::{Purpose, from_millis, millis},
        route::Backlog,
    },
};

impl End {
    /// Whether its backlog has to be read through a staging subscription.
    pub(super) fn holds_back(&self) -> bool {
        self.controls.delay.is_some() || self.controls.is_paused
    }

    fn delay_attribute(&self) -> Option<&str> {
        self.controls.delay.as_ref().map(|delay| delay.attribute.as_str())
    }

    /// How many messages wait for their time.
    pub(super) async fn scheduled(&self) -> Result<u64> {
        if self.controls.delay.is_none() {
            return Ok(0);
        }
        Ok(self.side.schedule_of(&self.topic, &self.name).await?.map_or(0, |schedule| schedule.scheduled))
    }

    /// Whether the scheduled messages can be copied after a wait for the others. On an ordered subscription, the mirror's later
    /// messages would overtake them.
    pub(super) fn can_pass_scheduled_to(&self, next: &Self) -> bool {
        self.controls.delay.is_some()
            && self.delay_attribute() == next.delay_attribute()
            && !self.is_ordered()
            && !next.is_ordered()
    }

    /// Fails if `next` would deliver this side's scheduled messages early.
    pub(super) async fn check_times_are_kept(&self, next: &Self) -> Result<()> {
        let Some(attribute) = self.delay_attribute().filter(|own| next.delay_attribute() != Some(own)) else { return Ok(()) };
        let count = self.scheduled().await?;
        if count == 0 {
            return Ok(());
        }
        Err(Error::EarlyDelivery { subscription: self.locate(), count, next: next.side.role, attribute: attribute.to_owned() })
    }

    /// Fails if a wait for the subscribers of this side could not end.
    pub(super) async fn check_can_drain(&self, next: &Self) -> Result<()> {
        if self.controls.is_paused {
            return Err(Error::SubscriptionPaused(self.locate()));
        }

        self.check_times_are_kept(next).await?;
        if !self.can_pass_scheduled_to(next) && self.scheduled().await? > 0 {
            return Err(Error::OrderedAndScheduled(self.locate()));
        }
        Ok(())
    }

    /// Waits until every message that was due at `time` is acknowledged.
    pub(super) async fn wait_past_due(&self, time: SystemTime, timeout: Duration) -> Result<()> {
        let watermark = || async {
            let schedule = self.side.schedule_of(&self.topic, &self.name).await?;
            Ok(schedule.map(|schedule| from_millis(schedule.oldest_due_ms.unwrap_or(millis(time) + 1))))
        };
        self.side.wait_for_watermark(&self.name, time, timeout, watermark).await
    }

    pub(super) async fn delete_staging(&self) -> Result<()> {
        self.side.delete_measured_subscription(&staging_name(&self.name, "subscriptions")).await?;
        self.side.delete_topic(&staging_name(&self.name, "topics")).await
    }
}

impl Cutover<'_> {
    /// Copies the unacknowledged messages that `from` received up to `until`. They stay there too.
    pub(super) async fn copy_staged(&self, from: &End, to: &End, until: SystemTime) -> Result<()> {
        let copied = self.stage_and_copy(from, to, until).await;
        let deleted = from.delete_staging().await;
        copied.and(deleted)
    }

    async fn stage_and_copy(&self, from: &End, to: &End, until: SystemTime) -> Result<()> {
        let topic = staging_name(&from.name, "topics");
        let reader = staging_name(&from.name, "subscriptions");
        let settings = Subscription {
            name: reader.clone(),
            topic: topic.clone(),
            enable_message_ordering: from.is_ordered(),
            ..Subscription::default()
        };
        from.side.create_topic(Purpose::Staging, &topic).await?;
        from.side.replace_subscription(Purpose::Staging, settings).await?;

        let staged = from.audit(Audit { until_ms: millis(until) + 1, stage: true, ..Audit::default() }).await?;
        if staged.is_none() {
            return Err(Error::UnreadableBacklog(from.locate()));
        }

        let backlog = Backlog { subscription: to.name.clone(), until_ms: u64::MAX, consumes: false };
        self.copy(from, to, &reader, backlog, from.side.barrier(&topic).await?).await
    }
}
