//! The rule of delayed delivery: a message behaves as if it had been published at its delivery time.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Controls, Delay, DueTime};
use crate::model::{EncodedMessage, Subscription};

/// A message is delivered at most this long after it was published.
pub const MAX_DELAY_MS: u64 = 366 * 86_400_000;
/// The least that a [`KeyDelay`] has to spare.
const MIN_KEY_DELAY_MS: u64 = 60_000;
/// Stands for the time of a release until a node records one.
const UNDATED: u64 = u64::MAX;

/// What a subscription's record remembers, because its messages do not show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DelayHistory {
    /// When the label stopped naming each of its former attributes.
    released_ms: BTreeMap<String, u64>,
    key_delays: Vec<KeyDelay>,
}

/// Until a time, messages may have waited this long for the delivery time of an earlier one with their ordering key.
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

impl DelayHistory {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn release(&mut self, delay: Delay, now_ms: u64) {
        self.released_ms.insert(delay.attribute, now_ms);
    }

    /// The same for a change by release 0.4.0, which records no time.
    pub fn release_undated(&mut self, delay: Delay) {
        self.release(delay, UNDATED);
    }

    pub fn date_releases(&mut self, now_ms: u64) {
        self.released_ms.values_mut().filter(|ms| **ms == UNDATED).for_each(|ms| *ms = now_ms);
    }

    /// Forgets what concerns only expired messages.
    pub fn expire(&mut self, subscription: &Subscription, now_ms: u64) {
        self.released_ms.retain(|_, released_ms| released_ms.saturating_add(subscription.message_retention_ms) > now_ms);
        let is_delayed = Timetable::of(subscription, self).is_some();
        self.key_delays.retain(|known| is_delayed && known.until_ms + subscription.message_retention_ms > now_ms);
    }

    pub fn covers_key_delay(&self, delay_ms: u64, now_ms: u64) -> bool {
        delay_ms == 0 || self.key_delays.iter().any(|known| known.covers(KeyDelay { delay_ms, until_ms: now_ms }))
    }

    /// Adds a tenth of the delay and of the retention period, so that further messages seldom change the record.
    pub fn cover_key_delay(&mut self, delay_ms: u64, now_ms: u64, retention_ms: u64) {
        let added = KeyDelay { delay_ms: delay_ms + MIN_KEY_DELAY_MS.max(delay_ms / 10), until_ms: now_ms + retention_ms / 10 };
        self.key_delays.retain(|known| !added.covers(*known));
        self.key_delays.push(added);
    }
}

/// Tells the times of the messages of a subscription that has delayed delivery, or had it within its retention period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timetable {
    delay: Option<Delay>,
    released: Vec<(Delay, u64)>,
    pub history: DelayHistory,
    pub is_ordered: bool,
    retention_ms: u64,
}

/// The times of one message.
#[derive(Debug, Default)]
pub struct Timing {
    pub published_ms: u64,
    /// The time that it waits for; 0 if it has none.
    pub wait_until_ms: u64,
    /// The time from which its age and its retention count, and by which a replay selects it.
    pub due_ms: u64,
    /// The hash of its ordering key, if that has an effect.
    pub key: Option<u64>,
    pub deviation: Option<Deviation>,
}

/// Why a message is not delivered at the time in its attribute.
#[derive(Debug, PartialEq, Eq)]
pub enum Deviation {
    Unreadable(String),
    TooLate,
}

impl Timetable {
    pub fn of(subscription: &Subscription, history: &DelayHistory) -> Option<Self> {
        let delay = Controls::of(&subscription.labels).delay;
        (delay.is_some() || !history.released_ms.is_empty()).then(|| Self {
            delay,
            released: history.released_ms.iter().map(|(name, ms)| (Delay { attribute: name.clone() }, *ms)).collect(),
            history: history.clone(),
            is_ordered: subscription.enable_message_ordering,
            retention_ms: subscription.message_retention_ms,
        })
    }

    pub fn timing(&self, message: &EncodedMessage, published_ms: u64) -> Timing {
        let latest_ms = published_ms + MAX_DELAY_MS;
        let (wait_until_ms, deviation) = match self.delay.as_ref().map_or(DueTime::None, |delay| delay.time_of(message)) {
            DueTime::None => (0, None),
            DueTime::Unreadable(value) => (0, Some(Deviation::Unreadable(value))),
            DueTime::At(at_ms) if at_ms > latest_ms => (latest_ms, Some(Deviation::TooLate)),
            DueTime::At(at_ms) => (at_ms, None),
        };

        let mut due_ms = published_ms.max(wait_until_ms);
        for (delay, released_ms) in &self.released {
            if let DueTime::At(at_ms) = delay.time_of(message) {
                due_ms = due_ms.max(at_ms.min(latest_ms).min(*released_ms));
            }
        }

        let key = self.is_ordered.then(|| message.ordering_key_hash()).filter(|key| *key != 0);
        Timing { published_ms, wait_until_ms, due_ms, key, deviation }
    }

    /// The same for a message as the broker returns it. One that is corrupt is due at `now_ms`.
    pub fn timing_of_stored(&self, stored: &Bytes, now_ms: u64) -> Timing {
        let published_ms = EncodedMessage::sealed(stored).map_or(now_ms, |(_, published_ms)| published_ms);
        match EncodedMessage::scan_stored(stored.clone()) {
            Ok(message) => self.timing(&message, published_ms),
            Err(_) => Timing { published_ms, due_ms: now_ms, ..Timing::default() },
        }
    }

    /// Messages whose retention started before this time have expired.
    pub fn retained_since_ms(&self, now_ms: u64) -> u64 {
        (now_ms + 1).saturating_sub(self.retention_ms)
    }

    /// A message with a key may have waited behind another that has been acknowledged since, so this is the latest possible time.
    pub fn retention_start_ms(&self, timing: &Timing) -> u64 {
        let delays = self.history.key_delays.iter().filter(|_| timing.key.is_some());
        delays.map(|known| known.until_ms.min(timing.published_ms + known.delay_ms)).fold(timing.due_ms, u64::max)
    }

    /// Whether the message alone shows that it has expired. With a key, that depends on the messages before it.
    pub fn has_expired(&self, timing: &Timing, now_ms: u64) -> bool {
        timing.key.is_none() && timing.due_ms < self.retained_since_ms(now_ms)
    }
}
