//! Records the uses of subscriptions that put off their expiry.

use std::sync::Arc;

use super::catalog::queue_ref;
use crate::{broker::Engine, connector::observer::Observer, model::Subscription, rules::expiry::LastUse};

/// Tells the observer and the broker when a subscription was used.
pub(crate) struct Uses {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) observer: Arc<Observer>,
}

impl Uses {
    /// Notes a use that no session shows.
    pub(crate) fn record_use(&self, incarnation: u64) {
        let now_ms = self.broker.now_ms();
        self.observer.uses.of(incarnation, now_ms).record(now_ms);
    }

    /// A subscription that is younger than the last disturbance has no client that must reconnect.
    pub(super) fn record_creation(&self, incarnation: u64) {
        let now_ms = self.broker.now_ms();
        self.observer.uses.of(incarnation, now_ms).learn(LastUse { used_ms: now_ms, created_ms: now_ms, ..LastUse::default() });
    }

    /// Administration counts as use: it puts off the expiration of an idle subscription.
    pub(in crate::connector) async fn touch(&self, subscription: &Subscription) {
        self.record_use(subscription.incarnation);

        // A failure leaves the older time, which the next use corrects; it must not fail what the caller asked for.
        if let Err(error) = self.broker.touch(&queue_ref(subscription)).await {
            tracing::debug!("cannot record activity on {}: {error}", subscription.name);
        }
    }
}
