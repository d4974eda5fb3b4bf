//! Spans of operations on messages, after OpenTelemetry's conventions for messaging.
//!
//! An operation has a span of its own, below what its caller says, if the caller's trace is recorded or, where the caller
//! says nothing, by chance. Beside it, each message whose creator's trace is recorded has a span in that trace.
//!
//! The SDK's sampler decides first, and span data is only built when an operation ends. `SdkTracer` needs the name and the
//! attributes before it samples, and exports the spans of cancelled operations.

use std::{
    collections::{HashMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use opentelemetry::{
    KeyValue,
    trace::{Link, SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags},
};
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, SamplingDecision, ShouldSample, SpanData};
use parking_lot::Mutex;

use super::context::{self, CREATED_BY, CREATED_BY_STATE};
use crate::model::EncodedMessage;

/// Links of one span, as OpenTelemetry bounds them.
const MAX_LINKS: usize = 128;
/// Deliveries whose spans are remembered for the settling to come; the oldest is forgotten first. One takes about 150 bytes.
const REMEMBERED: usize = 65_536;
/// A delivery counts once more for each this many bytes of ordering key and `tracestate`.
const REMEMBERED_BYTES: usize = 256;

/// What is done with messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    name: &'static str,
    /// One of the conventions' types.
    kind: &'static str,
}

impl Operation {
    pub const SEND: Self = Self { name: "send", kind: "send" };
    pub const RECEIVE: Self = Self { name: "receive", kind: "receive" };
    pub const PUSH: Self = Self { name: "push", kind: "send" };
    pub const ACK: Self = Self { name: "ack", kind: "settle" };
    pub const NACK: Self = Self { name: "nack", kind: "settle" };
    pub const MODACK: Self = Self { name: "modack", kind: "settle" };

    fn span_kind(self) -> SpanKind {
        if self == Self::PUSH { SpanKind::Client } else { SpanKind::Server }
    }
}

/// What is known of one message at the end of an operation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Facts {
    /// Empty where the message has none.
    pub message_id: String,
    /// 0 where deliveries are not counted.
    pub delivery_attempt: u32,
}

/// A traced message as it enters an operation.
#[derive(Debug, Clone)]
pub(crate) struct Origin {
    /// The parent of the message's span.
    pub span: SpanContext,
    pub ordering_key: String,
}

impl Origin {
    /// Reads the creation context from the attributes of an encoded message.
    pub(crate) fn of(wire: &[u8]) -> Option<Self> {
        let attribute = |key| EncodedMessage::attribute_of(wire, key);
        let span = context::parse(attribute(CREATED_BY)?, attribute(CREATED_BY_STATE))?;
        Some(Self { span, ordering_key: EncodedMessage::ordering_key_of(wire).to_owned() })
    }
}

/// Records spans. One per process that traces.
pub struct Tracer {
    sampler: Box<dyn ShouldSample>,
    record: Box<dyn Fn(SpanData) + Send + Sync>,
    /// Attributes of every span.
    attributes: Vec<KeyValue>,
    remembered: Mutex<Remembered>,
}

impl std::fmt::Debug for Tracer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tracer").field("sampler", &self.sampler).finish_non_exhaustive()
    }
}

/// Deliveries by the hash of their ack ids.
#[derive(Debug, Default)]
struct Remembered {
    deliveries: HashMap<u64, (Origin, Facts)>,
    order: VecDeque<u64>,
}

impl Remembered {
    fn keep(&mut self, ack_id: &str, origin: Origin, facts: Facts) {
        let key = hash(ack_id);
        let state = origin.span.trace_state().into_iter().map(|(key, value)| key.len() + value.len() + size_of::<[String; 2]>());
        let weight = 1 + (origin.ordering_key.len() + state.sum::<usize>()) / REMEMBERED_BYTES;
        if self.deliveries.insert(key, (origin, facts)).is_none() {
            self.order.extend(std::iter::repeat_n(key, weight));
        }
        // What was settled is still in the order, so that this also bounds it.
        while self.order.len() > REMEMBERED {
            if let Some(oldest) = self.order.pop_front() {
                self.deliveries.remove(&oldest);
            }
        }
    }
}

