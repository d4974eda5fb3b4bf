//! The leases that this node's sessions hold, for flow control and for recovery after a lost response.

use std::sync::Arc;

use super::{Held, QueueView};
use crate::broker::{
    Session,
    redis::{
        calls::{EndedLease, GroupOutcome, LiveLease},
        codec::{Group, Set},
    },
};

impl QueueView {
    /// Notes what a session was given and counts it as outstanding.
    pub fn record_lease(&self, session: &Arc<Session>, chunk: u64, lease: u64, set: &Set, sizes: &[u32], deadline_at_ms: u64) {
        let mut all = vec![0; usize::from(set.hi - set.lo) + 1];
        for (index, size) in set.iter().zip(sizes) {
            all[usize::from(index - set.lo)] = (*size).max(1);
        }
        session.charge(sizes.len(), sizes.iter().map(|s| u64::from(*s)).sum());
        let held = Held { session: session.clone(), lo: set.lo, sizes: all, left: sizes.len(), deadline_at_ms };

        let mut view = self.view.lock();
        view.held.insert((chunk, lease), held);
        view.last_lease = view.last_lease.max(lease);
    }

    pub fn is_held_by(&self, session: &Session, chunk: u64, lease: u64) -> bool {
        self.view.lock().held.get(&(chunk, lease)).is_some_and(|held| held.session.id == session.id)
    }

    /// Frees the flow control of leases that have ended.
    pub fn ended(&self, leases: &[EndedLease]) {
        for ended in leases {
            if !self.let_go(ended.chunk, ended.lease, |index| ended.set.contains(index)) {
                self.handoff.lock().ended_unheld(ended.session, ended.chunk);
            }
        }
    }

    /// Returns whether a session held the lease.
    fn let_go(&self, chunk: u64, lease: u64, over: impl Fn(u16) -> bool) -> bool {
        let mut view = self.view.lock();
        let Some(held) = view.held.get_mut(&(chunk, lease)) else { return false };
        let (mut messages, mut bytes) = (0, 0u64);
        for (index, size) in (held.lo..).zip(&mut held.sizes) {
            if *size > 0 && over(index) {
                bytes += u64::from(std::mem::take(size));
                messages += 1;
            }
        }
        held.left -= messages;
        let session = held.session.clone();
        if held.left == 0 {
            view.held.remove(&(chunk, lease));
        }
        drop(view);
        if messages > 0 {
            session.credit(messages, bytes);
        }
        true
    }

    /// Leases that should have ended by `before_ms`, as far as this node knows: the notice may have been lost.
    pub fn overdue(&self, before_ms: u64) -> Vec<Group> {
        let view = self.view.lock();
        let overdue = view.held.iter().filter(|(_, held)| held.deadline_at_ms < before_ms);
        overdue
            .map(|((chunk, lease), held)| {
                let indexes: Vec<u16> = (held.lo..).zip(&held.sizes).filter(|(_, size)| **size > 0).map(|(i, _)| i).collect();
                Group { chunk: *chunk, lease: *lease, attempt: 1, set: Set::from_sorted(&indexes) }
            })
            .collect()
    }

    /// Takes over what is really live of a lease.
    pub fn correct(&self, group: &Group, live: Option<LiveLease>) {
        self.let_go(group.chunk, group.lease, |index| live.as_ref().is_none_or(|live| !live.set.contains(index)));
        if let Some(live) = live
            && let Some(held) = self.view.lock().held.get_mut(&(group.chunk, group.lease))
        {
            held.deadline_at_ms = live.deadline_at_ms;
        }
    }

    /// Notes where leases were moved to, except for the late ones.
    pub fn extended(&self, groups: &[Group], outcomes: &[GroupOutcome], deadline_at_ms: u64) {
        let mut view = self.view.lock();
        for (group, outcome) in groups.iter().zip(outcomes) {
            if let Some(held) = view.held.get_mut(&(group.chunk, group.lease)).filter(|_| *outcome == GroupOutcome::Done) {
                held.deadline_at_ms = held.deadline_at_ms.max(deadline_at_ms);
            }
        }
    }

    pub fn first_deadline(&self) -> Option<u64> {
        self.view.lock().held.values().map(|h| h.deadline_at_ms).min()
    }

    /// The session may have leases after `last_lease` that it has not received.
    pub fn suspect(&self, session: u64, last_lease: u64) {
        self.view.lock().suspects.entry(session).or_insert(last_lease);
    }

    pub fn suspected_after(&self, session: u64) -> Option<u64> {
        self.view.lock().suspects.get(&session).copied()
    }

    pub fn suspects(&self) -> Vec<u64> {
        self.view.lock().suspects.keys().copied().collect()
    }

    pub fn is_suspect(&self, session: u64) -> bool {
        self.view.lock().suspects.contains_key(&session)
    }

    pub fn cleared(&self, session: u64) {
        self.view.lock().suspects.remove(&session);
    }

    /// The largest lease number that a session of this node has got. Leases that have ended count too, because a failover brings one
    /// back if its ack was not confirmed.
    pub fn last_lease(&self) -> u64 {
        self.view.lock().last_lease
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::QueueRef;

    #[test]
    fn credits_count_each_message_once() {
        let view = QueueView::new(QueueRef { channel: "p/s".into(), incarnation: 1 }, "gcp.sub.{p/s}:1".into());
        let session = Session::new(1);
        view.record_lease(&session, 10, 5, &Set::from_sorted(&[0, 1, 3]), &[10, 20, 30], 1000);
        view.let_go(10, 5, |index| index == 1);
        view.let_go(10, 5, |index| index == 1);
        assert_eq!((session.outstanding_messages(), session.outstanding_bytes()), (2, 40));
        assert_eq!(view.overdue(1001)[0].set, Set::from_sorted(&[0, 3]));
        view.correct(&view.overdue(1001)[0], None);
        assert_eq!((session.outstanding_messages(), session.outstanding_bytes()), (0, 0));
        assert!(view.first_deadline().is_none());
        assert_eq!(view.last_lease(), 5);
    }
}
