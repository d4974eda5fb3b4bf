//! Seek: moves a subscription to another point of its retained messages.

use std::sync::Arc;

use super::Delivery;
use crate::{
    broker::{EngineError, Filter, SeekTarget},
    connector::{
        Error, SubscriptionEntry, addressed,
        draft::Span,
        resources::{catalog::queue_ref, validate},
    },
    model::{Snapshot, SnapshotName, Subscription, SubscriptionName},
};

/// Where a caller wants to go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SeekTo {
    /// Since the epoch. Messages published before it count as acknowledged, the others do not.
    Time(Span),
    /// Full name of a snapshot.
    Snapshot(String),
}

impl Delivery {
    /// Seeks. Every lease ends, and ids from before settle nothing any more.
    pub async fn seek(&self, name: &SubscriptionName, target: Option<SeekTo>) -> Result<(), Error> {
        let target = target.ok_or(Error::NoSeekTarget)?;
        let (subscription, version) = self.resources.read_subscription(name).await?;
        if subscription.detached {
            return Err(Error::Detached(name.id().to_owned()));
        }
        let target = match target {
            // Publish times are whole milliseconds. Rounding up keeps "before" exact: a message published at this very
            // time counts as not acknowledged, one published a nanosecond earlier as acknowledged.
            SeekTo::Time(time) => SeekTarget::Time(validate::timestamp("time", time)?.ms_rounded_up()),
            SeekTo::Snapshot(name) => {
                let snapshot = self.resources.read_snapshot(&SnapshotName::parse(&name)?).await?.0;
                check_topic(&subscription, &snapshot)?;
                SeekTarget::Snapshot(snapshot.incarnation)
            }
        };
        let filter = self.seek_filter(SubscriptionEntry::new(subscription.clone(), version)?).await?;
        if subscription.dead_letter_policy.is_some() {
            self.flush_dead_letters(name).await?;
        }
        let outcome = self.broker.seek_filtered(&queue_ref(&subscription), target, filter).await;
        self.observer.traffic.mark_changed(subscription.incarnation);
        match (outcome, target) {
            (Ok(()), _) => Ok(()),
            (Err(EngineError::Gone), SeekTarget::Time(_)) => Err(Error::not_found(name)),
            // The queue or the snapshot was deleted after it was read.
            (Err(EngineError::Gone), SeekTarget::Snapshot(_)) => match self.resources.read_subscription(name).await {
                Ok(_) => Err(Error::NotFound("snapshot".into())),
                Err(error) => Err(error),
            },
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Which of the messages that a seek reaches are for the subscription; `None` if all are.
    async fn seek_filter(&self, entry: SubscriptionEntry) -> Result<Option<Filter>, Error> {
        if entry.filter.is_none() && !addressed::is_marked(self.broker.as_ref(), &entry.subscription.topic).await? {
            return Ok(None);
        }
        Ok(Some(Arc::new(move |message| {
            entry.is_recipient(message.wire()) && entry.filter.as_ref().is_none_or(|filter| filter.matches(message))
        })))
    }
}

fn check_topic(subscription: &Subscription, snapshot: &Snapshot) -> Result<(), Error> {
    if subscription.topic == snapshot.topic && subscription.topic_incarnation == snapshot.topic_incarnation {
        return Ok(());
    }
    Err(Error::SnapshotOfOtherTopic { subscription: subscription.topic.to_string(), snapshot: snapshot.topic.to_string() })
}
