//! Keeps release 0.4.0 from deleting scheduled messages during an upgrade or after a rollback.
//!
//! With every update, that release gives the engine the record's retention period, which then counts from the publish time. A
//! guarded record therefore has the engine's long period in that field, and the real one in a field that 0.4.0 preserves unread.
//! 0.4.0 also reports the long period, so a record is guarded only while its messages need it.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Stored, delay::ENGINE_RETENTION_MS};
use crate::rules::controls::{Controls, Delay};

/// A record is guarded this long before a message reaches the age of the retention period. The janitor checks more often.
const NOTICE_MS: u64 = 40 * 60_000;

/// The subscription as this release last wrote it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct RetentionGuard {
    retention_ms: u64,
    attribute: Option<String>,
}

impl Stored {
    /// Returns false if the record was guarded already.
    pub(super) fn guard_retention(&mut self) -> bool {
        self.retention_guard.replace(RetentionGuard::default()).is_none()
    }

    /// Sets or ends the guard by the time since the oldest unacknowledged message was published.
    pub(super) fn review_guard(&mut self, age_ms: Option<u64>) {
        if self.needs_guard(age_ms.unwrap_or(0)) {
            self.guard_retention();
        } else if age_ms.is_none() {
            self.retention_guard = None;
        }
    }

    fn needs_guard(&self, age_ms: u64) -> bool {
        age_ms + NOTICE_MS >= self.subscription.message_retention_ms
    }

    fn delay_attribute(&self) -> Option<String> {
        Controls::of(&self.subscription.labels).delay.map(|delay| delay.attribute)
    }
}

impl Serialize for Stored {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut written = Self { retention_guard: None, ..self.clone() };
        if (self.retention_guard.is_some() || self.needs_guard(0)) && self.timetable().is_some() {
            let retention_ms = std::mem::replace(&mut written.subscription.message_retention_ms, ENGINE_RETENTION_MS);
            written.retention_guard = Some(RetentionGuard { retention_ms, attribute: self.delay_attribute() });
        }

        // This is the derived function.
        Self::serialize(&written, serializer)
    }
}

impl<'de> Deserialize<'de> for Stored {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut stored = Self::deserialize(deserializer)?;
        let Some(guard) = stored.retention_guard.clone() else { return Ok(stored) };

        // Release 0.4.0 may have set another period or another label since.
        if stored.subscription.message_retention_ms == ENGINE_RETENTION_MS {
            stored.subscription.message_retention_ms = guard.retention_ms;
        }
        if guard.attribute != stored.delay_attribute()
            && let Some(attribute) = guard.attribute
        {
            stored.delay_history.release_undated(Delay { attribute });
        }
        Ok(stored)
    }
}
