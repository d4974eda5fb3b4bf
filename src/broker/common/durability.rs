//! The durability levels of the Redis and PostgreSQL engines.

use crate::broker::{EngineError, Guarantee};

/// The system record with which a new PostgreSQL store is judged for an hour. A restore deletes it.
pub(crate) const FIRST_HOUR_RECORD: &str = "durability-first-hour";

/// What must have happened to a write before it is confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// The server has persisted it as configured. Every Redis replica that can be promoted has it, as do PostgreSQL's
    /// synchronous standbys.
    #[default]
    AsConfigured,
    /// The primary has it in memory. Replicas are not awaited.
    None,
    /// As the default, and the primary has synced it to disk. Redis needs `appendonly yes` and `appendfsync always`.
    Fsync,
    /// As the default, and at least this many replicas have it. PostgreSQL also needs `fsync = on`.
    Replicas(u32),
}

/// What a node would find on a server that it can reach.
pub(crate) enum Probed {
    Suitable(Guarantee),
    /// A node would reject the server with this error.
    Unsuitable(EngineError),
}

/// What the last check of a server that is not the broker found.
#[derive(Clone, Default)]
pub(crate) struct Findings {
    /// Ways in which confirmed writes can be lost.
    pub risks: Vec<String>,
    /// Why nothing new may be set up on the server.
    pub objection: Option<String>,
}
