//! The subscriptions whose expired messages cannot wait for the janitor's next pass.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{connector::Stored, model::SubscriptionName};

/// Between two passes of the janitor over all subscriptions.
pub(in crate::connector) const PASS: Duration = Duration::from_secs(15 * 60);
/// How often within its retention period a delayed subscription is searched for expired messages.
const SEARCHES_PER_RETENTION: u64 = 16;

/// The searches for expired messages between two passes.
#[derive(Default)]
pub(in crate::connector) struct ExpiryRequests {
    /// The subscriptions to search at once, because this node has shortened their retention.
    names: Mutex<HashSet<SubscriptionName>>,
    /// Those with a period that is too short for the passes.
    repeated: Mutex<HashMap<SubscriptionName, Repetition>>,
    pub added: Arc<Notify>,
}

struct Repetition {
    next: Instant,
    interval: Duration,
    /// Each pass renews this, so only the leader continues.
    until: Instant,
}

pub(in crate::connector) fn search_interval(period_ms: u64) -> Duration {
    Duration::from_millis(period_ms / SEARCHES_PER_RETENTION)
}

impl ExpiryRequests {
    pub(in crate::connector::resources) fn add(&self, name: SubscriptionName) {
        self.names.lock().insert(name);
        self.added.notify_one();
    }

    /// Removes and returns the subscriptions to search at once.
    pub fn take(&self) -> HashSet<SubscriptionName> {
        std::mem::take(&mut *self.names.lock())
    }

    /// Keeps a request for the next search, without causing one.
    pub fn postpone(&self, name: SubscriptionName) {
        self.names.lock().insert(name);
    }

    pub fn stop_repeating(&self, name: &SubscriptionName) {
        self.repeated.lock().remove(name);
    }

    pub(in crate::connector::resources) fn repeat(&self, stored: &Stored) {
        let name = &stored.subscription.name;
        let shortest = stored.periods().into_iter().map(|(period_ms, _)| search_interval(period_ms)).min();
        let mut repeated = self.repeated.lock();
        let earlier = repeated.remove(name);
        let Some(interval) = shortest.filter(|interval| *interval < PASS) else { return };

        let now = Instant::now();
        let next = earlier.map_or(now + interval, |earlier| earlier.next.min(now + interval));
        repeated.insert(name.clone(), Repetition { next, interval, until: now + 2 * PASS });
        self.added.notify_one();
    }

    /// The repeated searches whose time has come.
    pub fn due(&self) -> Vec<SubscriptionName> {
        let now = Instant::now();
        let mut repeated = self.repeated.lock();
        repeated.retain(|_, repetition| repetition.until > now);

        repeated.iter().filter(|(_, repetition)| repetition.next <= now).map(|(name, _)| name.clone()).collect()
    }

    /// Searches take at most a tenth of the time, so that the other cleanup goes on.
    pub fn reschedule(&self, searched: &[SubscriptionName], began: Instant) {
        let mut repeated = self.repeated.lock();
        for name in searched {
            if let Some(repetition) = repeated.get_mut(name) {
                repetition.next = began + repetition.interval.max(10 * began.elapsed());
            }
        }
    }

    pub fn next_due(&self, latest: Instant) -> Instant {
        self.repeated.lock().values().map(|repetition| repetition.next).fold(latest, Instant::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_searches_take_at_most_a_tenth_of_the_time() {
        let requests = ExpiryRequests::default();
        let name = SubscriptionName::new("shop", "reminders").unwrap();
        let interval = Duration::from_secs(30);
        let repetition = Repetition { next: Instant::now(), interval, until: Instant::now() + 2 * PASS };
        requests.repeated.lock().insert(name, repetition);

        for (search_seconds, cycle_seconds) in [(1, 30), (20, 200), (2, 30)] {
            let began = Instant::now();
            let due = requests.due();
            assert_eq!(due.len(), 1);
            tokio::time::advance(Duration::from_secs(search_seconds)).await;
            requests.reschedule(&due, began);
            assert!(requests.due().is_empty());

            tokio::time::sleep_until(requests.next_due(began + PASS)).await;
            assert_eq!(began.elapsed().as_secs(), cycle_seconds);
        }
    }
}
