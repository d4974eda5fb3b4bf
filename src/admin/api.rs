//! The JSON API that the console and the command line share. `docs/reference/admin-api.md` is its reference.
//!
//! A route declares what a principal needs. Its handler takes [`Viewer`], [`Reader`] or [`Authorized`], which decides what a
//! caller without credentials may do.

mod access;
mod activity;
mod backup;
mod encryption;
mod history;
mod message;
pub(crate) mod responses;
mod restore;
mod review;
mod sessions;
mod subscriptions;
mod survey;
mod tail;
mod topics;
mod undo;

use std::sync::Arc;

use axum::{
    Json, Router,
    body::to_bytes,
    middleware::{from_fn_with_state, map_response},
    response::{IntoResponse, Response},
    routing::{delete, get, post},
};
use http::{HeaderValue, StatusCode, header};
use serde::Serialize;
use serde_json::json;

pub(crate) use self::access::{Authorized, Reader, Viewer};
pub(crate) use super::http::response::Failure as ApiError;
use super::{
    Admin,
    http::routes::{
        Needs::{Admins, Filtered, Messages, On},
        Routes,
    },
};
use crate::model::access::Permission as P;

pub(super) const PREFIX: &str = "/api/v1";
const MAX_ERROR_BYTES: usize = 64 * 1024;

/// A JSON response whose fields are in alphabetical order, as the commands print them.
struct Sorted<T>(T);

impl<T: Serialize> IntoResponse for Sorted<T> {
    fn into_response(self) -> Response {
        Json(json!(self.0)).into_response()
    }
}

/// The routes, relative to [`PREFIX`].
fn declared() -> Routes {
    Routes::default()
        .route("/access", Admins, get(review::list))
        .route("/keys", Admins, get(review::keys))
        .route("/sessions", Admins, get(sessions::list))
        .route("/sessions/{id}", Admins, delete(sessions::end))
        .route("/backup", Admins, get(backup::download))
        .route("/restore", Admins, post(restore::step))
        .route("/encryption/nodes", Admins, get(encryption::nodes))
        .route("/encryption/holders", Admins, get(encryption::holders))
        .route("/encryption/retire", Admins, post(encryption::retire))
        .route("/encryption/audit-log", Admins, post(encryption::reencrypt_audit_log))
        .route("/undo", Filtered, get(undo::list).post(undo::submit))
        .route("/nodes", Admins, get(survey::nodes))
        .route("/diagnosis", Filtered, get(survey::diagnosis))
        .route("/installation", Filtered, get(survey::installation))
        .route("/storage", Filtered, get(survey::storage))
        .route("/activity", Filtered, get(activity::list))
        .route("/history", Filtered, get(history::total))
        .route("/topics/{project}/{id}/diagnosis", On(&[P::TopicsGet]), get(topics::diagnosis))
        .route("/topics/{project}/{id}/history", On(&[P::TopicsGet]), get(history::topic))
        .route("/topics/{project}/{id}/tail", On(&[P::TopicsAttachSubscription]), tail::of_topic())
        .route("/subscriptions/{project}/{id}/history", On(&[P::SubscriptionsGet]), get(history::subscription))
        .route("/subscriptions/{project}/{id}/diagnosis", On(&[P::SubscriptionsGet]), get(subscriptions::diagnosis))
        .route("/subscriptions/{project}/{id}/consumers", On(&[P::SubscriptionsGet]), get(subscriptions::consumers))
        .route("/subscriptions/{project}/{id}/messages", Messages, get(subscriptions::messages))
        .route("/subscriptions/{project}/{id}/tail", Messages, tail::of_subscription())
        .route("/subscriptions/{project}/{id}/redrive", Messages, post(subscriptions::redrive))
}

pub(super) fn routes(admin: &Arc<Admin>) -> Router<Arc<Admin>> {
    declared()
        .into_router()
        .fallback(|| async { ApiError::new(StatusCode::NOT_FOUND, "The admin API has no such route.") })
        .layer(from_fn_with_state(admin.clone(), access::authenticate))
        .layer(map_response(finish))
}

/// Sets the common headers and gives every error, including axum's own rejections, the same JSON form.
async fn finish(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    head.headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    head.headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if !head.status.is_client_error() && !head.status.is_server_error() {
        return Response::from_parts(head, body);
    }
    if head.status == StatusCode::UNAUTHORIZED {
        head.headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    head.headers.remove(header::CONTENT_TYPE);
    head.headers.remove(header::CONTENT_LENGTH);
    let body = to_bytes(body, MAX_ERROR_BYTES).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&body);
    let text = if text.is_empty() { head.status.canonical_reason().unwrap_or_default() } else { text.trim() };
    (head, Json(responses::ErrorBody { error: text.into() })).into_response()
}
