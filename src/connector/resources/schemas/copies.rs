//! The schema check of messages that another endpoint has accepted.
//!
//! The same bytes can be valid under several revisions and mean something else in each, so a copy keeps the revision that it names.
//! The mirror has replaced the source's revision ID with that of the same definition here.

use std::collections::BTreeMap;

use super::{SchemaEntry, TopicSchemas, entry::encoding_name, position};
use crate::{
    connector::{ConnectorError, resources::resolved::ResolvedTopic},
    model::{
        EncodedMessage, SchemaName, SchemaSettings,
        migration::{Revision, is_dead_letter},
    },
};

impl TopicSchemas {
    /// Which messages a publisher could not have sent to the topic, although a topic can hold them: dead letters, and those of
    /// an existing revision that the topic's settings do not allow now.
    pub(in crate::connector) async fn exempt_from_schema(
        &self,
        topic: &ResolvedTopic,
        messages: &[EncodedMessage],
    ) -> Result<Vec<bool>, ConnectorError> {
        let (Some(settings), Some(entry)) = (&topic.entry.topic.schema_settings, &topic.schema) else {
            return Ok(vec![false; messages.len()]);
        };
        let mut existing = BTreeMap::new();
        let mut exempt = Vec::with_capacity(messages.len());
        for message in messages {
            exempt.push(match Revision::of(message) {
                _ if is_dead_letter(message) => true,
                Some(revision) if entry.named_by(settings, message, &revision).is_none() => match existing.get(&revision) {
                    Some(exists) => *exists,
                    None => {
                        let exists = self.has_revision(&revision).await?;
                        *existing.entry(revision).or_insert(exists)
                    }
                },
                _ => false,
            });
        }
        Ok(exempt)
    }

    async fn has_revision(&self, revision: &Revision) -> Result<bool, ConnectorError> {
        match self.records.read_schema(&SchemaName::parse(&revision.schema)?).await {
            Ok((schema, _)) => Ok(position(&schema, &revision.id).is_ok()),
            Err(ConnectorError::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl ResolvedTopic {
    /// Checks the copies that are not `exempt` against the schema of their topic, if it has one.
    pub(in crate::connector) async fn follow_revisions(
        &self,
        messages: Vec<EncodedMessage>,
        exempt: Vec<bool>,
    ) -> Result<Vec<EncodedMessage>, ConnectorError> {
        let check = move |entry: &SchemaEntry, settings: &SchemaSettings, index: usize, message: &EncodedMessage| {
            if exempt[index] { Ok(message.clone()) } else { entry.follow_revision(settings, message) }
        };
        self.check_messages(messages, check).await
    }
}

impl SchemaEntry {
    /// The index of the message's revision, if the topic allows it and its encoding.
    fn named_by(&self, settings: &SchemaSettings, message: &EncodedMessage, revision: &Revision) -> Option<usize> {
        let encoding = EncodedMessage::attribute_of(message.wire(), "googclient_schemaencoding");
        let is_own = revision.schema == self.schema.name.as_str() && encoding == Some(encoding_name(settings.encoding));
        self.allowed(settings).find(|at| is_own && self.schema.revisions[*at].id == revision.id)
    }

    fn follow_revision(&self, settings: &SchemaSettings, message: &EncodedMessage) -> Result<EncodedMessage, ConnectorError> {
        let fits = |at: &usize| self.validate(*at, settings, message).is_ok();
        if let Some(revision) = Revision::of(message) {
            if self.named_by(settings, message, &revision).is_some_and(|at| fits(&at)) {
                return Ok(message.clone());
            }
            let mut definitions = self.allowed(settings).filter(fits).map(|at| &self.schema.revisions[at].definition);
            if definitions.next().is_some_and(|newest| definitions.any(|older| older != newest)) {
                return Err(ConnectorError::Text(format!(
                    "The message names the schema revision {revision}, which is not one that it fits here, and it fits several \
                     revisions of {}. Copy it with a mirror or cutover of this release that may read the schemas on both sides.",
                    self.schema.name
                )));
            }
        }
        self.apply(settings, message).map_err(|violation| ConnectorError::SchemaViolation(Box::new(violation)))
    }
}
