//! What a topic has to do with its schema: settings, and the check of its messages.

use std::sync::Arc;

use super::{SchemaEntry, aside, compiling};
use crate::{
    broker::{Engine, Kind, engine::pages::Pages},
    budget::Pools,
    connector::{
        ConnectorError,
        draft::SchemaDraft,
        record,
        resources::{catalog::Catalog, records::Records, resolved::ResolvedTopic},
    },
    model::{EncodedMessage, Schema, SchemaName, SchemaSettings, Topic},
};

/// Bytes of a request's payloads that are checked at once, in less than a millisecond. More, and the first use of a revision,
/// go to a thread that may take its time.
const QUICK_BYTES: usize = 64 * 1024;

fn is_meant(entry: &SchemaEntry, settings: &SchemaSettings) -> bool {
    entry.schema.incarnation == settings.schema_incarnation
}

/// Finds the schemas that topics and messages name.
pub(crate) struct TopicSchemas {
    pub(in crate::connector::resources) broker: Arc<dyn Engine>,
    pub(in crate::connector::resources) pools: Arc<Pools>,
    pub(in crate::connector::resources) catalog: Arc<Catalog>,
    pub(in crate::connector::resources) records: Arc<Records>,
}

impl TopicSchemas {
    /// Checks a topic's schema settings: the schema and the revisions exist, in this order.
    ///
    /// # Errors
    /// [`ConnectorError::NotFound`] of the schema or a revision, [`ConnectorError::SchemaEncoding`], or revisions in the
    /// wrong order.
    pub(in crate::connector) async fn schema_settings(
        &self,
        draft: Option<&SchemaDraft>,
    ) -> Result<Option<SchemaSettings>, ConnectorError> {
        let Some(draft) = draft else { return Ok(None) };
        let schema = SchemaName::parse(&draft.schema)?;
        let encoding = draft.encoding.ok_or(ConnectorError::SchemaEncoding)?;
        let (stored, _) = self.records.read_schema(&schema).await?;
        let first_sequence = sequence(&stored, &draft.first_revision_id)?;
        let last_sequence = sequence(&stored, &draft.last_revision_id)?;
        if let (Some(first), Some(last)) = (first_sequence, last_sequence)
            && first > last
        {
            return Err(ConnectorError::argument("schema_settings", "first_revision_id is newer than last_revision_id"));
        }
        Ok(Some(SchemaSettings {
            schema,
            schema_incarnation: stored.incarnation,
            encoding,
            first_revision_id: draft.first_revision_id.clone(),
            last_revision_id: draft.last_revision_id.clone(),
            first_sequence,
            last_sequence,
        }))
    }

    /// True when the topic's settings name a schema that was deleted, even if another one has its name by now.
    pub(in crate::connector) async fn schema_deleted(&self, topic: &Topic) -> Result<bool, ConnectorError> {
        match &topic.schema_settings {
            None => Ok(false),
            Some(settings) => Ok(!self.schema_of(topic).await?.is_some_and(|entry| is_meant(&entry, settings))),
        }
    }

    /// The schema by the name that a topic's settings have; none without settings or such a schema.
    pub(in crate::connector) async fn schema_of(&self, topic: &Topic) -> Result<Option<Arc<SchemaEntry>>, ConnectorError> {
        match &topic.schema_settings {
            None => Ok(None),
            Some(settings) => self.catalog.schema(&settings.schema).await,
        }
    }

    /// Whether the schema matches its record. If not, it is removed from the cache.
    pub(in crate::connector) async fn is_schema_current(&self, topic: &ResolvedTopic) -> Result<bool, ConnectorError> {
        let Some(settings) = &topic.entry.topic.schema_settings else { return Ok(true) };
        let name = settings.schema.as_str();
        if self.catalog.version(Kind::Schema, name).await? == topic.schema_version() {
            return Ok(true);
        }
        self.catalog.forget_schema(name);
        Ok(false)
    }

    /// After a change of a schema: makes every node look its topics up again before it takes their next message.
    pub(in crate::connector) async fn renew_topics_of(&self, schema: &SchemaName) -> Result<(), ConnectorError> {
        if !self.broker.capabilities().multiple_nodes {
            return Ok(());
        }
        let mut pages = Pages::new(self.broker.as_ref(), Kind::Topic, "projects/");
        while let Some(found) = pages.next_record().await? {
            // One that can't be read takes no messages.
            let Ok(topic) = record::decode::<Topic>(&found) else { continue };
            if topic.schema_settings.is_some_and(|settings| settings.schema == *schema) {
                self.records.renew_topic(&topic.name).await?;
            }
        }
        Ok(())
    }
}

impl ResolvedTopic {
    /// Checks messages against the schema of their topic, if it has one.
    ///
    /// # Errors
    /// [`ConnectorError::SchemaViolation`] for the first that does not follow it, [`ConnectorError::SchemaDeleted`].
    pub(in crate::connector) async fn follow_schema(
        &self,
        messages: Vec<EncodedMessage>,
    ) -> Result<Vec<EncodedMessage>, ConnectorError> {
        let check = |entry: &SchemaEntry, settings: &SchemaSettings, _, message: &EncodedMessage| {
            entry.apply(settings, message).map_err(|violation| ConnectorError::SchemaViolation(Box::new(violation)))
        };
        self.check_messages(messages, check).await
    }

    /// Runs `check` on each message and its index, if the topic has a schema.
    pub(super) async fn check_messages(
        &self,
        messages: Vec<EncodedMessage>,
        check: impl Fn(&SchemaEntry, &SchemaSettings, usize, &EncodedMessage) -> Result<EncodedMessage, ConnectorError>
        + Send
        + 'static,
    ) -> Result<Vec<EncodedMessage>, ConnectorError> {
        let topic = &self.entry.topic;
        let Some(settings) = &topic.schema_settings else { return Ok(messages) };
        let entry = self.schema.clone().filter(|entry| is_meant(entry, settings)).ok_or(ConnectorError::SchemaDeleted)?;
        let bytes: usize = messages.iter().map(|message| message.data().len()).sum();
        let warm = entry.is_warm(settings);
        let settings = settings.clone();
        let work = move || {
            entry.warm(&settings);
            messages.iter().enumerate().map(|(index, message)| check(&entry, &settings, index, message)).collect()
        };
        match warm {
            true if bytes <= QUICK_BYTES => work(),
            true => aside(work).await,
            false => compiling(&self.pools, topic.name.as_str(), work).await,
        }
    }
}

/// The sequence number of a revision; none for no revision.
fn sequence(schema: &Schema, revision_id: &str) -> Result<Option<u64>, ConnectorError> {
    if revision_id.is_empty() {
        return Ok(None);
    }
    super::position(schema, revision_id).map(|at| Some(schema.revisions[at].sequence))
}
