//! Leases dead letters for forwarding.

use bytes::{Buf, Bytes};
use redis::cmd;

use super::Leasing;
use crate::broker::{
    DeadLetter, EngineError, LeaseToken, QueueRef, Urgency,
    engine::room::{DEAD_LETTER_BYTES, Room},
    redis::{
        calls::{self, GROUPS_PER_CALL, TakenLetters},
        keys,
        queues::delivery::report_missing_payload,
    },
};

impl Leasing {
    pub async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max_messages: usize,
        hold_ms: u64,
        room: &mut Room,
    ) -> Result<Vec<DeadLetter>, EngineError> {
        let queue = self.queues.view(queue).await?;
        let call = calls::TakeDeadLetters { max_messages, hold_ms, max_bytes: DEAD_LETTER_BYTES };
        let TakenLetters(taken) =
            self.executor.durably(async |writer| self.queues.write(writer, &queue, Urgency::Now, call).await).await?;

        let wanted: Vec<_> = taken.iter().map(|letter| (&letter.stored, &letter.set)).collect();
        let payloads = self.payloads.read_if_admitted(&queue, &wanted, room).await?;

        let mut letters = Vec::with_capacity(taken.len());
        for (letter, messages) in taken.iter().zip(payloads) {
            let token = letter.stored.token(letter.set.lo, letter.lease, letter.failures.total);
            match messages.and_then(|mut messages| messages.pop()) {
                Some(message) => letters.push(DeadLetter { token, attempts: letter.failures.counted, message }),
                None => report_missing_payload(&queue, &letter.stored),
            }
        }
        Ok(letters)
    }

    pub async fn list_dead_letters(&self, queue: &QueueRef, max: usize) -> Result<Vec<u64>, EngineError> {
        let key = keys::dead_letters(&self.queues.view(queue).await?.key);
        let mut read = cmd("ZRANGEBYSCORE");
        read.arg(&key).arg(&["-inf", "+inf", "LIMIT", "0"]).arg(max);
        let places: Vec<Bytes> = self.executor.query(&key, &read).await?;

        // A place is the sequence of a chunk's first message, and an index in that chunk.
        let sequence = |mut place: Bytes| place.try_get_u64_le().ok()?.checked_add(place.try_get_u16_le().ok()?.into());
        Ok(places.into_iter().filter_map(sequence).collect())
    }

    pub async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError> {
        self.acknowledged.note(queue, tokens.iter().map(|token| token.transaction));

        let queue = self.queues.view(queue).await?;
        let calls = tokens.chunks(GROUPS_PER_CALL).map(|tokens| calls::SettleDeadLetters { forwarded, tokens });
        self.queues.write_all(&queue, calls.collect()).await
    }
}
