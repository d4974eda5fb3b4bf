//! Moves read messages from the flow control of one session to that of another.
//!
//! Their ordering keys stay with the first session. Its client may not have received every message, so the second must not get the
//! later ones of those keys yet.

use std::collections::BTreeSet;

use super::{Effects, Queue};
use crate::broker::ClientTag;

/// A transfer is stored as a lease with this number and without messages. Its session receives the messages, and its deadline is
/// the session that had them.
pub const TRANSFER: u64 = 0;

impl Queue {
    /// The sessions of a session's client that hold read messages. A session without a tag is a client of its own.
    pub fn sessions_of_client(&self, session: u64) -> Vec<u64> {
        let client = ClientTag::of_session(session);
        let is_of_client = |holder: u64| holder == session || (client.is_some() && ClientTag::of_session(holder) == client);

        let held = self.leases.iter().filter(|lease| is_of_client(lease.session) && lease.is_read());
        BTreeSet::from_iter(held.map(|lease| lease.session)).into_iter().collect()
    }

    /// Returns the number and the bytes of the messages that were moved.
    pub fn transfer(&mut self, from: u64, to: u64, fx: &mut Effects) -> (usize, u64) {
        let moved: Vec<_> = self.leases.iter().filter(|lease| lease.session == from && lease.is_read()).copied().collect();
        for lease in &moved {
            self.leases.set_session(lease.sequence, to);
            fx.credit(from, u64::from(lease.length));
        }
        (moved.len(), moved.iter().map(|lease| u64::from(lease.length)).sum())
    }
}
