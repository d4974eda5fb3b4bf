//! An outage ends no lease.
//!
//! While no node can take an extension, ack deadlines pass through no fault of the clients. A lease that was valid when an outage
//! began therefore lasts until [`GRACE_MS`] after its end. An engine asks about a lease only when that is due to expire, so an
//! outage costs nothing for the queues and the leases that it has not affected.
//!
//! No field records that a lease has had its grace: its deadline is then exactly the end of that grace, until its client extends
//! it.
//!
//! A node learns of an outage some time after the first calls have reached the broker again. Until then it is *in doubt*, and
//! keeps the leases that would get a grace. `connector/cluster/pulse.rs` finds the outages, and `redis/lua/outages.lua` has the
//! same rules.

use std::sync::Arc;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::{
    broker::engine::{
        leasing::SPAN_MS,
        session::is_node_session,
        unread::{is_read, mark_read},
    },
    util::held_clock,
};

/// Google's libraries reconnect well within this time, unless the outage was long.
pub(crate) const GRACE_MS: u64 = 60_000;
/// How far a node in doubt moves a deadline at a time. An unread lease loses up to a second of that.
const DOUBT_MS: u64 = 2000;
/// Nodes can be in doubt for some seconds after an outage has ended.
const AFTERMATH_MS: u64 = 10_000;
/// An outage that ends further in the future is from before the clock was set back, and no longer counts.
const SKEW_MS: u64 = 10_000;

/// A time in which no node could take an extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outage {
    pub began_ms: u64,
    pub ended_ms: u64,
}

impl Outage {
    pub fn grace_end_ms(self) -> u64 {
        self.ended_ms + GRACE_MS
    }
}

/// What a node knows of the outages of its installation.
#[derive(Debug, Clone, Default)]
pub(crate) struct Service {
    /// When some node was last known to take extensions.
    pub served_ms: u64,
    /// After this time, the node is in doubt whether an outage began at `served_ms`.
    pub certain_until_ms: u64,
    /// The outages that can still affect a lease, oldest first.
    pub outages: Vec<Outage>,
    /// Limits the total length of a lease, unless it is 0.
    pub max_life_ms: u64,
}

impl Service {
    /// Counts the steps of a [held clock](held_clock) that the node has not seen yet.
    fn after_held_steps(self: Arc<Self>) -> Arc<Self> {
        let served_ms = held_clock::served_until_ms(self.served_ms);
        if served_ms == self.served_ms { self } else { Arc::new(Self { served_ms, ..Self::clone(&self) }) }
    }

    /// The time by which a lease must be due for an engine to ask about it. Right after an outage, that includes the deadlines
    /// that were moved in doubt. Otherwise a node that always crashed within seconds would only move them again.
    pub(crate) fn due_by_ms(&self, now_ms: u64) -> u64 {
        let has_just_ended =
            self.outages.last().is_some_and(|last| (last.ended_ms..last.ended_ms + AFTERMATH_MS).contains(&now_ms));
        if has_just_ended && now_ms <= self.certain_until_ms { now_ms + DOUBT_MS + SPAN_MS } else { now_ms }
    }

    /// The new deadline of a lease that is due to expire, or `None` if it does expire.
    pub(crate) fn spare(&self, session: u64, leased_at_ms: u64, deadline_at_ms: u64, now_ms: u64) -> Option<u64> {
        // Only a client's extension may make a lease count as read.
        let deadline_for = |end_ms: u64| {
            let end_ms = if self.max_life_ms == 0 { end_ms } else { end_ms.min(leased_at_ms + self.max_life_ms) };
            if is_read(leased_at_ms, deadline_at_ms) {
                mark_read(leased_at_ms, end_ms)
            } else {
                end_ms - end_ms.saturating_sub(leased_at_ms) % 1000
            }
        };
        let outages = self.outages.iter().filter(|outage| leased_at_ms < outage.ended_ms && outage.ended_ms <= now_ms + SKEW_MS);

        let has_had_grace = outages.clone().any(|outage| deadline_for(outage.grace_end_ms()) == deadline_at_ms);
        if has_had_grace || is_node_session(session) {
            return None;
        }

        let end_ms = if now_ms > self.certain_until_ms && deadline_at_ms > self.served_ms {
            now_ms + DOUBT_MS
        } else {
            outages.rev().find(|outage| deadline_at_ms > outage.began_ms)?.grace_end_ms()
        };
        Some(deadline_for(end_ms)).filter(|spared_ms| *spared_ms > now_ms.max(deadline_at_ms))
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) enum Knowledge {
    /// Nobody looks for outages, as in a command or the emulator, so leases simply expire.
    #[default]
    Unwatched,
    /// The node has yet to read the earlier outages, so no lease may expire or change.
    Pending,
    Known(Arc<Service>),
}

/// Where a node tells its engine of outages.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    knowledge: RwLock<Knowledge>,
    /// The time that a store with a single node had reached when that node last ran; 0 for other stores.
    pub recovered_ms: u64,
}

impl Outages {
    pub(crate) fn recovered_at(recovered_ms: u64) -> Self {
        Self { recovered_ms, ..Self::default() }
    }

    /// Call before the engine does anything that could expire a lease.
    pub(crate) fn expect_service(&self) {
        *self.knowledge.write() = Knowledge::Pending;
    }

    pub fn set(&self, service: Service) {
        *self.knowledge.write() = Knowledge::Known(Arc::new(service));
    }

    pub fn knowledge(&self) -> Knowledge {
        match self.knowledge.read().clone() {
            Knowledge::Known(service) => Knowledge::Known(service.after_held_steps()),
            other => other,
        }
    }
}
