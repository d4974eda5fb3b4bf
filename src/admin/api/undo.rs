//! `landline undo`.

use std::sync::Arc;

use axum::{Json, extract::State};

use super::{ApiError, Authorized, Reader};
use crate::{
    admin::{
        Admin,
        audit::{self, Action},
        undo::{self, Undoer},
    },
    recovery::undo::protocol::{List, Options, Outcome},
};

pub(super) async fn list(Reader(viewer): Reader) -> Result<Json<List>, ApiError> {
    undo::list(&viewer.connector, &viewer.access).await.map(Json)
}

pub(super) async fn submit(
    State(admin): State<Arc<Admin>>,
    caller: Authorized,
    Json(options): Json<Options>,
) -> Result<Json<Outcome>, ApiError> {
    let record = |action: Action, resource: &str| audit::record(caller.operator.as_ref(), caller.peer, action, resource);
    let undoer = Undoer { admin: &admin, connector: &caller.connector, access: &caller.access, record: &record };
    undoer.run(&options).await.map(Json)
}
