//! Records a stored publish in the metrics, the evidence for diagnosis, and live tails. Duplicates count only as duplicates.

use std::{cell::LazyCell, sync::Arc};

use super::deduplication::Batch;
use crate::{
    broker::{
        Appended, QueueRef, Target,
        deduplication::{Deduplicated, without},
    },
    connector::{Connector, TopicEntry, observer::activity::Activity, resources::catalog::Route, traffic::Flow},
    model::{EncodedMessage, meter::add, text::clipped},
};

/// Created before the append, which consumes the targets, and recorded if it succeeds.
pub(super) struct Observation<'a> {
    route: &'a Route,
    batch: &'a Batch<'a>,
    only: Option<&'a QueueRef>,
    /// For each subscription with a filter, how many messages it excludes and, if some may be duplicates, which.
    excluded: Vec<(&'a Activity, usize, Vec<u32>)>,
}

impl<'a> Observation<'a> {
    pub fn new(route: &'a Route, batch: &'a Batch<'a>, targets: &[Target], only: Option<&'a QueueRef>) -> Self {
        let observed = if only.is_none() { route.observed.as_slice() } else { &[] };
        let excluded = observed.iter().map(|(index, activity)| {
            let filtered = &targets[*index].filtered;
            (&**activity, filtered.len(), if batch.keys.is_some() { filtered.clone() } else { Vec::new() })
        });
        Self { route, batch, only, excluded: excluded.collect() }
    }

    pub fn record(mut self, connector: &Connector, topic: &TopicEntry, result: &Deduplicated) {
        let (batch, Deduplicated { appended, duplicates, forgotten }) = (self.batch, result);
        if let Some(meter) = connector.deduplication_meter(topic) {
            add(&meter.duplicates, (batch.repeats() + duplicates.len()) as u64);
            add(&meter.forgotten_keys, *forgotten);
        }
        if *forgotten > 0 {
            for target in &self.route.targets {
                connector.activity(&target.queue).forgot_keys(*forgotten, appended.publish_time_ms);
            }
        }
        if duplicates.is_empty() {
            self.record_stored(connector, topic, &batch.messages, appended);
        } else if duplicates.len() < batch.messages.len() {
            for (_, count, indexes) in &mut self.excluded {
                *count -= indexes.iter().filter(|index| duplicates.binary_search(index).is_ok()).count();
            }
            let stored = Appended { message_ids: without(&appended.message_ids, duplicates), ..*appended };
            self.record_stored(connector, topic, &without(&batch.messages, duplicates), &stored);
        }
    }

    fn record_stored(self, connector: &Connector, topic: &TopicEntry, messages: &[EncodedMessage], appended: &Appended) {
        let meter = topic.meter(&connector.meters);
        add(&meter.messages, messages.len() as u64);
        add(&meter.bytes, messages.iter().map(|message| message.wire().len() as u64).sum());
        let receiver = self.only.map_or(topic.reference.incarnation, |queue| queue.incarnation);
        connector.traffic.add(receiver, Flow::Published, messages.len());
        let sample = LazyCell::new(|| {
            let attributes = messages.iter().take(1).flat_map(EncodedMessage::attributes);
            Arc::new(attributes.map(|(key, value)| (key.to_owned(), clipped(value).into_owned())).collect())
        });
        for (activity, excluded, _) in self.excluded {
            activity.filtered(excluded, messages.len(), appended.publish_time_ms, || Arc::clone(&*sample));
        }
        connector.taps.offer(&topic.reference, self.only, messages, appended);
    }
}
