//! Passes calls to the worker of their queue.

use std::sync::Arc;

use super::worker::Worker;
use crate::broker::{
    EngineError, QueueRef,
    postgres::{
        database::closed,
        node::Node,
        queue::calls::{Call, Message, Reply},
    },
};

impl Node {
    /// Passes a call to the queue's worker and waits for the commit.
    pub async fn call<T>(self: &Arc<Self>, queue: &QueueRef, call: impl FnOnce(Reply<T>) -> Call) -> Result<T, EngineError> {
        let (reply, response) = Reply::new();
        self.send(queue, Message::Call(Box::new(call(reply))));
        response.await.map_err(|_| closed())?
    }

    /// Sends a message to a queue's worker, starting one if necessary. After closing, the message is dropped.
    pub fn send(self: &Arc<Self>, queue: &QueueRef, message: Message) {
        if self.stop.is_cancelled() {
            return;
        }
        let start = |mailbox, inbox| self.spawn(Worker::run(self.clone(), queue.clone(), mailbox, inbox));
        let has_replaced = self.workers.send_or_start(queue.incarnation, message, start);
        debug_assert!(!has_replaced || self.stop.is_cancelled(), "the worker of {queue:?} panicked");
    }
}
