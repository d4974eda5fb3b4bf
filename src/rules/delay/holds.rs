//! A message with a delivery time holds back the later ones of its ordering key. Once it is acknowledged, only a hold in the
//! subscription's record shows that. The record has room for a few keys, and further holds apply to every key.

use serde::{Deserialize, Serialize};

use super::timetable::{MAX_DELAY_MS, Timing};

/// Each can cost a write of the record.
const MAX_KEY_HOLDS: usize = 32;
/// The least that a hold on every key has to spare.
const MIN_SPARE_MS: u64 = 60_000;

/// The messages from a publish time and ID on were held back until a time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hold {
    /// `None` if this may have happened to any key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<u64>,
    published_ms: u64,
    id: u64,
    until_ms: u64,
    /// No message was held back for longer.
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_ms: Option<u64>,
}

impl Hold {
    /// `None` if a message that is delivered at `now_ms` has held back nothing.
    pub fn of(timing: &Timing, now_ms: u64) -> Option<Self> {
        let until_ms = timing.due_ms.min(now_ms);
        let hold =
            Self { key: timing.key, published_ms: timing.published_ms, id: timing.id.unwrap_or(0), until_ms, delay_ms: None };
        (timing.key.is_some() && until_ms > timing.published_ms).then_some(hold)
    }

    /// Until when it applies to a message; 0 if it does not.
    fn end_ms(&self, key: Option<u64>, published_ms: u64, id: u64) -> u64 {
        let applies = (self.key.is_none() || self.key == key) && (self.published_ms, self.id) <= (published_ms, id);
        if applies { self.until_ms.min(published_ms + self.delay_ms.unwrap_or(MAX_DELAY_MS)) } else { 0 }
    }
}

/// Since when a message is due. The two times differ only under a hold on every key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    pub earliest_ms: u64,
    pub latest_ms: u64,
}

/// Release 0.5.0 expects the holds with a key and those without in separate lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Holds {
    key_holds: Vec<Hold>,
    key_delays: Vec<Hold>,
}

impl Holds {
    fn all(&self) -> impl Iterator<Item = &Hold> {
        self.key_holds.iter().chain(&self.key_delays)
    }

    /// Without an ID, a message is taken for the last one of its publish time.
    pub fn due(&self, timing: &Timing) -> Due {
        let mut due = Due { earliest_ms: timing.due_ms, latest_ms: timing.due_ms };
        for hold in self.all().filter(|_| timing.key.is_some()) {
            let end_ms = hold.end_ms(timing.key, timing.published_ms, timing.id.unwrap_or(u64::MAX));
            due.latest_ms = due.latest_ms.max(end_ms);
            if hold.key.is_some() {
                due.earliest_ms = due.earliest_ms.max(end_ms);
            }
        }
        due
    }

    pub fn covers(&self, hold: &Hold) -> bool {
        self.all().any(|known| known.end_ms(hold.key, hold.published_ms, hold.id) >= hold.until_ms)
    }

    /// Returns false if they were all covered already.
    pub fn add(&mut self, holds: &[Hold], now_ms: u64, retention_ms: u64) -> bool {
        let added: Vec<&Hold> = holds.iter().filter(|hold| !self.covers(hold)).collect();
        let Some(delay_ms) = added.iter().map(|hold| hold.until_ms - hold.published_ms).max() else { return false };
        if self.key_holds.len() + added.len() <= MAX_KEY_HOLDS && added.iter().all(|hold| hold.key.is_some()) {
            self.key_holds.extend(added);
            return true;
        }

        // With a tenth to spare, further messages seldom change the record.
        let delay_ms = Some(delay_ms + MIN_SPARE_MS.max(delay_ms / 10));
        let until_ms = now_ms + retention_ms / 10;
        self.key_delays.retain(|known| known.delay_ms > delay_ms || known.until_ms > until_ms);
        self.key_delays.push(Hold { until_ms, delay_ms, ..Hold::default() });
        true
    }

    /// Allows for holds of any length that have ended without being recorded.
    pub fn add_unknown(&mut self, now_ms: u64, retention_ms: u64) {
        let longest = Hold { published_ms: now_ms.saturating_sub(MAX_DELAY_MS), until_ms: now_ms, ..Hold::default() };
        self.add(&[longest], now_ms, retention_ms);
    }

    /// Forgets those that had ended by a time.
    pub(super) fn forget_until(&mut self, time_ms: u64) {
        self.key_holds.retain(|hold| hold.until_ms > time_ms);
        self.key_delays.retain(|hold| hold.until_ms > time_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_holds_of_release_0_5_keep_their_times() {
        let stored = r#"{"key_holds": [{"key": 7, "published_ms": 100, "id": 1, "until_ms": 500}],
                         "key_delays": [{"delay_ms": 600, "until_ms": 900}]}"#;
        let holds: Holds = serde_json::from_str(stored).unwrap();

        for (key, published_ms, earliest_ms, latest_ms) in
            [(Some(7), 200, 500, 800), (Some(8), 400, 400, 900), (None, 200, 200, 200)]
        {
            let timing = Timing { key, published_ms, due_ms: published_ms, ..Timing::default() };
            assert_eq!(holds.due(&timing), Due { earliest_ms, latest_ms });
        }
    }
}
