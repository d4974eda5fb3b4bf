//! Acks.

use std::collections::HashMap;

use super::{
    Embedded,
    op::{Op, Ranges},
};
use crate::broker::{
    AckOrder, EngineError, LeaseToken, Outcome, QueueRef, Urgency,
    queue::{EARLY_ACKS, Need, Removed, early_ack_deadline_ms},
};

impl Embedded {
    pub(super) async fn remove_acknowledged(
        &self,
        queue: &QueueRef,
        given: &[LeaseToken],
        order: AckOrder,
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        let remaining = match self.shared.duplicates.get() {
            Some(filter) => self.lose_acks(filter, queue, given).await?,
            None => None,
        };
        let tokens = remaining.as_deref().unwrap_or(given);
        let may_defer = urgency == Urgency::CanWait;
        let (outcomes, position) = self.shared.on_queue(queue, Need::Acknowledge(tokens), |q, log, now_ms, fx| {
            let mut removed = Removed::default();
            let acknowledge = |token| {
                if q.names_another_message(log, token, self.shared.upgraded_ms) {
                    return q.stale();
                }
                match order {
                    AckOrder::Any => q.acknowledge(log, token, now_ms, &mut removed, fx),
                    AckOrder::ByKey => q.acknowledge_in_order(log, token, now_ms, &mut removed, fx),
                }
            };
            let outcomes = order.settle(tokens, acknowledge);

            let (queue, deadline_at_ms) = (queue.incarnation, early_ack_deadline_ms(now_ms));
            let early = removed.take_early().into_iter().map(|(lease, sequences)| {
                (
                    Op::Lease { now_ms, queue, lease, session: EARLY_ACKS, deadline_at_ms, sequences: Ranges::new(sequences) },
                    false,
                )
            });
            let op = Op::Acknowledge { now_ms, queue, sequences: Ranges::new(removed.sequences), settled: removed.settled };
            (outcomes, early.chain([(op, !may_defer)]).collect())
        })?;
        if may_defer {
            self.shared.log.durable_soon(position).await?;
        } else {
            self.shared.log.durable(position).await?;
        }
        if remaining.is_none() {
            return Ok(outcomes);
        }

        let outcomes: HashMap<_, _> = tokens.iter().zip(outcomes).collect();
        Ok(given.iter().map(|token| outcomes.get(token).copied().unwrap_or(Outcome::Done)).collect())
    }
}
