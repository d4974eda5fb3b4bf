//! Rewrites the attributes in which a message names resources of the side that it comes from: its schema revision, and the project
//! of the subscription that gave it up.
//!
//! Every server assigns its own revision IDs, so revisions are matched by their definitions.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use serde_json::Value;
use tokio::sync::Mutex;

use super::{
    copy::with_attributes,
    side::{Side, field},
};
use crate::{
    model::{
        EncodedMessage,
        migration::{Revision, SCHEMA_NAME, SCHEMA_REVISION, digest},
    },
    resources::{Failure, Remote, import::rename},
    stderr::note,
};

const DEAD_LETTER_PROJECT: &str = "CloudPubSubDeadLetterSourceSubscriptionProject";
/// How long a match, or the lack of one, is used before the receiving side is read again.
const MATCH_LIFETIME: Duration = Duration::from_secs(5);
/// Publishers can put any revision into their attributes, so the caches start again at this size.
const MAX_CACHED: usize = 1000;

#[derive(Debug, Clone)]
pub(super) enum Unmapped {
    /// The receiving side has no such revision. The text gives the cause and the remedy.
    NoMatch(String),
    Failed(Failure),
}

impl Unmapped {
    pub fn text(&self) -> String {
        match self {
            Self::NoMatch(cause) => cause.clone(),
            Self::Failed(failure) => failure.about("cannot read a schema"),
        }
    }
}

impl From<Failure> for Unmapped {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// `None` leaves the attributes as they are.
type Match = Result<Option<Revision>, Unmapped>;

/// What a side's resources are read through.
#[derive(Clone)]
pub(super) struct Catalog {
    api: Remote,
    role: &'static str,
}

impl Catalog {
    pub fn of(side: &Side) -> Self {
        Self { api: side.api.clone(), role: side.role }
    }

    /// A schema's revisions, newest first. Empty if it does not exist.
    pub async fn revisions(&self, schema: &str) -> Result<Vec<Value>, Failure> {
        match self.api.list(&format!("{schema}:listRevisions?view=FULL"), "schemas").await {
            Err(failure) if failure.is_not_found() || failure.status == "UNIMPLEMENTED" => Ok(Vec::new()),
            revisions => revisions,
        }
    }

    pub async fn schema_of(&self, topic: &str) -> Result<Option<String>, Failure> {
        let topic = self.api.read(topic).await?.unwrap_or_default();
        Ok(topic["schemaSettings"]["schema"].as_str().filter(|name| name.starts_with("projects/")).map(str::to_owned))
    }
}

/// The names for one route.
pub(super) struct Names {
    from: Catalog,
    to: Catalog,
    topic: String,
    renames: Vec<(String, String)>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// The fingerprints of revisions where the messages come from. A revision never changes.
    definitions: BTreeMap<Revision, String>,
    matches: BTreeMap<Revision, (Instant, Match)>,
}

/// Equal for definitions that differ only in their layout.
fn fingerprint(revision: &Value) -> String {
    let text = field(revision, "definition");
    let normalized = match serde_json::from_str::<Value>(text) {
        Ok(mut avro) => {
            avro.sort_all_objects();
            avro.to_string()
        }
        Err(_) => text.split_whitespace().collect::<Vec<_>>().join(" "),
    };
    digest(&format!("{} {normalized} {}", revision["type"], revision["compiledProtoSchema"]))
}

impl Names {
    /// `topic` receives the copies.
    pub fn new(from: Catalog, to: Catalog, topic: &str, renames: impl IntoIterator<Item = (String, String)>) -> Self {
        let renames = renames.into_iter().filter(|(old, new)| old != new).collect();
        Self { from, to, topic: topic.to_owned(), renames, cache: Mutex::default() }
    }

