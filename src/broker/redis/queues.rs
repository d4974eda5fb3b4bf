//! This node's view of the queues. Every call that writes a queue passes through here, because its response updates the view.

mod chunks;
pub mod cleanups;
pub mod delivery;
mod expiry;
pub mod handoff;
mod index_check;
mod listing;
mod lookup;
mod reachability;
mod statistics;
mod sweeps;
pub mod timers;
pub mod view;
pub mod waking;

use std::sync::{Arc, OnceLock, Weak};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use self::{
    lookup::Views,
    timers::Timers,
    view::QueueView,
    waking::{Next, Waking},
};
use super::{
    calls::{Call, ContinueScans, NotAwaited, QueueStatus, Response, Updated},
    executor::{Executor, Writer},
};
use crate::broker::{EngineError, Event, Urgency};

/// A receiver that falls this many events behind must read everything again.
const EVENT_CAPACITY: usize = 4096;

/// Recreates a topic or queue that its shard has lost. The catalog does that, and itself depends on [`Queues`].
pub trait Reopen: Send + Sync {
    /// Returns whether a call that found the key missing should be retried.
    fn reopen<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<bool, EngineError>>;
}

pub struct Queues {
    pub timers: Timers,
    pub events: broadcast::Sender<Event>,
    executor: Arc<Executor>,
    views: Mutex<Views>,
    catalog: OnceLock<Weak<dyn Reopen>>,
}

impl Queues {
    pub fn new(executor: Arc<Executor>) -> Arc<Self> {
        Arc::new(Self {
            timers: Timers::default(),
            events: broadcast::channel(EVENT_CAPACITY).0,
            executor,
            views: Mutex::default(),
            catalog: OnceLock::new(),
        })
    }

    pub fn reopen_with(&self, catalog: &Arc<impl Reopen + 'static>) {
        self.catalog.get_or_init(|| Arc::downgrade(catalog) as _);
    }

    /// See [`Reopen`].
    pub async fn reopen(&self, key: &str) -> Result<bool, EngineError> {
        match self.catalog.get().and_then(Weak::upgrade) {
            Some(catalog) => catalog.reopen(key).await,
            None => Ok(false),
        }
    }

    /// Makes a call, and makes it again if its topic or queue had to be reopened.
    pub async fn reopening<T, F>(&self, key: &str, call: impl Fn() -> F) -> Result<T, EngineError>
    where
        F: Future<Output = Result<T, EngineError>>,
    {
        match call().await {
            Err(EngineError::Gone) if self.reopen(key).await? => call().await,
            result => result,
        }
    }

    /// Runs a queue function that need not reach the replicas.
    pub async fn run<T, C>(self: &Arc<Self>, queue: &QueueView, urgency: Urgency, call: C) -> Result<T, EngineError>
    where
        C: Call<Response = Updated<T>, Replicas = NotAwaited> + Copy,
    {
        let response = self.reopening(&queue.key, || self.executor.run(queue.destination(urgency), call)).await?;
        Ok(self.apply(queue, response))
    }

    /// Runs a queue function as part of a durable operation.
    pub async fn write<T, C>(
        self: &Arc<Self>,
        writer: &Writer<'_>,
        queue: &QueueView,
        urgency: Urgency,
        call: C,
    ) -> Result<T, EngineError>
    where
        T: Response,
        C: Call<Response = Updated<T>> + Copy,
    {
        let response = self.reopening(&queue.key, || writer.run(queue.destination(urgency), call)).await?;
        if response.value.needs_replicas() {
            writer.confirm_later(&queue.confirmed, response.update.status.operation);
        }
        Ok(self.apply(queue, response))
    }

    /// Runs calls in order, as one durable operation.
    pub async fn write_all<C>(self: &Arc<Self>, queue: &QueueView, calls: Vec<C>) -> Result<(), EngineError>
    where
        C: Call<Response = Updated<()>> + Copy,
    {
        let write = self.executor.durably(async |writer| {
            for call in calls {
                self.write(writer, queue, Urgency::Now, call).await?;
            }
            Ok(())
        });
        write.await
    }

    /// Completes the work that an update, a detach or a seek has left for later calls.
    pub async fn finish_scans(
        self: &Arc<Self>,
        writer: &Writer<'_>,
        queue: &QueueView,
        call: ContinueScans,
    ) -> Result<(), EngineError> {
        while self.write(writer, queue, Urgency::Now, call).await?.has_more {}
        Ok(())
    }

    pub fn apply<T>(self: &Arc<Self>, queue: &QueueView, Updated { update, value }: Updated<T>) -> T {
        self.apply_status(queue, &update.status);
        queue.ended(&update.ended);
        for session in update.owners {
            queue.wake_session(session);
        }
        value
    }

    pub fn apply_status(self: &Arc<Self>, queue: &QueueView, status: &QueueStatus) {
        self.executor.clock.observe(status.now_ms);
        queue.saw(status.operation);
        queue.count_expired(status.expired_leases);
        self.timers.arm(&queue.key, status.due_ms);

        if status.wakes > 0 {
            self.wake(queue, status.wakes);
        }
        if status.has_dead_letters {
            let _ = self.events.send(Event::DeadLetters(queue.queue.clone()));
        }
    }

    /// Wakes up to `count` waiting sessions. If there are none, another node gets the turn.
    pub fn wake(self: &Arc<Self>, queue: &QueueView, count: u32) {
        queue.woken.notify_waiters();
        self.report(queue, |waking| waking.notified(count.into()));
    }

    /// Reports an event to the queue's state machine, and does what that asks for.
    pub fn report(self: &Arc<Self>, queue: &QueueView, event: impl FnOnce(&mut Waking) -> Next) {
        let next = event(&mut queue.waking.lock());
        if next == Next::PassTurn {
            self.pass_turn(queue);
        }
    }

    /// The key of the topic that a queue was created for, or `None` if Redis does not have the queue.
    pub async fn topic_of(&self, queue: &QueueView) -> Result<Option<String>, EngineError> {
        queue.read_topic(&self.executor).await
    }
}

/// Starts a task from code that a destructor can run, possibly after the runtime has stopped.
pub fn spawn_if_running(task: impl Future<Output = ()> + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(crate::util::task::boxed(task));
    }
}