fn hash(ack_id: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    ack_id.hash(&mut hasher);
    hasher.finish()
}

impl Tracer {
    /// `server` is the `host:port` that clients connect to, or empty. `record` receives the finished spans.
    pub(crate) fn new(
        sampler: Box<dyn ShouldSample>,
        server: &str,
        record: impl Fn(SpanData) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let mut attributes = vec![KeyValue::new("messaging.system", "gcp_pubsub")];
        if let Some((host, Ok(port))) = server.rsplit_once(':').map(|(host, port)| (host, port.parse::<i64>())) {
            attributes.push(KeyValue::new("server.address", host.trim_matches(['[', ']']).to_owned()));
            attributes.push(KeyValue::new("server.port", port));
        }
        Arc::new(Self { sampler, record: Box::new(record), attributes, remembered: Mutex::default() })
    }

    /// The context of a new span, if it is sampled.
    fn sample(&self, parent: Option<&SpanContext>, operation: Operation) -> Option<SpanContext> {
        let ids = RandomIdGenerator::default();
        let trace_id = parent.map_or_else(|| ids.new_trace_id(), SpanContext::trace_id);
        let parent = parent.map(|parent| opentelemetry::Context::new().with_remote_span_context(parent.clone()));
        let result = self.sampler.should_sample(parent.as_ref(), trace_id, operation.name, &operation.span_kind(), &[], &[]);
        (result.decision == SamplingDecision::RecordAndSample)
            .then(|| SpanContext::new(trace_id, ids.new_span_id(), TraceFlags::SAMPLED, false, result.trace_state))
    }

    /// Starts an operation on a topic or a subscription, with one origin per message. Returns `None` if nothing is sampled.
    pub(crate) fn start(
        &self,
        parent: Option<SpanContext>,
        operation: Operation,
        project: &str,
        destination: &str,
        origins: impl IntoIterator<Item = Option<Origin>>,
    ) -> Option<Box<Batch<'_>>> {
        let (mut count, mut messages) = (0, Vec::new());
        for origin in origins {
            if let Some(origin) = origin
                && let Some(own) = self.sample(Some(&origin.span), operation)
            {
                messages.push(Traced { index: count, origin, own });
            }
            count += 1;
        }
        let call = self.sample(parent.as_ref(), operation);
        if call.is_none() && messages.is_empty() {
            return None;
        }
        let began = SystemTime::now();
        Some(Box::new(Batch {
            tracer: self,
            operation,
            project: project.to_owned(),
            destination: destination.to_owned(),
            began,
            call_began: began,
            parent,
            call,
            messages,
            count,
        }))
    }

    /// Settling begins: the messages are those of these ack ids, as far as their delivery is remembered.
    pub fn begin_settling<'i>(
        &self,
        operation: Operation,
        project: &str,
        subscription: &str,
        ack_ids: impl Iterator<Item = &'i str>,
    ) -> Option<(Box<Batch<'_>>, Vec<Facts>)> {
        let mut facts = Vec::new();
        let created: Vec<_> = {
            let mut remembered = self.remembered.lock();
            let found = ack_ids.map(|ack_id| {
                let key = hash(ack_id);
                let known = match operation {
                    // The lease goes on.
                    Operation::MODACK => remembered.deliveries.get(&key).cloned(),
                    _ => remembered.deliveries.remove(&key),
                };
                let (context, known) = known.map_or((None, Facts::default()), |(context, known)| (Some(context), known));
                facts.push(known);
                context
            });
            found.collect()
        };
        (!created.is_empty())
            .then(|| self.start(context::caller(), operation, project, subscription, created))
            .flatten()
            .map(|batch| (batch, facts))
    }
}

/// A message with a span of its own.
struct Traced {
    /// Its place in the operation.
    index: usize,
    origin: Origin,
    own: SpanContext,
}

/// An operation under way. Dropped without an [`end`](Self::end) it leaves no spans.
pub struct Batch<'t> {
    tracer: &'t Tracer,
    operation: Operation,
    project: String,
    destination: String,
    began: SystemTime,
    call_began: SystemTime,
    parent: Option<SpanContext>,
    call: Option<SpanContext>,
    messages: Vec<Traced>,
    count: usize,
}

