//! The Pub/Sub operations, which are the same on every broker.
//!
//! [`Connector`] is a facade over parts that hold their own state. Each part uses only those below it:
//!
//! | Part | Job |
//! |---|---|
//! | `Monitor` | Samples backlogs and message rates |
//! | `Diagnostics` | Explains why a subscription is not delivering |
//! | `Operations` | Peek, tail and redrive |
//! | `Delivery` | Leases, acks, seeks and dead letters |
//! | `Publisher` | Checks and stores messages |
//! | `Expiry` | Deletes idle subscriptions, and expired snapshots and messages |
//! | `Resources` | Topics, subscriptions, snapshots, schemas and policies, and their cache |
//! | `Transforms` | Runs message transforms |
//! | `Peers` | Queries the other nodes |
//! | `Observer` | Metrics, evidence for diagnosis, and taps for tails |
//! | `Encryption` | Encrypts and decrypts the data of messages |
//! | `Supervisor` | Background tasks and the drain |

use std::sync::Arc;

use self::{
    delivery::Delivery,
    diagnosis::Diagnostics,
    encryption::Encryption,
    expiry::Expiry,
    monitor::Monitor,
    observer::Observer,
    operations::Operations,
    peers::Peers,
    publish::Publisher,
    resources::{Resources, undo},
    secret::{Keyring, Signing, SigningSecret},
    supervisor::Supervisor,
    transforms::Transforms,
};
use crate::{audit::AuditLog, broker::Engine, budget::Pools, model::encryption::EncryptionKeys, telemetry::Tracer};

pub(crate) mod addressed;
pub(crate) mod cluster;
mod config;
pub(crate) mod data_id;
pub(crate) mod delivery;
pub(crate) mod diagnosis;
pub mod draft;
mod emulation;
pub(crate) mod encryption;
pub(crate) mod error;
pub(crate) mod expiry;
mod facade;
pub(crate) mod key_uses;
mod memory;
pub(crate) mod monitor;
pub(crate) mod observer;
pub(crate) mod operations;
mod peers;
pub(crate) mod publish;
pub(crate) mod record;
pub(crate) mod resources;
mod retry_budget;
#[cfg(test)]
pub(crate) mod rig;
mod search_text;
pub(crate) mod secret;
pub(crate) mod selector;
pub(crate) mod supervisor;
pub mod transforms;

pub(crate) use self::config::ConnectorConfig;
pub use self::config::{ConnectorConfig as Options, Scope};
pub(crate) use delivery::outage::OutageDetector;
pub(crate) use delivery::seek::SeekBy;
pub use delivery::{pull, seek::SeekTo, stream as session};
pub(crate) use error::ConnectorError;
pub use error::{AckFailure, ConnectorError as Error, SchemaViolation};
pub use operations::{peek, redrive as replay};
pub(crate) use resources::catalog::{self, SubscriptionEntry};
pub(crate) use resources::subscriptions::export;
pub use resources::{
    catalog::TopicEntry,
    listing::{Page, PageRequest},
    schemas,
    snapshots::SnapshotView,
    subscriptions::SubscriptionView,
    topics::TopicView,
};
pub(crate) use resources::{
    placement::placement_of,
    policies::CustomRoles,
    subscriptions::{Stored, config as queue_config},
};
pub(crate) use secret::Secret;

/// What a connector shares with the rest of its node.
#[derive(Default)]
pub(crate) struct NodeParts {
    pub pools: Arc<Pools>,
    pub audit_log: AuditLog,
    /// Without them, new export subscriptions are rejected.
    pub destinations: Option<Arc<dyn export::Destinations>>,
    /// Records spans; none where nothing is traced.
    pub tracer: Option<Arc<Tracer>>,
    pub encryption_keys: EncryptionKeys,
    pub signing_secret: Option<SigningSecret>,
}

/// What is below all parts. A part that needs only some of the fields copies those.
struct NodeContext {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    pools: Arc<Pools>,
    tracer: Option<Arc<Tracer>>,
    keyring: Arc<Keyring>,
    encryption: Arc<Encryption>,
    audit_log: AuditLog,
}

/// The Pub/Sub operations of one node, on one broker. The transports share it.
pub struct Connector {
    node: Arc<NodeContext>,
    pub(crate) supervisor: Supervisor,
    /// `None` if the node has no signing secret.
    pub(crate) signing: Option<Arc<Signing>>,
    pub(crate) observer: Arc<Observer>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) resources: Arc<Resources>,
    pub(crate) undo_cleanup: Arc<undo::Cleanup>,
    pub(crate) expiry: Arc<Expiry>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) delivery: Arc<Delivery>,
    pub(crate) operations: Arc<Operations>,
    pub(crate) diagnostics: Diagnostics,
    pub(crate) monitor: Arc<Monitor>,
}

