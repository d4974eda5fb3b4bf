//! The topic labels that make leftover subscriptions expire, and the time at which one does.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::{
    labels::{EXPIRE_AFTER_LABEL, EXPIRE_PREFIX_LABEL},
    resource::Labels,
    text::clipped,
};

const MIN_PERIOD: Duration = Duration::from_secs(60);
/// gRPC clients wait up to two minutes between attempts to connect.
const RECONNECT_MS: u64 = 180_000;
/// Nothing resets the connections of a machine that has failed, and some clients need over ten minutes to notice. This is also
/// longer than any lease.
pub const STRANDED_MS: u64 = 30 * 60_000;

/// What a topic's labels ask for. A topic's record has it only if a caller who may delete subscriptions has set them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiryRule {
    pub period_ms: u64,
    /// In lower case.
    pub prefix: String,
    /// When the labels were set.
    pub since_ms: u64,
}

/// What the nodes remember of a subscription's use. Times are by the broker's clock, and 0 means unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastUse {
    pub used_ms: u64,
    pub created_ms: u64,
    /// A use before this time cannot be ruled out.
    pub doubt_ms: u64,
    /// A stream is open, or a Pull is waiting.
    pub is_open: bool,
}

/// When the nodes may last have lost track of clients. Times are by the broker's clock, and 0 means never.
#[derive(Debug, Clone, Copy, Default)]
pub struct Interruptions {
    /// A node started or stopped, or lost the broker. Its clients know that, and reconnect.
    pub disturbed_ms: u64,
    /// A node vanished, or a step of the clock ended leases. The clients do not know that.
    pub stranded_ms: u64,
}

impl LastUse {
    pub fn merge(self, other: Self) -> Self {
        Self {
            used_ms: self.used_ms.max(other.used_ms),
            created_ms: self.created_ms.max(other.created_ms),
            doubt_ms: self.doubt_ms.max(other.doubt_ms),
            is_open: self.is_open || other.is_open,
        }
    }

    pub fn unused_since_ms(self) -> u64 {
        self.used_ms.max(self.doubt_ms)
    }
}

/// The values of both labels.
pub fn values(labels: &Labels) -> [Option<&str>; 2] {
    [EXPIRE_AFTER_LABEL, EXPIRE_PREFIX_LABEL].map(|label| labels.get(label).map(String::as_str))
}

impl ExpiryRule {
    /// `None` if neither label is set.
    pub fn parse(labels: &Labels, since_ms: u64) -> Result<Option<Self>, String> {
        let (period, prefix) = match values(labels) {
            [None, None] => return Ok(None),
            [Some(_), None] => return Err(format!("{EXPIRE_AFTER_LABEL} needs the label {EXPIRE_PREFIX_LABEL} too")),
            [None, Some(_)] => return Err(format!("{EXPIRE_PREFIX_LABEL} needs the label {EXPIRE_AFTER_LABEL} too")),
            [_, Some("")] => return Err(format!("{EXPIRE_PREFIX_LABEL} is empty, but must be the start of subscription IDs")),
            [Some(period), Some(prefix)] => (period, prefix),
        };

        let parsed = humantime::parse_duration(period).ok().filter(|period| *period >= MIN_PERIOD);
        let Some(period_ms) = parsed.and_then(|period| u64::try_from(period.as_millis()).ok()) else {
            let period = clipped(period);
            return Err(format!("{EXPIRE_AFTER_LABEL} is '{period}', but must be a duration of at least 1m, such as 10m"));
        };
        Ok(Some(Self { period_ms, prefix: prefix.to_ascii_lowercase(), since_ms }))
    }

    /// Whether the labels still say this. In an older record, the labels can have been changed without a check.
    pub fn agrees_with(&self, labels: &Labels) -> bool {
        Self::parse(labels, self.since_ms).is_ok_and(|parsed| parsed.as_ref() == Some(self))
    }

    pub fn matches(&self, subscription_id: &str) -> bool {
        subscription_id.get(..self.prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(&self.prefix))
    }

