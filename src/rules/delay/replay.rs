//! What a delayed subscription remembers about the acknowledged messages that a seek can bring back.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{
    bounds::DueBounds,
    purges::{Ceiling, Exemptions, Position, Purges, before},
};
use crate::rules::delay::Timetable;

/// Something that can leave messages acknowledged before their time, or bring such messages back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// Selects by due time. It is known to have read the topic's messages from before `logged_before_ms`.
    Replay { time_ms: u64, logged_before_ms: u64 },
    /// Selects by publish time. The messages that it removes are due at `latest_ms` at the latest.
    Purge { time_ms: u64, latest_ms: u64 },
    /// A seek to a snapshot, or a new label. Any message may be acknowledged afterwards.
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    pub operation: Operation,
    pub at_ms: u64,
    /// The queue's barrier before the seek. Without one, the operation counts as carried out.
    pub barrier: Option<u64>,
}

impl Intent {
    /// Only the record of a replay would be wrong if the seek did not take effect.
    pub fn new(operation: Operation, at_ms: u64, barrier: Option<u64>) -> Self {
        let is_in_doubt = barrier.is_none() && matches!(operation, Operation::Replay { .. });
        Self { operation: if is_in_doubt { Operation::Other } else { operation }, at_ms, barrier }
    }
}

/// Empty unless the subscription or its topic retains acknowledged messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplayHistory {
    /// A copy of the topic's setting, or 0.
    pub topic_retention_ms: u64,
    #[serde(flatten)]
    purges: Purges,
    /// The operation whose result has yet to be recorded.
    pub intent: Option<Intent>,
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
        self.logged = Ceiling::new((now_ms + 1, 0), u64::MAX);
        self.bounds = DueBounds::default();
    }

    /// The time by which a message was acknowledged, unless it is in the backlog; the greatest time if that is unknown.
    pub fn purged_ms(&self, position: Position) -> u64 {
        self.purges.at(position)
    }

    pub fn purged_before(&self) -> Position {
        self.purges.end()
    }

    pub fn has_purge_after(&self, time_ms: u64) -> bool {
        self.purges.last_ms() > Some(time_ms)
    }

    /// A message that is not in the backlog is due no later than its ack. If its time has yet to come, it was acknowledged early
    /// even if it has no ceiling, unless only the topic has it and it may predate the subscription.
    pub fn acked_due_ms(&self, position: Position, own_ms: u64, is_held: bool, now_ms: u64) -> u64 {
        let due_ms = own_ms.min(self.purges.at(position));
        if due_ms <= now_ms {
            return due_ms;
        }

        let acked_ms = self.purges.last_ms().or(is_held.then_some(0));
        acked_ms.map_or(due_ms, |acked_ms| acked_ms.max(position.0))
    }

    /// What is known of a message's due time without reading it. That is never enough to remove an unacknowledged one.
    pub fn bounds_of(&self, published_ms: u64, is_unacked: bool, now_ms: u64) -> RangeInclusive<u64> {
        let (earliest_ms, latest_ms) = self.bounds.of(published_ms).into_inner();
        if is_unacked {
            return earliest_ms..=u64::MAX;
        }

        let ceilings = self.purges.within((published_ms, 0)..(published_ms + 1, 0));
        let earliest_ms = if latest_ms > now_ms { published_ms } else { earliest_ms };
        ceilings.clone().fold(earliest_ms, u64::min)..=latest_ms.min(ceilings.fold(0, u64::max))
    }

    /// A replay to `time_ms` must read the topic's messages up to this publish time.
    pub fn logged_before_ms(&self, time_ms: u64) -> u64 {
        let Ceiling { published_before_ms, latest_ms, .. } = self.logged;
        let latest_ms = latest_ms.min(self.purges.within(before(published_before_ms)).fold(0, u64::max));
        if self.topic_retention_ms > 0 && time_ms <= latest_ms { published_before_ms } else { 0 }
    }

    /// Records an operation as if it had left no backlog, so [`exempt`](Self::exempt) must follow. Returns the publish time
    /// before which a replay may have restored messages from the topic.
    pub fn set_ceilings(&mut self, Intent { operation, at_ms, .. }: Intent) -> u64 {
        self.intent.take_if(|stored| stored.at_ms <= at_ms);

        let (before_ms, purged_ms, added_from_ms) = match operation {
            Operation::Replay { time_ms, logged_before_ms } => return self.add_replay(time_ms..=at_ms, logged_before_ms),
            Operation::Purge { time_ms, latest_ms } => (time_ms.min(at_ms + 1), at_ms.min(latest_ms), time_ms),
            Operation::Other => (at_ms, at_ms, 0),
        };
        self.purges.update(before(before_ms), |latest_ms| latest_ms.min(purged_ms));
        self.purges.shrink(at_ms);
        self.bounds.forget_from(added_from_ms);
        0
    }

    /// `replayed_ms` goes from the replay's target to its start.
    fn add_replay(&mut self, replayed_ms: RangeInclusive<u64>, read_before_ms: u64) -> u64 {
        let time_ms = *replayed_ms.start();
        let logged_before_ms = self.logged_before_ms(time_ms);

        // A message that was left out for an early ack can count by its own time later.
        let is_final = self.purges.last_ms().is_none_or(|early_ms| early_ms >= time_ms);
        if is_final && read_before_ms == self.logged.published_before_ms {
            self.logged.latest_ms = self.logged.latest_ms.min(time_ms.saturating_sub(1));
        }

        self.purges.update(before(u64::MAX), |latest_ms| if replayed_ms.contains(&latest_ms) { u64::MAX } else { latest_ms });
        self.purges.shrink(*replayed_ms.end());

        // The topic may have had messages that expired in the backlog before they were scanned.
        if self.topic_retention_ms > 0 {
            self.bounds.forget_from(time_ms);
        }
        logged_before_ms
    }

    /// Removes the ceilings that would apply to unacknowledged messages once they have been delivered.
    pub fn exempt(&mut self, exemptions: Exemptions) {
        for range in exemptions.0 {
            if range.start.0 < self.logged.published_before_ms {
                self.logged.latest_ms = u64::MAX;
            }
            self.purges.update(range, |_| u64::MAX);
        }
    }

    /// The bounds lack whatever came from the topic. `oldest_ms` is the backlog's first publish time after a replay.
    pub fn forget_bounds_if_restored(&mut self, oldest_ms: u64, logged_before_ms: u64) {
        if oldest_ms.min(self.bounds.start_ms()) < logged_before_ms {
            self.bounds.forget_from(0);
        }
    }
}

#[cfg(test)]
mod tests;
