//! One call in flight at a time: requests that arrive meanwhile wait, and share the next.
//!
//! A waiting request leaves when its caller does, so the queue holds nothing that a timeout has abandoned. One that is already
//! in a call cannot be withdrawn, so a publish keeps its caller's memory reserved until the call ends.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{broker::EngineError, budget::Reservation};

/// Requests of type `T` with results of type `R`.
pub(crate) struct Batcher<T, R> {
    state: Mutex<State<T, R>>,
}

struct State<T, R> {
    /// By ticket number, which is the order of arrival.
    waiting: BTreeMap<u64, Entry<T, R>>,
    next_number: u64,
    /// A [`Turn`] exists.
    is_busy: bool,
}

pub(crate) struct Entry<T, R> {
    pub item: T,
    pub reply: Reply<R>,
}

/// Dropping it fails the request.
pub(crate) struct Reply<R> {
    sender: oneshot::Sender<Result<R, EngineError>>,
    _memory: Option<Arc<Reservation>>,
}

/// Resolves to the result of a request. Dropping it withdraws the request if that is still waiting.
pub(crate) struct Ticket<T, R> {
    /// `None` once the result has arrived.
    batcher: Option<Arc<Batcher<T, R>>>,
    number: u64,
    result: oneshot::Receiver<Result<R, EngineError>>,
}

/// The duty to make the calls until no request waits. Dropping it earlier, as a panic does, fails the waiting requests.
pub(crate) struct Turn<T, R> {
    /// `None` once the turn is over.
    batcher: Option<Arc<Batcher<T, R>>>,
}

impl<T, R> Default for Batcher<T, R> {
    fn default() -> Self {
        Self { state: Mutex::new(State { waiting: BTreeMap::new(), next_number: 0, is_busy: false }) }
    }
}

impl<T, R> Batcher<T, R> {
    /// Queues a request. If no call is in flight, the caller also gets the turn, and must hand it to a task.
    pub fn push(self: &Arc<Self>, item: T) -> (Ticket<T, R>, Option<Turn<T, R>>) {
        self.push_reserved(item, None)
    }

    /// Like [`push`](Self::push), and holds `reservation` until the request is withdrawn or its call ends.
    pub fn push_reserved(self: &Arc<Self>, item: T, reservation: Option<Arc<Reservation>>) -> (Ticket<T, R>, Option<Turn<T, R>>) {
        let (sender, result) = oneshot::channel();
        let entry = Entry { item, reply: Reply { sender, _memory: reservation } };
        let mut state = self.state.lock();
        let number = state.next_number;
        state.next_number += 1;
        state.waiting.insert(number, entry);
        (Ticket { batcher: Some(self.clone()), number, result }, self.claim(&mut state))
    }

    /// Takes the turn if no call is in flight, so that the caller can make its own call without a task.
    pub fn try_turn(self: &Arc<Self>) -> Option<Turn<T, R>> {
        self.claim(&mut self.state.lock())
    }

    fn claim(self: &Arc<Self>, state: &mut State<T, R>) -> Option<Turn<T, R>> {
        let was_busy = std::mem::replace(&mut state.is_busy, true);
        (!was_busy).then(|| Turn { batcher: Some(self.clone()) })
    }

    pub fn is_busy(&self) -> bool {
        self.state.lock().is_busy
    }
}

impl<T, R> Turn<T, R> {
    /// Takes the oldest requests for as long as `joins` accepts them. The first is taken whatever it returns. `None` ends the turn.
    pub fn next_batch(&mut self, mut joins: impl FnMut(&T) -> bool) -> Option<Vec<Entry<T, R>>> {
        let mut batch = Vec::new();
        {
            let mut state = self.batcher.as_ref()?.state.lock();
            while let Some(oldest) = state.waiting.first_entry()
                && (joins(&oldest.get().item) || batch.is_empty())
            {
                batch.push(oldest.remove());
            }
            state.is_busy = !batch.is_empty();
        }
        if batch.is_empty() {
            self.batcher = None;
            return None;
        }
        Some(batch)
    }

    /// Ends the turn, unless requests are waiting.
    pub fn end_if_idle(mut self) -> Option<Self> {
        let is_idle = {
            let mut state = self.batcher.as_ref()?.state.lock();
            state.is_busy = !state.waiting.is_empty();
            !state.is_busy
        };
        if is_idle {
            self.batcher = None;
            return None;
        }
        Some(self)
    }
}

impl<T, R> Drop for Turn<T, R> {
    fn drop(&mut self) {
        let Some(batcher) = &self.batcher else { return };
        let mut state = batcher.state.lock();
        state.is_busy = false;
        state.waiting.clear();
    }
}

impl<R> Reply<R> {
    pub fn send(self, result: Result<R, EngineError>) {
        // The caller may have left during the call.
        let _ = self.sender.send(result);
    }
}

impl<T, R> Future for Ticket<T, R> {
    type Output = Result<R, EngineError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(Pin::new(&mut self.result).poll(context));
        self.batcher = None;
        Poll::Ready(result.unwrap_or_else(|_| Err(EngineError::Unavailable("the broker is closed".into()))))
    }
}

impl<T, R> Drop for Ticket<T, R> {
    fn drop(&mut self) {
        let withdrawn = self.batcher.as_ref().and_then(|batcher| batcher.state.lock().waiting.remove(&self.number));
        drop(withdrawn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requests(batch: Option<Vec<Entry<u32, ()>>>) -> Vec<u32> {
        batch.into_iter().flatten().map(|entry| entry.item).collect()
    }

    #[tokio::test]
    async fn a_request_leaves_with_its_caller_and_the_others_keep_their_order() {
        let batcher = Arc::new(Batcher::default());
        let mut turn = batcher.try_turn().unwrap();
        let mut tickets: Vec<_> = (0..5).map(|number| batcher.push(number).0).collect();
        tickets.remove(1);
        assert_eq!(requests(turn.next_batch(|number| *number < 3)), [0, 2]);
        assert_eq!(requests(turn.next_batch(|_| false)), [3]);
        tickets.clear();
        assert!(turn.next_batch(|_| true).is_none() && !batcher.is_busy());
    }

    #[tokio::test]
    async fn a_request_in_a_call_keeps_its_memory_until_the_call_ends() {
        let (batcher, reservation) = (Arc::new(Batcher::<u32, ()>::default()), Arc::new(Reservation::default()));
        let (ticket, turn) = batcher.push_reserved(1, Some(reservation.clone()));
        let batch = turn.unwrap().next_batch(|_| true);
        drop(ticket);
        assert_eq!(Arc::strong_count(&reservation), 2);
        drop(batch);
        assert_eq!(Arc::strong_count(&reservation), 1);
    }

    #[tokio::test]
    async fn a_task_that_dies_fails_the_waiting_requests_and_frees_the_turn() {
        let batcher = Arc::new(Batcher::<u32, ()>::default());
        let (ticket, turn) = batcher.push(1);
        drop(turn);
        assert!(matches!(ticket.await, Err(EngineError::Unavailable(_))));
        assert!(batcher.push(2).1.is_some());
    }
}
