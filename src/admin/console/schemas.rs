//! Schemas: the list, and one with its revisions and a definition.

use askama::Template;
use axum::extract::Path;
use http::StatusCode;

use super::{
    actions::Actions,
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Response, render},
    format,
    names::{self, Found, Resource, Search},
};
use crate::{
    broker::Kind,
    connector::record,
    model::{Definition, Schema, SchemaName, SchemaType},
};

/// Characters of a definition that are shown.
const MAX_DEFINITION: usize = 256 * 1024;

struct Row {
    path: String,
    project: String,
    id: String,
    language: &'static str,
    revisions: usize,
    newest: String,
}

fn language(definition: &Definition) -> &'static str {
    match definition.kind() {
        SchemaType::Avro => "Avro",
        SchemaType::ProtocolBuffer => "Protocol Buffers",
    }
}

#[derive(Template)]
#[template(path = "schemas.html")]
struct List {
    frame: Frame,
    search: Search,
    rows: Vec<Row>,
    next: Option<String>,
}

/// The list.
pub async fn list(context: Context) -> Result<Response, Failure> {
    let mut search = context.search().await?;
    let found: Found<Schema> =
        names::find(&context.connector, Kind::Schema, "schemas", &search, &context.access.visible("schemas")).await?;
    search.projects.extend(found.items.iter().map(|schema| schema.name.project().to_owned()));

    let row = |schema: &Schema| Row {
        path: names::path_of("schemas", schema.name.as_str()),
        project: schema.name.project().to_owned(),
        id: schema.name.id().to_owned(),
        language: schema.revisions.last().map_or("", |revision| language(&revision.definition)),
        revisions: schema.revisions.len(),
        newest: schema.revisions.last().map(|revision| format::time(revision.create_time_ms)).unwrap_or_default(),
    };
    let rows = found.items.iter().map(row).collect();
    let next = found.next.map(|after| search.next("schemas", &after));
    Ok(render(StatusCode::OK, &List { frame: context.frame("schemas", "Schemas"), search, rows, next }))
}

struct Revision {
    id: String,
    path: String,
    created: String,
    size: String,
    is_shown: bool,
}

#[derive(Template)]
#[template(path = "schema.html")]
struct Page {
    frame: Frame,
    resource: Resource,
    actions: Actions,
    language: &'static str,
    revisions: Vec<Revision>,
    definition: String,
    is_cut: bool,
}

/// One schema: the newest revision, or the one that the query names.
pub async fn page(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let name = SchemaName::new(&project, &id)?;
    let found =
        context.connector.engine().get(Kind::Schema, name.as_str()).await.map_err(crate::connector::ConnectorError::from)?;
    let schema: Schema = record::decode(&found.ok_or_else(Failure::nothing)?)?;
    let wanted = context.request.query.get("revision");
    let shown = schema.revisions.iter().rev().find(|revision| wanted.is_none_or(|id| *id == revision.id));
    let shown = shown.ok_or_else(Failure::nothing)?;
    let path = names::path_of("schemas", name.as_str());
    let revisions = schema.revisions.iter().rev().map(|revision| Revision {
        id: revision.id.clone(),
        path: format!("{path}?revision={}", revision.id),
        created: format::time(revision.create_time_ms),
        size: format::size(revision.definition.len() as u64),
        is_shown: revision.id == shown.id,
    });
    let text = match &shown.definition {
        Definition::Avro(text) | Definition::Proto(text) => text.clone(),
        Definition::CompiledProto { root_message, files } => {
            format!("compiled, {} bytes, message {root_message}", files.len())
        }
    };
    let definition: String = text.chars().take(MAX_DEFINITION).collect();
    let actions = Actions::of(&context, name.as_str(), schema.incarnation.to_string()).await;
    let page = Page {
        actions,
        frame: context.frame("schemas", name.id()),
        resource: Resource::new("schemas", &project, &id, ""),
        language: language(&shown.definition),
        revisions: revisions.collect(),
        is_cut: definition.len() < text.len(),
        definition,
    };
    Ok(render(StatusCode::OK, &page))
}
