//! Applies a subscription's filter and transforms to leased messages.

use std::collections::HashSet;

use bytes::Bytes;

use super::{
    Delivery,
    batch::{LeaseBatch, Verdict},
};
use crate::{
    broker::{Backoff, EngineError, Leased},
    connector::{SubscriptionEntry, transforms::Transformed},
    model::{EncodedMessage, meter::add},
};

/// Without a retry policy, the backoff after a failed transform doubles between these bounds, so that a faulty function does not
/// keep the node busy.
pub(in crate::connector) const MIN_BACKOFF_MS: u64 = 100;
const MAX_BACKOFF_MS: u64 = 10_000;

impl Delivery {
    /// Acknowledges messages that the filter excludes or that are for other subscriptions, and transforms the rest.
    pub(super) async fn screen(&self, entry: &SubscriptionEntry, batch: &mut LeaseBatch) {
        let count = batch.messages.len();
        let matches = |leased: &Leased| entry.accepts_stored(&leased.message);
        if !batch.messages.iter().all(matches) {
            let verdicts: Vec<_> = batch.messages.iter().map(|m| if matches(m) { Verdict::Keep } else { Verdict::Ack }).collect();
            batch.decide(verdicts).write().await;
        }
        if !entry.transforms.is_empty() && !batch.is_empty() {
            let verdicts = Box::pin(self.transform(entry, &mut batch.messages)).await;
            batch.decide(verdicts).write().await;
        }
        if batch.messages.len() < count {
            self.observer.traffic.mark_changed(entry.queue.incarnation);
        }
    }

    /// Replaces messages with the results of the subscription's transforms. A dropped message is acknowledged and a failed one is
    /// nacked. Later messages with a failed one's ordering key are released, and so are those that got no turn in time.
    async fn transform(&self, entry: &SubscriptionEntry, messages: &mut [Leased]) -> Vec<Verdict> {
        let name = entry.subscription.name.as_str();
        let results = self.transforms.run_on_leased(name, &entry.transforms, messages).await;
        let mut failed_keys = HashSet::new();
        let verdict = |(leased, result): (&mut Leased, Transformed)| {
            let key = if entry.subscription.enable_message_ordering { key_of(&leased.message) } else { 0 };
            if failed_keys.contains(&key) {
                return Verdict::Release;
            }
            match result {
                Transformed::Passed(message) => {
                    leased.message = message;
                    Verdict::Keep
                }
                Transformed::Dropped => Verdict::Ack,
                Transformed::Failed { function, reason } => {
                    let state = self.state(&entry.queue);
                    let reason = state.disclose(&reason);
                    tracing::debug!(subscription = %name, "message transform {function}: {reason}");
                    let (id, _) = EncodedMessage::sealed(&leased.message).unwrap_or_default();
                    add(&state.meter.transform_failures, 1);
                    state.activity.transform_failed(name, entry.version, &function, reason, id, self.node.broker.now_ms());
                    failed_keys.extend((key != 0).then_some(key));
                    Verdict::Nack(backoff(entry, leased.token.attempt))
                }
            }
        };
        messages.iter_mut().zip(results).map(verdict).collect()
    }
}

/// The hash of a stored message's ordering key; 0 without one.
pub(super) fn key_of(stored: &Bytes) -> u64 {
    EncodedMessage::scan_system(stored.clone()).map_or(0, |message| message.ordering_key_hash())
}

/// How long a message waits after a transform has failed on it.
fn backoff(entry: &SubscriptionEntry, attempt: u32) -> Backoff {
    match entry.subscription.retry_policy {
        Some(_) => Backoff::Policy,
        None => Backoff::AtLeast((MIN_BACKOFF_MS << attempt.saturating_sub(1).min(16)).min(MAX_BACKOFF_MS)),
    }
}

/// A fault of the broker is as good as a lost answer: the leases run out.
pub(crate) fn note_settled<T>(entry: &SubscriptionEntry, settled: Result<T, EngineError>) {
    if let Err(error) = settled {
        tracing::warn!(%error, subscription = %entry.subscription.name, "cannot ack or nack messages; they will be redelivered after their ack deadline");
    }
}
