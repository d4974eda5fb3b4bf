//! Recreates a resource from a backup, with its policy, while nodes are running.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{
    catalog::Catalog,
    placement::placement_of,
    policies::Policies,
    records::Records,
    schemas::TopicSchemas,
    subscriptions::{self, Stored, Subscriptions, retention::Retention},
    topics::{self, StoredTopic, new_incarnation},
    uses::Uses,
};
use crate::{
    broker::{Change, Effect, Engine, EngineError, Expect, Kind, Placement, Record},
    connector::{ConnectorConfig, ConnectorError, catalog::compile_filter, record},
    model::{Schema, SchemaSettings, Topic, access::AccessPolicy},
};

/// A resource as an archive has it.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Archived {
    Schema(Schema),
    Topic(Box<StoredTopic>),
    Subscription(Box<Stored>),
}

impl Archived {
    /// `None` for a record of another kind.
    pub fn decode(kind: Kind, stored: &Record) -> Result<Option<Self>, ConnectorError> {
        Ok(match kind {
            Kind::Schema => Some(Self::Schema(record::decode(stored)?)),
            Kind::Topic => Some(Self::Topic(record::decode(stored)?)),
            Kind::Subscription => Some(Self::Subscription(record::decode(stored)?)),
            Kind::Snapshot | Kind::Policy | Kind::System => None,
        })
    }

    pub fn kind(&self) -> Kind {
        match self {
            Self::Schema(_) => Kind::Schema,
            Self::Topic(_) => Kind::Topic,
            Self::Subscription(_) => Kind::Subscription,
        }
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Schema(schema) => schema.name.as_str(),
            Self::Topic(stored) => stored.topic.name.as_str(),
            Self::Subscription(stored) => stored.subscription.name.as_str(),
        }
    }

    /// Whether it is a topic whose labels delete subscriptions.
    pub fn has_expiry(&self) -> bool {
        matches!(self, Self::Topic(stored) if stored.expiry().is_some())
    }

    pub fn incarnation(&self) -> u64 {
        match self {
            Self::Schema(schema) => schema.incarnation,
            Self::Topic(stored) => stored.topic.incarnation,
            Self::Subscription(stored) => stored.subscription.incarnation,
        }
    }
}

/// Creates the resources of an archive or an undo record again.
pub(crate) struct Restorer {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) options: Arc<ConnectorConfig>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) uses: Arc<Uses>,
    pub(super) policies: Arc<Policies>,
    pub(super) records: Arc<Records>,
    pub(super) topic_schemas: Arc<TopicSchemas>,
    pub(super) retention: Arc<Retention>,
    pub(super) subscriptions: Arc<Subscriptions>,
}

impl Restorer {
    /// Checks what depends on this deployment; the source has checked the rest. As after a whole restore, an export reports an
    /// unusable destination in its state.
    pub(crate) async fn check(&self, resource: &Archived) -> Result<(), ConnectorError> {
        match resource {
            Archived::Schema(_) => Ok(()),
            Archived::Topic(stored) => self.rebind_schema(&stored.topic).await.map(drop),
            Archived::Subscription(stored) => {
                compile_filter(&stored.subscription)?;
                self.options.push_config(&stored.subscription.push_config)?;
                self.subscriptions.check_combination(stored)
            }
        }
    }

    /// A topic's schema settings, for the schema that has the name now.
    async fn rebind_schema(&self, topic: &Topic) -> Result<Option<SchemaSettings>, ConnectorError> {
        let Some(settings) = &topic.schema_settings else { return Ok(None) };
        let found = self.broker.get(Kind::Schema, settings.schema.as_str()).await?;

        if found.is_none_or(|found| found.incarnation() == Some(settings.schema_incarnation)) {
            return Ok(Some(settings.clone()));
        }
        self.topic_schemas.schema_settings(topics::to_draft(topic).schema_settings.as_ref()).await
    }

    /// Creates a resource that does not exist, and returns its incarnation. With `former`, a topic becomes the deleted one of that
    /// incarnation, which attaches its remaining subscriptions.
    pub(crate) async fn recreate(
        &self,
        mut resource: Archived,
        policy: Option<AccessPolicy>,
        former: Option<u64>,
    ) -> Result<u64, ConnectorError> {
        self.check(&resource).await?;
        let change = self.creation_of(&mut resource, former).await?;

        // The policy comes first, because a repeated restore does not touch a resource that exists.
        if let Some(policy) = policy.clone() {
            self.policies.prepare(resource.name(), resource.incarnation(), policy).await?;
        }

        if let Archived::Subscription(stored) = &resource {
            self.catalog.yield_to_publishes(&stored.subscription.topic).await;
        }
        self.catalog.change(change).await.map_err(|error| match error {
            EngineError::Conflict(_) => ConnectorError::Exists(resource.name().to_owned()),
            error => error.into(),
        })?;

        if let Some(policy) = policy {
            self.policies.confirm(resource.name(), resource.incarnation(), policy).await?;
        }
        if let Archived::Subscription(stored) = &resource {
            self.uses.record_creation(stored.subscription.incarnation);
            self.retention.align_after_change(stored).await;
        }

        if let Archived::Schema(schema) = &resource {
            self.topic_schemas.renew_topics_of(&schema.name).await?;
        }
        Ok(resource.incarnation())
    }

    /// Gives a resource its identity in this deployment. A schema keeps its own, so that the topics that used it work again.
    async fn creation_of(&self, resource: &mut Archived, former: Option<u64>) -> Result<Change, ConnectorError> {
        let (body, effect, placement) = match resource {
            Archived::Schema(schema) => (record::encode(schema)?, Effect::None, Placement::default()),
            Archived::Topic(stored) => {
                stored.topic.incarnation = former.unwrap_or_else(new_incarnation);
                stored.topic.schema_settings = self.rebind_schema(&stored.topic).await?;
                stored.restart_expiry(self.broker.now_ms());

                let placement = if former.is_some() { Placement::Former } else { Placement::default() };
                (record::encode(stored)?, Effect::OpenTopic(topics::config(&stored.topic)), placement)
            }
            Archived::Subscription(stored) => {
                let (topic, _) = self.records.read_topic(&stored.subscription.topic).await?;
                stored.subscription.incarnation = new_incarnation();
                stored.subscription.topic_incarnation = topic.incarnation;
                stored.subscription.detached = false;
                stored.follow_topic(Some(topic.message_retention_ms.unwrap_or(0)));

                // These describe the IDs and publish times of the former backlog.
                stored.delay_history = Default::default();
                stored.replay_history = Default::default();
                stored.sources = Default::default();

                (record::encode(stored)?, Effect::OpenQueue(subscriptions::config(stored)), placement_of(&topic))
            }
        };

        let name = resource.name().to_owned();
        Ok(Change::new(resource.kind(), name, Expect::Absent, Some(body), effect).placed(placement))
    }
}
