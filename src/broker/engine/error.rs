//! Why an engine call failed.

/// Why a broker did not do what was asked. The text is for the log; the connector chooses what callers see.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The store can't be reached or is still recovering. The call may have taken effect, so retrying an append without
    /// deduplication keys can store its messages twice.
    #[error("broker unavailable: {0}")]
    Unavailable(String),
    /// There is no room for more messages (disk full, Redis out of memory). Nothing changed.
    #[error("broker full: {0}")]
    Full(String),
    /// An append does not fit once it is copied to each subscription, although a smaller one may. Nothing changed.
    #[error("broker full: {0}")]
    FanOut(String),
    /// The store is new, and one failure of its server would lose an append. Nothing changed.
    #[error("broker not durable: {0}")]
    NotDurable(String),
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
    /// Stored data is corrupt.
    #[error("stored data damaged: {0}")]
    Corrupt(String),
    /// Stored data is intact, but in a format that a later release wrote.
    #[error("unsupported version: {0}")]
    UnsupportedVersion(String),
}

impl EngineError {
    /// Occurs in the text of [`Unavailable`](Self::Unavailable) if another process has locked the data directory.
    pub(crate) const DIRECTORY_IN_USE: &str = " is in use by ";

    /// Whether the call failed for lack of space, of either kind.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, Self::Full(_) | Self::FanOut(_))
    }
}

/// A change runs in a task of its own, so that a caller who stops waiting does not leave it half done.
impl From<tokio::task::JoinError> for EngineError {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Unavailable(format!("the change was interrupted: {error}"))
    }
}
