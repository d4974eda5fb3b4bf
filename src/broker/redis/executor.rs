//! Runs every call to Redis. It retries after a lost response and waits for the replicas, as each call's type demands.

mod clock;
mod identity;
mod writer;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use bytes::Bytes;
use redis::{Cmd, Value, cmd};
use tokio::{sync::Notify, time::Instant};

use super::{
    address::Endpoint,
    calls::{Call, CallError, Context, EssentialWrite, NeedsNoWriter, Recovery, Response, Values},
    codec::foreign_data,
    connection::{Failure, Request, Shards},
    keys,
    slots::slot_of,
};
use crate::broker::{EngineError, common::outages::Outages};

pub use self::{
    clock::Clock,
    identity::Identity,
    writer::{Confirmed, PendingWait, Writer},
};

/// How long a call is retried after a lost response. This covers the restart of a local server, and callers still fail soon.
pub const RETRY_FOR: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Where a call goes. A key converts into it, and a queue has `QueueView::destination`.
#[derive(Clone, Copy)]
pub struct Destination<'a> {
    pub key: &'a str,
    pub slot: u16,
    /// See [`Context`] for this, `seen` and `confirmed`.
    pub keys: Option<&'a [&'a str]>,
    pub seen: u64,
    pub confirmed: u64,
    pub batching: Option<Batching<'a>>,
}

/// Lets a call wait for those of other queues, so that they share a round trip.
#[derive(Clone, Copy)]
pub struct Batching<'a> {
    pub incarnation: u64,
    /// Ends the wait.
    pub urgent: &'a Notify,
}

impl<'a, K: AsRef<str> + ?Sized> From<&'a K> for Destination<'a> {
    fn from(key: &'a K) -> Self {
        let key = key.as_ref();
        Self { key, slot: slot_of(key), keys: None, seen: 0, confirmed: 0, batching: None }
    }
}

impl<'a> Destination<'a> {
    /// For a call that names exactly these keys, which share a hash slot.
    pub fn exactly(keys: &'a [&'a str]) -> Self {
        Self { keys: Some(keys), ..keys[0].into() }
    }
}

pub struct Executor {
    pub shards: Arc<Shards>,
    pub clock: Clock,
    pub identity: Identity,
    pub outages: Outages,
}

impl Executor {
    pub fn new(shards: Arc<Shards>, test_clock: Option<Arc<AtomicU64>>) -> Arc<Self> {
        Arc::new(Self { shards, clock: Clock::new(test_clock), identity: Identity::random(), outages: Outages::default() })
    }

    /// Runs a call without waiting for the replicas. Writes that need them go through [`durably`](Self::durably).
    pub async fn run<C>(&self, to: impl Into<Destination<'_>>, call: C) -> Result<C::Response, EngineError>
    where
        C: Call<Replicas: NeedsNoWriter>,
    {
        self.execute(to.into(), call).await.map_err(|failed| failed.error)
    }

    /// The same, but the error says whether the call may have taken effect.
    pub async fn try_run<C>(&self, to: impl Into<Destination<'_>>, call: C) -> Result<C::Response, CallError>
    where
        C: Call<Replicas: NeedsNoWriter>,
    {
        self.execute(to.into(), call).await
    }

    async fn execute<C: Call>(&self, to: Destination<'_>, call: C) -> Result<C::Response, CallError> {
        let recovery = call.on_lost_response();
        let request = call.encode(&self.context(to));

        match self.send(to, &request, recovery).await {
            Ok(values) => Values::decode(values).map_err(|error| CallError { error, may_have_run: true }),
            Err(failure) => Err(CallError { may_have_run: matches!(failure, Failure::Lost(_)), error: failure.into() }),
        }
    }

    fn context<'a>(&self, to: Destination<'a>) -> Context<'a> {
        Context {
            key: to.key,
            keys: to.keys,
            // Before the outages, which must cover this time.
            clock_ms: self.clock.test_ms().unwrap_or(0),
            outages: self.outages.knowledge(),
            node: self.identity.id,
            seen: to.seen,
            confirmed: to.confirmed,
        }
    }

