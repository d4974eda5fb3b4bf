//! Reads schema revisions, and compares them across the two sides.
//!
//! Every server assigns its own revision IDs, so revisions are compared by their definitions.

use std::cmp::Reverse;

use super::{
    api::Api,
    side::{Role, Side},
};
use crate::{
    api::proto::{
        pubsub::{GetTopicRequest, ListSchemaRevisionsRequest, Schema, SchemaSettings, SchemaView},
        rpc::Code,
    },
    model::migration::{Revision, digest},
    tools::resource_file::Failure,
};

/// The schemas of one side.
#[derive(Clone)]
pub(super) struct Catalog {
    pub api: Api,
    pub role: Role,
}

impl Catalog {
    pub fn of(side: &Side) -> Self {
        Self { api: side.api.clone(), role: side.role }
    }

    /// A schema's revisions. Empty if it does not exist.
    pub async fn revisions(&self, schema: &str) -> Result<Vec<Schema>, Failure> {
        let request = ListSchemaRevisionsRequest { name: schema.to_owned(), view: SchemaView::Full.into(), ..Default::default() };
        match self.api.list(request).await {
            Err(failure) if failure.is_not_found() || failure.has_code(Code::Unimplemented) => Ok(Vec::new()),
            revisions => revisions,
        }
    }

    /// `None` if the topic has no schema, or if it or its schema was deleted.
    pub async fn settings_of(&self, topic: &str) -> Result<Option<SchemaSettings>, Failure> {
        match self.api.call(GetTopicRequest { topic: topic.to_owned() }).await {
            Ok(topic) => Ok(topic.schema_settings.filter(|settings| settings.schema.starts_with("projects/"))),
            Err(failure) if failure.is_not_found() => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    pub async fn schema_of(&self, topic: &str) -> Result<Option<String>, Failure> {
        Ok(self.settings_of(topic).await?.map(|settings| settings.schema))
    }

    /// The revision that a topic tries first for a new message.
    pub async fn newest_revision(&self, topic: &str) -> Result<Option<(Revision, Fingerprint)>, Failure> {
        let Some(settings) = self.settings_of(topic).await? else { return Ok(None) };
        let revisions = self.revisions(&settings.schema).await?;

        // Google lists the newest revision first, and its emulator last.
        let created = |schema: &&Schema| Reverse(schema.revision_create_time.map(|time| (time.seconds, time.nanos)));
        let last_allowed = revisions.iter().find(|schema| schema.revision_id == settings.last_revision_id);
        let Some(newest) = last_allowed.or_else(|| revisions.iter().min_by_key(created)) else { return Ok(None) };

        let revision = Revision { schema: settings.schema, id: newest.revision_id.clone(), is_of_dead_letter: false };
        Ok(Some((revision, Fingerprint::of(newest))))
    }

    /// `None` if this side has no such revision.
    pub async fn fingerprint_of(&self, revision: &Revision) -> Result<Option<Fingerprint>, Failure> {
        let revisions = self.revisions(&revision.schema).await?;
        Ok(revisions.iter().find(|schema| schema.revision_id == revision.id).map(Fingerprint::of))
    }
}

/// Equal for definitions that differ only in their layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fingerprint(String);

impl Fingerprint {
    pub fn of(schema: &Schema) -> Self {
        let normalized = match serde_json::from_str::<serde_json::Value>(&schema.definition) {
            Ok(mut avro) => {
                avro.sort_all_objects();
                avro.to_string()
            }
            Err(_) => schema.definition.split_whitespace().collect::<Vec<_>>().join(" "),
        };
        Self(digest(&format!("{} {normalized} {:?}", schema.r#type, schema.configuration)))
    }
}
