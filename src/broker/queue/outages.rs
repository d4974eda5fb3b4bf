//! Finds the leases that [an outage spares](crate::broker::common::outages).

use super::{Queue, leases::Lease};
use crate::broker::{LeaseToken, common::outages::Service};

/// A lease that gets a later deadline instead of expiring. The engine records that like an extension.
pub struct Spared {
    pub token: LeaseToken,
    pub deadline_at_ms: u64,
}

impl Queue {
    /// The earliest deadline among the leases that [`advance`](Self::advance) would expire at a time.
    pub fn first_due_deadline_ms(&self, now_ms: u64) -> Option<u64> {
        self.leases.due_by(now_ms).map(|lease| lease.deadline_at_ms).min()
    }

    /// Examines the leases that would expire by `due_by_ms`. Changes nothing.
    pub(crate) fn spared(&self, service: &Service, now_ms: u64, due_by_ms: u64) -> Vec<Spared> {
        let spare = |lease: &Lease| {
            let deadline_at_ms = service.spare(lease.session, lease.leased_at_ms, lease.deadline_at_ms, now_ms)?;
            Some(Spared { token: lease.token(), deadline_at_ms })
        };
        self.leases.due_by(due_by_ms).filter_map(spare).collect()
    }
}