impl Batch<'_> {
    /// The call began earlier than its messages were there.
    pub fn since(mut self: Box<Self>, began: u64) -> Box<Self> {
        self.call_began = UNIX_EPOCH + Duration::from_nanos(began);
        self
    }

    /// What another process that takes part should take for its parent.
    pub(crate) fn span_context(&self) -> Option<SpanContext> {
        self.messages.first().map(|message| &message.own).or(self.call.as_ref()).cloned()
    }

    /// Remembers deliveries until they are settled; `ack_id` is that of the message at an index.
    pub fn remember<'i>(&self, ack_id: impl Fn(usize) -> &'i str, facts: impl Fn(usize) -> Facts) {
        let mut remembered = self.tracer.remembered.lock();
        for message in &self.messages {
            let origin = Origin { span: message.own.clone(), ordering_key: message.origin.ordering_key.clone() };
            remembered.keep(ack_id(message.index), origin, facts(message.index));
        }
    }

    /// Records the spans. `facts` are those of the message at an index; `error` is its type and its text.
    // Boxed from its beginning, so that calls of which nothing is recorded carry no more than a pointer.
    #[allow(clippy::boxed_local)]
    pub fn end(self: Box<Self>, facts: impl Fn(usize) -> Facts, error: Option<(&str, &str)>) {
        let end = SystemTime::now();
        for message in &self.messages {
            let facts = facts(message.index);
            let mut span = self.span(&message.own, Some(&message.origin.span), end, error);
            if !facts.message_id.is_empty() {
                span.attributes.push(KeyValue::new("messaging.message.id", facts.message_id));
            }
            if facts.delivery_attempt > 0 {
                let key = "messaging.gcp_pubsub.message.delivery_attempt";
                span.attributes.push(KeyValue::new(key, i64::from(facts.delivery_attempt)));
            }
            if !message.origin.ordering_key.is_empty() {
                span.attributes
                    .push(KeyValue::new("messaging.gcp_pubsub.message.ordering_key", message.origin.ordering_key.clone()));
            }
            span.links.links.extend(self.call.clone().map(Link::with_context));
            (self.tracer.record)(span);
        }
        if let Some(call) = &self.call {
            let mut span = self.span(call, self.parent.as_ref(), end, error);
            span.start_time = self.call_began;
            // The conventions reserve the count for operations that can carry several messages.
            if self.operation != Operation::PUSH {
                span.attributes.push(KeyValue::new("messaging.batch.message_count", self.count as i64));
            }
            span.links.links =
                self.messages.iter().take(MAX_LINKS).map(|message| Link::with_context(message.origin.span.clone())).collect();
            span.links.dropped_count = self.messages.len().saturating_sub(MAX_LINKS) as u32;
            (self.tracer.record)(span);
        }
    }

    fn span(&self, own: &SpanContext, parent: Option<&SpanContext>, end: SystemTime, error: Option<(&str, &str)>) -> SpanData {
        let Operation { name, kind } = self.operation;
        let mut attributes = vec![
            KeyValue::new("messaging.operation.name", name),
            KeyValue::new("messaging.operation.type", kind),
            KeyValue::new("messaging.destination.name", self.destination.clone()),
            KeyValue::new("gcp.project_id", self.project.clone()),
        ];
        if self.operation != Operation::SEND {
            attributes.push(KeyValue::new("messaging.destination.subscription.name", self.destination.clone()));
        }
        attributes.extend(error.map(|(kind, _)| KeyValue::new("error.type", kind.to_owned())));
        attributes.extend_from_slice(&self.tracer.attributes);
        SpanData {
            span_context: own.clone(),
            parent_span_id: parent.map_or(SpanId::INVALID, SpanContext::span_id),
            parent_span_is_remote: parent.is_some_and(SpanContext::is_remote),
            span_kind: self.operation.span_kind(),
            name: format!("{name} {}", self.destination).into(),
            start_time: self.began,
            end_time: end.max(self.began),
            attributes,
            dropped_attributes_count: 0,
            events: Default::default(),
            links: Default::default(),
            status: error.map_or(Status::Unset, |(_, message)| Status::error(message.to_owned())),
            instrumentation_scope: super::scope(),
        }
    }
}

