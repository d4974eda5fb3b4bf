//! The IAM policy of a topic, subscription, snapshot or schema.

use std::sync::Arc;

use askama::Template;
use axum::{
    extract::Path,
    routing::{MethodRouter, get},
};
use http::StatusCode;

use super::{
    context::{Context, ResourcePath},
    exchange::{Failure, Frame, Response, render},
    names::Resource,
};
use crate::{admin::Admin, model::access::Binding};

#[derive(Template)]
#[template(path = "policy.html")]
struct Page {
    frame: Frame,
    resource: Resource,
    bindings: Vec<Binding>,
}

pub fn route(collection: &'static str) -> MethodRouter<Arc<Admin>> {
    get(move |path: ResourcePath, context: Context| page(collection, path, context))
}

/// Only operators may see a policy, because it names people and accounts.
async fn page(collection: &'static str, Path((project, id)): ResourcePath, context: Context) -> Result<Response, Failure> {
    context.require_operator()?;
    let (policy, _) = context.connector.resources.policies.get(&format!("projects/{project}/{collection}/{id}")).await?;
    let page = Page {
        frame: context.frame(collection, format!("IAM policy of {id}")),
        resource: Resource::new(collection, &project, &id, "/policy"),
        bindings: policy.bindings,
    };
    Ok(render(StatusCode::OK, &page))
}
