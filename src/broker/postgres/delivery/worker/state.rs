//! The decisions of a worker. Each public `&mut` method is an event, and none does I/O.
//!
//! Between steps, the worker passes on its [messages] and asks what comes [next](State::next). During a [step](steps), it passes
//! on only the result of each [`Action`]. The rules are that no consumer keeps [waiting](waking) while a message is available, and
//! that no message has two leases at a time.

mod messages;
mod steps;
#[cfg(test)]
mod tests;
mod waking;

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

pub use self::steps::{Action, Batch, Write};
use super::{
    contention::Contention,
    host::{Host, Output},
    log_end::LogEnd,
    remote_acks::RemoteAcks,
    turns::Turns,
};
use crate::broker::{
    QueueRef,
    common::sessions::Sessions,
    postgres::{
        log::hints::Hints,
        queue::{
            calls::{Call, Mailbox},
            replica::Replica,
        },
    },
};

/// The pause before work that no caller waits for is retried.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A worker without sessions, leases or calls ends after this long, or up to twice that. That of a deleted queue ends at once.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

pub struct State<H> {
    host: H,
    queue: QueueRef,
    mailbox: Mailbox,
    replica: Option<Box<Replica>>,
    sessions: Sessions,
    pending: Pending,
    log_end: LogEnd,
    contention: Contention,
    turns: Turns,
    /// Set once a read has found another node's acks for the sessions here.
    remote_acks: Option<RemoteAcks>,
    after_step: AfterStep,
    activity: Activity,
}

/// The work for the next step.
#[derive(Default)]
struct Pending {
    calls: VecDeque<Call>,
    /// Leases to release, as (session, lease number).
    undelivered: Vec<(u64, u64)>,
    /// The journal probably has entries that the replica lacks.
    is_behind: bool,
}

/// What the sessions must be told once the current step has committed.
#[derive(Default)]
struct AfterStep {
    /// The replica was loaded from a checkpoint, so their outstanding messages must be counted again.
    recount: bool,
    /// Waiting sessions may find messages.
    offer: bool,
}

struct Activity {
    /// When the queue was last used, by the database's clock.
    used_ms: u64,
    expired_leases: u64,
    /// The last lease call came from a stream.
    is_streaming: bool,
    /// The last step, or a hint since then, found that the queue does not exist.
    is_deleted: bool,
    last_step: Instant,
    /// When a read or a write last showed that the replica was current.
    last_verified: Instant,
    last_call: Instant,
}

/// What a worker does when its mailbox is empty.
pub enum Next {
    Step,
    /// A step that delays no delivery, so its write may wait for a batch.
    DeferrableStep,
    /// `has_takeover` says that another node has the turn, and will probably use it before then.
    Sleep {
        until: Instant,
        has_takeover: bool,
    },
}

impl<H: Host> State<H> {
    pub fn new(host: H, queue: QueueRef, mailbox: Mailbox, turns: Turns, expired_leases: u64) -> Self {
        let now = Instant::now();
        Self {
            host,
            turns,
            queue,
            mailbox,
            replica: None,
            sessions: Sessions::default(),
            pending: Pending::default(),
            log_end: LogEnd::default(),
            contention: Contention::new(),
            remote_acks: None,
            after_step: AfterStep::default(),
            activity: Activity {
                used_ms: 0,
                expired_leases,
                is_streaming: false,
                is_deleted: false,
                last_step: now,
                last_verified: now,
                last_call: now,
            },
        }
    }

    pub fn next(&mut self) -> Next {
        self.update_turns();

        let wait = self.time_to_next_step();
        if wait.is_zero() {
            let is_deferrable = !self.pending.calls.is_empty() && self.can_wait(&self.pending.calls);
            return if is_deferrable { Next::DeferrableStep } else { Next::Step };
        }

        let due = Instant::now() + wait.min(IDLE_TIMEOUT);
        let takeover = self.turns.deadline();
        Next::Sleep { until: takeover.map_or(due, |takeover| takeover.min(due)), has_takeover: takeover.is_some() }
    }

    /// `None` unless messages are waiting for acks that no notification will announce.
    fn time_to_remote_acks(&self) -> Option<Duration> {
        let acks = self.remote_acks.as_ref().filter(|_| !self.host.has_notifications())?;
        let is_drained = self.replica.as_ref()?.is_drained(self.log_end.known());
        if is_drained || self.sessions.iter().all(|session| session.outstanding_messages() == 0) {
            return None;
        }

        acks.next_read(self.host.poll_interval()).map(|at| at.saturating_duration_since(Instant::now()))
    }

    fn time_to_next_step(&mut self) -> Duration {
        let remote_acks = self.time_to_remote_acks();
        let has_work = !self.pending.undelivered.is_empty() || (self.pending.is_behind && !self.sessions.is_empty());
        match &self.replica {
            _ if !self.pending.calls.is_empty() => Duration::ZERO,
            Some(_) if has_work => Duration::ZERO,
            Some(replica) => {
                let reload_ms = replica.next_reload_ms().filter(|_| !self.sessions.is_empty());
                let reload = reload_ms.map(|due_ms| self.host.until(due_ms));
                let expiry = replica.window.next_due_ms().map(|due_ms| match self.host.until(due_ms) {
                    Duration::ZERO => self.turns.expiry_delay(due_ms),
                    wait => wait,
                });
                reload.into_iter().chain(expiry).chain(remote_acks).min().unwrap_or(Duration::MAX)
            }
            None if has_work => RETRY_DELAY.saturating_sub(self.activity.last_step.elapsed()),
            None => Duration::MAX,
        }
    }

    fn can_wait<'c>(&self, calls: impl IntoIterator<Item = &'c Call>) -> bool {
        calls.into_iter().all(Call::can_wait) && !self.host.is_stopping()
    }

    pub fn is_idle(&self) -> bool {
        if !self.sessions.is_empty() || !self.pending.calls.is_empty() {
            return false;
        }

        // An expiring lease may produce a dead letter, which some node has to notice.
        let has_leases = || self.replica.as_ref().is_some_and(|replica| replica.window.stats().outstanding_messages > 0);
        self.activity.is_deleted || (self.activity.last_call.elapsed() >= IDLE_TIMEOUT && !has_leases())
    }

    fn discard_replica(&mut self) {
        self.replica = None;
        self.log_end.hints = Hints::default();
    }

    fn output(&self, output: Output) {
        self.host.output(&self.queue, output);
    }
}