#[allow(clippy::unwrap_used)]
#[cfg(test)]
mod tests {
    use opentelemetry::trace::TraceState;

    use super::*;
    use crate::telemetry::environment::ratio_sampler;

    fn root(sampled: bool) -> SpanContext {
        let (ids, flags) = (RandomIdGenerator::default(), TraceFlags::default().with_sampled(sampled));
        SpanContext::new(ids.new_trace_id(), ids.new_span_id(), flags, true, TraceState::NONE)
    }

    fn tracer(ratio: f64) -> (Arc<Tracer>, Arc<Mutex<Vec<SpanData>>>) {
        let spans = Arc::<Mutex<Vec<SpanData>>>::default();
        let recorded = spans.clone();
        (Tracer::new(ratio_sampler(ratio), "", move |span| recorded.lock().push(span)), spans)
    }

    #[test]
    fn a_caller_decides_whether_its_call_is_recorded_and_chance_only_where_it_does_not() {
        for (ratio, parent, expected) in [(0.0, None, 0), (1.0, None, 1), (0.0, Some(root(true)), 1), (1.0, Some(root(false)), 0)]
        {
            let (tracer, spans) = tracer(ratio);
            if let Some(batch) = tracer.start(parent.clone(), Operation::SEND, "shop", "orders", [None, None]) {
                batch.end(|_| Facts::default(), None);
            }
            let spans = spans.lock();
            assert_eq!(spans.len(), expected);
            for span in spans.iter() {
                assert_eq!(span.name, "send orders");
                assert_eq!(span.parent_span_id, parent.as_ref().map_or(SpanId::INVALID, SpanContext::span_id));
                assert!(span.attributes.contains(&KeyValue::new("messaging.batch.message_count", 2_i64)));
            }
        }
    }

    #[test]
    fn a_message_of_a_recorded_trace_has_a_span_in_it_from_delivery_to_settling() {
        let (tracer, spans) = tracer(0.0);
        let created = root(true);
        let facts = |_| Facts { message_id: "7".into(), delivery_attempt: 2 };
        let origin = |span| Some(Origin { span, ordering_key: String::new() });
        let origins = [None, origin(created.clone()), origin(root(false))];
        let batch = tracer.start(None, Operation::RECEIVE, "shop", "billing", origins).unwrap();
        batch.remember(|index| ["a", "b", "c"][index], facts);
        batch.end(facts, None);
        for (operation, expected) in [(Operation::MODACK, true), (Operation::ACK, true), (Operation::ACK, false)] {
            let settling = tracer.begin_settling(operation, "shop", "billing", ["a", "b"].into_iter());
            assert_eq!(settling.is_some(), expected);
            if let Some((batch, facts)) = settling {
                batch.end(|index| facts[index].clone(), Some(("Gone", "it is gone")));
            }
        }
        let spans = spans.lock();
        let names: Vec<&str> = spans.iter().map(|span| &*span.name).collect();
        assert_eq!(names, ["receive billing", "modack billing", "ack billing"]);
        assert!(spans.iter().all(|span| span.span_context.trace_id() == created.trace_id()));
        assert_eq!(spans[0].parent_span_id, created.span_id());
        assert_eq!(spans[2].parent_span_id, spans[0].span_context.span_id());
        assert!(spans[2].attributes.contains(&KeyValue::new("messaging.message.id", "7")));
        assert_eq!(spans[2].status, Status::error("it is gone"));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut remembered = Remembered::default();
        for number in 0..REMEMBERED + 10 {
            remembered.keep(
                &number.to_string(),
                Origin { span: SpanContext::NONE, ordering_key: String::new() },
                Facts::default(),
            );
        }
        assert_eq!((remembered.deliveries.len(), remembered.order.len()), (REMEMBERED, REMEMBERED));
        assert!(!remembered.deliveries.contains_key(&hash("9")) && remembered.deliveries.contains_key(&hash("10")));
    }
}
