//! The grants of a principal, those on a resource, and the use of keys.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Query, State},
    response::{IntoResponse, Response},
};

use super::{ApiError, Authorized};
use crate::{
    admin::Admin,
    auth::{KeyUsage, MEMBERS, is_member},
};

pub(super) async fn list(
    State(admin): State<Arc<Admin>>,
    _: Authorized,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, ApiError> {
    let guard = admin.guard().ok_or_else(ApiError::not_ready)?;
    if query.iter().any(|(name, _)| name == "resource") {
        let [(_, resource)] = &query[..] else { return Err(ApiError::bad("Name either one resource, or principals.")) };
        let has_password = admin.console.operators.as_ref().is_some_and(|operators| operators.has_password());
        return Ok(Json(guard.review_resource(resource, has_password, admin.console.is_public()).await?).into_response());
    }

    if query.is_empty() || query.iter().any(|(name, value)| name != "principal" || !is_member(value)) {
        return Err(ApiError::bad(format!(
            "Each principal must be {MEMBERS}. A resource needs its full name, such as projects/shop/topics/orders."
        )));
    }

    let principals: Vec<_> = query.into_iter().map(|(_, principal)| principal).collect();
    Ok(Json(guard.review(&principals).await?).into_response())
}

pub(super) async fn keys(State(admin): State<Arc<Admin>>, _: Authorized) -> Result<Json<KeyUsage>, ApiError> {
    let authenticator = admin.guard().and(admin.authenticator()).ok_or_else(ApiError::not_ready)?;
    let unchecked = || ApiError::bad("This node does not know which keys are used, because it lacks AUTH or AUTH_KEYS_FILE.");
    authenticator.key_usage().await?.map(Json).ok_or_else(unchecked)
}
