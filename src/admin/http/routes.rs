//! A router on which every route must declare the permission that it needs.

use std::{collections::HashMap, sync::Arc};

use axum::{
    Router,
    extract::{Path, Request, State},
    middleware::{Next, from_fn_with_state},
    routing::MethodRouter,
};
use http::StatusCode;

use super::response::{Failure, Response};
use crate::{
    admin::{Admin, auth::operators::Operator},
    audit::{method, serving},
    model::access::Permission,
};

/// What a principal needs for a route. A handler checks the other resources that a request names.
#[derive(Clone, Copy)]
pub enum Needs {
    /// Nothing, because the handler returns only what the caller may see.
    Filtered,
    /// These permissions on the resource in the path.
    On(&'static [Permission]),
    /// Access to the stored messages of the subscription in the path.
    Messages,
    /// This permission on some project. The handler checks the project in the form.
    InSomeProject(Permission),
    /// Membership of `AUTH_ADMINS`.
    Admins,
}

#[derive(Default)]
pub struct Routes(Router<Arc<Admin>>);

impl Routes {
    pub fn route(self, path: &'static str, needs: Needs, handler: MethodRouter<Arc<Admin>>) -> Self {
        let names_resource = path.contains("/{project}/{id}");
        assert_eq!(names_resource, matches!(needs, Needs::On([_, ..]) | Needs::Messages), "{path} does not fit its permission");

        let collection = path.split('/').nth(1).unwrap_or_default();
        let handler = handler.route_layer(from_fn_with_state((needs, collection), authorize));
        Self(self.0.route(path, handler.route_layer(from_fn_with_state(method_of(path), name_method))))
    }

    pub fn into_router(self) -> Router<Arc<Admin>> {
        self.0
    }
}

/// The method that the audit record of a denial names.
fn method_of(path: &str) -> Option<&'static str> {
    Some(match (path.split('/').nth(1)?, path.rsplit('/').next()?) {
        (_, "policy") => method::GET_IAM_POLICY,
        (_, "messages" | "tail") => method::VIEW_MESSAGES,
        (_, "redrive") => method::REDRIVE,
        (_, "seek" | "purge") => method::SEEK,
        (_, "snapshot") => method::CREATE_SNAPSHOT,
        ("undo", _) => method::UNDO,
        (_, "publish") => method::PUBLISH,
        ("topics", "new") => method::CREATE_TOPIC,
        ("topics", "edit") => method::UPDATE_TOPIC,
        ("topics", "delete") => method::DELETE_TOPIC,
        ("topics", _) => method::GET_TOPIC,
        ("subscriptions", "new") => method::CREATE_SUBSCRIPTION,
        ("subscriptions", "edit" | "pause" | "resume") => method::UPDATE_SUBSCRIPTION,
        ("subscriptions", "delete") => method::DELETE_SUBSCRIPTION,
        ("subscriptions", _) => method::GET_SUBSCRIPTION,
        ("snapshots", "delete") => method::DELETE_SNAPSHOT,
        ("schemas", "new") => method::CREATE_SCHEMA,
        ("schemas", "edit") => method::COMMIT_SCHEMA,
        ("schemas", "delete") => method::DELETE_SCHEMA,
        ("schemas", _) => method::GET_SCHEMA,
        _ => return None,
    })
}

async fn name_method(State(method): State<Option<&'static str>>, request: Request, next: Next) -> Response {
    serving(method, next.run(request)).await
}

async fn authorize(
    State((needs, collection)): State<(Needs, &'static str)>,
    Path(path): Path<HashMap<String, String>>,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    // Policies do not apply to an address that requires no credentials. Its handlers show only states.
    let Some(operator) = request.extensions_mut().get_mut::<Operator>() else { return Ok(next.run(request).await) };

    let resource = || format!("projects/{}/{collection}/{}", path["project"], path["id"]);
    match needs {
        Needs::Filtered => {}
        Needs::Admins => operator.access.require_admin()?,
        Needs::InSomeProject(permission) if operator.access.held_anywhere().contains(permission) => {}
        Needs::InSomeProject(permission) => {
            operator.access.record_denial(permission.name());
            return Err(Failure::new(StatusCode::FORBIDDEN, format!("You do not have {} on any project.", permission.name())));
        }
        Needs::Messages => {
            operator.access.require_stored_messages(&resource()).await?;
            operator.held = operator.access.held(&resource()).await;
            operator.reads_messages = true;
        }
        Needs::On(permissions) => {
            for permission in permissions {
                operator.access.require(*permission, &resource()).await?;
            }
            operator.load_permissions(&resource()).await;
        }
    }
    Ok(next.run(request).await)
}
