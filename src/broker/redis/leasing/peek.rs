//! Reads a queue's messages without leasing them.

use super::Leasing;
use crate::broker::{EngineError, Peek, PeekRequest, Peeked, Urgency, engine::room::Room, redis::calls};

impl Leasing {
    pub async fn peek(&self, request: PeekRequest, room: &mut Room) -> Result<Peek, EngineError> {
        let queue = self.queues.view(&request.queue).await?;
        let call = calls::PeekMessages { from: request.from, max_messages: request.max_messages, max_bytes: request.max_bytes };
        let page = self.executor.run(queue.destination(Urgency::Now), call).await?;

        let wanted: Vec<_> = page.chunks.iter().map(|chunk| (&chunk.stored, &chunk.set)).collect();
        let payloads = self.payloads.read_if_admitted(&queue, &wanted, room).await?;

        let mut messages = Vec::new();
        for (chunk, payload) in page.chunks.iter().zip(payloads) {
            // A chunk has no payload if it was acknowledged between the two steps.
            for ((index, &(standing, failures)), message) in chunk.set.iter().zip(&chunk.states).zip(payload.unwrap_or_default())
            {
                messages.push(Peeked { sequence: chunk.stored.chunk + u64::from(index), standing, failures, message });
            }
        }
        Ok(Peek { messages, next: page.next })
    }
}
