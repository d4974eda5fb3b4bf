//! The console: pages for operators, made here and plain enough to work without scripts.
//!
//! A caller without credentials sees at most what the metrics show. The password allows everything, and a principal has the
//! permissions of its IAM roles.

mod account;
mod actions;
mod activity;
mod assets;
mod broker;
mod changes;
mod context;
mod editor;
mod exchange;
mod flow;
mod format;
mod gate;
mod json;
mod keys;
mod login;
mod messages;
mod names;
mod once;
mod overview;
mod policy;
mod problem;
mod publish;
mod redrive;
mod redrive_form;
mod schemas;
mod seek;
mod sessions;
mod sign_on;
mod snapshots;
mod states;
mod storage;
mod subscription_table;
mod subscriptions;
mod table;
mod tail;
mod topics;
mod typed;
mod undo;

use std::sync::Arc;

use axum::{
    Router,
    extract::DefaultBodyLimit,
    middleware::from_fn_with_state,
    routing::{get, post},
};

use self::{
    context::Context,
    exchange::{Failure, MAX_FORM_BYTES, MAX_SIGN_IN_BYTES},
};
use super::{
    Admin,
    http::routes::{
        Needs::{Admins, Filtered, InSomeProject, Messages, On},
        Routes,
    },
};
use crate::connector::schemas::SchemaView;
use crate::{
    connector::{Stored, resources::topics::TopicView},
    model::access::Permission as P,
};

fn declared() -> Routes {
    let routes = Routes::default();

    let routes = routes
        .route("/schemas/new", InSomeProject(P::SchemasCreate), editor::create_route::<SchemaView>())
        .route("/schemas/{project}/{id}/edit", On(&[P::SchemasGet, P::SchemasCommit]), editor::edit_route::<SchemaView>())
        .route("/schemas/{project}/{id}/delete", On(&[P::SchemasDelete]), post(editor::delete::<SchemaView>));

    routes
        .route("/", Filtered, get(overview::page))
        .route("/activity", Filtered, get(activity::page))
        .route("/storage", Filtered, get(storage::page))
        .route("/undo", Filtered, get(undo::page).post(undo::submit))
        .route("/account", Filtered, get(account::page))
        .route("/sessions", Admins, get(sessions::list))
        .route("/sessions/{id}/end", Admins, post(sessions::end))
        .route("/logout", Filtered, post(login::leave))
        .route("/topics", Filtered, get(topics::list))
        .route("/topics/new", InSomeProject(P::TopicsCreate), editor::create_route::<TopicView>())
        .route("/topics/{project}/{id}", On(&[P::TopicsGet]), get(topics::page))
        .route("/topics/{project}/{id}/edit", On(&[P::TopicsUpdate]), editor::edit_route::<TopicView>())
        .route("/topics/{project}/{id}/delete", On(&[P::TopicsDelete]), post(editor::delete::<TopicView>))
        .route("/topics/{project}/{id}/policy", On(&[P::TopicsGetIamPolicy]), policy::route("topics"))
        .route("/topics/{project}/{id}/publish", On(&[P::TopicsPublish]), post(publish::submit))
        .route("/topics/{project}/{id}/tail", On(&[P::TopicsAttachSubscription]), get(tail::of_topic))
        .route("/subscriptions", Filtered, get(subscription_table::list))
        .route("/subscriptions/new", InSomeProject(P::SubscriptionsCreate), editor::create_route::<Stored>())
        .route("/subscriptions/{project}/{id}", On(&[P::SubscriptionsGet]), get(subscriptions::page))
        .route("/subscriptions/{project}/{id}/edit", On(&[P::SubscriptionsUpdate]), editor::edit_route::<Stored>())
        .route("/subscriptions/{project}/{id}/delete", On(&[P::SubscriptionsDelete]), post(editor::delete::<Stored>))
        .route("/subscriptions/{project}/{id}/policy", On(&[P::SubscriptionsGetIamPolicy]), policy::route("subscriptions"))
        .route("/subscriptions/{project}/{id}/messages", Messages, get(messages::page))
        .route("/subscriptions/{project}/{id}/tail", Messages, get(tail::of_subscription))
        .route("/subscriptions/{project}/{id}/redrive", Messages, post(redrive::submit))
        .route("/subscriptions/{project}/{id}/seek", On(&[P::SubscriptionsConsume]), post(seek::seek))
        .route("/subscriptions/{project}/{id}/purge", On(&[P::SubscriptionsConsume]), post(seek::purge))
        .route("/subscriptions/{project}/{id}/snapshot", On(&[P::SubscriptionsConsume]), post(seek::snapshot))
        .route("/subscriptions/{project}/{id}/pause", On(&[P::SubscriptionsUpdate]), post(changes::pause))
        .route("/subscriptions/{project}/{id}/resume", On(&[P::SubscriptionsUpdate]), post(changes::resume))
        .route("/snapshots", Filtered, get(snapshots::list))
        .route("/snapshots/{project}/{id}/delete", On(&[P::SnapshotsDelete]), post(snapshots::delete))
        .route("/snapshots/{project}/{id}/policy", On(&[P::SnapshotsGetIamPolicy]), policy::route("snapshots"))
        .route("/schemas", Filtered, get(schemas::list))
        .route("/schemas/{project}/{id}", On(&[P::SchemasGet, P::SchemasListRevisions]), get(schemas::page))
        .route("/schemas/{project}/{id}/policy", On(&[P::SchemasGetIamPolicy]), policy::route("schemas"))
}

/// The console's routes. Each layer applies to the routes above it.
pub(super) fn routes(admin: &Arc<Admin>) -> Router<Arc<Admin>> {
    declared()
        .into_router()
        .method_not_allowed_fallback(not_found)
        .fallback(not_found)
        .layer(from_fn_with_state(admin.clone(), once::guard))
        .layer(from_fn_with_state(admin.clone(), gate::authenticate))
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .route("/login", get(login::respond).post(login::respond))
        .route("/login/start", get(sign_on::start))
        .route("/login/callback", get(sign_on::callback))
        .nest(concat!("/assets/", env!("CARGO_PKG_VERSION")), assets::routes())
        .layer(DefaultBodyLimit::max(MAX_SIGN_IN_BYTES))
        .layer(from_fn_with_state(admin.console.clone(), gate::check_request))
}

async fn not_found(_: Context) -> Failure {
    Failure::nothing()
}
