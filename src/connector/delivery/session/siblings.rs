//! Finds the stream that a client has left if that stream still seemed open when its [replacement](super::replacement) started.
//!
//! A stream's siblings are the other streams of its client that have messages. A client that uses several streams reopens each one
//! that closes. So a sibling is abandoned only if it stays closed, and no new stream takes over its messages.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::retirement::Progress;
use crate::{
    broker::{EngineError, QueueRef},
    connector::delivery::Delivery,
};

/// The time that a client has to reopen a stream. Two checks fit in the shortest ack deadline.
const CHECK_INTERVAL_MS: u64 = 4000;

/// Watches a stream's siblings in a separate task, so that no delivery waits for the other nodes.
pub(super) struct Siblings {
    abandoned: Arc<Mutex<Vec<u64>>>,
    _task: AbortOnDropHandle<()>,
}

impl Siblings {
    /// Wakes the stream when a sibling is abandoned.
    pub fn watch(delivery: Arc<Delivery>, queue: QueueRef, progress: Arc<Progress>, life: Duration, siblings: Vec<u64>) -> Self {
        let abandoned = Arc::<Mutex<_>>::default();
        let watch = Watch { delivery, queue, progress, life, siblings, closed: Vec::new() };
        let task = crate::task::spawn(watch.run(abandoned.clone()));
        Self { abandoned, _task: AbortOnDropHandle::new(task) }
    }

    pub fn next_abandoned(&self) -> Option<u64> {
        self.abandoned.lock().pop()
    }
}

struct Watch {
    delivery: Arc<Delivery>,
    queue: QueueRef,
    progress: Arc<Progress>,
    life: Duration,
    siblings: Vec<u64>,
    /// The siblings that the previous check found closed.
    closed: Vec<u64>,
}

impl Watch {
    async fn run(mut self, abandoned: Arc<Mutex<Vec<u64>>>) {
        while !self.siblings.is_empty() {
            let sent_before = self.progress.sent();

            // All streams of the node check at the same time, so that they share their queries.
            let since_check_ms = self.delivery.replacements.started_at.elapsed().as_millis() as u64 % CHECK_INTERVAL_MS;
            tokio::time::sleep(Duration::from_millis(CHECK_INTERVAL_MS - since_check_ms)).await;

            // A client that has already finished a message from this interval has room. Its old stream may hold only messages
            // that it never received, and would make it wait for their deadlines.
            let has_room = self.progress.finished() > sent_before;
            let closed_before = std::mem::take(&mut self.closed);

            // The stream itself reports a failure of the broker.
            let found = if has_room { Vec::new() } else { self.check(closed_before).await.unwrap_or_default() };
            abandoned.lock().clone_from(&found);
            if !found.is_empty() {
                self.progress.session.wake();
            }
        }
    }

    /// Returns those of the `ended` siblings that are still closed and have messages.
    async fn check(&mut self, mut ended: Vec<u64>) -> Result<Vec<u64>, EngineError> {
        let replacements = &self.delivery.replacements;
        let open = replacements.open_streams(&self.queue, self.siblings.clone(), None).await?;
        if !open.is_complete {
            return Ok(Vec::new());
        }

        self.closed = self.siblings.iter().copied().filter(|sibling| !open.sessions.contains(sibling)).collect();
        ended.retain(|sibling| self.closed.contains(sibling));

        // Their messages may have passed to another stream, which the client may have left too.
        if !ended.is_empty() {
            self.siblings = replacements.join(&self.queue, &self.progress.session, self.life).await?;
            ended.retain(|sibling| self.siblings.contains(sibling));
        }
        Ok(ended)
    }
}
