//! The schema of a topic, for exports that use it.

use std::{collections::HashSet, sync::Arc};

use super::{SchemaEntry, TopicSchemas};
use crate::{
    broker::Leased,
    connector::ConnectorError,
    model::{Definition, EncodedMessage, Encoding, SchemaName, Subscription},
    rules::schema::Decoder,
};

#[derive(Clone)]
pub(crate) struct TopicSchema {
    entry: Arc<SchemaEntry>,
    pub encoding: Encoding,
    /// The index of the newest revision that the topic allows.
    pub newest: usize,
}

const NAME: &str = "googclient_schemaname";
const REVISION: &str = "googclient_schemarevisionid";
const ENCODING: &str = "googclient_schemaencoding";

pub(crate) enum SchemaLookup {
    Found(TopicSchema),
    /// The topic has no schema, or the schema was deleted.
    Missing,
    /// The topic was deleted, and none of the given messages names a schema that exists.
    TopicDeleted,
}

impl TopicSchemas {
    /// The backlog of a deleted topic is read with the schema that its messages name.
    pub(crate) async fn of_subscription(
        &self,
        subscription: &Subscription,
        messages: &[Leased],
    ) -> Result<SchemaLookup, ConnectorError> {
        let topic = self.catalog.topic(&subscription.topic).await?;
        let Some(topic) = topic.filter(|topic| topic.topic.incarnation == subscription.topic_incarnation) else {
            return Ok(self.schema_named_by(messages).await?.map_or(SchemaLookup::TopicDeleted, SchemaLookup::Found));
        };
        let Some(settings) = &topic.topic.schema_settings else { return Ok(SchemaLookup::Missing) };
        let entry = self.catalog.schema(&settings.schema).await?;
        let schema = entry.filter(|entry| entry.schema.incarnation == settings.schema_incarnation).and_then(|entry| {
            let newest = entry.allowed(settings).next()?;
            Some(TopicSchema { entry, encoding: settings.encoding, newest })
        });
        Ok(schema.map_or(SchemaLookup::Missing, SchemaLookup::Found))
    }

    /// The revision of the last message whose revision exists. A transform can write any name into a message, but it cannot
    /// guess the random revision ID of a schema that its author may not read.
    async fn schema_named_by(&self, messages: &[Leased]) -> Result<Option<TopicSchema>, ConnectorError> {
        let mut tried = HashSet::new();
        for Leased { message, .. } in messages.iter().rev() {
            let attribute = |key| EncodedMessage::attribute_of(message, key);
            let Some((name, id)) = attribute(NAME).zip(attribute(REVISION)).filter(|named| tried.insert(*named)) else {
                continue;
            };
            let Ok(name) = SchemaName::parse(name) else { continue };
            let Some(entry) = self.catalog.schema(&name).await? else { continue };
            if let Some(newest) = entry.schema.revisions.iter().position(|revision| revision.id == id) {
                let encoding = attribute(ENCODING).and_then(encoding_named).unwrap_or(Encoding::Binary);
                return Ok(Some(TopicSchema { entry, encoding, newest }));
            }
        }
        Ok(None)
    }
}

fn encoding_named(name: &str) -> Option<Encoding> {
    match name {
        "JSON" => Some(Encoding::Json),
        "BINARY" => Some(Encoding::Binary),
        _ => None,
    }
}

impl TopicSchema {
    /// The index of a message's revision, and its encoding. One that was published without a schema is read like a new one.
    pub fn revision_of(&self, message: &EncodedMessage) -> Result<(usize, Encoding), String> {
        let attribute = |name: &str| message.attributes().filter(|(key, _)| *key == name).last().map(|(_, value)| value);
        let schema = &self.entry.schema;
        let name = attribute(NAME);
        if let Some(other) = name.filter(|name| *name != schema.name.as_str()) {
            return Err(format!("the message was published with the schema {other:?}, which the topic no longer uses"));
        }
        let Some(id) = name.and(attribute(REVISION)) else {
            return Ok((self.newest, self.encoding));
        };
        let index = schema.revisions.iter().position(|revision| revision.id == id);
        let encoding = attribute(ENCODING).and_then(encoding_named).unwrap_or(self.encoding);
        Ok((index.ok_or_else(|| format!("the revision {id:?} of the topic's schema was deleted"))?, encoding))
    }

    pub fn revision_id(&self, index: usize) -> &str {
        &self.entry.schema.revisions[index].id
    }

    pub fn definition(&self, index: usize) -> &Definition {
        &self.entry.schema.revisions[index].definition
    }

    /// Compiles the revision when it is first used.
    pub fn decoder(&self, index: usize) -> Result<&Decoder, String> {
        self.entry.decoder(index)
    }
}
