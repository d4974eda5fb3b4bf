//! The use cases of Pub/Sub, in the model's terms and the same on every engine.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::{
    broker::{Backoff, Broker, Kind},
    model::{SubscriptionName, TopicName},
    telemetry::Tracer,
};

pub(crate) mod addressed;
pub(crate) mod cluster;
pub(crate) mod delivery;
pub mod draft;
mod emulation;
pub mod error;
pub mod meters;
pub(crate) mod observer;
pub(crate) mod operations;
pub mod publish;
pub mod record;
pub(crate) mod resources;
#[cfg(test)]
mod rig;
pub(crate) mod secret;
pub(crate) mod selector;
pub(crate) mod supervisor;
pub mod traces;
pub(crate) mod traffic;
#[cfg_attr(not(feature = "transforms"), path = "connector/transforms/off.rs")]
pub mod transforms;
mod tries;

pub use delivery::{
    ack_id, dead_letter, pull,
    screen::note_settled,
    seek::SeekTo,
    session,
    settle::lane::{Acks, Lane},
};
pub(crate) use error::DefinitionError;
pub use error::{AckFailure, Error, SchemaViolation};
pub use operations::{peek, replay};
pub(crate) use resources::subscriptions::export::{self, Described, Rejection};
pub use resources::{
    catalog::{self, SubscriptionEntry, TopicEntry},
    listing::{Page, PageRequest},
    schemas,
    snapshots::SnapshotView,
    subscriptions::SubscriptionView,
    topics::TopicView,
    validate,
};
pub(crate) use resources::{policies::CustomRoles, subscriptions::config as queue_config};
pub use secret::Secret;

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
        if self.nack_bypasses_backoff { Backoff::None } else { Backoff::Policy }
    }
}

/// Reach of exactly-once leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Any node settles any lease.
    Cluster,
    /// Only the node that delivered a message settles it.
    Node,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            default_ack_deadline_seconds: 10,
            max_outstanding_messages: 1000,
            max_inflight_per_subscription: 20_000,
            stream_close_seconds: 1800,
            max_message_bytes: 10_485_760,
            max_ack_extension_seconds: 0,
            min_ack_extension_seconds: 10,
            nack_bypasses_backoff: false,
            exactly_once_scope: Scope::Cluster,
            redeliver_acked_successors: false,
            redis_streams: false,
            redis_streams_max_length: 10_000,
            emulator: false,
            node_id: String::new(),
            tracer: None,
        }
    }
}

