//! The Activity page: the audit records of all visible projects, of one project, or of one resource.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::Query;
use http::StatusCode;

use super::{
    context::Context,
    exchange::{Failure, Frame, Response, render},
    format,
};
use crate::{admin::activity::ActivityQuery, audit::summary::Summary};

#[derive(Template)]
#[template(path = "activity.html")]
struct Page {
    frame: Frame,
    query: ActivityQuery,
    projects: BTreeSet<String>,
    rows: Vec<Summary>,
    next: Option<String>,
}

pub async fn page(Query(query): Query<ActivityQuery>, context: Context) -> Result<Response, Failure> {
    context.require_operator()?;
    let activity = query.run(&context.connector, &context.access).await?;

    let projects = context.projects(&query.project).await?;
    let rows = activity.entries.iter().map(Summary::in_plain_words).collect();

    let filters = context.request.query.iter().filter(|(name, _)| *name != "before");
    let filters = form_urlencoded::Serializer::new(String::new()).extend_pairs(filters).finish();
    let next = activity.next.map(|before| format!("/activity?before={before}&{filters}"));
    Ok(render(StatusCode::OK, &Page { frame: context.frame("activity", "Activity"), query, projects, rows, next }))
}

/// A resource's ID, and a line such as "topic in shop". Any other name is returned whole.
fn short_name(name: &str) -> (String, String) {
    let name = format::visible(name);
    match name.split('/').collect::<Vec<_>>()[..] {
        ["projects", project, collection, id] => (id.into(), format!("{} in {project}", collection.trim_end_matches('s'))),
        _ => (name.clone(), String::new()),
    }
}
