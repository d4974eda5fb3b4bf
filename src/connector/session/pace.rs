//! Detects streams that are too fast to benefit from sharing their window among ordering keys.
//!
//! Sharing moves a busy key's messages through a queue of their own, which costs the broker several times as much CPU time.

const INTERVAL_MS: u64 = 100;
/// 20,000 messages per second.
const FAST_MESSAGES: usize = 2000;

/// Messages delivered in the current and the previous interval.
#[derive(Default)]
pub(super) struct Pace {
    interval: u64,
    current: usize,
    previous: usize,
}

impl Pace {
    pub fn record(&mut self, messages: usize) {
        self.current += messages;
    }

    pub fn is_fast(&mut self, now_ms: u64) -> bool {
        let interval = now_ms / INTERVAL_MS;
        if interval != self.interval {
            *self = Self { interval, current: 0, previous: if interval == self.interval + 1 { self.current } else { 0 } };
        }
        self.current.max(self.previous) >= FAST_MESSAGES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_fast_until_an_interval_passes_with_few_messages() {
        let mut pace = Pace::default();
        assert!(!pace.is_fast(1000));
        pace.record(FAST_MESSAGES);
        assert!(pace.is_fast(1050) && pace.is_fast(1150));
        pace.record(FAST_MESSAGES - 1);
        assert!(!pace.is_fast(1200));
        pace.record(FAST_MESSAGES);
        assert!(!pace.is_fast(1400));
    }
}
