//! Seek: moves a subscription to another point of its retained messages.

use std::sync::Arc;

use super::Delivery;
use crate::{
    broker::{Cutoff, EngineError, Filter, SeekTarget},
    connector::{Error, SubscriptionEntry, addressed, draft::Span, resources::validate},
    model::{Snapshot, SnapshotName, Subscription, SubscriptionName},
    rules::controls::Timetable,
};

/// With delayed delivery, a seek to a time that is at most this long ago is a purge. Clients purge by seeking to their own clock's time.
const PURGE_WINDOW_MS: u64 = 60_000;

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
    pub async fn seek(self: &Arc<Self>, name: &SubscriptionName, target: Option<SeekTo>, by: SeekBy) -> Result<u64, Error> {
        let target = target.ok_or(Error::NoSeekTarget)?;
        let arrived_ms = self.broker.now_ms();
        let (stored, version) = self.resources.read_stored(name).await?;
        let entry = Arc::new(SubscriptionEntry::new(stored, version)?);
        let subscription = &entry.subscription;
        if subscription.detached {
            return Err(Error::Detached(name.id().to_owned()));
        }
        let target = match target {
            // Publish times are whole milliseconds. Rounding up keeps "before" exact: a message published at this very
            // time counts as not acknowledged, one published a nanosecond earlier as acknowledged.
            SeekTo::Time(time) => SeekTarget::Time(validate::timestamp("time", time)?.ms_rounded_up()),
            SeekTo::Snapshot(name) => {
                let snapshot = self.resources.read_snapshot(&SnapshotName::parse(&name)?).await?.0;
                check_topic(subscription, &snapshot)?;
                SeekTarget::Snapshot(snapshot.incarnation)
            }
        };
        let filter = self.seek_filter(entry.clone()).await?;
        if subscription.dead_letter_policy.is_some() {
            self.flush_dead_letters(name).await?;
        }
        let outcome = match (target, entry.timetable.clone()) {
            (SeekTarget::Time(time_ms), Some(timetable))
                if by == SeekBy::DeliveryTime && time_ms + PURGE_WINDOW_MS <= arrived_ms =>
            {
                self.broker.replay(&entry.queue, cutoff(time_ms, timetable, filter.clone()), filter).await.map(|()| 0)
            }
            (SeekTarget::Time(_), Some(_)) => self.purge(&entry, target, filter).await,
            _ => self.broker.seek_filtered(&entry.queue, target, filter).await.map(|()| 0),
        };
        self.observer.traffic.mark_changed(subscription.incarnation);
        match (outcome, target) {
            (Ok(purged), _) => Ok(purged),
            (Err(EngineError::Gone), SeekTarget::Time(_)) => Err(Error::not_found(name)),
            // The queue or the snapshot was deleted after it was read.
            (Err(EngineError::Gone), SeekTarget::Snapshot(_)) => match self.resources.read_subscription(name).await {
                Ok(_) => Err(Error::NotFound("snapshot".into())),
                Err(error) => Err(error),
            },
            (Err(error), _) => Err(error.into()),
        }
    }

    /// Returns how many scheduled messages it removed.
    async fn purge(
        self: &Arc<Self>,
        entry: &SubscriptionEntry,
        target: SeekTarget,
        filter: Option<Filter>,
    ) -> Result<u64, EngineError> {
        let before = self.backlog(entry, None).await?.scheduled;
        self.broker.seek_filtered(&entry.queue, target, filter).await?;

        let after = self.backlog(entry, None).await.map_or(0, |backlog| backlog.scheduled);
        Ok(before.saturating_sub(after))
    }

    /// Which of the messages that a seek reaches are for the subscription; `None` if all are.
    async fn seek_filter(&self, entry: Arc<SubscriptionEntry>) -> Result<Option<Filter>, Error> {
        if entry.filter.is_none() && !addressed::is_marked(self.broker.as_ref(), &entry.subscription.topic).await? {
            return Ok(None);
        }
        Ok(Some(Arc::new(move |message| entry.accepts(message))))
    }
}

fn cutoff(time_ms: u64, timetable: Timetable, filter: Option<Filter>) -> Cutoff {
    Cutoff::new(time_ms, timetable.is_ordered, move |message, published_ms, is_unacked| {
        // A message that the subscription never gets holds back no ordering key.
        if filter.as_ref().is_some_and(|filter| !filter(message)) {
            return published_ms;
        }

        timetable.retention_start_ms(message, published_ms, is_unacked)
    })
}

fn check_topic(subscription: &Subscription, snapshot: &Snapshot) -> Result<(), Error> {
    if subscription.topic == snapshot.topic && subscription.topic_incarnation == snapshot.topic_incarnation {
        return Ok(());
    }
    Err(Error::SnapshotOfOtherTopic { subscription: subscription.topic.to_string(), snapshot: snapshot.topic.to_string() })
}
