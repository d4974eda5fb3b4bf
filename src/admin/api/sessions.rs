//! The sessions of single sign-on.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, State},
};
use serde_json::{Value, json};

use super::{
    ApiError, Authorized, Sorted,
    responses::{Session, Sessions},
};
use crate::{
    admin::{Admin, audit::finish},
    audit::method,
};

pub(super) async fn list(State(admin): State<Arc<Admin>>, _: Authorized) -> Result<Sorted<Sessions>, ApiError> {
    let mut sessions = Vec::new();
    for (id, session) in admin.sessions()?.list().await? {
        sessions.push(Session {
            id,
            started: session.started_ms() / 1000,
            checked: session.checked_ms() / 1000,
            check_error: session.check_failure().map(str::to_owned),
            principals: session.members,
            display_name: session.profile.display_name,
        });
    }
    Ok(Sorted(Sessions { sessions }))
}

pub(super) async fn end(
    State(admin): State<Arc<Admin>>,
    Path(id): Path<String>,
    caller: Authorized,
) -> Result<Json<Value>, ApiError> {
    let pending = caller.audit((method::END_SESSION, "end session"), "");
    finish(pending, admin.end_session(&id).await, String::clone)?;
    Ok(Json(json!({})))
}
