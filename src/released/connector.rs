//! The connector's released settings, error, methods and functions. Each passes its call to the part that does the work.

pub(crate) mod error;
mod messages;
mod resources;
pub(crate) mod schemas;
mod transforms;
pub mod validate;

use std::{
    marker::PhantomData,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use tokio_util::task::TaskTracker;

use super::broker::{self, Broker, BrokerError};
use crate::{
    broker::{Backoff, Engine, EngineError, LeaseToken, Outcome, QueueRef, Record},
    connector::{
        Connector, ConnectorConfig, Error, NodeParts, Scope, SubscriptionEntry,
        catalog::compile_filter,
        delivery::{screen, settle::lane},
        publish::check_encoded_size,
        record,
    },
    model::Subscription,
    rules::filter::Filter,
    telemetry::Tracer,
};

/// Settings the use cases obey.
#[derive(Debug, Clone)]
pub struct Options {
    /// Ack deadline of a subscription that names none, 10 to 600.
    pub default_ack_deadline_seconds: u32,
    /// Ceiling of a stream's outstanding messages when the client asks for no limit.
    pub max_outstanding_messages: u64,
    /// Leased messages of one subscription over all streams and nodes.
    pub max_inflight_per_subscription: u64,
    /// A stream is closed with UNAVAILABLE after this long, give or take a tenth.
    pub stream_close_seconds: u64,
    /// Bytes of the data of one message.
    pub max_message_bytes: usize,
    /// Total life of one lease; 0 sets no bound.
    pub max_ack_extension_seconds: u32,
    /// Shortest extension that is not refused, 0 to 10.
    pub min_ack_extension_seconds: u32,
    /// A nack is redelivered at once even under a retry policy.
    pub nack_bypasses_backoff: bool,
    /// Which nodes may settle a lease of an exactly-once subscription.
    pub exactly_once_scope: Scope,
    /// Redelivering an ordered message also redelivers the acknowledged later messages of its key (`ORDERED_REDELIVERY=all`).
    pub redeliver_acked_successors: bool,
    /// Connects labelled topics and subscriptions to plain Redis streams.
    pub redis_streams: bool,
    /// Delivery to a Redis stream pauses at this many entries.
    pub redis_streams_max_length: u64,
    /// Runs as `landline emulator`: with relaxed validation and unauthenticated control routes.
    pub emulator: bool,
    /// Names this node in ack ids.
    pub node_id: String,
    /// Records spans; none where nothing is traced.
    pub tracer: Option<Arc<Tracer>>,
}

impl Options {
    /// What a client's nack waits for.
    pub fn nack_backoff(&self) -> Backoff {
        self.to_config().nack_backoff()
    }

    pub(super) fn of(config: &ConnectorConfig) -> Self {
        Self {
            default_ack_deadline_seconds: config.default_ack_deadline_seconds,
            max_outstanding_messages: config.max_outstanding_messages,
            max_inflight_per_subscription: config.max_inflight_per_subscription,
            stream_close_seconds: config.stream_close_seconds,
            max_message_bytes: config.max_message_bytes,
            max_ack_extension_seconds: config.max_ack_extension_seconds,
            min_ack_extension_seconds: config.min_ack_extension_seconds,
            nack_bypasses_backoff: config.nack_bypasses_backoff,
            exactly_once_scope: config.exactly_once_scope,
            redeliver_acked_successors: config.redeliver_acked_successors,
            redis_streams: config.redis_streams,
            redis_streams_max_length: config.redis_streams_max_length,
            emulator: config.emulator,
            node_id: config.node_id.clone(),
            tracer: config.tracer.clone(),
        }
    }

    pub(super) fn apply(&self, config: &mut ConnectorConfig) {
        config.default_ack_deadline_seconds = self.default_ack_deadline_seconds;
        config.max_outstanding_messages = self.max_outstanding_messages;
        config.max_inflight_per_subscription = self.max_inflight_per_subscription;
        config.stream_close_seconds = self.stream_close_seconds;
        config.max_message_bytes = self.max_message_bytes;
        config.max_ack_extension_seconds = self.max_ack_extension_seconds;
        config.min_ack_extension_seconds = self.min_ack_extension_seconds;
        config.nack_bypasses_backoff = self.nack_bypasses_backoff;
        config.exactly_once_scope = self.exactly_once_scope;
        config.redeliver_acked_successors = self.redeliver_acked_successors;
        config.redis_streams = self.redis_streams;
        config.redis_streams_max_length = self.redis_streams_max_length;
        config.emulator = self.emulator;
        config.node_id.clone_from(&self.node_id);
        config.tracer.clone_from(&self.tracer);
    }

    fn to_config(&self) -> ConnectorConfig {
        let mut config = ConnectorConfig::default();
        self.apply(&mut config);
        config
    }
}

impl Default for Options {
    fn default() -> Self {
        Self::of(&ConnectorConfig::default())
    }
}

/// The released forms of a connector's engine and settings. Each is built when a program first asks for it.
#[derive(Default)]
pub(crate) struct Views {
    broker: OnceLock<Arc<dyn Broker>>,
    options: OnceLock<Options>,
}

impl Connector {
    /// Starts the use cases: reads the cluster secret, creating it in a new store, and begins to follow the broker's events.
    /// Must be called on a tokio runtime.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the broker can't be reached, [`Error::Internal`] when its records can't be read.
    pub async fn open(broker: Arc<dyn Broker>, options: Options) -> Result<Arc<Self>, Error> {
        let connector = Self::start(broker::into_engine(broker.clone()), options).await?;
        connector.views.broker.get_or_init(|| broker);
        Ok(connector)
    }

    /// Like [`open`](Self::open), on an engine.
    pub(crate) async fn start(engine: Arc<dyn Engine>, options: Options) -> Result<Arc<Self>, Error> {
        Ok(Self::start_with(engine, options.to_config(), NodeParts::default()).await?)
    }

    /// The broker behind the use cases.
    pub fn broker(&self) -> &Arc<dyn Broker> {
        self.views.broker.get_or_init(|| broker::from_engine(self.engine().clone()))
    }

    /// The settings in force.
    pub fn options(&self) -> &Options {
        self.views.options.get_or_init(|| Options::of(self.config()))
    }
}

/// Encodes a resource for the store.
pub fn encode<T: Serialize>(resource: &T) -> Result<Bytes, Error> {
    Ok(record::serialize(resource)?)
}

/// Decodes a stored resource.
///
/// # Errors
/// [`Error::Internal`] naming the record when it is damaged or of a newer format.
pub fn decode<T: DeserializeOwned>(record: &Record) -> Result<T, Error> {
    Ok(record::deserialize(record)?)
}

/// A subscription's compiled filter; none takes every message.
pub fn filter_of(subscription: &Subscription) -> Result<Option<Filter>, Error> {
    Ok(compile_filter(subscription)?)
}

/// Checks the size of a publish request in its encoding.
///
/// # Errors
/// [`Error::PayloadTooLarge`] beyond what a front end takes, [`Error::TooLarge`] beyond 10,000,000 bytes.
pub fn check_request_size(encoded_bytes: usize) -> Result<(), Error> {
    Ok(check_encoded_size(encoded_bytes)?)
}

/// A fault of the broker is as good as a lost answer: the leases run out.
pub fn note_settled<T>(entry: &SubscriptionEntry, settled: Result<T, BrokerError>) {
    screen::note_settled(entry, settled.map_err(EngineError::from));
}

/// Acknowledgements.
pub struct Acks;

/// One subscription's calls of one kind. Requests that arrive during a call go together in the next.
pub struct Lane<O> {
    acks: Arc<lane::Lane<lane::Acks>>,
    operation: PhantomData<O>,
}

impl Lane<Acks> {
    pub fn new(broker: Arc<dyn Broker>, queue: QueueRef, tasks: TaskTracker) -> Arc<Self> {
        Arc::new(Self {
            acks: lane::Lane::new(broker::into_engine(broker), queue, tasks, Arc::default()),
            operation: PhantomData,
        })
    }

    /// Acknowledges the tokens and returns one outcome for each, in order. If the future is dropped, they may or may not be
    /// acknowledged.
    pub async fn run(self: &Arc<Self>, items: Vec<LeaseToken>) -> Result<Vec<Outcome>, BrokerError> {
        Ok(self.acks.run(items).await?)
    }
}
