//! Records which messages were acknowledged before they were due.
//!
//! A seek or a new delay label can leave a message acknowledged although its delivery time is still to come. Engines do not store
//! the time of an ack, so the subscription's record gives all earlier messages a latest due time, their *ceiling*. The messages
//! that are still in the backlog and due later are *exempt* from that ceiling.
//!
//! The node can fail between the seek and the write of the record. It therefore stores an [`Intent`] before the seek. Any node
//! can then see whether the seek took effect, read the backlog, and finish the record.

use super::{Delays, census::read_backlog};
use crate::{
    broker::{Listing, QueueRef},
    connector::{ConnectorError, Stored, SubscriptionEntry, catalog::queue_ref},
    rules::delay::{Exemptions, Intent, Operation},
};

/// Limits how long a request waits for the backlog to be read. The messages that remain unread are all exempt.
const MAX_READ_BYTES: usize = 16 << 20;

/// A seek that has not taken effect after this long has failed, and its intent is dropped. Until then, deliveries check the
/// intent.
const INTENT_LIFE_MS: u64 = 15 * 60_000;

/// What an update of a delayed subscription's record does with intents.
#[derive(Clone, Copy)]
pub(in crate::connector) enum IntentStep {
    /// Records the result of the stored intent, if its operation may have taken effect.
    Finish,
    /// Does the same, and then stores the intent of a seek that is about to begin.
    Begin(Operation),
    /// Records the result of this intent, whether or not the intent was stored.
    Record(Intent),
}

impl Delays {
    /// Applies the step to a copy of the record, which the caller must write.
    pub(super) async fn take_intent_step(&self, next: &mut Stored, step: IntentStep) -> Result<(), ConnectorError> {
        if next.acked_retention_ms() == 0 {
            return Ok(());
        }

        let queue = queue_ref(&next.subscription);
        let effective = match step {
            IntentStep::Finish | IntentStep::Begin(_) => self.effective_intent(&queue, next.replay_history.intent).await?,
            IntentStep::Record(intent) => Some(intent),
        };
        if let Some(intent) = effective {
            Box::pin(self.record_intent(next, intent)).await?;
        }
        next.replay_history.intent.take_if(|intent| intent.at_ms + INTENT_LIFE_MS < self.broker.now_ms());

        if let IntentStep::Begin(operation) = step {
            let barrier = self.seek_barrier(&queue).await?;
            next.replay_history.intent = Some(Intent::new(operation, self.broker.now_ms(), barrier));
        }
        Ok(())
    }

    /// Returns the intent, unless its seek has not taken effect. A seek changes the queue's barrier, so an unchanged one shows
    /// that.
    pub(in crate::connector::resources) async fn effective_intent(
        &self,
        queue: &QueueRef,
        intent: Option<Intent>,
    ) -> Result<Option<Intent>, ConnectorError> {
        match intent {
            Some(intent) if intent.barrier.is_some() && intent.barrier == self.seek_barrier(queue).await? => Ok(None),
            intent => Ok(intent),
        }
    }

    async fn seek_barrier(&self, queue: &QueueRef) -> Result<Option<u64>, ConnectorError> {
        Ok(self.broker.schedule_stats(queue, Listing::Nothing).await?.seek_barrier)
    }

    /// Sets the intent's ceilings, and reads the backlog to exempt the messages that are due later.
    async fn record_intent(&self, next: &mut Stored, intent: Intent) -> Result<(), ConnectorError> {
        let entry = SubscriptionEntry::new(next.clone(), 0)?;
        let Some(timetable) = &entry.timetable else { return Ok(()) };
        let history = &mut next.replay_history;
        let logged_before_ms = history.set_ceilings(intent);

        let now_ms = self.broker.now_ms();
        let memory = self.pools.deliveries.account(entry.subscription.name.as_str());
        let mut oldest_ms = u64::MAX;
        let mut exemptions = Exemptions::default();
        let mut read_bytes = 0;
        let read = read_backlog(self.broker.as_ref(), &memory, &entry.queue, |message| {
            let timing = timetable.timing_of_stored(message, now_ms);
            oldest_ms = oldest_ms.min(timing.published_ms);

            let id = timing.id.unwrap_or(0);
            let position = (timing.published_ms, id);
            if timing.due_ms > history.purged_ms(position) && entry.accepts_stored(message) {
                exemptions.add(position..(timing.published_ms, id + 1));
            }

            read_bytes += message.len();
            let unread = position..history.purged_before();
            if read_bytes > MAX_READ_BYTES && !unread.is_empty() {
                exemptions.add(unread);
                return false;
            }
            !unread.is_empty()
        });
        read.await?;

        history.exempt(exemptions);
        history.forget_bounds_if_restored(oldest_ms, logged_before_ms);
        Ok(())
    }
}
