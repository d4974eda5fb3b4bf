//! Hands out the message numbers of a run, and tells its consumers how many to expect.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// How far the publishers of a timed run may be ahead of the consumers.
const MAX_BACKLOG: usize = 10_000;

pub struct Schedule {
    unpublished: Mutex<Range<u64>>,
    timed: Option<Timed>,
}

struct Timed {
    until: Instant,
    backlog: Semaphore,
}

impl Schedule {
    pub fn counted(messages: u64) -> Arc<Self> {
        Arc::new(Self { unpublished: Mutex::new(0..messages), timed: None })
    }

    pub fn timed(duration: Duration) -> Arc<Self> {
        let timed = Timed { until: Instant::now() + duration, backlog: Semaphore::new(MAX_BACKLOG) };
        Arc::new(Self { unpublished: Mutex::new(0..u64::MAX), timed: Some(timed) })
    }

    /// Empty at the end of the run. The total is final before the last batch is published, so a consumer never waits for more.
    pub async fn next_batch(&self, size: u64) -> Range<u64> {
        if let Some(timed) = &self.timed
            && let Ok(permits) = timed.backlog.acquire_many(size as u32).await
        {
            permits.forget();
        }
        let mut unpublished = self.unpublished.lock();
        let batch = unpublished.start..unpublished.end.min(unpublished.start + size);
        unpublished.start = batch.end;
        if self.timed.as_ref().is_some_and(|timed| timed.until <= Instant::now()) {
            unpublished.end = batch.end;
        }
        batch
    }

    /// The number of messages that have been handed out.
    pub fn issued(&self) -> u64 {
        self.unpublished.lock().start
    }

    pub fn total(&self) -> u64 {
        self.unpublished.lock().end
    }

    pub fn count_received(&self, messages: usize) {
        if let Some(timed) = &self.timed {
            timed.backlog.add_permits(messages);
        }
    }

    /// Ends a timed run, whose publishers would otherwise wait forever for consumers that have stopped.
    pub fn consumers_ended(&self) {
        if let Some(timed) = &self.timed {
            let mut unpublished = self.unpublished.lock();
            unpublished.end = unpublished.start;
            timed.backlog.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn publishers_of_a_timed_run_wait_for_the_consumers() {
        let schedule = Schedule::timed(Duration::from_secs(600));
        assert_eq!(schedule.next_batch(10_000).await, 0..10_000);
        assert_eq!(schedule.next_batch(1).now_or_never(), None);
        schedule.count_received(1);
        assert_eq!(schedule.next_batch(1).await, 10_000..10_001);
        schedule.consumers_ended();
        assert!(schedule.next_batch(1).await.is_empty());
        assert_eq!(schedule.total(), 10_001);
    }
}
