//! Exponential backoff with jitter, and rate-limited warnings, for every loop that retries.

use std::time::{Duration, Instant, SystemTime};

use http::{HeaderMap, header};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The longest delay that a server can ask for. It is also the longest backoff of a retry policy.
pub(crate) const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);

/// How long a server wants no requests, by its `Retry-After` header (RFC 9110, section 10.2.3).
pub(crate) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    // Some rate limiters send fractions of a second.
    let seconds = text(header::RETRY_AFTER)?.parse().ok().filter(|seconds: &f64| seconds.is_finite()).or_else(|| {
        // The server's clock may differ from this one.
        let now = date(header::DATE).unwrap_or_else(SystemTime::now);
        Some(date(header::RETRY_AFTER)?.duration_since(now).ok()?.as_secs_f64())
    })?;

    (seconds > 0.0).then(|| Duration::from_secs_f64(seconds.min(MAX_RETRY_AFTER.as_secs_f64())))
}

/// The delays between the attempts of one operation.
///
/// The ceiling doubles after each attempt. Each delay is drawn from the upper half of the ceiling, so that callers that failed
/// together do not retry together.
#[derive(Debug, Clone)]
pub(crate) struct Backoff {
    ceiling: Duration,
    maximum: Duration,
}

impl Backoff {
    pub(crate) const fn new(initial: Duration, maximum: Duration) -> Self {
        Self { ceiling: initial, maximum }
    }

    pub(crate) fn next_delay(&mut self) -> Duration {
        let ceiling = self.ceiling.min(self.maximum);
        self.ceiling = ceiling.saturating_mul(2);
        ceiling.mul_f64(rand::random_range(0.5..=1.0))
    }

    pub(crate) async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Returns false if `stop` was cancelled before the delay had passed.
    pub(crate) async fn wait_unless(&mut self, stop: &CancellationToken) -> bool {
        stop.run_until_cancelled(self.wait()).await.is_some()
    }
}

/// Limits how often a recurring failure is logged.
#[derive(Debug, Default)]
pub(crate) struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// True at most once a minute.
    pub(crate) fn is_due(&self) -> bool {
        self.is_due_every(Duration::from_secs(60))
    }

    pub(crate) fn is_due_every(&self, interval: Duration) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|at| at.elapsed() >= interval);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));

    #[test]
    fn delays_double_up_to_the_maximum() {
        let mut backoff = BACKOFF;
        for ceiling in [100, 200, 400, 500, 500] {
            let delay = backoff.next_delay().as_millis();
            assert!((ceiling / 2..=ceiling).contains(&delay), "{delay} ms under a ceiling of {ceiling} ms");
        }
    }

    #[test]
    fn callers_get_different_delays() {
        let delays: HashSet<_> = [BACKOFF; 20].iter_mut().map(Backoff::next_delay).collect();
        assert!(delays.len() > 10, "{delays:?}");
    }
}