impl Connector {
    /// Reads the cluster secret, creating it in a new store, and starts the background tasks. Must be called on a tokio runtime.
    pub(crate) async fn start(
        broker: Arc<dyn Engine>,
        options: ConnectorConfig,
        parts: NodeParts,
    ) -> Result<Arc<Self>, ConnectorError> {
        let pools = parts.pools.clone();
        broker.share_memory_with(&pools);
        let options = Arc::new(options);
        let supervisor = Supervisor::new(broker.clone(), parts.signing_secret.as_ref().map(SigningSecret::id));
        let signing = Box::pin(Signing::open(&broker, &supervisor, parts.signing_secret.clone())).await?;
        let keyring = Keyring::open(&broker, &supervisor).await?;
        supervisor.membership.stranding.note_start().await;
        let encryption = Encryption::open(&broker, &supervisor, parts.encryption_keys.clone(), options.emulator).await?;
        let observer = Arc::new(Observer::new(broker.clone(), options.clone(), pools.clone()));
        observer.taps.decrypt_with(encryption.clone());
        let peers = Arc::new(Peers::new(
            broker.clone(),
            options.clone(),
            encryption.clone(),
            observer.clone(),
            supervisor.membership.clone(),
        ));
        let transforms = Arc::new(Transforms::new(broker.clone(), options.clone(), pools.clone()));

        let node = Arc::new(NodeContext {
            broker,
            options,
            pools,
            tracer: parts.tracer,
            keyring,
            encryption,
            audit_log: parts.audit_log,
        });
        let resources = Arc::new(Resources::new(&node, transforms.clone(), observer.clone(), parts.destinations));
        let undo_cleanup = Arc::new(undo::Cleanup::new(&resources));
        let expiry = Arc::new(Expiry::new(&node, resources.clone(), peers.clone()));
        let publisher =
            Arc::new(Publisher::new(&node, resources.clone(), undo_cleanup.clone(), transforms.clone(), observer.clone()));
        let delivery = Arc::new(Delivery::new(
            &node,
            resources.clone(),
            publisher.clone(),
            transforms,
            peers.clone(),
            observer.clone(),
            &supervisor,
        ));
        let operations = Arc::new(Operations::new(
            &node,
            resources.clone(),
            publisher.clone(),
            delivery.clone(),
            peers.clone(),
            observer.clone(),
        ));
        let diagnostics = Diagnostics::new(&node, resources.clone(), operations.clone(), peers.clone());
        let monitor =
            Arc::new(Monitor::new(&node, resources.clone(), expiry.clone(), delivery.clone(), observer.clone(), peers.clone()));

        resources.start(&supervisor);
        expiry.start(&supervisor);
        undo_cleanup.start(&supervisor);
        publisher.start(&supervisor);
        delivery.start(&supervisor, peers.clone());

        Ok(Arc::new(Self {
            node,
            supervisor,
            signing,
            observer,
            peers,
            resources,
            undo_cleanup,
            expiry,
            publisher,
            delivery,
            operations,
            diagnostics,
            monitor,
        }))
    }

    /// Prepares for the end: streams end with UNAVAILABLE, long polls answer, and whatever clients have sent is settled when
    /// this returns. The broker may be closed then. New streams are refused.
    pub async fn drain(&self) {
        self.supervisor.drain().await;
        if let Err(error) = self.expiry.record_clean_stop().await {
            tracing::debug!(%error, "cannot record that the node has stopped cleanly");
        }
    }

    /// Resolves once [`drain`](Self::drain) was called.
    pub async fn stopping(&self) {
        self.supervisor.draining.cancelled().await;
    }

    pub(crate) fn engine(&self) -> &Arc<dyn Engine> {
        &self.node.broker
    }

    /// What this node counts.
    pub(crate) fn meters(&self) -> &observer::meters::Meters {
        &self.observer.meters
    }

    pub(crate) fn config(&self) -> &ConnectorConfig {
        &self.node.options
    }

    /// The node's memory budget and worker slots.
    pub(crate) fn pools(&self) -> &Arc<Pools> {
        &self.node.pools
    }

    pub(crate) fn audit_log(&self) -> AuditLog {
        self.node.audit_log.clone()
    }

    pub(crate) fn keyring(&self) -> &Arc<Keyring> {
        &self.node.keyring
    }

    pub(crate) fn encryption(&self) -> &Arc<Encryption> {
        &self.node.encryption
    }

    /// The tracer, where spans are recorded.
    pub(crate) fn tracer(&self) -> Option<&Tracer> {
        self.node.tracer.as_deref()
    }
}

#[cfg(test)]
mod tests;