    /// When a subscription expires unless it is used again; `None` while it is open.
    pub fn deadline_ms(&self, last: LastUse, Interruptions { disturbed_ms, stranded_ms }: Interruptions) -> Option<u64> {
        let unused_since_ms = last.unused_since_ms().max(self.since_ms);
        let spared_until = |at_ms: u64, least_ms: u64| {
            let existed_before = at_ms > 0 && last.created_ms <= at_ms;
            if existed_before { at_ms.saturating_add(self.period_ms.max(least_ms)) } else { 0 }
        };

        // A failed node cannot say what it was serving, so this spares all. But repeated failures must not keep a leftover
        // forever.
        let was_abandoned = unused_since_ms.saturating_add(self.period_ms.max(STRANDED_MS)) < stranded_ms;
        let stranded_until = spared_until(stranded_ms, if was_abandoned { RECONNECT_MS } else { STRANDED_MS });

        let unused_until = unused_since_ms.saturating_add(self.period_ms);
        (!last.is_open).then_some(unused_until.max(spared_until(disturbed_ms, RECONNECT_MS)).max(stranded_until))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn labels(values: [Option<&str>; 2]) -> Labels {
        let pairs = [EXPIRE_AFTER_LABEL, EXPIRE_PREFIX_LABEL].into_iter().zip(values);
        pairs.filter_map(|(label, value)| Some((label.to_owned(), value?.to_owned()))).collect()
    }

    #[test]
    fn invalid_labels_are_rejected_with_their_cause() {
        for (values, cause) in [
            ([Some("10m"), None], "needs the label landline-expire-prefix"),
            ([None, Some("pod-")], "needs the label landline-expire-after"),
            ([Some("10m"), Some("")], "landline-expire-prefix is empty"),
            ([Some("59s"), Some("pod-")], "'59s', but must be a duration of at least 1m"),
            ([Some("600"), Some("pod-")], "'600'"),
            ([Some(""), Some("pod-")], "''"),
            ([Some("99999999999y"), Some("pod-")], "'99999999999y'"),
        ] {
            let error = ExpiryRule::parse(&labels(values), 0).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn the_prefix_matches_in_any_case() {
        let expiry = ExpiryRule::parse(&labels([Some("1m"), Some("pod-")]), 0).unwrap().unwrap();
        assert_eq!(["pod-1", "POD-1", "pod-", "pod", "a-pod-1"].map(|id| expiry.matches(id)), [true, true, true, false, false]);
    }

    #[test]
    fn a_period_starts_at_the_last_use_the_labels_or_a_disturbance() {
        for (period, since, used, created, disturbed, expected) in [
            (1, 10, 20, 5, 0, 21),
            (1, 20, 10, 5, 0, 21),
            (1, 10, 10, 5, 20, 23),
            (10, 10, 10, 5, 20, 30),
            (1, 10, 21, 5, 20, 23),
            (1, 10, 21, 0, 20, 23),
            (1, 10, 21, 21, 20, 22),
        ] {
            let expiry = ExpiryRule { period_ms: period * MINUTE, prefix: "p".into(), since_ms: since * MINUTE };
            let last = LastUse { used_ms: used * MINUTE, created_ms: created * MINUTE, ..LastUse::default() };
            let interruptions = Interruptions { disturbed_ms: disturbed * MINUTE, stranded_ms: 0 };

            assert_eq!(expiry.deadline_ms(last, interruptions), Some(expected * MINUTE), "{expiry:?} {last:?}");
            assert_eq!(expiry.deadline_ms(LastUse { is_open: true, ..last }, interruptions), None);
        }
    }

    #[test]
    fn stranded_clients_get_thirty_minutes_unless_the_subscription_was_long_unused() {
        let interruptions = Interruptions { disturbed_ms: 0, stranded_ms: 100 * MINUTE };
        for (period, used, created, expected) in
            [(1, 100, 5, 130), (1, 70, 5, 130), (1, 69, 5, 103), (60, 50, 5, 160), (1, 101, 101, 102)]
        {
            let expiry = ExpiryRule { period_ms: period * MINUTE, prefix: "p".into(), since_ms: 0 };
            let last = LastUse { used_ms: used * MINUTE, created_ms: created * MINUTE, ..LastUse::default() };

            assert_eq!(expiry.deadline_ms(last, interruptions), Some(expected * MINUTE), "{expiry:?} {last:?}");
        }
    }
}
