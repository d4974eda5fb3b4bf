//! When to read the journal for acks that arrive at other nodes.
//!
//! Behind a pooler there are no notifications, so a stream at its flow control limit would get one window of messages per poll.
//! Its worker therefore reads at about the time when the acks are expected, and less often the longer they take.

use std::time::Duration;

use tokio::time::Instant;

const MIN_DELAY: Duration = Duration::from_millis(2);

pub struct RemoteAcks {
    leased_at: Instant,
    /// The time from the last lease to the next read.
    wait: Duration,
}

impl RemoteAcks {
    pub fn new(now: Instant) -> Self {
        Self { leased_at: now, wait: MIN_DELAY }
    }

    /// The first read follows after half the time that the previous lease took.
    pub fn note_lease(&mut self, now: Instant) {
        self.wait = MIN_DELAY.max((now - self.leased_at) / 2);
        self.leased_at = now;
    }

    pub fn note_read(&mut self, now: Instant) {
        let waited = now - self.leased_at;
        self.wait = self.wait.max(waited + MIN_DELAY.max(waited / 2));
    }

    /// `None` once the node's regular polls are as frequent.
    pub fn next_read(&self, poll_interval: Duration) -> Option<Instant> {
        (self.wait < 2 * poll_interval).then(|| self.leased_at + self.wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reads for one lease, if the previous one took this long and no ack arrives.
    fn reads_after(previous: Duration) -> usize {
        let start = Instant::now();
        let mut acks = RemoteAcks::new(start);
        acks.note_lease(start + previous);

        std::iter::from_fn(|| acks.next_read(Duration::from_millis(150)).map(|at| acks.note_read(at))).take(100).count()
    }

    #[test]
    fn a_slow_or_stalled_consumer_causes_few_reads() {
        assert_eq!([1, 100, 1000].map(Duration::from_millis).map(reads_after), [12, 5, 0]);
    }
}
