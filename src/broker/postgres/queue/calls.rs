//! What a queue's worker receives, and how it responds.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::journal::Revision;
use crate::broker::{
    AckOrder, Change, DeadlineChange, Deferral, DeliveryState, Demand, EngineError, Filter, LeaseState, LeaseToken, Listing,
    Outcome, PeekRequest, QueueStats, ScheduleStats, SeekTarget, Session, UnreadAction, Urgency,
    engine::cutoff::{Extent, Reach},
    postgres::log::{Selection, hints::Hint, verdicts::Rejected},
    queue::SeqSet,
};

/// Holds at most one call per waiting caller, and the hints of one step's duration.
pub type Mailbox = mpsc::UnboundedSender<Message>;

/// A token and the delivery attempt to report.
pub type Attempt = (LeaseToken, u32);

/// The position, state and failed deliveries of some messages, and the position to continue from.
pub type Page = (Selection<(u64, DeliveryState, u32)>, Option<u64>);

/// Whether a node has a consumer waiting on a queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It has one, and asks which other nodes do.
    Joined,
    Waiting,
    Withdrawn,
}

pub enum Message {
    Call(Box<Call>),
    Attach(Arc<Session>),
    Detach {
        session: u64,
        at_ms: u64,
    },
    Rest(u64),
    /// The session was told that there is nothing, without a call.
    Wait(Arc<Session>),
    /// The caller did not receive this lease, which may or may not have been committed.
    Undelivered {
        session: u64,
        lease: u64,
    },
    /// A hint that the topic's log ends here, perhaps with its last chunk.
    Head(u64, Option<Arc<Hint>>),
    /// A hint that the journal's last entry has this stamp, or that the queue does not exist.
    Journal(Option<u64>),
    /// The same two hints from a poll that began at `sent`.
    Polled {
        head: u64,
        /// If the queue is [sparse](crate::broker::postgres::log::verdicts), the position after which the log has nothing for it.
        last_match: Option<u64>,
        stamp: Option<u64>,
        sent: Instant,
    },
    /// A journal entry that another node has committed.
    Entry(Revision, Vec<u8>),
    /// Whether another node has a waiting consumer.
    Presence(u64, Presence),
}

impl Message {
    /// Whether a delivery or a caller is waiting for the worker to receive it.
    pub fn is_urgent(&self) -> bool {
        match self {
            Self::Call(call) => !call.can_wait(),
            Self::Head(..) => true,
            _ => false,
        }
    }
}

pub enum Settlement {
    Acknowledge(Vec<LeaseToken>, AckOrder),
    Modify(Vec<DeadlineChange>),
    Release(Vec<LeaseToken>),
    Defer { deferrals: Vec<Deferral>, record_version: u64 },
    Dead { tokens: Vec<LeaseToken>, forwarded: bool },
}

/// The positions from before a time that a cutoff must be asked about.
pub struct Earlier {
    pub topic: i64,
    pub extent: Extent,
    /// The positions of the messages that wait in the lines of deferred keys.
    pub waiting: Vec<u64>,
}

pub enum Call {
    Settle(Settlement, Urgency, Reply<Vec<Outcome>>),
    AckOrder(Vec<LeaseToken>, Reply<Vec<Outcome>>),
    Unread(Vec<LeaseToken>, UnreadAction, Reply<Vec<LeaseState>>),
    Lease(Demand, Reply<Grant>),
    TakeDead(usize, Duration, Reply<Selection<Attempt>>),
    SessionsOfClient(u64, Reply<Vec<u64>>),
    Transfer {
        from: u64,
        to: u64,
        reply: Reply<bool>,
    },
    Touch(Reply<()>),
    Stats(Reply<QueueStats>),
    ScheduleStats(Listing, Reply<ScheduleStats>),
    ListDead(usize, Reply<Vec<u64>>),
    Needed(Reply<SeqSet>),
    Peek(PeekRequest, Reply<Page>),
    Before(u64, Reach, Reply<Earlier>),
    Discard(SeqSet, Reply<()>),
    /// The seek skips the positions in the set.
    Seek(SeekTarget, SeqSet, Option<Filter>, Reply<()>),
    /// A snapshot comes with what the filter rejected.
    Change(Change, Option<Box<Rejected>>, Reply<u64>),
}

impl Call {
    /// Whether the call takes further locks, and therefore a step of its own.
    pub fn is_exclusive(&self) -> bool {
        matches!(self, Self::Seek(..) | Self::Discard(..) | Self::Change(..))
    }

    pub fn only_reads(&self) -> bool {
        matches!(
            self,
            Self::Stats(_)
                | Self::ScheduleStats(..)
                | Self::ListDead(..)
                | Self::SessionsOfClient(..)
                | Self::Unread(_, UnreadAction::Inspect, _)
        )
    }

    pub fn can_wait(&self) -> bool {
        matches!(self, Self::Settle(_, Urgency::CanWait, _))
    }

    /// Whether the call keeps the subscription from expiring.
    pub fn is_use(&self) -> bool {
        matches!(self, Self::Settle(..) | Self::Lease(..) | Self::Touch(..)) || self.is_exclusive()
    }

    /// Responds with what was decided, or with the error of the step.
    pub fn finish(self, step: Result<(), EngineError>) {
        match self {
            Self::Settle(.., reply) | Self::AckOrder(_, reply) => reply.send(step),
            Self::Unread(.., reply) => reply.send(step),
            Self::Lease(_, reply) => reply.send(step),
            Self::TakeDead(.., reply) => reply.send(step),
            Self::SessionsOfClient(_, reply) => reply.send(step),
            Self::Transfer { reply, .. } => reply.send(step),
            Self::Before(.., reply) => reply.send(step),
            Self::Touch(reply) | Self::Discard(_, reply) | Self::Seek(.., reply) => reply.send(step),
            Self::Stats(reply) => reply.send(step),
            Self::ScheduleStats(_, reply) => reply.send(step),
            Self::ListDead(_, reply) => reply.send(step),
            Self::Needed(reply) => reply.send(step),
            Self::Peek(_, reply) => reply.send(step),
            Self::Change(.., reply) => reply.send(step),
        }
    }
}

/// A response that is held back until its step has committed.
pub struct Reply<T> {
    sender: oneshot::Sender<Result<T, EngineError>>,
    pub value: Result<T, EngineError>,
}

impl<T> Reply<T> {
    pub fn new() -> (Self, oneshot::Receiver<Result<T, EngineError>>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender, value: Err(EngineError::Gone) }, receiver)
    }

    pub fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }

    fn send(self, step: Result<(), EngineError>) {
        let _ = self.sender.send(step.and(self.value));
    }
}

/// Leased messages. Once it has a mailbox, dropping it without [`accept`](Self::accept) releases them.
pub struct Grant {
    pub selection: Selection<Attempt>,
    pub session: u64,
    pub deadline_at_ms: u64,
    /// The search ended before the end of the backlog, so the session should ask again.
    pub incomplete: bool,
    pub mailbox: Option<Mailbox>,
}

impl Grant {
    pub fn accept(mut self) {
        self.mailbox = None;
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if let (Some(mailbox), Some((_, (token, _)))) = (&self.mailbox, self.selection.messages.first()) {
            // If the worker has stopped, the leases expire.
            let _ = mailbox.send(Message::Undelivered { session: self.session, lease: token.lease });
        }
    }
}
