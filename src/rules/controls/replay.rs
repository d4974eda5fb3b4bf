//! What a delayed subscription remembers about the acknowledged messages that a seek can bring back.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{Timetable, bounds::DueBounds};

/// Beyond these, the messages of one purge count as removed by the next.
const MAX_PURGES: usize = 32;

/// The messages from before a publish time are due at a time at the latest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Ceiling {
    published_before_ms: u64,
    latest_ms: u64,
}

/// Empty unless the subscription or its topic retains acknowledged messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplayHistory {
    /// A copy of the topic's setting, or 0.
    pub topic_retention_ms: u64,
    /// Ascending in both times.
    purges: Vec<Ceiling>,
    /// The settings under which the following fields were learned.
    basis: String,
    /// The subscription's messages that only the topic may have, such as those from before it was created.
    logged: Ceiling,
    /// Of the messages that the subscription holds, regardless of purges and ordering keys.
    pub bounds: DueBounds,
}

impl ReplayHistory {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Forgets what was learned under other settings, whichever release has changed them.
    pub fn rebase(&mut self, timetable: &Timetable, now_ms: u64) {
        // A longer period reaches messages that the subscription has dropped and the topic has not.
        let basis = format!("{} {}", timetable.attributes(), timetable.retention_ms.min(self.topic_retention_ms));
        if basis != self.basis {
            self.basis = basis;
            self.forget_learned(now_ms);
        }
    }

    pub fn forget_learned(&mut self, now_ms: u64) {
        self.logged = Ceiling { published_before_ms: now_ms + 1, latest_ms: u64::MAX };
        self.bounds = DueBounds::default();
    }

    /// The time at which a message was purged, or the greatest time. An unacknowledged message has been brought back.
    pub fn purged_ms(&self, published_ms: u64, is_unacked: bool) -> u64 {
        let purge = self.purges.iter().find(|purge| !is_unacked && published_ms < purge.published_before_ms);
        purge.map_or(u64::MAX, |purge| purge.latest_ms)
    }

    pub fn has_purge_after(&self, time_ms: u64) -> bool {
        self.purges.last().is_some_and(|purge| purge.latest_ms > time_ms)
    }

    /// What is known of a message's due time without reading it. That is never enough to remove an unacknowledged one.
    pub fn bounds_of(&self, published_ms: u64, is_unacked: bool) -> RangeInclusive<u64> {
        let (earliest_ms, latest_ms) = self.bounds.of(published_ms).into_inner();
        let purged_ms = self.purged_ms(published_ms, is_unacked);
        earliest_ms.min(purged_ms)..=if is_unacked { u64::MAX } else { latest_ms.min(purged_ms) }
    }

    /// A replay to `time_ms` must read the topic's messages up to this publish time.
    pub fn logged_before_ms(&self, time_ms: u64) -> u64 {
        let Ceiling { published_before_ms, latest_ms } = self.logged;
        let latest_ms = latest_ms.min(self.purged_ms(published_before_ms.saturating_sub(1), false));
        if self.topic_retention_ms > 0 && time_ms <= latest_ms { published_before_ms } else { 0 }
    }

    /// Records a replay that was planned with the history `before`. `oldest_ms` is the backlog's first publish time afterwards.
    pub fn add_replay(&mut self, before: &Self, time_ms: u64, oldest_ms: u64) {
        self.purges.retain(|purge| purge.latest_ms < time_ms || !before.purges.contains(purge));

        // The bounds lack whatever came from the topic.
        if oldest_ms.min(self.bounds.start_ms()) < before.logged_before_ms(time_ms) {
            self.bounds.forget_from(0);
        }
        if self.basis == before.basis && self.logged == before.logged {
            self.logged.latest_ms = self.logged.latest_ms.min(time_ms.saturating_sub(1));
        }
    }

    /// Records any other seek. It has acknowledged everything before the publish time `oldest_ms`, and may have added messages
    /// from `added_from_ms` on.
    pub fn add_purge(&mut self, oldest_ms: u64, added_from_ms: u64, purged_ms: u64) {
        self.purges.push(Ceiling { published_before_ms: oldest_ms, latest_ms: purged_ms });
        for purge in &mut self.purges {
            purge.published_before_ms = purge.published_before_ms.min(oldest_ms);
            purge.latest_ms = purge.latest_ms.min(purged_ms);
        }
        self.purges.dedup_by_key(|purge| purge.published_before_ms);

        // Dropping the oldest would move its messages forward with each purge, so that they never expire.
        if self.purges.len() > MAX_PURGES {
            let age_ms = |at: usize| purged_ms - self.purges[at].latest_ms + 1;
            let closest = (1..MAX_PURGES).min_by_key(|at| 1000 * age_ms(*at - 1) / age_ms(*at + 1));
            self.purges.remove(closest.unwrap_or(0));
        }

        self.bounds.forget_from(added_from_ms);
    }
}

#[cfg(test)]
mod tests;
