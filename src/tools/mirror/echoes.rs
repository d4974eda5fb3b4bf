//! Recognizes the mirror's own copies by the message IDs that their topic returned.
//!
//! Google does not preserve the tag on a copy, and the marker attribute is also on republished messages. A copy that is not
//! remembered, as after a restart, is mirrored back once as a duplicate.

use std::{
    collections::{BTreeSet, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::watch;

/// The most IDs that are remembered for one topic.
const MAX_IDS: usize = 200_000;
/// The longest wait for a Publish response whose message has already been delivered.
const RESPONSE_WAIT: Duration = Duration::from_secs(10);

/// The copies in one topic. Shared by the route that publishes to it and the route that reads from it.
pub(super) struct Echoes {
    ids: Mutex<Ids>,
    capacity: usize,
    in_flight: watch::Sender<InFlight>,
}

#[derive(Default)]
struct Ids {
    set: HashSet<Arc<str>>,
    oldest_first: VecDeque<Arc<str>>,
}

/// Publish requests, numbered in the order in which they started.
#[derive(Default)]
struct InFlight {
    started: u64,
    numbers: BTreeSet<u64>,
}

/// A Publish request in flight.
pub(super) struct Attempt<'a> {
    echoes: &'a Echoes,
    number: u64,
}

impl Echoes {
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { ids: Mutex::default(), capacity: capacity.min(MAX_IDS), in_flight: watch::Sender::default() })
    }

    pub fn begin(&self) -> Attempt<'_> {
        let mut number = 0;
        self.in_flight.send_modify(|in_flight| {
            in_flight.started += 1;
            number = in_flight.started;
            in_flight.numbers.insert(number);
        });
        Attempt { echoes: self, number }
    }

    pub fn contains(&self, id: &str) -> bool {
        self.ids.lock().set.contains(id)
    }

    /// Waits for the requests that are in flight now, because a copy can be delivered before its ID is returned.
    pub async fn settle(&self) {
        let mut receiver = self.in_flight.subscribe();
        let latest = receiver.borrow().started;
        let settled = receiver.wait_for(|in_flight| in_flight.numbers.first().is_none_or(|first| *first > latest));
        let _ = tokio::time::timeout(RESPONSE_WAIT, settled).await;
    }
}

impl Attempt<'_> {
    pub fn confirm(self, message_ids: &[String]) {
        let Ids { set, oldest_first } = &mut *self.echoes.ids.lock();
        for id in message_ids {
            let id: Arc<str> = id.as_str().into();
            set.insert(id.clone());
            oldest_first.push_back(id);
        }
        for id in oldest_first.drain(..oldest_first.len().saturating_sub(self.echoes.capacity)) {
            set.remove(&id);
        }
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.echoes.in_flight.send_modify(|in_flight| _ = in_flight.numbers.remove(&self.number));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_reader_waits_only_for_earlier_requests() {
        let echoes = Echoes::new(2);
        let earlier = echoes.begin();
        let mut settled = pin!(echoes.settle());
        assert_eq!(settled.as_mut().now_or_never(), None);
        let _later = echoes.begin();
        earlier.confirm(&["1".into(), "2".into(), "3".into()]);
        assert_eq!(settled.now_or_never(), Some(()));
        assert_eq!(["1", "2", "3"].map(|id| echoes.contains(id)), [false, true, true]);
    }
}
