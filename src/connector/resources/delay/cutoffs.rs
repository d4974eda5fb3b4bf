//! Selects a delayed subscription's stored messages by their due times, to expire or to replay them.

use std::{sync::Arc, time::Instant};

use parking_lot::Mutex;

use super::{Delays, IntentStep};
use crate::{
    broker::{Custody, Cutoff, Effect, Reach},
    connector::{ConnectorError, Stored, SubscriptionEntry, catalog::queue_ref, retry_budget::update_record},
    model::{EncodedMessage, SubscriptionName},
};

/// A scan leaves out the most recent publish times, whose messages may not all have reached the queue.
const SCAN_LAG_MS: u64 = 60_000;
/// How far a node's reading of the broker's clock may lag.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// A message that is not for the subscription counts by its publish time, so it holds back no ordering key.
fn due_ms(entry: &SubscriptionEntry, message: &EncodedMessage, published_ms: u64, is_unacked: bool) -> u64 {
    let timetable = entry.timetable.as_ref().filter(|_| entry.accepts(message, published_ms));
    timetable.map_or(published_ms, |timetable| timetable.retention_start_ms(message, published_ms, is_unacked))
}

impl Stored {
    /// Spares the messages that are due at `time_ms` or later.
    pub(in crate::connector) fn cutoff(&self, time_ms: u64, reach: Reach, now_ms: u64) -> Result<Cutoff, ConnectorError> {
        // Messages fall due and are acknowledged while the engine uses the cutoff.
        let started = Instant::now();
        let horizon_ms = move || now_ms + started.elapsed().as_millis() as u64 + CLOCK_TOLERANCE_MS;

        let entry = SubscriptionEntry::new(self.clone(), 0)?;
        let history = self.replay_history.clone();
        let cutoff = Cutoff::new(time_ms, reach, self.subscription.enable_message_ordering, move |message, position, custody| {
            let own_ms = due_ms(&entry, message, position.0, custody.is_unacked());
            match custody {
                Custody::Waiting | Custody::Unacked => own_ms,
                Custody::Acked | Custody::Logged => {
                    history.acked_due_ms(position, own_ms, custody == Custody::Acked, horizon_ms())
                }
            }
        });

        let history = self.replay_history.clone();
        Ok(cutoff.with_bounds(move |published_ms, is_unacked| history.bounds_of(published_ms, is_unacked, horizon_ms())))
    }

    /// The retention periods that the connector applies, each with its messages.
    pub(in crate::connector) fn periods(&self) -> Vec<(u64, Reach)> {
        let own_ms = self.retention_ms();
        match self.acked_retention_ms() {
            _ if !self.is_delayed() => Vec::new(),
            acked_ms if acked_ms == 0 || acked_ms == own_ms => vec![(own_ms, Reach::Held)],
            acked_ms => vec![(own_ms, Reach::Unacked), (acked_ms, Reach::Acked)],
        }
    }
}

impl Delays {
    /// Removes the messages whose retention has ended, for the periods that `is_in_turn` accepts. It writes no record, so it also
    /// works on a full broker.
    pub(in crate::connector) async fn expire_messages(
        &self,
        name: &SubscriptionName,
        is_in_turn: impl Fn(u64) -> bool,
    ) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (mut stored, version) = self.records.read_stored_subscription(name).await?;
            let topic_retention_ms = self.records.topic_retention_ms(&stored.subscription).await?;
            stored.follow_topic(topic_retention_ms);
            stored.replay_history.topic_retention_ms = topic_retention_ms.unwrap_or(0);
            stored.rebase(self.broker.now_ms());
            self.take_intent_step(&mut stored, IntentStep::Finish).await?;
            let queue = queue_ref(&stored.subscription);

            let mut periods = stored.periods();
            periods.retain(|(period_ms, _)| is_in_turn(*period_ms));
            for (period_ms, reach) in periods {
                let since_ms = (self.broker.cleanup_ms().await? + 1).saturating_sub(period_ms);
                let expired = self.broker.find_expired(&queue, stored.cutoff(since_ms, reach, self.broker.now_ms())?).await?;
                if expired.is_empty() {
                    continue;
                }

                // An update, a seek or the delivery of a message that held back its key can have made others due later.
                let intent = self.effective_intent(&queue, stored.replay_history.intent).await?;
                if intent.is_some() || self.records.read_stored_subscription(name).await?.1 != version {
                    return Ok(None);
                }
                self.broker.discard(&queue, expired).await?;
            }
            Ok(Some(()))
        })
        .await
    }

    /// Reads the messages that were published since the last scan, and records the bounds of their due times. After a
    /// concurrent change of the record, the next scan reads them again.
    pub(in crate::connector) async fn learn_due_times(&self, name: &SubscriptionName) -> Result<(), ConnectorError> {
        let (mut next, version) = self.records.read_stored_subscription(name).await?;
        if next.acked_retention_ms() == 0 {
            return Ok(());
        }

        let now_ms = self.broker.cleanup_ms().await?;
        next.rebase(self.broker.now_ms());
        let published_ms = next.replay_history.bounds.end_ms()..now_ms.saturating_sub(SCAN_LAG_MS);
        let bounds = Arc::new(Mutex::new(next.replay_history.bounds.clone()));

        let entry = SubscriptionEntry::new(next.clone(), version)?;
        let learned = bounds.clone();
        let scan = Cutoff::scan(published_ms, move |message, published_ms| {
            learned.lock().add(published_ms, due_ms(&entry, message, published_ms, false), message.wire().len() as u64);
        });
        self.broker.find_expired(&queue_ref(&next.subscription), scan).await?;

        let mut bounds = bounds.lock().clone();
        if bounds != next.replay_history.bounds {
            // Expired messages stay until the next search, which needs their bounds.
            let longest_ms = next.acked_retention_ms().max(next.retention_ms());
            bounds.forget_due_before(now_ms.saturating_sub(2 * longest_ms));
            next.replay_history.bounds = bounds;
            self.records.write_subscription_with(&next, version, Effect::None).await?;
        }
        Ok(())
    }
}