/// The use cases, on top of one broker. One per process; the transports share it.
pub struct Connector {
    broker: Arc<dyn Broker>,
    options: Options,
    secret: Secret,
    clock_moved: tokio::sync::watch::Sender<()>,
    catalog: Arc<catalog::Catalog>,
    custom_roles: Mutex<CustomRoles>,
    delivery: delivery::channel::Delivery,
    #[cfg(feature = "transforms")]
    transforms: transforms::Pool,
    destinations: OnceLock<Arc<dyn export::Destinations>>,
    meters: Arc<meters::Meters>,
    /// Separate from `meters`, which programs construct field by field.
    pub(crate) deduplication_meters: meters::Names<publish::deduplication::DeduplicationMeter>,
    pub(crate) traffic: Arc<traffic::Traffic>,
    taps: Arc<operations::tail::Taps>,
    /// Identifies this process to its peers. Node IDs are not guaranteed to be unique.
    instance: u64,
    started: std::time::Instant,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Connector {
    /// Starts the use cases: reads the cluster secret, creating it in a new store, and begins to follow the broker's events.
    /// Must be called on a tokio runtime.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the broker can't be reached, [`Error::Internal`] when its records can't be read.
    pub async fn open(broker: Arc<dyn Broker>, options: Options) -> Result<Arc<Self>, Error> {
        let secret = Secret::load_or_create(broker.as_ref()).await?;
        let catalog = Arc::new(catalog::Catalog::new(broker.clone()));
        let follower = tokio::spawn(catalog::follow(Arc::downgrade(&catalog), broker.events()));
        let tasks = Mutex::new(vec![follower.abort_handle()]);
        let meters = Arc::new(meters::Meters::default());
        let traffic = Arc::new(traffic::Traffic::default());
        let delivery = delivery::channel::Delivery::new(broker.clone(), &options, &secret, meters.clone(), traffic.clone());
        let connector = Arc::new(Self {
            broker,
            options,
            secret,
            clock_moved: Default::default(),
            catalog,
            custom_roles: Mutex::new(CustomRoles::Defined(Default::default())),
            delivery,
            #[cfg(feature = "transforms")]
            transforms: transforms::Pool::default(),
            destinations: OnceLock::new(),
            meters,
            deduplication_meters: meters::Names::default(),
            traffic,
            taps: Arc::default(),
            instance: rand::random(),
            started: std::time::Instant::now(),
            tasks,
        });
        let forwarder = connector.supervise(dead_letter::Forwarder, connector.delivery.draining.clone());
        let forwarder = connector.delivery.tasks.spawn(forwarder);
        connector.tasks.lock().push(forwarder.abort_handle());
        let janitor = tokio::spawn(resources::janitor::run(Arc::downgrade(&connector)));
        connector.tasks.lock().push(janitor.abort_handle());
        if let Some(outbox) = connector.broker.outbox() {
            let relay = publish::outbox::run(Arc::downgrade(&connector), outbox);
            let relay = tokio::spawn(connector.delivery.draining.clone().run_until_cancelled_owned(relay));
            connector.tasks.lock().push(relay.abort_handle());
        }
        Ok(connector)
    }

    /// Prepares for the end: streams end with UNAVAILABLE, long polls answer, and whatever clients have sent is settled when
    /// this returns. The broker may be closed then. New streams are refused.
    pub async fn drain(&self) {
        self.delivery.drain().await;
    }

    /// Resolves once [`drain`](Self::drain) was called.
    pub async fn stopping(&self) {
        self.delivery.draining.cancelled().await;
    }

    /// The broker behind the use cases.
    pub fn broker(&self) -> &Arc<dyn Broker> {
        &self.broker
    }

    /// What this node counts.
    pub fn meters(&self) -> &meters::Meters {
        &self.meters
    }

    /// The settings in force.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The cluster's secret.
    pub fn secret(&self) -> &Secret {
        &self.secret
    }

    /// Finds a topic; remembered from earlier calls where possible.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no such topic.
    pub async fn topic(&self, name: &TopicName) -> Result<Arc<TopicEntry>, Error> {
        self.catalog.topic(name).await?.ok_or_else(|| Error::not_found(name))
    }

    /// Finds a subscription; remembered from earlier calls where possible. Hold the entry and watch
    /// [`SubscriptionEntry::retired`] to hear when it must be looked up again.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no such subscription.
    pub async fn subscription(&self, name: &SubscriptionName) -> Result<Arc<SubscriptionEntry>, Error> {
        self.catalog.subscription(name).await?.ok_or_else(|| Error::not_found(name))
    }

    /// Forgets what is remembered of a subscription, so that the next look-up reads its record. To be called when the broker
    /// answers that the queue is gone.
    pub fn forget_subscription(&self, name: &SubscriptionName) {
        self.catalog.forget_subscription(name.as_str());
    }

    /// To be called when the broker answers that it knows of a later record than this entry's. It is forgotten, unless the
    /// store lost the later record: then the entry is the latest there is, and its holder may ask again.
    ///
    /// # Errors
    /// The broker's.
    pub async fn outdated(&self, entry: &SubscriptionEntry) -> Result<(), Error> {
        let name = &entry.subscription.name;
        if self.catalog.version(Kind::Subscription, name.as_str()).await? == Some(entry.version) {
            entry.set_latest();
        } else {
            self.forget_subscription(name);
        }
        Ok(())
    }

    /// The subscription as it is now where another node may have changed it a moment ago.
    async fn current(&self, entry: Arc<SubscriptionEntry>) -> Result<Arc<SubscriptionEntry>, Error> {
        let name = &entry.subscription.name;
        if !self.broker.capabilities().stale_caches
            || self.catalog.version(Kind::Subscription, name.as_str()).await? == Some(entry.version)
        {
            return Ok(entry);
        }
        self.forget_subscription(name);
        self.subscription(name).await
    }
}

impl Drop for Connector {
    fn drop(&mut self) {
        for task in self.tasks.get_mut().drain(..) {
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests;
