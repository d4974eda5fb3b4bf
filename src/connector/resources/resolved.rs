//! A topic together with its schema, as a publish sees them.

use std::sync::Arc;

use super::{
    catalog::TopicEntry,
    schemas::{SchemaEntry, TopicSchemas},
};
use crate::{broker::Kind, budget::Pools, connector::ConnectorError};

/// Either may be outdated: the cache can lag behind another node, and this node can change them while the publish runs.
pub(in crate::connector) struct ResolvedTopic {
    pub entry: Arc<TopicEntry>,
    /// The schema that now has the name in the topic's settings. It may have replaced the one that the settings mean.
    pub(super) schema: Option<Arc<SchemaEntry>>,
    /// For compiling the schema on its first use.
    pub(super) pools: Arc<Pools>,
}

impl ResolvedTopic {
    /// The version of the schema's record.
    pub fn schema_version(&self) -> Option<u64> {
        self.schema.as_ref().map(|entry| entry.version)
    }
}

impl TopicSchemas {
    pub(in crate::connector) async fn resolve(&self, entry: Arc<TopicEntry>) -> Result<ResolvedTopic, ConnectorError> {
        Ok(ResolvedTopic { schema: self.schema_of(&entry.topic).await?, entry, pools: self.pools.clone() })
    }

    /// Whether the topic and the schema match their records. One that does not is removed from the cache.
    pub(in crate::connector) async fn is_current(&self, topic: &ResolvedTopic) -> Result<bool, ConnectorError> {
        let name = topic.entry.topic.name.as_str();
        let is_latest = self.catalog.version(Kind::Topic, name).await? == Some(topic.entry.version);
        if !is_latest {
            self.catalog.forget_topic(name);
        }
        Ok(self.is_schema_current(topic).await? && is_latest)
    }
}
