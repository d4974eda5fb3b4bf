//! Schemas and their revisions. All revisions of a schema are one record, so that every change is one step.

use std::sync::Arc;

use super::{
    catalog::Catalog,
    listing::{Listing, Page, PageRequest, Pager, Window, check_project},
    records::Records,
    topics::new_incarnation,
    undo::Undo,
};
use crate::{
    broker::{Change, Effect, Engine, EngineError, Expect, Kind},
    budget::Pools,
    connector::{ConnectorError, draft::DefinitionDraft, record, retry_budget::update_record},
    model::{
        Definition, NameError, Schema, SchemaName, SchemaRevision, SchemaType,
        limits::{MAX_SCHEMA_BYTES, MAX_SCHEMA_REVISIONS},
        text::clipped,
    },
    rules::schema::{CompiledSchema, SchemaError},
};

mod check;
mod copies;
mod decode;
mod entry;
pub(crate) mod export;
mod topic;

#[cfg(test)]
mod tests;

pub use check::SchemaSpec;
pub(in crate::connector) use entry::SchemaEntry;
pub(crate) use topic::TopicSchemas;

/// A revision of a schema as it is shown.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct SchemaView {
    pub name: SchemaName,
    pub kind: SchemaType,
    /// Left out of views that are not full.
    pub definition: Option<Definition>,
    pub revision_id: String,
    /// Milliseconds since the epoch.
    pub create_time_ms: u64,
}

/// How much of a schema to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Without its definition.
    Basic,
    Full,
}

/// Parses the name of a schema with or without a revision, `projects/p/schemas/s@0a1b2c3d`.
///
/// # Errors
/// [`ConnectorError::Name`] holding the whole text.
pub(crate) fn split_revision_name(text: &str) -> Result<(SchemaName, Option<String>), ConnectorError> {
    let Some((name, revision)) = text.rsplit_once('@').filter(|(_, revision)| !revision.contains('/')) else {
        return Ok((SchemaName::parse(text)?, None));
    };
    let whole = || NameError::new(text);
    let legal = revision.len() == 8 && revision.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    let name = SchemaName::parse(name).map_err(|_| whole())?;
    if legal { Ok((name, Some(revision.to_owned()))) } else { Err(whole().into()) }
}

fn revision_not_found(name: &SchemaName, revision_id: &str) -> ConnectorError {
    ConnectorError::NotFound(format!("{}@{}", name.id(), clipped(revision_id)))
}

fn position(schema: &Schema, revision_id: &str) -> Result<usize, ConnectorError> {
    let found = schema.revisions.iter().position(|revision| revision.id == revision_id);
    found.ok_or_else(|| revision_not_found(&schema.name, revision_id))
}

fn view(schema: &Schema, position: usize, detail: Detail) -> Result<SchemaView, ConnectorError> {
    let damaged = || ConnectorError::Internal(format!("the schema {} has no revision", schema.name));
    let revision = schema.revisions.get(position).ok_or_else(damaged)?;
    Ok(SchemaView {
        name: schema.name.clone(),
        kind: revision.definition.kind(),
        definition: (detail == Detail::Full).then(|| revision.definition.clone()),
        revision_id: revision.id.clone(),
        create_time_ms: revision.create_time_ms,
    })
}

fn latest(schema: &Schema, detail: Detail) -> Result<SchemaView, ConnectorError> {
    view(schema, schema.revisions.len().wrapping_sub(1), detail)
}

/// Puts a definition together from what a caller sent; the definition itself is not looked at.
fn definition(draft: DefinitionDraft) -> Result<Definition, ConnectorError> {
    let invalid = |what: &str| Err(ConnectorError::argument("schema", what));
    match (draft.kind, draft.compiled) {
        (None, _) => invalid("the type must be AVRO or PROTOCOL_BUFFER"),
        (Some(SchemaType::Avro), None) => Ok(Definition::Avro(draft.text)),
        (Some(SchemaType::Avro), Some(_)) => invalid("compiled_proto_schema needs the type PROTOCOL_BUFFER"),
        (Some(SchemaType::ProtocolBuffer), None) => Ok(Definition::Proto(draft.text)),
        (Some(SchemaType::ProtocolBuffer), Some(compiled)) if draft.text.is_empty() => {
            Ok(Definition::CompiledProto { root_message: compiled.root_message, files: compiled.files })
        }
        _ => invalid("definition and compiled_proto_schema must not both be set"),
    }
}

/// Does work that takes milliseconds off the threads that serve requests.
async fn aside<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ConnectorError> + Send + 'static,
) -> Result<T, ConnectorError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|e| Err(ConnectorError::Internal(format!("a schema check was interrupted: {e}"))))
}

