//! Remembers how long ordering keys have waited for a delivery time.
//!
//! A message is due no earlier than the one ahead of it with the same ordering key. Once that earlier message is acknowledged,
//! the backlog no longer shows its delivery time, so the subscription's record keeps that time as a [`KeyWait`].
//!
//! The record has space for only a few keys. Further waits are merged into one that applies to every key, and a message's due
//! time is then known only as a range.

use serde::{Deserialize, Serialize};

use super::timetable::{MAX_DELAY_MS, Timing};

/// How many waits are recorded with their key. Each of them can cost a write of the record.
const MAX_EXACT_WAITS: usize = 32;
/// A wait for every key is recorded as longer than it was, by at least this much.
const MIN_MARGIN_MS: u64 = 60_000;

/// A key's messages, from the one with `published_ms` and `id` on, could not be delivered before `until_ms`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyWait {
    /// The hash of the ordering key. `None` if the wait applies to every key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<u64>,
    published_ms: u64,
    id: u64,
    until_ms: u64,
    /// No message waited longer than this after it was published.
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_ms: Option<u64>,
}

impl KeyWait {
    /// The wait that a message has caused, if it is delivered at `now_ms`. `None` if it has no key, or was due at once.
    pub fn of(timing: &Timing, now_ms: u64) -> Option<Self> {
        let until_ms = timing.due_ms.min(now_ms);
        let wait =
            Self { key: timing.key, published_ms: timing.published_ms, id: timing.id.unwrap_or(0), until_ms, delay_ms: None };
        (timing.key.is_some() && until_ms > timing.published_ms).then_some(wait)
    }

    /// When the wait ended for a message, or 0 if it does not apply to the message.
    fn end_ms(&self, key: Option<u64>, published_ms: u64, id: u64) -> u64 {
        let applies = (self.key.is_none() || self.key == key) && (self.published_ms, self.id) <= (published_ms, id);
        if applies { self.until_ms.min(published_ms + self.delay_ms.unwrap_or(MAX_DELAY_MS)) } else { 0 }
    }
}

/// Since when a message is due. The two times differ only if a wait for every key applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Due {
    pub earliest_ms: u64,
    pub latest_ms: u64,
}

/// The waits in a subscription's record, which stores those with a key and those without in separate lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyWaits {
    #[serde(rename = "key_holds")]
    of_one_key: Vec<KeyWait>,
    #[serde(rename = "key_delays")]
    of_every_key: Vec<KeyWait>,
}

impl KeyWaits {
    fn all(&self) -> impl Iterator<Item = &KeyWait> {
        self.of_one_key.iter().chain(&self.of_every_key)
    }

    /// When a message became due. A message without an ID counts as the last one of its publish time.
    pub fn due(&self, timing: &Timing) -> Due {
        let mut due = Due { earliest_ms: timing.due_ms, latest_ms: timing.due_ms };
        for wait in self.all().filter(|_| timing.key.is_some()) {
            let end_ms = wait.end_ms(timing.key, timing.published_ms, timing.id.unwrap_or(u64::MAX));
            due.latest_ms = due.latest_ms.max(end_ms);
            if wait.key.is_some() {
                due.earliest_ms = due.earliest_ms.max(end_ms);
            }
        }
        due
    }

    /// Whether a recorded wait already implies this one.
    pub fn covers(&self, wait: &KeyWait) -> bool {
        self.all().any(|known| known.end_ms(wait.key, wait.published_ms, wait.id) >= wait.until_ms)
    }

    /// Records the waits that are not covered yet. Returns whether there were any.
    pub fn add(&mut self, waits: &[KeyWait], now_ms: u64, retention_ms: u64) -> bool {
        let added: Vec<&KeyWait> = waits.iter().filter(|wait| !self.covers(wait)).collect();
        let Some(delay_ms) = added.iter().map(|wait| wait.until_ms - wait.published_ms).max() else { return false };
        if self.of_one_key.len() + added.len() <= MAX_EXACT_WAITS && added.iter().all(|wait| wait.key.is_some()) {
            self.of_one_key.extend(added);
            return true;
        }

        // Both bounds get a margin, so that later messages are usually covered and need no write of the record.
        let delay_ms = Some(delay_ms + MIN_MARGIN_MS.max(delay_ms / 10));
        let until_ms = now_ms + retention_ms / 10;
        self.of_every_key.retain(|known| known.delay_ms > delay_ms || known.until_ms > until_ms);
        self.of_every_key.push(KeyWait { until_ms, delay_ms, ..KeyWait::default() });
        true
    }

    /// Assumes that any key may have waited for any time until now. For a record that lacks its earlier waits.
    pub fn add_unknown(&mut self, now_ms: u64, retention_ms: u64) {
        let longest = KeyWait { published_ms: now_ms.saturating_sub(MAX_DELAY_MS), until_ms: now_ms, ..KeyWait::default() };
        self.add(&[longest], now_ms, retention_ms);
    }

    /// Forgets the waits that had ended by `time_ms`.
    pub(super) fn forget_until(&mut self, time_ms: u64) {
        self.of_one_key.retain(|wait| wait.until_ms > time_ms);
        self.of_every_key.retain(|wait| wait.until_ms > time_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_waits_keep_their_times() {
        let stored = r#"{"key_holds": [{"key": 7, "published_ms": 100, "id": 1, "until_ms": 500}],
                         "key_delays": [{"delay_ms": 600, "until_ms": 900}]}"#;
        let waits: KeyWaits = serde_json::from_str(stored).unwrap();

        for (key, published_ms, earliest_ms, latest_ms) in
            [(Some(7), 200, 500, 800), (Some(8), 400, 400, 900), (None, 200, 200, 200)]
        {
            let timing = Timing { key, published_ms, due_ms: published_ms, ..Timing::default() };
            assert_eq!(waits.due(&timing), Due { earliest_ms, latest_ms });
        }
    }
}
