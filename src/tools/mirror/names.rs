//! Rewrites the attributes in which a message names resources of the side that it comes from: its schema revision, and the
//! project of the subscription that dead-lettered it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::sync::Mutex;

use super::{
    copy::with_attributes,
    resource::renamed,
    schemas::{Catalog, Fingerprint},
    side::Role,
};
use crate::{
    api::proto::rpc::Code,
    model::{
        EncodedMessage,
        migration::{Revision, SCHEMA_NAME, SCHEMA_REVISION},
    },
    tools::resource_file::Failure,
    util::stderr::note,
};

const DEAD_LETTER_PROJECT: &str = "CloudPubSubDeadLetterSourceSubscriptionProject";
/// How long what was read of the receiving side's schemas is used before it is read again.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Publishers can put any revision into their attributes, so the caches start again at this size.
pub(super) const MAX_CACHED: usize = 1000;

/// Why a revision has no counterpart on the receiving side.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum Unmapped {
    #[error(
        "{schema} at the {to} has no revision with the definition of {revision} at the {from}; commit it there, for example \
         with `landline import` and `landline apply`"
    )]
    NotCommitted { schema: String, revision: Revision, from: Role, to: Role },
    #[error(
        "the schema revision {revision} was deleted at the {from}, so its messages cannot be matched with a definition; \
         process them there, or use --park-file"
    )]
    Deleted { revision: Revision, from: Role },
    #[error("{}", .0.about("cannot read a schema"))]
    Unreadable(Failure),
}

impl From<Failure> for Unmapped {
    fn from(failure: Failure) -> Self {
        Self::Unreadable(failure)
    }
}

/// `None` leaves the attributes as they are.
type Match = Result<Option<Revision>, Unmapped>;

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
    /// The revisions of the side that the messages come from. A revision never changes.
    definitions: BTreeMap<Revision, Fingerprint>,
    matches: BTreeMap<Revision, (Instant, Match)>,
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
        if let Some((_, found)) = cache.matches.get(revision).filter(|(read_at, _)| read_at.elapsed() < REFRESH_INTERVAL) {
            return found.clone();
        }
        if cache.matches.len() >= MAX_CACHED {
            *cache = Cache::default();
        }

        let found = match self.search(revision, &mut cache.definitions).await {
            // A Landline topic then accepts the message only if it can tell its revision from the data.
            Err(Unmapped::Unreadable(failure)) if failure.has_code(Code::PermissionDenied) => {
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

    async fn search(&self, revision: &Revision, definitions: &mut BTreeMap<Revision, Fingerprint>) -> Match {
        let of_topic = self.to.schema_of(&self.topic).await?;
        let is_checked = of_topic.is_some() || revision.is_of_dead_letter;

        // A dead letter was written for the schema of another topic.
        let namesake = renamed(&revision.schema, &self.renames);
        let mut schemas = Vec::from_iter(of_topic.filter(|schema| *schema != namesake));
        schemas.insert(if revision.is_of_dead_letter { 0 } else { schemas.len() }, namesake);

        let mut candidates = Vec::new();
        for schema in &schemas {
            candidates.extend(self.to.revisions(schema).await?.into_iter().map(|candidate| (schema, candidate)));
        }
        // The receiving side does not use this schema, so nothing there can misread the message.
        let Some((expected, _)) = candidates.first() else { return Ok(None) };

        if !definitions.contains_key(revision)
            && let Some(fingerprint) = self.from.fingerprint_of(revision).await?
        {
            definitions.insert(revision.clone(), fingerprint);
        }
        let definition = definitions.get(revision);
        let matched = candidates.iter().find(|(_, candidate)| match definition {
            Some(definition) => Fingerprint::of(candidate) == *definition,
            // The message has come from the receiving side, with that side's ID.
            None => candidate.revision_id == revision.id,
        });

        match (matched, definition) {
            (Some((schema, candidate)), _) => {
                Ok(Some(Revision { schema: (*schema).clone(), id: candidate.revision_id.clone(), ..revision.clone() }))
            }
            (None, Some(_)) => Err(Unmapped::NotCommitted {
                schema: (*expected).clone(),
                revision: revision.clone(),
                from: self.from.role,
                to: self.to.role,
            }),
            (None, None) if is_checked => Err(Unmapped::Deleted { revision: revision.clone(), from: self.from.role }),
            // On a topic without a schema, these are a publisher's own attributes.
            (None, None) => Ok(None),
        }
    }
}
