//! Topics, subscriptions, snapshots, schemas and their policies: validation, storage and caching.
//!
//! Each part is a type whose fields are all that it uses. It holds only parts from the rows below its own:
//!
//! | Parts | Job |
//! |---|---|
//! | `Restorer` | Creates a resource again, from a backup or an undo record |
//! | `Topics`, `Subscriptions`, `Snapshots`, `Schemas` | The API's requests |
//! | `Undo` | Keeps what a request removes |
//! | `Retention`, `SourceMoves` | Keep a subscription's record up to date with its topic and its seeks |
//! | `Delays` | The record and the expiry of a subscription with delayed delivery |
//! | `ExportChecks`, `DeadLetterTopics`, `TransformTrials` | Check exports and transforms |
//! | `TopicSchemas` | Finds the schemas that topics and messages name |
//! | `Auditor` | Completes audit records |
//! | `Records` | Reads, writes and deletes the records of resources |
//! | `Policies` | Access policies |
//! | `Uses`, `Pager`, `Locales` | The last use of a subscription, lists in pages, and the locales in transforms |
//! | `Checkpoints`, `ExportStatuses` | The progress of partial restores, and the faults of exports |
//! | `Catalog` | The cache |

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
mod records;
pub(super) mod redis_stream;
pub(super) mod resolved;
pub(super) mod route;
pub mod schemas;
pub(crate) mod snapshots;
mod spelling;
pub(super) mod subscriptions;
pub(crate) mod topics;
mod transforms;
pub(crate) mod undo;
mod uses;
pub(crate) mod validate;

use std::sync::Arc;

use self::{
    archived::Restorer,
    audit::Auditor,
    catalog::{Catalog, SubscriptionEntry, TopicEntry},
    checkpoints::Checkpoints,
    dead_letter_topics::DeadLetterTopics,
    delay::Delays,
    export_status::ExportStatuses,
    listing::Pager,
    locales::Locales,
    policies::Policies,
    records::Records,
    schemas::{Schemas, TopicSchemas},
    snapshots::Snapshots,
    subscriptions::{
        Subscriptions,
        export::{Destinations, ExportChecks},
        retention::Retention,
        sources::SourceMoves,
    },
    topics::Topics,
    transforms::TransformTrials,
    undo::Undo,
    uses::Uses,
};
use super::{ConnectorError, NodeContext, observer::Observer, supervisor::Supervisor, transforms::Transforms};
use crate::{
    broker::{Engine, Kind},
    model::{SubscriptionName, TopicName},
};

/// Fails if the caller has based a change on another version of its record.
fn check_version(expected: Option<u64>, found: u64) -> Result<(), ConnectorError> {
    if expected.is_none_or(|expected| expected == found) { Ok(()) } else { Err(ConnectorError::Contended) }
}

/// Holds the parts, and looks topics and subscriptions up for publishing and delivery.
pub(crate) struct Resources {
    pub broker: Arc<dyn Engine>,
    pub(super) catalog: Arc<Catalog>,
    pub checkpoints: Checkpoints,
    pub export_statuses: Arc<ExportStatuses>,
    pub uses: Arc<Uses>,
    pub policies: Arc<Policies>,
    pub records: Arc<Records>,
    pub auditor: Arc<Auditor>,
    pub locales: Arc<Locales>,
    pub transform_trials: TransformTrials,
    pub topic_schemas: Arc<TopicSchemas>,
    pub export_checks: Arc<ExportChecks>,
    pub delays: Arc<Delays>,
    pub retention: Arc<Retention>,
    pub source_moves: SourceMoves,
    pub undo: Arc<Undo>,
    pub schemas: Schemas,
    pub snapshots: Snapshots,
    pub topics: Arc<Topics>,
    pub subscriptions: Arc<Subscriptions>,
    pub restorer: Restorer,
}

