//! Writes that must reach the replicas. A [`Writer`] exists only inside [`Executor::durably`], which waits before it returns.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;

use super::{Destination, Executor};
use crate::broker::{
    EngineError,
    redis::{
        calls::{Call, Response},
        connection::Mark,
    },
};

/// A wait for the replicas of one hash slot. It is prepared before the write, because it must fail if the connection changes in
/// between: the next one may lead to a server that never had the write.
#[derive(Clone)]
#[must_use]
pub struct PendingWait {
    key: Arc<str>,
    slot: u16,
    /// `None` with `DURABILITY=none`.
    mark: Option<Mark>,
}

impl PendingWait {
    /// Whether its connection is still in use.
    pub fn is_current(&self) -> bool {
        self.mark.as_ref().is_none_or(Mark::is_current)
    }

    #[cfg(test)]
    pub fn none() -> Self {
        Self { key: "".into(), slot: 0, mark: None }
    }
}

/// The highest operation number of a queue that the replicas are known to have. A server with a lower one has lost a confirmed write.
#[derive(Clone, Default)]
pub struct Confirmed(Arc<AtomicU64>);

impl Confirmed {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    pub fn raise(&self, operation: u64) {
        self.0.fetch_max(operation, Ordering::AcqRel);
    }
}

/// Runs the calls of one operation, which share one wait for each hash slot.
pub struct Writer<'e> {
    executor: &'e Executor,
    waits: Mutex<Vec<PendingWait>>,
    unconfirmed: Mutex<Vec<(Confirmed, u64)>>,
}

impl Executor {
    /// Runs an operation. If it succeeds, this returns once the replicas have everything that it wrote or read.
    pub async fn durably<T>(&self, operation: impl AsyncFnOnce(&Writer) -> Result<T, EngineError>) -> Result<T, EngineError> {
        let writer = Writer { executor: self, waits: Mutex::default(), unconfirmed: Mutex::default() };
        let result = operation(&writer).await?;

        writer.wait_now().await?;
        for (confirmed, operation) in writer.unconfirmed.lock().drain(..) {
            confirmed.raise(operation);
        }
        Ok(result)
    }

    /// The same for an operation of one call.
    pub async fn write<C: Call>(&self, to: impl Into<Destination<'_>>, call: C) -> Result<C::Response, EngineError> {
        self.durably(async |writer| writer.run(to, call).await).await
    }

    pub async fn prepare_wait(&self, to: Destination<'_>) -> Result<PendingWait, EngineError> {
        Ok(PendingWait { key: to.key.into(), slot: to.slot, mark: self.shards.mark(to.slot).await? })
    }

    pub async fn wait(&self, wait: &PendingWait) -> Result<(), EngineError> {
        match &wait.mark {
            Some(mark) => self.shards.wait_for_replicas(wait.slot, &wait.key, mark).await,
            None => Ok(()),
        }
    }
}

impl Writer<'_> {
    pub async fn run<C: Call>(&self, to: impl Into<Destination<'_>>, call: C) -> Result<C::Response, EngineError> {
        let to = to.into();
        let wait = self.prepare_wait(to).await?;
        let response = self.executor.execute(to, call).await;

        // An operation can go on after an error, and then relies on what the error says.
        if response.as_ref().map_or(true, Response::needs_replicas) {
            self.waits.lock().extend(wait);
        }
        response.map_err(|failed| failed.error)
    }

    /// Raises `confirmed` once the replicas have the writes. `operation` must come from a call that this writer waits for.
    pub fn confirm_later(&self, confirmed: &Confirmed, operation: u64) {
        self.unconfirmed.lock().push((confirmed.clone(), operation));
    }

    /// Includes a hash slot in the wait from now on, for an operation that relies on what it reads or stages there.
    pub async fn cover(&self, key: &str) -> Result<(), EngineError> {
        let wait = self.prepare_wait(key.into()).await?;
        self.waits.lock().extend(wait);
        Ok(())
    }

    /// The same, but fails while the replicas are behind. Otherwise each retry of a publish that cannot be confirmed would store
    /// another copy.
    pub async fn cover_unless_behind(&self, key: &str) -> Result<(), EngineError> {
        let wait = self.executor.prepare_wait(key.into()).await?;
        if wait.mark.as_ref().is_some_and(Mark::is_behind) {
            Box::pin(self.executor.wait(&wait)).await?;
        }

        self.waits.lock().push(wait);
        Ok(())
    }

    /// Returns `None` if an earlier wait covers the destination.
    async fn prepare_wait(&self, to: Destination<'_>) -> Result<Option<PendingWait>, EngineError> {
        let is_cluster = self.executor.shards.is_cluster();
        if self.waits.lock().iter().any(|wait| !is_cluster || wait.slot == to.slot) {
            return Ok(None);
        }
        self.executor.prepare_wait(to).await.map(Some)
    }

    /// Makes sure that no failover can keep a later write and lose an earlier one. One server replicates its writes in order, so
    /// only a Cluster has to wait.
    pub async fn order_writes(&self) -> Result<(), EngineError> {
        if self.executor.shards.is_cluster() {
            return self.wait_now().await;
        }

        let marks: Vec<Mark> = self.waits.lock().iter().filter_map(|wait| wait.mark.clone()).collect();
        for mark in marks {
            mark.check_same_server().await?;
        }
        Ok(())
    }

    /// A wait that fails stays pending, so the operation cannot succeed by ignoring the error.
    async fn wait_now(&self) -> Result<(), EngineError> {
        loop {
            let Some(wait) = self.waits.lock().pop() else { return Ok(()) };
            if let Err(error) = self.executor.wait(&wait).await {
                self.waits.lock().push(wait);
                return Err(error);
            }
        }
    }
}
