//! A publish in one transaction, for a topic whose queues are all in its hash slot or on its server.

use std::sync::Arc;

use super::{Attempt, Publishing, cluster::IdReservations, copies::Copies};
use crate::broker::{
    EngineError,
    redis::{
        calls,
        calls::{PublishOutcome, WithPayloads, set_payload},
        executor::{Destination, Writer},
        keys,
        queues::view::QueueView,
    },
};

impl Publishing {
    pub(super) async fn in_one_slot(
        &self,
        writer: &Writer<'_>,
        attempt: &Attempt<'_>,
        queues: &[Arc<QueueView>],
    ) -> Result<PublishOutcome, EngineError> {
        let append = attempt.append;
        let mut targets: Vec<_> = append.targets.iter().zip(queues).collect();
        targets.retain(|(target, _)| target.filtered.len() < append.messages.len());

        let absent = keys::absent(attempt.topic);
        let mut keys = vec![attempt.topic];
        keys.extend(targets.iter().map(|(_, queue)| &*queue.key));
        keys.push(&absent);

        let mut copies = Copies::new(&self.executor, attempt.topic);
        let mut ids = IdReservations::default();
        let outcome = loop {
            let whole = self.whole_chunk(&append.messages)?;
            let mut payloads = vec![set_payload(attempt.topic, &whole)];
            drop(whole.payload);
            payloads.extend(copies.prepare(&append.messages, &targets).await?);

            let call = calls::Publish {
                route_version: append.route_version,
                number: attempt.number,
                deduplication: attempt.deduplication,
                block: self.executor.shards.is_cluster().then_some(ids.block),
                chunk: &whole.description,
                left_out: attempt.left_out,
                are_copies_staged: copies.are_staged(),
                recipients: &copies.recipients,
            };
            let outcome = writer.run(Destination::exactly(&keys), WithPayloads { payloads, call }).await?;

            if !ids.reserve_if_needed(&self.executor, append, &outcome).await? {
                break outcome;
            }
        };

        if let PublishOutcome::Stored(_, statuses) = &outcome {
            copies.keep();
            for ((_, queue), status) in targets.iter().zip(statuses) {
                if let Some(status) = status {
                    writer.confirm_later(&queue.confirmed, status.operation);
                    self.queues.apply_status(queue, status);
                }
            }
        }
        Ok(outcome)
    }
}