impl Resources {
    pub(super) fn new(
        node: &NodeContext,
        transforms: Arc<Transforms>,
        observer: Arc<Observer>,
        destinations: Option<Arc<dyn Destinations>>,
    ) -> Self {
        let NodeContext { broker, options, pools, keyring, encryption, audit_log, .. } = node;
        let catalog = Arc::new(Catalog::new(broker.clone()));
        let checkpoints = Checkpoints::new(broker.clone());
        let export_statuses = Arc::new(ExportStatuses::new(broker.clone(), catalog.clone(), destinations.is_some()));
        let pager = Arc::new(Pager { broker: broker.clone(), keyring: keyring.clone() });
        let uses = Arc::new(Uses { broker: broker.clone(), observer });
        let policies = Arc::new(Policies::new(broker.clone()));
        let records = Arc::new(Records {
            broker: broker.clone(),
            catalog: catalog.clone(),
            uses: uses.clone(),
            policies: policies.clone(),
        });
        let auditor = Arc::new(Auditor { audit_log: audit_log.clone(), catalog: catalog.clone(), records: records.clone() });

        let locales = Arc::new(Locales::new(broker.clone()));
        let transform_trials = TransformTrials {
            options: options.clone(),
            transforms: transforms.clone(),
            catalog: catalog.clone(),
            locales: locales.clone(),
        };
        let dead_letter_topics =
            Arc::new(DeadLetterTopics { broker: broker.clone(), options: options.clone(), records: records.clone() });
        let topic_schemas = Arc::new(TopicSchemas {
            broker: broker.clone(),
            pools: pools.clone(),
            catalog: catalog.clone(),
            records: records.clone(),
        });
        let export_checks = Arc::new(ExportChecks {
            broker: broker.clone(),
            options: options.clone(),
            pools: pools.clone(),
            destinations,
            export_statuses: export_statuses.clone(),
            records: records.clone(),
            topic_schemas: topic_schemas.clone(),
        });

        let delays = Arc::new(Delays {
            broker: broker.clone(),
            pools: pools.clone(),
            catalog: catalog.clone(),
            expiry_requests: Default::default(),
            records: records.clone(),
        });
        let retention = Arc::new(Retention { broker: broker.clone(), records: records.clone(), delays: delays.clone() });
        let source_moves = SourceMoves { broker: broker.clone(), records: records.clone() };
        let undo = Arc::new(Undo {
            broker: broker.clone(),
            window: options.undo_window,
            audit_log: audit_log.clone(),
            catalog: catalog.clone(),
            policies: policies.clone(),
            records: records.clone(),
        });

        let schemas = Schemas {
            broker: broker.clone(),
            pools: pools.clone(),
            catalog: catalog.clone(),
            pager: pager.clone(),
            records: records.clone(),
            topic_schemas: topic_schemas.clone(),
            undo: undo.clone(),
        };
        let snapshots = Snapshots {
            broker: broker.clone(),
            options: options.clone(),
            pools: pools.clone(),
            catalog: catalog.clone(),
            pager: pager.clone(),
            records: records.clone(),
            auditor: auditor.clone(),
        };
        let topics = Arc::new(Topics {
            broker: broker.clone(),
            options: options.clone(),
            encryption: encryption.clone(),
            transforms: transforms.clone(),
            catalog: catalog.clone(),
            pager: pager.clone(),
            records: records.clone(),
            locales: locales.clone(),
            dead_letter_topics: dead_letter_topics.clone(),
            topic_schemas: topic_schemas.clone(),
            retention: retention.clone(),
            undo: undo.clone(),
        });
        let subscriptions = Arc::new(Subscriptions {
            options: options.clone(),
            transforms: transforms.clone(),
            catalog: catalog.clone(),
            export_statuses: export_statuses.clone(),
            pager: pager.clone(),
            uses: uses.clone(),
            records: records.clone(),
            locales: locales.clone(),
            dead_letter_topics: dead_letter_topics.clone(),
            export_checks: export_checks.clone(),
            delays: delays.clone(),
            retention: retention.clone(),
            undo: undo.clone(),
        });
        let restorer = Restorer {
            broker: broker.clone(),
            options: options.clone(),
            catalog: catalog.clone(),
            uses: uses.clone(),
            policies: policies.clone(),
            records: records.clone(),
            topic_schemas: topic_schemas.clone(),
            retention: retention.clone(),
            subscriptions: subscriptions.clone(),
        };

        Self {
            broker: broker.clone(),
            catalog,
            checkpoints,
            export_statuses,
            uses,
            policies,
            records,
            auditor,
            locales,
            transform_trials,
            topic_schemas,
            export_checks,
            delays,
            retention,
            source_moves,
            undo,
            schemas,
            snapshots,
            topics,
            subscriptions,
            restorer,
        }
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

    /// To be called when the broker answers that it knows of a later record than this entry's. It is forgotten, unless the
    /// store lost the later record: then the entry is the latest there is, and its holder may ask again.
    pub async fn outdated(&self, entry: &SubscriptionEntry) -> Result<(), ConnectorError> {
        let name = &entry.subscription.name;
        if self.catalog.version(Kind::Subscription, name.as_str()).await? == Some(entry.version) {
            entry.set_latest();
        } else {
            self.catalog.forget_subscription(name.as_str());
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
        self.catalog.forget_subscription(name.as_str());
        self.subscription(name).await
    }
}
