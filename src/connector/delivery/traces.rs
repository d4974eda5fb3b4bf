//! The spans of deliveries, acks and nacks.

use opentelemetry::trace::SpanContext;

use super::{Delivery, pull::Delivered};
use crate::{
    broker::Outcome,
    connector::{
        ConnectorError, SubscriptionEntry,
        observer::traces::{facts, kind},
    },
    model::SubscriptionName,
    telemetry::{Batch, Facts, Operation, Origin, now_nanos},
};

/// Settling under way: one batch a kind, with what is known of its messages.
pub(super) type Settling<'t> = Vec<(Box<Batch<'t>>, Vec<Facts>)>;

impl Delivery {
    /// The time, where spans are recorded.
    pub(super) fn traced_now(&self) -> Option<u64> {
        self.node.tracer.as_ref().map(|_| now_nanos())
    }

    /// Messages are on their way to a client, below `parent`, since `began`.
    pub(super) fn trace_receiving(
        &self,
        subscription: &SubscriptionName,
        parent: Option<SpanContext>,
        began: Option<u64>,
        messages: &[Delivered],
    ) {
        let Some(tracer) = self.node.tracer.as_deref().filter(|_| !messages.is_empty()) else { return };
        let created = messages.iter().map(|delivered| Origin::of(&delivered.message));
        let (project, id) = (subscription.project(), subscription.id());
        let Some(batch) = tracer.start(parent, Operation::RECEIVE, project, id, created) else { return };
        let batch = match began {
            Some(began) => batch.since(began),
            None => batch,
        };
        let facts = |index: usize| facts(&messages[index].message, messages[index].delivery_attempt);
        batch.remember(|index| messages[index].ack_id.as_str(), facts);
        batch.end(facts, None);
    }

    /// Settling begins; `operation` is that of the id at an index.
    pub(super) fn trace_settling(
        &self,
        entry: &SubscriptionEntry,
        ack_ids: &[String],
        operation: impl Fn(usize) -> Operation,
    ) -> Settling<'_> {
        let Some(tracer) = self.node.tracer.as_deref() else { return Vec::new() };
        let name = &entry.subscription.name;
        let begin = |wanted| {
            let ids = ack_ids.iter().enumerate().filter(|(index, _)| operation(*index) == wanted).map(|(_, id)| id.as_str());
            tracer.begin_settling(wanted, name.project(), name.id(), ids)
        };
        [Operation::ACK, Operation::NACK, Operation::MODACK].into_iter().filter_map(begin).collect()
    }
}

/// Settling is over.
pub(super) fn end_settling(settling: Settling<'_>, outcomes: &Result<Vec<Outcome>, ConnectorError>) {
    for (batch, known) in settling {
        let facts = |index: usize| known.get(index).cloned().unwrap_or_default();
        match outcomes {
            Ok(outcomes) if outcomes.iter().all(|outcome| *outcome == Outcome::Done) => batch.end(facts, None),
            Ok(_) => batch.end(facts, Some(("AckIds", "Some ack IDs in the request failed."))),
            Err(error) => batch.end(facts, Some((&kind(error), &error.to_string()))),
        }
    }
}
