//! Records a publish in traces, metrics, the evidence for diagnosis, and tails. Duplicates count only as duplicates.

use std::{cell::LazyCell, sync::Arc};

use bytes::Bytes;

use super::{Destination, Publisher, deduplication::UniqueMessages};
use crate::{
    broker::{
        Appended, QueueRef, Target,
        deduplication::{Deduplicated, without},
    },
    connector::{
        Error, TopicEntry,
        observer::{Observer, activity::Activity},
        resources::catalog::Route,
        traces::kind,
        traffic::Flow,
    },
    model::{EncodedMessage, meter::add, text::clipped},
    telemetry::{self, Facts, Operation, Origin},
};

/// Created before the append, which consumes the targets, and recorded if it succeeds.
pub(super) struct Observation<'a> {
    route: &'a Route,
    unique: &'a UniqueMessages<'a>,
    recipient: Option<&'a QueueRef>,
    excluded: Vec<Excluded<'a>>,
}

/// The messages that a subscription's filter excludes.
struct Excluded<'a> {
    activity: &'a Activity,
    count: usize,
    /// Empty unless some may be duplicates.
    indexes: Vec<u32>,
}

impl<'a> Observation<'a> {
    pub fn new(route: &'a Route, unique: &'a UniqueMessages<'a>, targets: &[Target], recipient: Option<&'a QueueRef>) -> Self {
        let observed = if recipient.is_none() { route.observed.as_slice() } else { &[] };
        let excluded = observed.iter().map(|(index, activity)| {
            let filtered = &targets[*index].filtered;
            let indexes = if unique.keys.is_some() { filtered.clone() } else { Vec::new() };
            Excluded { activity, count: filtered.len(), indexes }
        });
        Self { route, unique, recipient, excluded: excluded.collect() }
    }

    pub fn record(mut self, observer: &Observer, topic: &TopicEntry, result: &Deduplicated) {
        let unique = self.unique;
        let Deduplicated { appended, duplicates, forgotten } = result;
        if let Some(settings) = &topic.deduplication {
            let meter = settings.meter(observer, &topic.reference.channel);
            add(&meter.duplicates, (unique.repeats() + duplicates.len()) as u64);
            add(&meter.forgotten_keys, *forgotten);
        }
        if *forgotten > 0 {
            for target in &self.route.targets {
                observer.activity(&target.queue).forgot_keys(*forgotten, appended.publish_time_ms);
            }
        }
        if duplicates.is_empty() {
            self.record_stored(observer, topic, &unique.messages, appended);
        } else if duplicates.len() < unique.messages.len() {
            for Excluded { count, indexes, .. } in &mut self.excluded {
                *count -= indexes.iter().filter(|index| duplicates.binary_search(index).is_ok()).count();
            }
            let stored = Appended { message_ids: without(&appended.message_ids, duplicates), ..*appended };
            self.record_stored(observer, topic, &without(&unique.messages, duplicates), &stored);
        }
    }

    fn record_stored(self, observer: &Observer, topic: &TopicEntry, messages: &[EncodedMessage], appended: &Appended) {
        let meter = topic.meter(&observer.meters);
        add(&meter.messages, messages.len() as u64);
        add(&meter.bytes, messages.iter().map(|message| message.wire().len() as u64).sum());
        let receiver = self.recipient.map_or(topic.reference.incarnation, |queue| queue.incarnation);
        observer.traffic.add(receiver, Flow::Published, messages.len());
        let sample = LazyCell::new(|| {
            let attributes = messages.iter().take(1).flat_map(EncodedMessage::attributes);
            Arc::new(attributes.map(|(key, value)| (key.to_owned(), clipped(value).into_owned())).collect())
        });
        for Excluded { activity, count, .. } in self.excluded {
            activity.filtered(count, messages.len(), appended.publish_time_ms, || Arc::clone(&*sample));
        }
        observer.taps.offer(&topic.reference, self.recipient, messages, appended);
    }
}

impl Publisher {
    pub(super) fn start_span(&self, destination: Destination<'_>, messages: &[Bytes]) -> Option<Box<telemetry::Batch<'_>>> {
        let tracer = self.options.tracer.as_deref()?;
        let Destination::Topic(topic) = destination else { return None };
        let created = messages.iter().map(|wire| Origin::of(wire));
        tracer.start(telemetry::caller(), Operation::SEND, topic.project(), topic.id(), created)
    }
}

pub(super) fn end_span(span: Box<telemetry::Batch<'_>>, published: &Result<Vec<u64>, Error>) {
    let facts = |index: usize| {
        let id = published.as_ref().ok().and_then(|ids| ids.get(index));
        Facts { message_id: id.map_or_else(String::new, u64::to_string), delivery_attempt: 0 }
    };
    match published {
        Ok(_) => span.end(facts, None),
        Err(error) => span.end(facts, Some((&kind(error), &error.to_string()))),
    }
}