    /// Returns the values of the function's response.
    async fn send(&self, to: Destination<'_>, request: &Request, recovery: Recovery) -> Result<Vec<Value>, Failure> {
        let deadline = Instant::now() + RETRY_FOR;
        let response = match (to.batching, request) {
            (Some(batching), Request::One(call)) => {
                self.shards.call_batched(to.slot, batching.incarnation, call.clone(), batching.urgent.notified()).await
            }
            _ => self.shards.call(to.slot, request).await,
        };

        let mut reason = match response {
            Err(Failure::Lost(reason)) if !matches!(recovery, Recovery::Fail) => reason,
            response => return response.map(function_results),
        };

        while Instant::now() < deadline && !self.shards.stopped().is_cancelled() {
            tokio::time::sleep(RETRY_DELAY).await;

            match Box::pin(self.resend(to, request, recovery)).await {
                Err(Failure::Lost(latest) | Failure::Unsent(latest)) => reason = latest,
                response => return response,
            }
        }
        Err(Failure::Lost(reason))
    }

    async fn resend(&self, to: Destination<'_>, request: &Request, recovery: Recovery) -> Result<Vec<Value>, Failure> {
        if let Recovery::RetryUnlessFound(lookup, number) = recovery {
            let lookup = lookup(number, &self.context(Destination { keys: None, ..to }));
            let found = function_results(self.shards.call(to.slot, &lookup).await?);
            if !found.is_empty() {
                return Ok(found);
            }
        }

        self.shards.call(to.slot, request).await.map(function_results)
    }

    /// Runs a native command in the hash slot of `key`, once. It must be a read, or a write that a failover may lose.
    pub async fn query<T: Response>(&self, key: &str, command: &Cmd) -> Result<T, EngineError> {
        let values = self.shards.call(slot_of(key), &Request::One(command.clone())).await?;
        Values::decode(values).map_err(|_| foreign_data(key))
    }

    /// The same for several commands in one round trip.
    pub async fn query_all<T: Response>(&self, key: &str, commands: Vec<Cmd>) -> Result<Vec<T>, EngineError> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }

        let values = self.shards.call(slot_of(key), &Request::Many(commands)).await?;
        Values::decode(vec![Value::Array(values)]).map_err(|_| foreign_data(key))
    }

    /// The same for a command that concerns a server instead of a key.
    pub async fn query_server<T: Response>(&self, server: &Endpoint, command: &Cmd) -> Result<T, EngineError> {
        Values::decode(self.shards.call_at(server, &Request::One(command.clone()), false).await?)
    }

    /// Runs an [`EssentialWrite`]. It names only its own key, so it also works while that key's hash slot is moving.
    pub async fn essential_write(&self, command: &str, key: &str, arguments: &[&str]) -> Result<(), EngineError> {
        self.run(Destination::exactly(&[key]), EssentialWrite { command, arguments }).await
    }

    pub async fn exists(&self, key: &str) -> Result<bool, EngineError> {
        self.query(key, cmd("EXISTS").arg(key)).await
    }

    /// Reads a whole hash whose fields are text.
    pub async fn read_hash<T: Response>(&self, key: &str) -> Result<Vec<(String, T)>, EngineError> {
        self.query(key, cmd("HGETALL").arg(key)).await
    }

    /// Reads a page of a hash whose fields are chunk numbers. Returns the cursor of the next page, or 0 after the last.
    pub async fn scan_chunks(&self, key: &str, cursor: u64, count: usize) -> Result<(u64, Vec<(u64, Bytes)>), EngineError> {
        let page = self.query(key, cmd("HSCAN").arg(key).arg(cursor).arg("COUNT").arg(count)).await?;
        Values::decode(page).map_err(|_| foreign_data(key))
    }

    /// Sets the clock from a server, which also shows that the server works.
    pub async fn learn_time(&self) -> Result<(), EngineError> {
        self.clock.observe(self.server_ms().await?);
        Ok(())
    }

    /// The time on the catalog's server, even under a test's clock.
    pub async fn server_ms(&self) -> Result<u64, EngineError> {
        let (seconds, microseconds): (u64, u64) = Values::decode(self.query(keys::CATALOG, &cmd("TIME")).await?)?;
        Ok(seconds * 1000 + microseconds / 1000)
    }

    /// Reads a server's clock, and returns the time by which cleanup may delete.
    pub async fn cleanup_ms(&self) -> Result<u64, EngineError> {
        if let Some(now_ms) = self.clock.test_ms() {
            return Ok(now_ms);
        }

        self.learn_time().await?;
        Ok(self.clock.cleanup_ms())
    }
}

/// A function is the last command of its request, and returns a list.
fn function_results(mut responses: Vec<Value>) -> Vec<Value> {
    match responses.pop() {
        Some(Value::Array(results)) => results,
        _ => Vec::new(),
    }
}
