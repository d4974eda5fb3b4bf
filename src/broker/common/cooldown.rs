//! Delays the redelivery of a message to the stream that just held it.
//!
//! A client that shuts down nacks its messages and then closes its stream. A message redelivered into that stream would be
//! stuck until its ack deadline and would lose an attempt. The nack may arrive at another node, so a stream remembers what it
//! delivered, and a message's cooldown begins when it is next offered to that stream.
//!
//! The queue state machine asks before it leases, which costs no write. What an engine leases nevertheless is withheld afterwards
//! and released.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{broker::Leased, model::EncodedMessage};

/// Long enough for a client to close its stream after the response to its nack.
const COOLDOWN: Duration = Duration::from_millis(100);
/// How long a stream that found only its own messages waits before it looks again.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// A message that the stream has not leased again this long after its cooldown went to another consumer.
const FORGET_AFTER: Duration = Duration::from_secs(10);
/// A stream remembers between one and two times this many runs of deliveries. Older deliveries get no cooldown.
const MAX_RUNS: usize = 1024;

/// Runs of consecutive sequences: the last sequence, by attempt and first sequence.
type Runs = BTreeMap<(u32, u64), u64>;

/// A session that records no deliveries has no cooldowns.
#[derive(Debug, Default)]
pub struct Cooldown(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    recent: Runs,
    older: Runs,
    /// When each cooldown ends, by attempt and sequence.
    ends: HashMap<(u32, u64), Instant>,
    /// A message was left to other consumers since this was last reset.
    deferred: bool,
}

impl Cooldown {
    pub fn record_delivery(&self, delivered: &[Leased]) {
        let state = &mut *self.0.lock();
        for run in delivered.chunk_by(|a, b| a.token.attempt == b.token.attempt && a.token.sequence + 1 == b.token.sequence) {
            if state.recent.len() >= MAX_RUNS {
                state.older = std::mem::take(&mut state.recent);
            }
            state.recent.insert((run[0].token.attempt, run[0].token.sequence), run[run.len() - 1].token.sequence);
        }
    }

    /// Whether this attempt must not go to this session yet.
    pub fn defers(&self, attempt: u32, sequence: u64) -> bool {
        attempt > 1 && self.0.lock().defers(attempt, sequence, Instant::now())
    }

    /// Whether a message was deferred since the last call.
    pub fn take_deferred(&self) -> bool {
        std::mem::take(&mut self.0.lock().deferred)
    }

    /// For a session that holds no messages and finds none.
    pub fn reset(&self) {
        *self.0.lock() = State::default();
    }

    /// Marks the messages that must not go to this session yet, and the later messages of their ordering keys. `None` if there
    /// are none.
    pub fn withhold(&self, leased: &[Leased], ordered: bool) -> Option<Vec<bool>> {
        if leased.iter().all(|leased| leased.token.attempt <= 1) {
            return None;
        }
        let (state, now) = (&mut *self.0.lock(), Instant::now());
        state.ends.retain(|_, end| now < *end + FORGET_AFTER);
        let mut blocked_keys = HashSet::new();
        let is_withheld = |Leased { token, message, .. }: &Leased| {
            let message = ordered.then(|| EncodedMessage::scan_system(message.clone()).ok()).flatten();
            let key = message.filter(|message| !message.ordering_key().is_empty()).map(|message| message.ordering_key_hash());
            if state.defers(token.attempt, token.sequence, now) {
                blocked_keys.extend(key);
                return true;
            }
            let is_blocked = key.is_some_and(|key| blocked_keys.contains(&key));
            if !is_blocked {
                state.ends.remove(&(token.attempt, token.sequence));
            }
            is_blocked
        };
        Some(leased.iter().map(is_withheld).collect::<Vec<_>>()).filter(|withheld| withheld.contains(&true))
    }
}

impl State {
    fn defers(&mut self, attempt: u32, sequence: u64, now: Instant) -> bool {
        let previous = attempt.saturating_sub(1);
        let contains =
            |runs: &Runs| runs.range((previous, 0)..=(previous, sequence)).next_back().is_some_and(|(_, last)| sequence <= *last);
        let defers = (contains(&self.recent) || contains(&self.older))
            && now < *self.ends.entry((attempt, sequence)).or_insert(now + COOLDOWN);
        self.deferred |= defers;
        defers
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::LeaseToken;

    fn leased(sequence: u64, attempt: u32, key: &str) -> Leased {
        let token = LeaseToken { transaction: 0, sequence, lease: 1, attempt };
        Leased { token, deadline_at_ms: 0, delivery_attempt: 0, message: EncodedMessage::encode(b"x", [], key).wire().clone() }
    }

    #[tokio::test(start_paused = true)]
    async fn only_own_redeliveries_and_their_keys_are_withheld_until_the_cooldown_ends() {
        let cooldown = Cooldown::default();
        cooldown.record_delivery(&[leased(1, 1, "a"), leased(2, 1, "")]);
        // Another consumer held the third.
        let batch = [leased(1, 2, "a"), leased(2, 2, ""), leased(3, 2, "b"), leased(4, 1, "a"), leased(5, 1, "")];
        let withheld = |ordered| {
            let marks = cooldown.withhold(&batch, ordered).unwrap_or_default();
            (1..).zip(marks).filter_map(|(sequence, withheld)| withheld.then_some(sequence)).collect::<Vec<u64>>()
        };
        assert_eq!(withheld(false), [1, 2]);
        tokio::time::advance(COOLDOWN / 2).await;
        assert_eq!(withheld(true), [1, 2, 4]);
        tokio::time::advance(COOLDOWN / 2).await;
        assert!(withheld(true).is_empty());
    }
}
