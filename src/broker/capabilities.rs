//! What an engine reports about itself, so that the layers above need not know which one it is.

/// Fixed properties of an engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The engine's name, for operators.
    pub name: &'static str,
    /// A record can change before this node receives the event, so cached records must be revalidated.
    pub stale_caches: bool,
    /// Other nodes may serve the same subscriptions, so push delivery must be divided among them.
    pub multiple_nodes: bool,
    /// The engine itself stores that an idle stream is using a subscription.
    pub persists_idle_sessions: bool,
}

impl Capabilities {
    /// An engine whose data belongs to one process.
    pub(crate) const fn local(name: &'static str) -> Self {
        Self { name, stale_caches: false, multiple_nodes: false, persists_idle_sessions: false }
    }

    /// An engine whose data several nodes share.
    pub(crate) const fn shared(name: &'static str) -> Self {
        Self { name, stale_caches: true, multiple_nodes: true, persists_idle_sessions: true }
    }
}

/// The durability in effect: what holds a write by the time it is confirmed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Guarantee {
    /// The write is known to be synced to the broker's disk.
    pub fsync: bool,
    /// The number of replicas that have the write.
    pub replicas: u32,
    /// Ways in which confirmed messages can still be lost, each with its remedy.
    pub risks: Vec<String>,
}
