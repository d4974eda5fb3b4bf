//! Why an engine call failed.

/// Why the broker did not do what was asked. The text is for the log; the connector chooses what callers see.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BrokerError {
    /// The store can't be reached or is still recovering. Nothing is known to have changed; a repeat is safe.
    #[error("broker unavailable: {0}")]
    Unavailable(String),
    /// There is no room for more messages (disk full, Redis out of memory). Nothing changed.
    #[error("broker full: {0}")]
    Full(String),
    /// The topic, queue or snapshot of this name and incarnation does not exist.
    #[error("no such topic, queue or snapshot")]
    Gone,
    /// The record exists already, or its version is not the expected one.
    #[error("record conflict: current version {0}")]
    Conflict(u64),
    /// The caller's view of the topic, its subscriptions or the queue's subscription is out of date: read the records again
    /// and repeat.
    #[error("stale view of a record")]
    Stale,
    /// Stored data is damaged or of an unknown format.
    #[error("{prefix}{0}", prefix = if self.is_unsupported_version() { "" } else { "stored data damaged: " })]
    Damaged(String),
}

impl BrokerError {
    /// Programs match on this enum, so an unsupported version is marked in the text instead of by a variant.
    const UNSUPPORTED_VERSION: &str = "unsupported version: ";

    /// Intact data in a format that a later release wrote.
    pub fn unsupported_version(detail: impl std::fmt::Display) -> Self {
        Self::Damaged(format!("{}{detail}", Self::UNSUPPORTED_VERSION))
    }

    /// Whether the data needs a later release, as opposed to being corrupt.
    pub fn is_unsupported_version(&self) -> bool {
        matches!(self, Self::Damaged(text) if text.starts_with(Self::UNSUPPORTED_VERSION))
    }
}