/// Runs work that compiles definitions. The permit goes with the work, which continues when its request is cancelled.
async fn compiling<T: Send + 'static>(
    pools: &Pools,
    owner: &str,
    work: impl FnOnce() -> Result<T, ConnectorError> + Send + 'static,
) -> Result<T, ConnectorError> {
    let permit = pools.compilations.account(owner).acquire().await;
    aside(move || {
        let _permit = permit;
        work()
    })
    .await
}

fn invalid_schema(error: SchemaError) -> ConnectorError {
    ConnectorError::Schema(error.to_string())
}

async fn check_definition(pools: &Pools, owner: &str, definition: &Arc<Definition>) -> Result<(), ConnectorError> {
    let definition = definition.clone();
    compiling(pools, owner, move || CompiledSchema::compile(&definition).map(drop).map_err(invalid_schema)).await
}

/// Checks a definition against every revision, newest first. Each comparison waits for its own turn to compile.
async fn check_follows(pools: &Pools, schema: &Schema, definition: &Arc<Definition>) -> Result<(), ConnectorError> {
    for revision in schema.revisions.iter().rev() {
        if revision.definition.kind() != definition.kind() {
            return Err(ConnectorError::argument("schema", "the type of a schema can't change"));
        }
        let (new, old) = (definition.clone(), revision.definition.clone());
        let check = move || CompiledSchema::compile(&new)?.follows(&CompiledSchema::compile_stored(&old)?);
        compiling(pools, schema.name.as_str(), move || Ok(check())).await?.map_err(|error| match error {
            SchemaError::Incompatible(difference) => {
                ConnectorError::IncompatibleRevision { revision_id: revision.id.clone(), difference }
            }
            other => invalid_schema(other),
        })?;
    }
    Ok(())
}

/// Appends a revision.
fn append(schema: &mut Schema, definition: Definition, now_ms: u64) -> Result<(), ConnectorError> {
    if schema.revisions.len() >= MAX_SCHEMA_REVISIONS {
        return Err(ConnectorError::TooManyRevisions);
    }
    let id = loop {
        let id = format!("{:08x}", rand::random::<u32>());
        if !schema.revisions.iter().any(|revision| revision.id == id) {
            break id;
        }
    };
    schema.last_sequence += 1;
    schema.revisions.push(SchemaRevision { id, sequence: schema.last_sequence, create_time_ms: now_ms, definition });
    Ok(())
}

/// Carries out the requests about schemas.
pub(crate) struct Schemas {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) pools: Arc<Pools>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) pager: Arc<Pager>,
    pub(super) records: Arc<Records>,
    pub(super) topic_schemas: Arc<TopicSchemas>,
    pub(super) undo: Arc<Undo>,
}

impl Schemas {
    /// Creates a schema with its first revision.
    pub async fn create(&self, project: &str, id: &str, draft: DefinitionDraft) -> Result<SchemaView, ConnectorError> {
        check_project(project)?;
        let name = SchemaName::parse(&format!("{project}/schemas/{id}"))?;
        let definition = Arc::new(definition(draft)?);
        check_definition(&self.pools, name.as_str(), &definition).await?;
        let mut schema = Schema { name: name.clone(), incarnation: new_incarnation(), last_sequence: 0, revisions: Vec::new() };
        append(&mut schema, Arc::unwrap_or_clone(definition), self.broker.now_ms())?;
        match self.write(&schema, Expect::Absent).await {
            Ok(_) => latest(&schema, Detail::Full),
            Err(EngineError::Conflict(_)) => Err(ConnectorError::exists(&name)),
            Err(error) => Err(error.into()),
        }
    }

    async fn write(&self, schema: &Schema, expect: Expect) -> Result<u64, EngineError> {
        let body = record::encode(schema).map_err(|e| EngineError::Corrupt(e.to_string()))?;
        let name = schema.name.to_string();
        self.catalog.change(Change::new(Kind::Schema, name, expect, Some(body), Effect::None)).await
    }

    /// Reads a schema: the revision that the name carries, or the newest.
    pub async fn get(&self, name: &str, detail: Detail) -> Result<SchemaView, ConnectorError> {
        let (name, revision) = split_revision_name(name)?;
        let (schema, _) = self.records.read_schema(&name).await?;
        match revision {
            None => latest(&schema, detail),
            Some(revision) => view(&schema, position(&schema, &revision)?, detail),
        }
    }

