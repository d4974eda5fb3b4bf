//! The large publishes in flight, by topic and age. New ones are rejected while a topic's arrive faster than they are stored.
//!
//! A longer queue would add no throughput. It would only make clients time out while their requests are being written.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// A topic is overloaded if one of its publishes has been in flight for this long.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// Fewer publishes than this on the whole node are a burst, which is served however long it takes.
const BURST: usize = 256;

#[derive(Debug, Default)]
pub(super) struct PublishQueue {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    arrivals: BTreeMap<Key, Instant>,
    next_number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    topic: String,
    number: u64,
}

/// A publish leaves the queue when this is dropped.
#[derive(Debug)]
pub(super) struct Queued {
    queue: Arc<PublishQueue>,
    key: Key,
}

impl PublishQueue {
    /// Returns `None` if the topic is overloaded. One whose own publishes are quick never is.
    pub fn join(self: &Arc<Self>, topic: String) -> Option<Queued> {
        let now = Instant::now();
        let mut key = Key { topic, number: 0 };
        let mut state = self.state.lock();
        if state.arrivals.len() >= BURST
            && let Some((oldest, arrived)) = state.arrivals.range(&key..).next()
            && oldest.topic == key.topic
            && now.duration_since(*arrived) > MAX_DELAY
        {
            return None;
        }
        key.number = state.next_number;
        state.next_number += 1;
        state.arrivals.insert(key.clone(), now);
        Some(Queued { queue: self.clone(), key })
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.queue.state.lock().arrivals.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_topic_with_a_long_and_slow_queue_is_rejected() {
        let queue = Arc::new(PublishQueue::default());
        let join = |topic: &str| queue.join(topic.to_owned());
        let first = join("slow");
        advance(10 * MAX_DELAY).await;
        let burst: Option<Vec<_>> = (1..BURST).map(|_| join("slow")).collect();
        assert!(burst.is_some(), "a burst is accepted, however slow");

        assert!(join("slow").is_none());
        assert!(join("earlier").is_some() && join("slower").is_some());

        drop(first);
        let more: Option<Vec<_>> = (0..BURST).map(|_| join("slow")).collect();
        assert!(more.is_some(), "a long queue is accepted while it moves");
    }
}
