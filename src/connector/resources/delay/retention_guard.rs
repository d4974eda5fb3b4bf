//! Reads a subscription's record that has the field `retention_guard`, as releases 0.5.0 and 0.6.0 wrote it.
//!
//! Such a record has the engine's long retention period in place of the real one, which the field holds. The next write restores
//! the record's usual form.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ENGINE_RETENTION_MS;
use crate::{
    connector::Stored,
    rules::{controls::Controls, delay::Delay},
};

/// The subscription when it was guarded.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct RetentionGuard {
    retention_ms: u64,
    attribute: Option<String>,
}

impl Serialize for Stored {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // This is the derived function.
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Stored {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut stored = Self::deserialize(deserializer)?;
        let Some(RetentionGuard { retention_ms, attribute }) = stored.retention_guard.take() else { return Ok(stored) };

        // The period or the label may have been changed since, by a writer that did not know the field.
        if stored.subscription.message_retention_ms == ENGINE_RETENTION_MS {
            stored.subscription.message_retention_ms = retention_ms;
        }
        let current = Controls::of(&stored.subscription.labels).delay;
        if let Some(former) = attribute.map(|attribute| Delay { attribute }).filter(|delay| Some(delay) != current.as_ref()) {
            stored.delay_history.release_undated(former);
        }
        Ok(stored)
    }
}
