//! A message with a delivery time holds back the later ones of its ordering key. Once it is acknowledged, only the subscription's
//! record shows that. The record has room for a few holds, and sums up the others in bounds that apply to every key.

use serde::{Deserialize, Serialize};

use super::timetable::{MAX_DELAY_MS, Timing};

/// Each can cost a write of the record.
const MAX_HOLDS: usize = 32;
/// The least that a [`KeyDelay`] has to spare.
const MIN_SPARE_MS: u64 = 60_000;

/// A delivered message, and the time until which it held back its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    key: u64,
    published_ms: u64,
    id: u64,
    until_ms: u64,
}

impl Hold {
    /// `None` if a message that is delivered at `now_ms` has held back nothing.
    pub fn of(timing: &Timing, now_ms: u64) -> Option<Self> {
        let until_ms = timing.due_ms.min(now_ms);
        let hold = Self { key: timing.key?, published_ms: timing.published_ms, id: timing.id.unwrap_or(0), until_ms };
        (until_ms > timing.published_ms).then_some(hold)
    }

    fn applies_to(&self, key: u64, published_ms: u64, id: u64) -> bool {
        self.key == key && (self.published_ms, self.id) <= (published_ms, id)
    }

    fn delay(&self) -> KeyDelay {
        KeyDelay { delay_ms: self.until_ms - self.published_ms, until_ms: self.until_ms }
    }
}

/// Until a time, the messages of any key may have been held back for this long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct KeyDelay {
    delay_ms: u64,
    until_ms: u64,
}

impl KeyDelay {
    fn covers(self, other: Self) -> bool {
        self.delay_ms >= other.delay_ms && self.until_ms >= other.until_ms
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Holds {
    key_holds: Vec<Hold>,
    key_delays: Vec<KeyDelay>,
}

impl Holds {
    pub fn covers(&self, hold: &Hold) -> bool {
        self.key_delays.iter().any(|known| known.covers(hold.delay()))
            || self.until_ms(hold.key, hold.published_ms, hold.id) >= hold.until_ms
    }

    /// Returns false if they were all covered already.
    pub fn add(&mut self, holds: &[Hold], now_ms: u64, retention_ms: u64) -> bool {
        let added: Vec<&Hold> = holds.iter().filter(|hold| !self.covers(hold)).collect();
        let Some(delay_ms) = added.iter().map(|hold| hold.delay().delay_ms).max() else { return false };
        if self.key_holds.len() + added.len() <= MAX_HOLDS {
            self.key_holds.extend(added);
            return true;
        }

        self.add_bound(delay_ms, now_ms, retention_ms);
        true
    }

    /// Allows for holds of any length that have ended without being recorded.
    pub fn add_unknown(&mut self, now_ms: u64, retention_ms: u64) {
        if !self.key_delays.iter().any(|known| known.covers(KeyDelay { delay_ms: MAX_DELAY_MS, until_ms: now_ms })) {
            self.add_bound(MAX_DELAY_MS, now_ms, retention_ms);
        }
    }

    /// With a tenth to spare, further messages seldom change the record.
    fn add_bound(&mut self, delay_ms: u64, now_ms: u64, retention_ms: u64) {
        let bound = KeyDelay { delay_ms: delay_ms + MIN_SPARE_MS.max(delay_ms / 10), until_ms: now_ms + retention_ms / 10 };
        self.key_delays.retain(|known| !bound.covers(*known));
        self.key_delays.push(bound);
    }

    /// Forgets those that had ended by a time.
    pub(super) fn forget_until(&mut self, time_ms: u64) {
        self.key_holds.retain(|hold| hold.until_ms > time_ms);
        self.key_delays.retain(|bound| bound.until_ms > time_ms);
    }

    /// The time from which a message is due, by the holds that are known singly. Without an ID, it is taken for the last message
    /// of its publish time.
    pub fn earliest_due_ms(&self, timing: &Timing) -> u64 {
        let held_ms = timing.key.map_or(0, |key| self.until_ms(key, timing.published_ms, timing.id.unwrap_or(u64::MAX)));
        timing.due_ms.max(held_ms)
    }

    /// The same if it was held back for as long as the bounds allow.
    pub fn latest_due_ms(&self, timing: &Timing) -> u64 {
        let bounds = self.key_delays.iter().filter(|_| timing.key.is_some());
        bounds.map(|bound| bound.until_ms.min(timing.published_ms + bound.delay_ms)).fold(self.earliest_due_ms(timing), u64::max)
    }

    fn until_ms(&self, key: u64, published_ms: u64, id: u64) -> u64 {
        self.key_holds.iter().filter(|hold| hold.applies_to(key, published_ms, id)).map(|hold| hold.until_ms).max().unwrap_or(0)
    }
}
