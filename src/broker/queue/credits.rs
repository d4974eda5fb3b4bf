//! Passes what the state machine decided on to the flow control of the sessions.

use std::collections::HashMap;

use super::{Effects, Queue};
use crate::broker::common::sessions::Sessions;

#[derive(Default, PartialEq)]
struct Outstanding {
    messages: u64,
    bytes: u64,
}

impl Sessions {
    pub fn apply(&self, effects: &Effects) {
        for (id, messages, bytes) in &effects.credits {
            if let Some(session) = self.get(*id) {
                session.credit(*messages, *bytes);
            }
        }
        effects.wake.iter().filter_map(|id| self.get(*id)).for_each(|session| session.wake());
    }

    /// Sets what each session has outstanding from the queue's leases, after a reload has skipped journal entries.
    pub fn recount(&self, queue: Option<&Queue>) {
        let mut by_session: HashMap<u64, Outstanding> = HashMap::new();
        for lease in queue.into_iter().flat_map(Queue::leases) {
            let outstanding = by_session.entry(lease.session).or_default();
            outstanding.messages += 1;
            outstanding.bytes += u64::from(lease.length);
        }
        for session in self.iter() {
            let counted = Outstanding { messages: session.outstanding_messages(), bytes: session.outstanding_bytes() };
            let actual = by_session.remove(&session.id).unwrap_or_default();
            if actual != counted {
                session.charge(actual.messages as usize, actual.bytes);
                session.credit(counted.messages as usize, counted.bytes);
            }
        }
    }
}
