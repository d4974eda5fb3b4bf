//! Records a publish in traces, metrics, the evidence for diagnosis, and tails. Duplicates count only as duplicates.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{Destination, Publisher, deduplication::UniqueMessages, recipients::RecipientQueues};
use crate::{
    broker::{Appended, engine::deduplication::without},
    connector::{
        ConnectorError, TopicEntry,
        encryption::WITHHELD,
        observer::{Observer, traces::kind, traffic::Flow},
        resources::route::Route,
    },
    model::{EncodedMessage, meter::add, text::clipped},
    telemetry::{self, Facts, Operation, Origin},
};

/// Created before the append, which consumes the targets, and recorded if it succeeds.
pub(super) struct Observation<'a> {
    route: &'a Route,
    unique: &'a UniqueMessages<'a>,
    recipients: Option<&'a RecipientQueues>,
    matched: Vec<Matched>,
}

/// The messages that pass a filter.
struct Matched {
    filter: usize,
    count: usize,
    /// Empty unless some may be duplicates.
    indexes: Vec<u32>,
}

impl<'a> Observation<'a> {
    pub fn new(
        route: &'a Route,
        unique: &'a UniqueMessages<'a>,
        selected: &BTreeMap<usize, Vec<u32>>,
        recipients: Option<&'a RecipientQueues>,
    ) -> Self {
        let matched = selected.iter().map(|(filter, taken)| {
            let indexes = if unique.keys.is_some() { taken.clone() } else { Vec::new() };
            Matched { filter: *filter, count: taken.len(), indexes }
        });
        Self { route, unique, recipients, matched: matched.collect() }
    }

    pub fn record(mut self, observer: &Observer, topic: &TopicEntry, appended: &Appended) {
        let unique = self.unique;
        let Appended { duplicates, forgotten, .. } = appended;
        if let Some(settings) = &topic.deduplication {
            let meter = settings.meter(observer, &topic.reference.channel);
            add(&meter.duplicates, (unique.repeats() + duplicates.len()) as u64);
            add(&meter.forgotten_keys, *forgotten);
        }
        if *forgotten > 0 {
            if let Some(counts) = &self.route.counts {
                counts.forgot_keys(*forgotten, appended.publish_time_ms);
            }
            for queue in &self.route.unfiltered {
                observer.activity(queue).forgot_keys(*forgotten, appended.publish_time_ms);
            }
        }
        if duplicates.is_empty() {
            self.record_stored(observer, topic, &unique.messages, appended);
        } else if duplicates.len() < unique.messages.len() {
            for Matched { count, indexes, .. } in &mut self.matched {
                *count -= indexes.iter().filter(|index| duplicates.binary_search(index).is_ok()).count();
            }
            self.matched.retain(|matched| matched.count > 0);
            let stored = Appended::new(without(&appended.message_ids, duplicates), appended.publish_time_ms);
            self.record_stored(observer, topic, &without(&unique.messages, duplicates), &stored);
        }
    }

    fn record_stored(self, observer: &Observer, topic: &TopicEntry, messages: &[EncodedMessage], appended: &Appended) {
        let meter = topic.meter(&observer.meters);
        add(&meter.messages, messages.len() as u64);
        add(&meter.bytes, messages.iter().map(|message| message.wire().len() as u64).sum());
        if let Some(recipients) = self.recipients {
            return record_addressed(observer, topic, recipients, messages, appended);
        }

        observer.traffic.add(topic.reference.incarnation, Flow::Published, messages.len());
        if let Some(counts) = &self.route.counts {
            let sample = || {
                let attributes = messages.iter().take(1).flat_map(EncodedMessage::attributes);
                Arc::new(attributes.map(|(key, value)| (key.to_owned(), clipped(value).into_owned())).collect())
            };
            let matches = self.matched.iter().map(|matched| (matched.filter, matched.count));
            counts.record(matches, messages.len(), appended.publish_time_ms, sample);
        }
        observer.taps.offer(&topic.reference, None, messages, appended);
    }
}

fn record_addressed(
    observer: &Observer,
    topic: &TopicEntry,
    recipients: &RecipientQueues,
    messages: &[EncodedMessage],
    appended: &Appended,
) {
    for queue in recipients.0.keys() {
        let indexes = recipients.select(queue, 0..messages.len() as u32).into_iter().map(|index| index as usize);
        let (own, message_ids): (Vec<_>, _) = indexes.map(|index| (messages[index].clone(), appended.message_ids[index])).unzip();

        observer.traffic.add(queue.incarnation, Flow::Published, own.len());
        observer.taps.offer(&topic.reference, Some(queue), &own, &Appended::new(message_ids, appended.publish_time_ms));
    }
}

impl Publisher {
    pub(super) fn start_span(&self, destination: Destination<'_>, messages: &[Bytes]) -> Option<Box<telemetry::Batch<'_>>> {
        let tracer = self.tracer.as_deref()?;
        let Destination::Topic(topic) = destination else { return None };
        let created = messages.iter().map(|wire| Origin::of(wire));
        tracer.start(telemetry::caller(), Operation::SEND, topic.project(), topic.id(), created)
    }
}

/// A transform's error can quote the data, so a node that `has_keys` keeps it from the collector.
pub(super) fn end_span(span: Box<telemetry::Batch<'_>>, published: &Result<Vec<u64>, ConnectorError>, has_keys: bool) {
    let facts = |index: usize| {
        let id = published.as_ref().ok().and_then(|ids| ids.get(index));
        Facts { message_id: id.map_or_else(String::new, u64::to_string), delivery_attempt: 0 }
    };
    match published {
        Ok(_) => span.end(facts, None),
        Err(error @ ConnectorError::Transform(_)) if has_keys => span.end(facts, Some((&kind(error), WITHHELD))),
        Err(error) => span.end(facts, Some((&kind(error), &error.to_string()))),
    }
}
