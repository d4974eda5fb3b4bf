//! Topics, subscriptions, snapshots, schemas and their policies: validation, storage and caching.

pub(crate) mod archived;
mod audit;
pub mod catalog;
pub(crate) mod checkpoints;
pub(super) mod dead_letter_topics;
pub(crate) mod deduplication;
pub(super) mod delay;
pub(crate) mod exact_durations;
mod expiry_labels;
pub(crate) mod export_status;
mod lenient;
pub(super) mod listing;
mod locales;
mod mask;
pub(super) mod placement;
pub(crate) mod policies;
pub(super) mod redis_stream;
pub(super) mod resolved;
pub(super) mod route;
pub mod schemas;
pub(crate) mod snapshots;
mod spelling;
pub(super) mod subscriptions;
mod survivors;
pub(crate) mod topics;
mod transforms;
pub(crate) mod undo;
mod uses;
pub(crate) mod validate;

use std::sync::{Arc, atomic::AtomicBool};

use parking_lot::Mutex;

use self::{
    catalog::{Catalog, SubscriptionEntry, TopicEntry},
    checkpoints::Checkpoints,
    delay::{Delays, expiry_requests::ExpiryRequests},
    export_status::ExportStatuses,
    policies::CustomRoles,
    subscriptions::export::Destinations,
};
use super::{
    ConnectorConfig, ConnectorError, NodeParts, encryption::Encryption, observer::Observer, secret::Keyring,
    supervisor::Supervisor, transforms::Transforms,
};
use crate::{
    audit::AuditLog,
    broker::{Engine, Kind},
    budget::Pools,
    model::{SubscriptionName, TopicName},
    telemetry::Tracer,
};

/// Fails if the caller has based a change on another version of its record.
fn check_version(expected: Option<u64>, found: u64) -> Result<(), ConnectorError> {
    if expected.is_none_or(|expected| expected == found) { Ok(()) } else { Err(ConnectorError::Contended) }
}

/// Creates, reads, changes and deletes resources, and caches them for publishing and delivery.
pub(crate) struct Resources {
    pub broker: Arc<dyn Engine>,
    pub(super) options: Arc<ConnectorConfig>,
    pub(super) pools: Arc<Pools>,
    pub(super) tracer: Option<Arc<Tracer>>,
    pub(super) keyring: Arc<Keyring>,
    pub(super) encryption: Arc<Encryption>,
    pub(super) catalog: Arc<Catalog>,
    pub checkpoints: Checkpoints,
    pub export_statuses: ExportStatuses,
    transforms: Arc<Transforms>,
    treats_functions_as_stored: AtomicBool,
    observer: Arc<Observer>,
    custom_roles: Mutex<CustomRoles>,
    pub(super) expiry_requests: ExpiryRequests,
    pub(super) audit_log: AuditLog,
    destinations: Option<Arc<dyn Destinations>>,
}

impl Resources {
    pub(super) fn new(
        broker: Arc<dyn Engine>,
        options: Arc<ConnectorConfig>,
        parts: NodeParts,
        keyring: Arc<Keyring>,
        encryption: Arc<Encryption>,
        transforms: Arc<Transforms>,
        observer: Arc<Observer>,
    ) -> Self {
        let catalog = Arc::new(Catalog::new(broker.clone()));
        Self {
            checkpoints: Checkpoints::new(broker.clone()),
            export_statuses: ExportStatuses::new(broker.clone(), catalog.clone(), parts.destinations.is_some()),
            catalog,
            broker,
            options,
            pools: parts.pools,
            tracer: parts.tracer,
            keyring,
            encryption,
            transforms,
            treats_functions_as_stored: AtomicBool::new(false),
            observer,
            custom_roles: Mutex::new(CustomRoles::Defined(Default::default())),
            expiry_requests: Default::default(),
            audit_log: parts.audit_log,
            destinations: parts.destinations,
        }
    }

    /// The operations on subscriptions with delayed delivery.
    pub(super) fn delays(&self) -> Delays<'_> {
        Delays::new(self)
    }

    /// Starts following the broker's events.
    pub(super) fn start(&self, supervisor: &Supervisor) {
        supervisor.spawn_past_drain(catalog::follow(Arc::downgrade(&self.catalog), self.broker.events()));
    }

    /// Finds a topic; remembered from earlier calls where possible.
    pub async fn topic(&self, name: &TopicName) -> Result<Arc<TopicEntry>, ConnectorError> {
        self.catalog.topic(name).await?.ok_or_else(|| ConnectorError::not_found(name))
    }

    /// Finds a subscription; remembered from earlier calls where possible. Hold the entry and watch
    /// [`SubscriptionEntry::retired`] to hear when it must be looked up again.
    pub async fn subscription(&self, name: &SubscriptionName) -> Result<Arc<SubscriptionEntry>, ConnectorError> {
        self.catalog.subscription(name).await?.ok_or_else(|| ConnectorError::not_found(name))
    }

    /// Forgets what is remembered of a subscription, so that the next look-up reads its record. To be called when the broker
    /// answers that the queue is gone.
    pub fn forget_subscription(&self, name: &SubscriptionName) {
        self.catalog.forget_subscription(name.as_str());
    }

    /// To be called when the broker answers that it knows of a later record than this entry's. It is forgotten, unless the
    /// store lost the later record: then the entry is the latest there is, and its holder may ask again.
    pub async fn outdated(&self, entry: &SubscriptionEntry) -> Result<(), ConnectorError> {
        let name = &entry.subscription.name;
        if self.catalog.version(Kind::Subscription, name.as_str()).await? == Some(entry.version) {
            entry.set_latest();
        } else {
            self.forget_subscription(name);
        }
        Ok(())
    }

    /// The subscription as it is now where another node may have changed it a moment ago.
    pub(super) async fn current(&self, entry: Arc<SubscriptionEntry>) -> Result<Arc<SubscriptionEntry>, ConnectorError> {
        let name = &entry.subscription.name;
        if !self.broker.capabilities().multiple_nodes
            || self.catalog.version(Kind::Subscription, name.as_str()).await? == Some(entry.version)
        {
            return Ok(entry);
        }
        self.forget_subscription(name);
        self.subscription(name).await
    }
}
