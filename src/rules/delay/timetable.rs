//! The rule of delayed delivery: a message behaves as if it had been published at its delivery time.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::key_waits::KeyWaits;
use crate::{
    model::{EncodedMessage, Subscription},
    rules::{
        controls::Controls,
        delay::{Delay, DueTime},
    },
};

/// A message is delivered at most this long after it was published.
pub const MAX_DELAY_MS: u64 = 366 * 86_400_000;
/// Stands for the time of a release until a node records one.
const UNDATED: u64 = u64::MAX;

/// What a subscription's record remembers, because its messages do not show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DelayHistory {
    /// When the label stopped naming each of its former attributes.
    released_ms: BTreeMap<String, u64>,
    #[serde(flatten)]
    pub key_waits: KeyWaits,
}

impl DelayHistory {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn release(&mut self, delay: Delay, now_ms: u64) {
        self.released_ms.insert(delay.attribute, now_ms);
    }

    /// The same for a change whose time the record lacks.
    pub fn release_undated(&mut self, delay: Delay) {
        self.release(delay, UNDATED);
    }

    pub fn date_releases(&mut self, now_ms: u64) {
        self.released_ms.values_mut().filter(|ms| **ms == UNDATED).for_each(|ms| *ms = now_ms);
    }

    /// Forgets what concerns only expired messages. `retention_ms` is the subscription's period or the topic's, whichever
    /// applies.
    pub fn expire(&mut self, subscription: &Subscription, retention_ms: u64, now_ms: u64) {
        self.released_ms.retain(|_, released_ms| released_ms.saturating_add(retention_ms) > now_ms);

        // A wait still tells the age of expired messages until a search has removed them.
        let ended_ms = Timetable::of(subscription, self).map(|_| now_ms.saturating_sub(2 * retention_ms));
        self.key_waits.forget_until(ended_ms.unwrap_or(u64::MAX));
    }
}

/// Tells the times of the messages of a subscription that has delayed delivery, or had it within its retention period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timetable {
    delay: Option<Delay>,
    released: Vec<(Delay, u64)>,
    pub history: DelayHistory,
    pub is_ordered: bool,
    pub retention_ms: u64,
}

/// The times of one message.
#[derive(Debug, Default)]
pub struct Timing {
    pub published_ms: u64,
    /// Known only for a message as the broker returns it.
    pub id: Option<u64>,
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

    /// Describes the current and former attributes, which decide every message's own time.
    pub(super) fn attributes(&self) -> String {
        let current = self.delay.iter().map(|delay| delay.attribute.clone());
        let former = self.released.iter().map(|(delay, released_ms)| format!("{}@{released_ms}", delay.attribute));
        current.chain(former).collect::<Vec<_>>().join(",")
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
        Timing { published_ms, id: None, wait_until_ms, due_ms, key, deviation }
    }

    /// The same for a message as the broker returns it. One that is corrupt is due at `now_ms`.
    pub fn timing_of_stored(&self, stored: &Bytes, now_ms: u64) -> Timing {
        let (id, published_ms) = EncodedMessage::sealed(stored).unwrap_or(("", now_ms));
        match EncodedMessage::scan_stored(stored.clone()) {
            Ok(message) => Timing { id: id.parse().ok(), ..self.timing(&message, published_ms) },
            Err(_) => Timing { published_ms, due_ms: now_ms, ..Timing::default() },
        }
    }

    /// The time by which a message expires or is replayed, unless a retained earlier one of its key has a later time. Only an
    /// unacknowledged message outlasts the one that held it back.
    pub fn retention_start_ms(&self, message: &EncodedMessage, published_ms: u64, is_unacked: bool) -> u64 {
        let timing = self.timing(message, published_ms);
        if is_unacked { self.history.key_waits.due(&timing).latest_ms } else { timing.due_ms }
    }

    /// Whether the message alone shows that it has expired. With a key, that depends on the messages before it.
    pub fn has_expired(&self, timing: &Timing, now_ms: u64) -> bool {
        timing.key.is_none() && timing.due_ms.saturating_add(self.retention_ms) <= now_ms
    }
}
