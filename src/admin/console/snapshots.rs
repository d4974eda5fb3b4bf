//! Snapshots: the list, and the form that deletes one.

use askama::Template;
use axum::extract::Path;
use http::StatusCode;

use super::{
    actions::{self, Target},
    changes::{confirmed, try_change},
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Response, render},
    format,
    names::{self, Found, Search},
};
use crate::{
    audit::method,
    broker::Kind,
    connector::{ConnectorError, resources::snapshots::StoredSnapshot},
    model::{
        SnapshotName, SubscriptionName,
        access::{Permission, PermissionSet},
    },
};

struct Row {
    path: String,
    project: String,
    id: String,
    topic: String,
    topic_path: String,
    /// The ID and the path of the subscription that it was taken of.
    source: Option<(String, String)>,
    generation: u64,
    expires: String,
    may_read_policy: bool,
    may_delete: bool,
}

#[derive(Template)]
#[template(path = "snapshots.html")]
struct List {
    frame: Frame,
    search: Search,
    rows: Vec<Row>,
    next: Option<String>,
}

/// The list.
pub async fn list(context: Context) -> Result<Response, Failure> {
    let mut search = context.search().await?;
    let found: Found<StoredSnapshot> =
        names::find(&context.connector, Kind::Snapshot, "snapshots", &search, &context.access.visible("snapshots")).await?;
    search.projects.extend(found.items.iter().map(|stored| stored.snapshot.name.project().to_owned()));

    let now_ms = context.connector.engine().now_ms();
    let row = |stored @ StoredSnapshot { snapshot, .. }: &StoredSnapshot, held: PermissionSet| Row {
        path: names::path_of("snapshots", snapshot.name.as_str()),
        project: snapshot.name.project().to_owned(),
        id: snapshot.name.id().to_owned(),
        topic: snapshot.topic.to_string(),
        topic_path: names::path_of("topics", snapshot.topic.as_str()),
        source: source_of(&context, stored).map(|name| (name.id().to_owned(), names::path_of("subscriptions", name.as_str()))),
        generation: snapshot.incarnation,
        expires: format::time(snapshot.expire_time_ms),
        may_read_policy: held.contains(Permission::SnapshotsGetIamPolicy),
        may_delete: held.contains(Permission::SnapshotsDelete),
    };

    let mut rows = Vec::new();
    // One whose time has come is gone, even where it was not cleared away yet.
    for stored in found.items.iter().filter(|stored| stored.snapshot.expire_time_ms > now_ms) {
        rows.push(row(stored, context.access.held(stored.snapshot.name.as_str()).await));
    }

    let next = found.next.map(|after| search.next("snapshots", &after));
    Ok(render(StatusCode::OK, &List { frame: context.frame("snapshots", "Snapshots"), search, rows, next }))
}

/// The subscription that a snapshot was taken of, if it still exists and the caller sees it. The inventory must be up to date.
pub fn source_of(context: &Context, stored: &StoredSnapshot) -> Option<SubscriptionName> {
    let visible = context.access.visible("subscriptions");
    let resources = context.connector.monitor.inventory.resources();
    let mut names = resources.attached_to(stored.snapshot.topic_incarnation).map(|item| &item.summary.name);
    names.find(|name| stored.is_of(name) && visible.contains(name.project())).cloned()
}

pub async fn delete(Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    let name = SnapshotName::new(&project, &id)?;
    let target = Target { collection: "snapshots", project: &project, id: &id, form: "delete" };
    let record = context.record((method::DELETE_SNAPSHOT, "delete snapshot"), name.as_str());

    let delete = async {
        confirmed(&context)?;
        context.connector.resources.snapshots.delete(&name).await.map_err(|error| match error {
            ConnectorError::NotFound(_) => Failure::new(StatusCode::NOT_FOUND, format!("There is no snapshot {name}.")),
            error => error.into(),
        })?;
        Ok(format!("The snapshot {name} was deleted."))
    };
    actions::submit(&context, &target, try_change(&context, record, "/snapshots".into(), delete)).await
}
