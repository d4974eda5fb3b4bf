//! Coalescing: while one call of the broker is under way for a subscription, the requests that arrive meanwhile collect
//! and go together in the next.

use std::{future::Future, pin::Pin, sync::Arc};

use tokio::{runtime::Handle, sync::Semaphore};
use tokio_util::task::TaskTracker;

use super::urgency::{IdleConsumers, Pace, Purpose};
use crate::broker::{
    AckOrder, DeadlineChange, Engine, EngineError, LeaseToken, Outcome, QueueRef, Urgency,
    common::batcher::{Batcher, Turn},
};

/// Items of one broker call: four of the clients' largest requests. More would only hold up the first of them.
const MAX_BATCH: usize = 10_000;

/// Items that wait or are under way; whoever brings more waits outside. A hundred of the clients' usual requests.
const MAX_WAITING: usize = 100_000;

type Answer = Result<Vec<Outcome>, EngineError>;

/// A call of the broker that takes any number of items.
pub(crate) trait Operation: Send + Sync + 'static {
    type Item: Copy + Send + Sync + 'static;

    fn purpose(items: &[Self::Item]) -> Purpose;

    fn run<'a>(
        &self,
        broker: &'a dyn Engine,
        queue: &'a QueueRef,
        items: &'a [Self::Item],
        urgency: Urgency,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send + 'a>>;
}

/// Acknowledgements.
pub(crate) struct Acks(pub AckOrder);

impl Operation for Acks {
    type Item = LeaseToken;

    fn purpose(_: &[LeaseToken]) -> Purpose {
        Purpose::Ack
    }

    fn run<'a>(
        &self,
        broker: &'a dyn Engine,
        queue: &'a QueueRef,
        items: &'a [LeaseToken],
        urgency: Urgency,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send + 'a>> {
        broker.acknowledge(queue, items, self.0, urgency)
    }
}

/// Changes of deadlines, nacks included.
pub(crate) struct Changes;

impl Operation for Changes {
    type Item = DeadlineChange;

    fn purpose(items: &[DeadlineChange]) -> Purpose {
        if items.iter().any(|change| change.deadline_ms == 0) { Purpose::Nack } else { Purpose::Extend }
    }

    fn run<'a>(
        &self,
        broker: &'a dyn Engine,
        queue: &'a QueueRef,
        items: &'a [DeadlineChange],
        urgency: Urgency,
    ) -> Pin<Box<dyn Future<Output = Answer> + Send + 'a>> {
        broker.modify_deadlines(queue, items, urgency)
    }
}

/// One subscription's calls of one kind.
pub(crate) struct Lane<O: Operation> {
    operation: O,
    broker: Arc<dyn Engine>,
    queue: QueueRef,
    tasks: TaskTracker,
    pace: Pace,
    room: Semaphore,
    batcher: Arc<Batcher<Vec<O::Item>, Vec<Outcome>>>,
}

impl<O: Operation> Lane<O> {
    pub fn new(
        operation: O,
        broker: Arc<dyn Engine>,
        queue: QueueRef,
        tasks: TaskTracker,
        idle: Arc<IdleConsumers>,
    ) -> Arc<Self> {
        let room = Semaphore::new(MAX_WAITING);
        Arc::new(Self { operation, broker, queue, tasks, pace: Pace::new(idle), room, batcher: Arc::default() })
    }

    /// Runs the operation on the items, alone or with others'. Answers one outcome an item, in order.
    ///
    /// If the future is dropped, the items are settled or not.
    pub async fn run(self: &Arc<Self>, items: Vec<O::Item>) -> Answer {
        if items.is_empty() {
            return Ok(Vec::new());
        }
        let _room = self.room.acquire_many(items.len().min(MAX_WAITING) as u32).await;
        if let Some(turn) = self.batcher.try_turn() {
            let _own = OwnCall { lane: self, turn: Some(turn) };
            return self.call_engine(&items).await;
        }
        let (ticket, turn) = self.batcher.push(items);
        self.serve_waiting(turn);
        ticket.await
    }

    async fn call_engine(&self, items: &[O::Item]) -> Answer {
        let urgency = self.pace.next_call(O::purpose(items));
        if items.len() <= MAX_BATCH {
            return self.operation.run(&*self.broker, &self.queue, items, urgency).await;
        }

        let mut outcomes = Vec::with_capacity(items.len());
        for part in items.chunks(MAX_BATCH) {
            outcomes.extend(self.operation.run(&*self.broker, &self.queue, part, Urgency::Now).await?);
        }
        Ok(outcomes)
    }

    fn serve_waiting(self: &Arc<Self>, turn: Option<Turn<Vec<O::Item>, Vec<Outcome>>>) {
        // Without a runtime the process is ending, and dropping the turn fails the waiting requests.
        if let Some(turn) = turn
            && let Ok(runtime) = Handle::try_current()
        {
            self.tasks.spawn_on(crate::util::task::boxed(self.clone().run_batches(turn)), &runtime);
        }
    }

    async fn run_batches(self: Arc<Self>, mut turn: Turn<Vec<O::Item>, Vec<Outcome>>) {
        loop {
            let mut total = 0;
            let fits = |items: &Vec<O::Item>| {
                total += items.len();
                total <= MAX_BATCH
            };
            let Some(batch) = turn.next_batch(fits) else { return };
            let items: Vec<_> = batch.iter().flat_map(|entry| &entry.item).copied().collect();
            let answer = self.call_engine(&items).await;
            let mut from = 0;
            for entry in batch {
                let to = from + entry.item.len();
                entry.reply.send(share(&answer, from..to));
                from = to;
            }
        }
    }
}

fn share(answer: &Answer, part: std::ops::Range<usize>) -> Answer {
    match answer {
        Ok(outcomes) => {
            let outcomes = outcomes.get(part).map(<[Outcome]>::to_vec);
            outcomes.ok_or_else(|| EngineError::Unavailable("fewer outcomes than items".into()))
        }
        Err(error) => Err(error.clone()),
    }
}

/// The call of a request that found the lane free. However it ends, the requests that arrived meanwhile are served.
struct OwnCall<'l, O: Operation> {
    lane: &'l Arc<Lane<O>>,
    turn: Option<Turn<Vec<O::Item>, Vec<Outcome>>>,
}

impl<O: Operation> Drop for OwnCall<'_, O> {
    fn drop(&mut self) {
        self.lane.serve_waiting(self.turn.take().and_then(Turn::end_if_idle));
    }
}

#[cfg(test)]
mod tests;
