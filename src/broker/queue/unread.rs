//! Renews or releases the leases that [no client has extended](crate::broker::engine::unread).

use super::{Effects, Queue, leases::Lease};
use crate::broker::{LeaseState, LeaseToken, UnreadAction, engine::unread::is_read};

impl Lease {
    pub(super) fn is_read(&self) -> bool {
        is_read(self.leased_at_ms, self.deadline_at_ms)
    }
}

impl Queue {
    /// Returns the state that the lease had. `record` gets the new deadline of a renewal, or `None` for a release.
    pub fn change_unread(
        &mut self,
        token: LeaseToken,
        action: UnreadAction,
        now_ms: u64,
        fx: &mut Effects,
        record: impl FnOnce(Option<u64>),
    ) -> LeaseState {
        let Some(slot) = self.outstanding(token) else { return LeaseState::Ended };
        let lease = *self.leases.get(slot);
        if lease.is_read() {
            return LeaseState::Read;
        }

        match action {
            UnreadAction::Inspect => {}
            UnreadAction::Renew(renewal) => {
                let deadline_at_ms = renewal.deadline_at_ms(lease.leased_at_ms, now_ms);
                self.leases.set_deadline(slot, deadline_at_ms);
                record(Some(deadline_at_ms));
            }
            UnreadAction::Release => {
                self.release(token, fx);
                record(None);
            }
        }
        LeaseState::Unread
    }
}
