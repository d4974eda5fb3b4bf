//! Tells before a deletion, a detach or a purge whether it could be undone.

use super::Operations;
use crate::{connector::ConnectorError, model::SubscriptionName};

/// Why a change will be final.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finality {
    NoUndoWindow,
    StorageQuota,
    FullBroker,
}

impl std::fmt::Display for Finality {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let reason = match self {
            Self::NoUndoWindow => return f.write_str("This cannot be undone."),
            Self::StorageQuota => "the project is near its quota for stored bytes",
            Self::FullBroker => "the broker lacks the space to keep the messages",
        };
        write!(f, "This is final and cannot be undone, because {reason}.")
    }
}

impl Operations {
    /// Why it would be final to remove the messages that were published before `time_ms` from a subscription. A deletion and a detach
    /// remove all, as does `u64::MAX`. `None` if an undo could restore them.
    pub(crate) async fn finality(&self, name: &SubscriptionName, time_ms: u64) -> Result<Option<Finality>, ConnectorError> {
        if self.resources.undo.window_ms() == 0 {
            return Ok(Some(Finality::NoUndoWindow));
        }

        // Only kept messages make way for others.
        let backlog = self.resources.records.backlog(name).await?;
        if backlog.oldest_unacked_ms.is_none_or(|oldest_ms| oldest_ms >= time_ms) {
            return Ok(None);
        }

        if self.observer.storage.figures().evicts(name.project(), backlog.backlog_bytes) {
            return Ok(Some(Finality::StorageQuota));
        }

        let entry = self.resources.subscription(name).await?;
        let fits = self.resources.undo.has_space_to_keep(&entry.subscription, backlog.backlog_bytes).await?;
        Ok((!fits).then_some(Finality::FullBroker))
    }
}