    /// The same copy with the names of the receiving side.
    pub async fn translate(&self, copy: &Bytes) -> Result<Bytes, Unmapped> {
        let attribute = |key| EncodedMessage::attribute_of(copy, key);
        let project = self.renames.iter().find(|(old, _)| attribute(DEAD_LETTER_PROJECT) == Some(old.as_str()));
        if project.is_none() && attribute(SCHEMA_REVISION).is_none() {
            return Ok(copy.clone());
        }
        let Ok(message) = EncodedMessage::scan_system(copy.clone()) else { return Ok(copy.clone()) };
        let matched = match Revision::of(&message) {
            Some(revision) => self.find(&revision).await?,
            None => None,
        };
        let mut changes = Vec::from_iter(project.map(|(_, new)| (DEAD_LETTER_PROJECT, new.as_str())));
        if let Some(Revision { schema, id, .. }) = &matched {
            changes.extend([(SCHEMA_NAME, schema.as_str()), (SCHEMA_REVISION, id.as_str())]);
        }
        Ok(with_attributes(&message, EncodedMessage::sealed(copy), &changes))
    }

    /// The revision with the same definition on the receiving side.
    pub async fn find(&self, revision: &Revision) -> Match {
        let cache = &mut *self.cache.lock().await;
        if let Some((_, found)) = cache.matches.get(revision).filter(|(read_at, _)| read_at.elapsed() < MATCH_LIFETIME) {
            return found.clone();
        }
        if cache.matches.len() >= MAX_CACHED {
            *cache = Cache::default();
        }
        let found = match self.search(revision, &mut cache.definitions).await {
            // A Landline topic then accepts the message only if it can tell its revision from the data.
            Err(Unmapped::Failed(failure)) if failure.status == "PERMISSION_DENIED" => {
                if !cache.matches.contains_key(revision) {
                    let cause = failure.about(&format!("cannot match {revision} by its definition"));
                    note(&format!("warning: {cause}"));
                }
                Ok(None)
            }
            found => found,
        };
        cache.matches.insert(revision.clone(), (Instant::now(), found.clone()));
        found
    }

    async fn search(&self, revision: &Revision, definitions: &mut BTreeMap<Revision, String>) -> Match {
        let mut renamed = revision.schema.clone();
        rename(&mut renamed, &self.renames);
        let of_topic = self.to.schema_of(&self.topic).await?;
        let is_checked = of_topic.is_some() || revision.is_of_dead_letter;
        let mut schemas = Vec::from_iter(of_topic.filter(|schema| *schema != renamed));
        schemas.insert(if revision.is_of_dead_letter { 0 } else { schemas.len() }, renamed);
        let mut candidates = Vec::new();
        for schema in &schemas {
            candidates.extend(self.to.revisions(schema).await?.into_iter().map(|candidate| (schema, candidate)));
        }
        // The receiving side does not use this schema, so nothing there can misread the message.
        let Some((expected, _)) = candidates.first() else { return Ok(None) };
        if !definitions.contains_key(revision) {
            let revisions = self.from.revisions(&revision.schema).await?;
            let own = revisions.iter().find(|own| own["revisionId"] == revision.id);
            definitions.extend(own.map(|own| (revision.clone(), fingerprint(own))));
        }
        let definition = definitions.get(revision);
        let matched = candidates.iter().find(|(_, candidate)| match definition {
            Some(definition) => fingerprint(candidate) == *definition,
            // The message has come from the receiving side, with that side's ID.
            None => candidate["revisionId"] == revision.id,
        });
        match (matched, definition) {
            (Some((schema, candidate)), _) => Ok(Some(Revision {
                schema: (*schema).clone(),
                id: field(candidate, "revisionId").to_owned(),
                ..revision.clone()
            })),
            (None, Some(_)) => Err(Unmapped::NoMatch(format!(
                "{expected} at the {} has no revision with the definition of {revision} at the {}; commit it there, for example \
                 with `landline import` and `landline apply`",
                self.to.role, self.from.role
            ))),
            (None, None) if is_checked => Err(Unmapped::NoMatch(format!(
                "the schema revision {revision} was deleted at the {}, so its messages cannot be matched with a definition; \
                 process them there, or use --park-file",
                self.from.role
            ))),
            // On a topic without a schema, these are a publisher's own attributes.
            (None, None) => Ok(None),
        }
    }
}
