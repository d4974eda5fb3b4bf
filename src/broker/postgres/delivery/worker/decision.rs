//! Runs the calls of a step on the replica. This reads the log only if they need more of it than the worker has supplied.

use crate::broker::{
    EngineError,
    postgres::{
        log::{Header, source::Source},
        queue::{calls::Call, journal::NewRow, replica::Replica, spill::Limits, step::Step},
    },
};

pub struct Decision<'s> {
    pub replica: &'s mut Replica,
    pub calls: &'s mut [Call],
    /// Leases to release first, as (session, lease number).
    pub undelivered: &'s [(u64, u64)],
    pub head: u64,
    pub headers: Vec<Header>,
    pub now_ms: u64,
    /// See [`Replica::spare_leases`].
    pub has_spared: bool,
    /// See [`Replica::preempt_expiry`].
    pub preempted: Option<u64>,
    pub used_ms: u64,
    pub waiting_sessions: usize,
    pub expired_before: u64,
    pub limits: Limits,
}

pub struct Decided {
    /// `None` if nothing has changed.
    pub row: Option<NewRow>,
    pub head: u64,
    pub expired_leases: u64,
}

impl Decision<'_> {
    pub async fn run(self, connection: &dyn Source) -> Result<Decided, EngineError> {
        let mut step = Step::new(self.replica, connection, self.head, self.headers, self.now_ms, self.limits);
        if self.has_spared || self.preempted.is_some() {
            step.restart_journal();
        }
        step.expired_leases += self.preempted.unwrap_or_default();
        step.release(self.undelivered);
        step.decide(self.calls, self.waiting_sessions, self.used_ms, self.expired_before).await?;

        Ok(Decided { head: step.head(), expired_leases: step.expired_leases, row: step.finish(self.used_ms)? })
    }
}
