//! The largest holders of each project's storage.

use std::collections::BTreeSet;

use askama::Template;
use http::StatusCode;

use super::{
    context::Context,
    exchange::{Failure, Frame, Response, render},
    format, names,
};
use crate::{
    admin::diagnosis::storage::{self, ListedHolder, ProjectStorage},
    connector::monitor::holders::HolderKind,
};

#[derive(Template)]
#[template(path = "storage.html")]
struct Page {
    frame: Frame,
    projects: BTreeSet<String>,
    project: String,
    storage: Vec<ProjectStorage>,
}

impl ListedHolder {
    pub(super) fn kind_name(&self) -> &'static str {
        match self.kind {
            HolderKind::Subscription => "Subscription",
            HolderKind::TopicRetention => "Topic retention",
            HolderKind::Snapshot => "Snapshot",
            HolderKind::Undo => "Undo",
        }
    }

    pub(super) fn id(&self) -> &str {
        self.name.rsplit('/').next().unwrap_or_default()
    }

    pub(super) fn path(&self) -> String {
        match self.kind {
            HolderKind::Subscription => names::path_of("subscriptions", &self.name),
            HolderKind::TopicRetention => names::path_of("topics", &self.name),
            HolderKind::Snapshot => "/snapshots".into(),
            HolderKind::Undo => "/undo".into(),
        }
    }

    pub(super) fn size(&self) -> String {
        format::size(self.bytes)
    }

    pub(super) fn freed(&self) -> String {
        match self.shared_with {
            0 => "all".into(),
            others => format!("{}; shared with {}", format::size(self.frees_bytes), format::count(others as u64, "other")),
        }
    }

    pub(super) fn last_use(&self) -> &str {
        if self.in_use == Some(true) { "in use" } else { self.last_use_time.as_deref().unwrap_or("–") }
    }
}

pub async fn page(context: Context) -> Result<Response, Failure> {
    let search = context.search().await?;
    let is_selected = |project: &str| search.project.is_empty() || search.project == project;
    let storage = storage::list(&context.connector, &context.access, &is_selected).await?;

    let page = Page { frame: context.frame("storage", "Storage"), projects: search.projects, project: search.project, storage };
    Ok(render(StatusCode::OK, &page))
}
