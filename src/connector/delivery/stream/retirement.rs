//! Ends the streams of a connection that has reached its maximum age.
//!
//! Unless it [replaces](super::replacement) a closed one, a reopened stream gets a full window in addition to the messages that the
//! client still has. Those messages wait until it has finished the earlier ones, although another client may be idle.
//! A connection is therefore retired only while all of its streams keep up.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{broker::Session, model::limits::MIN_ACK_DEADLINE_SECONDS, util::retry::Throttle};

/// A stream keeps up if it acks or nacks as many messages as it holds within this time.
const TURNOVER: Duration = Duration::from_secs(MIN_ACK_DEADLINE_SECONDS as u64 / 2);
/// The shortest time over which a stream's rate is measured.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Retirement {
    /// Cancelling this ends the streams.
    pub token: CancellationToken,
    streams: Mutex<Vec<Weak<Progress>>>,
    checks: Throttle,
}

impl Retirement {
    /// Adds a stream, until the result is dropped.
    pub(super) fn register(&self, session: Arc<Session>) -> Arc<Progress> {
        let now = Instant::now();
        let progress = Arc::new(Progress { session, sent: AtomicU64::new(0), opened_at: now, last_check: Mutex::new((now, 0)) });

        let mut streams = self.streams.lock();
        if streams.len() == streams.capacity() {
            streams.retain(|stream| stream.strong_count() > 0);
        }
        streams.push(Arc::downgrade(&progress));
        progress
    }

    /// Whether the streams can be reopened now without harm.
    pub fn is_safe(&self) -> bool {
        let streams = self.streams.lock();
        let mut open = streams.iter().filter_map(Weak::upgrade).peekable();

        // Each check starts the next measurement, so it must reach every stream.
        open.peek().is_none()
            || (self.checks.is_due_every(CHECK_INTERVAL) && open.filter(|stream| !stream.keeps_up()).count() == 0)
    }
}

#[derive(Debug)]
pub(super) struct Progress {
    session: Arc<Session>,
    sent: AtomicU64,
    opened_at: Instant,
    /// With the number of messages that were finished by then.
    last_check: Mutex<(Instant, u64)>,
}

impl Progress {
    pub fn record_sent(&self, messages: usize) {
        self.sent.fetch_add(messages as u64, Relaxed);
    }

    /// The messages that were acked or nacked, or have expired.
    fn finished(&self) -> u64 {
        self.sent.load(Relaxed).saturating_sub(self.session.outstanding_messages())
    }

    /// The recent rate reveals a client that has stalled, and the overall rate one whose slow handlers finish together.
    fn keeps_up(&self) -> bool {
        let outstanding = self.session.outstanding_messages();
        let finished = self.finished();
        let (checked_at, finished_before) = std::mem::replace(&mut *self.last_check.lock(), (Instant::now(), finished));

        let is_fast =
            |count: u64, since: Instant| count as f64 * TURNOVER.div_duration_f64(since.elapsed()) >= outstanding as f64;
        let is_fast_now = checked_at.elapsed() <= TURNOVER && is_fast(finished.saturating_sub(finished_before), checked_at);
        outstanding == 0 || (is_fast_now && is_fast(finished, self.opened_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a stream that always holds 100 messages, after each period of so many seconds and acks.
    async fn keeps_up<const N: usize>(periods: [(u64, usize); N]) -> Vec<bool> {
        let progress = Retirement::default().register(Session::new(1));
        progress.session.charge(100, 0);
        progress.record_sent(100);

        let mut results = Vec::new();
        for (seconds, acks) in periods {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            progress.record_sent(acks);
            results.push(progress.keeps_up());
        }
        results
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_stream_keeps_up_only_if_it_is_fast_both_recently_and_overall() {
        assert_eq!(keeps_up([(300, 30_000), (1, 100), (1, 0)]).await, [false, true, false]);
        assert_eq!(keeps_up([(300, 200), (1, 100)]).await, [false, false]);
    }
}
