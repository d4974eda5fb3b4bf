//! Records the uses of subscriptions that put off their expiry.

use super::Resources;
use crate::rules::expiry::LastUse;

impl Resources {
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
}
