//! The label of a topic that accepts no message yet, because its subscriptions are still being created.

/// The values say which command removes the label. `apply` also stands for a preload.
pub const BY_APPLY: &str = "apply";
pub const BY_RESTORE: &str = "restore";
pub const BY_UNDO: &str = "undo";
