//! The console: pages for operators, made here and plain enough to work without scripts.
//!
//! Without a password it shows what metrics tell as well, and changes nothing. With one, everything but metrics and probes
//! needs it, messages can be looked at, and forms change things; every change is a line of the log.

mod assets;
mod broker;
mod changes;
mod editor;
mod exchange;
mod flow;
mod format;
mod gate;
mod json;
mod login;
mod messages;
mod names;
mod overview;
mod policy;
mod publish;
mod redrive;
mod redrive_form;
mod schemas;
mod snapshots;
mod states;
mod subscription_table;
mod subscriptions;
mod table;
mod tail;
mod topics;
mod visit;

use std::sync::Arc;

use axum::{
    Router,
    extract::DefaultBodyLimit,
    middleware::from_fn_with_state,
    routing::{get, post},
};

use self::{
    exchange::{Failure, MAX_FORM_BYTES},
    visit::Visit,
};
use super::Admin;

/// The console's routes. Each layer applies to the routes above it.
pub(super) fn routes(admin: &Admin) -> Router<Arc<Admin>> {
    Router::new()
        .route("/", get(overview::page))
        .route("/topics", get(topics::list))
        .route("/topics/{project}/{id}", get(topics::page))
        .route("/topics/{project}/{id}/publish", post(publish::submit))
        .route("/topics/{project}/{id}/tail", get(tail::of_topic))
        .route("/subscriptions", get(subscription_table::list))
        .route("/subscriptions/{project}/{id}", get(subscriptions::page))
        .route("/subscriptions/{project}/{id}/messages", get(messages::page))
        .route("/subscriptions/{project}/{id}/tail", get(tail::of_subscription))
        .route("/subscriptions/{project}/{id}/redrive", post(redrive::submit))
        .route("/subscriptions/{project}/{id}/replay", post(changes::replay))
        .route("/subscriptions/{project}/{id}/seek", post(changes::seek))
        .route("/subscriptions/{project}/{id}/purge", post(changes::purge))
        .route("/subscriptions/{project}/{id}/pause", post(changes::pause))
        .route("/subscriptions/{project}/{id}/resume", post(changes::resume))
        .route("/subscriptions/{project}/{id}/snapshot", post(changes::snapshot))
        .route("/snapshots", get(snapshots::list))
        .route("/snapshots/{project}/{id}/delete", post(changes::delete_snapshot))
        .route("/schemas", get(schemas::list))
        .route("/schemas/{project}/{id}", get(schemas::page))
        .merge(editor::routes())
        .merge(policy::routes())
        .route("/logout", post(login::leave))
        .method_not_allowed_fallback(not_found)
        .fallback(not_found)
        .layer(from_fn_with_state(admin.console.clone(), gate::authenticate))
        .route("/login", get(login::answer).post(login::answer))
        .nest(concat!("/assets/", env!("CARGO_PKG_VERSION")), assets::routes())
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .layer(from_fn_with_state(admin.console.clone(), gate::check_request))
}

async fn not_found(_: Visit) -> Failure {
    Failure::nothing()
}