    /// Lists the schemas of a project, `projects/{id}`, by name, each with its newest revision.
    pub async fn list(&self, project: &str, page: &PageRequest, detail: Detail) -> Result<Page<SchemaView>, ConnectorError> {
        check_project(project)?;
        let listing = Listing { list: "schemas", parent: project };
        let read = |found: &_| latest(&record::decode::<Schema>(found)?, detail).map(Some);
        self.pager.list(&listing, page, Kind::Schema, &format!("{project}/schemas/"), read).await
    }

    /// Lists the revisions of a schema, the newest first.
    pub async fn list_revisions(
        &self,
        name: &SchemaName,
        page: &PageRequest,
        detail: Detail,
    ) -> Result<Page<SchemaView>, ConnectorError> {
        let listing = Listing { list: "schema revisions", parent: name.as_str() };
        let Window { size, after } = listing.open(self.pager.secret(), page)?;
        let (schema, _) = self.records.read_schema(name).await?;
        let before = after.parse().unwrap_or(u64::MAX);
        // Full definitions in one answer: what clients take by default is 4 MiB.
        let size = if detail == Detail::Full { size.min(4 * 1024 * 1024 / MAX_SCHEMA_BYTES) } else { size };
        let rest: Vec<_> = (0..schema.revisions.len()).rev().filter(|at| schema.revisions[*at].sequence < before).collect();
        let items = rest.iter().take(size).map(|at| view(&schema, *at, detail)).collect::<Result<Vec<_>, _>>()?;
        let last =
            rest.get(size.wrapping_sub(1)).filter(|_| rest.len() > size).map(|at| schema.revisions[*at].sequence.to_string());
        let next_token = last.map(|last| listing.token(self.pager.secret(), &last)).unwrap_or_default();
        Ok(Page { items, next_token })
    }

    /// Adds a revision that must be compatible with all others.
    pub async fn commit(&self, name: &SchemaName, draft: DefinitionDraft) -> Result<SchemaView, ConnectorError> {
        self.commit_at(name, draft, None).await
    }

    /// The same, but fails as contended unless the record has the `expected` version.
    pub(crate) async fn commit_at(
        &self,
        name: &SchemaName,
        draft: DefinitionDraft,
        expected: Option<u64>,
    ) -> Result<SchemaView, ConnectorError> {
        let definition = Arc::new(definition(draft)?);
        check_definition(&self.pools, name.as_str(), &definition).await?;
        update_record(|| async {
            let (mut schema, version) = self.records.read_schema(name).await?;
            super::check_version(expected, version)?;
            check_follows(&self.pools, &schema, &definition).await?;
            append(&mut schema, definition.as_ref().clone(), self.broker.now_ms())?;
            self.replace(schema, version).await
        })
        .await
    }

    /// Makes an older revision the newest by adding a copy of it.
    pub async fn rollback(&self, name: &SchemaName, revision_id: &str) -> Result<SchemaView, ConnectorError> {
        self.change(name, |schema| {
            let definition = schema.revisions[position(schema, revision_id)?].definition.clone();
            append(schema, definition, self.broker.now_ms())
        })
        .await
    }

    /// Deletes one revision and answers the schema's newest one after that.
    pub async fn delete_revision(&self, name: &SchemaName, revision_id: &str) -> Result<SchemaView, ConnectorError> {
        self.change(name, |schema| {
            let at = position(schema, revision_id)?;
            if schema.revisions.len() == 1 {
                return Err(ConnectorError::LastRevision);
            }
            schema.revisions.remove(at);
            Ok(())
        })
        .await
    }

    /// Changes a schema as `change` says and answers its newest revision.
    async fn change(
        &self,
        name: &SchemaName,
        change: impl Fn(&mut Schema) -> Result<(), ConnectorError>,
    ) -> Result<SchemaView, ConnectorError> {
        update_record(|| async {
            let (mut schema, version) = self.records.read_schema(name).await?;
            change(&mut schema)?;
            self.replace(schema, version).await
        })
        .await
    }

    /// Writes a schema and answers its newest revision; none when another change came first.
    async fn replace(&self, schema: Schema, version: u64) -> Result<Option<SchemaView>, ConnectorError> {
        match self.write(&schema, Expect::Version(version)).await {
            Ok(_) => {
                self.topic_schemas.renew_topics_of(&schema.name).await?;
                latest(&schema, Detail::Full).map(Some)
            }
            Err(EngineError::Conflict(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes a schema with all of its revisions. Topics that use it refuse messages until their settings change.
    pub async fn delete(&self, name: &SchemaName) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (schema, version) = self.records.read_schema(name).await?;
            let is_deleted = self.undo.keep_schema(&schema).await?
                && self.records.delete(Kind::Schema, name.as_str(), version, Effect::None).await?;
            Ok(is_deleted.then_some(()))
        })
        .await?;
        self.topic_schemas.renew_topics_of(name).await
    }
}
