//! Decides which of a queue's sessions on this node lease, and when. Each `&mut` method is an event, and none does I/O.
//!
//! Redis keeps a list of waiting nodes. When messages become available, it removes a node from the list and notifies it. That node
//! now has a *turn*: one of its sessions must lease, or the node must pass the turn on. A notification uses another connection
//! than the lease calls, so it can overtake a response.
//!
//! The rule is that no session keeps waiting while a message is available to it.

#[cfg(test)]
mod tests;

use std::{collections::HashSet, sync::Arc};

use crate::broker::{Session, common::sessions::Sessions};

#[derive(Default)]
pub struct Waking {
    /// A session waits from the moment that it asks, so that a notification that overtakes the response finds it.
    sessions: Sessions,
    /// Sessions whose request is queued or in flight.
    calling: HashSet<u64>,
    /// Sessions that have been woken and have not leased since.
    with_turn: HashSet<u64>,
    /// The sessions of the call in flight.
    in_flight: Vec<u64>,
    backlog: Backlog,
}

/// What the node knows about available messages.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Backlog {
    #[default]
    Unknown,
    /// A lease call is in flight, and there has been no notification since it was sent.
    Checking,
    /// There are none, and Redis will notify a node when that changes.
    Drained,
}

/// What the node must do after an event.
#[derive(Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Next {
    Nothing,
    /// No session here can use the turn, so Redis must give it to another node.
    PassTurn,
}

/// What a lease call tells Redis about the sessions that wait on this node.
pub struct Waiters {
    /// Waiting sessions that are not part of the call.
    pub other_count: usize,
    /// One of those has no call of its own that would register the node as waiting.
    pub has_idle_other: bool,
    /// For each session of the call, whether it waits if it gets nothing. Only an attached one does.
    pub waits: Vec<bool>,
}

impl Waking {
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub fn is_drained(&self) -> bool {
        self.backlog == Backlog::Drained
    }

    pub fn attached(&mut self, session: &Arc<Session>) {
        // After a lost connection, only the queues in use are checked, so this one may have missed a notification.
        if self.sessions.is_empty() {
            self.backlog = Backlog::Unknown;
        }
        self.sessions.attach(session.clone());
    }

    pub fn detached(&mut self, session: u64) -> Next {
        self.sessions.detach(session);
        self.rested(session)
    }

    /// The session will not lease for a while.
    pub fn rested(&mut self, session: u64) -> Next {
        self.sessions.stop_waiting(session);
        if self.with_turn.remove(&session) { self.notified(1) } else { Next::Nothing }
    }

    /// A stream wants messages. Returns true if it now waits, because a lease call would find none.
    pub fn wait_if_drained(&mut self, id: u64) -> bool {
        let Some(session) = self.sessions.get(id).filter(|_| self.is_drained()) else { return false };

        session.set_drained();
        self.sessions.wait(id);
        self.calling.remove(&id);
        self.with_turn.remove(&id);
        true
    }

    /// The session has taken the messages of a handoff.
    pub fn claimed(&mut self, session: u64) {
        self.sessions.stop_waiting(session);
    }

    pub fn request_queued(&mut self, session: u64) {
        self.calling.insert(session);
        self.sessions.wait(session);
    }

    /// The caller has left, so there may be no call for its request.
    pub fn request_abandoned(&mut self, session: u64) {
        self.calling.remove(&session);
    }

    /// The request has failed before it was sent.
    pub fn request_failed(&mut self, session: u64) {
        self.calling.remove(&session);
        self.sessions.stop_waiting(session);
    }

    pub fn lease_sent(&mut self, ids: Vec<u64>) -> Waiters {
        for id in &ids {
            self.with_turn.remove(id);
            // A notification may have ended its wait while the request was queued.
            self.request_queued(*id);
        }

        let others = || self.sessions.waiting_ids().filter(|id| !ids.contains(id));
        let waiters = Waiters {
            other_count: others().count(),
            has_idle_other: others().any(|id| !self.calling.contains(&id)),
            waits: ids.iter().map(|id| self.sessions.get(*id).is_some()).collect(),
        };

        self.in_flight = ids;
        self.backlog = Backlog::Checking;
        waiters
    }

    /// `asks_again` tells for each session of the call whether it will lease again without being woken.
    pub fn lease_returned(&mut self, asks_again: impl ExactSizeIterator<Item = bool>, is_drained: bool) {
        debug_assert_eq!(asks_again.len(), self.in_flight.len());
        debug_assert!(!self.is_drained(), "a queue has one lease call at a time");

        for (id, asks_again) in self.in_flight.drain(..).zip(asks_again) {
            self.calling.remove(&id);
            if asks_again {
                self.sessions.stop_waiting(id);
            }
        }

        self.backlog = if is_drained && self.backlog == Backlog::Checking { Backlog::Drained } else { Backlog::Unknown };
        if self.is_drained() {
            for session in self.sessions.waiting_ids().filter_map(|id| self.sessions.get(id)) {
                session.set_drained();
            }
        }
    }

    /// The call may have been the use of a turn. Its sessions keep that until they retry, rest or leave.
    pub fn lease_failed(&mut self) -> Next {
        self.backlog = Backlog::Unknown;

        let mut is_kept = false;
        for id in std::mem::take(&mut self.in_flight) {
            if self.calling.contains(&id) && self.sessions.get(id).is_some() {
                self.with_turn.insert(id);
                is_kept = true;
            }
            self.request_failed(id);
        }

        if is_kept { Next::Nothing } else { self.notified(1) }
    }

    /// Redis has messages for this many sessions.
    pub fn notified(&mut self, count: u64) -> Next {
        self.backlog = Backlog::Unknown;

        let mut next = Next::PassTurn;
        for session in self.sessions.take_waiting(count) {
            self.with_turn.insert(session.id);
            session.wake();
            next = Next::Nothing;
        }
        next
    }

    /// Redis has messages that only this session can get. It knows the low half of the ID.
    pub fn session_notified(&mut self, id: u32) {
        self.backlog = Backlog::Unknown;
        if let Some(session) = self.sessions.iter().find(|session| session.id as u32 == id) {
            session.wake();
        }
    }

    /// Notifications may have been lost. If one was a turn that nobody here can use, the other nodes take it over by their timers.
    pub fn reconnected(&mut self) {
        let _ = self.notified(u64::MAX);
    }
}
