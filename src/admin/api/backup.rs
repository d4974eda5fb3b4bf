//! Streams a backup archive.

use std::sync::Arc;

use axum::{body::Body, extract::State, response::IntoResponse};
use futures::{StreamExt, stream};
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use tonic::Code;

use super::Authorized;
use crate::{
    admin::{Admin, metrics::backups::RunningBackup},
    audit::method,
    recovery,
};

pub(super) async fn download(State(admin): State<Arc<Admin>>, caller: Authorized) -> impl IntoResponse {
    caller.audit((method::BACKUP, "backup"), "*").finish(Code::Ok, "started");
    let archive = recovery::export(caller.connector.engine().clone()).then(|chunk| async move {
        if let Err(error) = &chunk {
            tracing::error!(%error, "a backup failed");
            // The error closes the connection. This lets the frame that explains it go out first.
            tokio::task::yield_now().await;
        }
        chunk
    });

    // A body is not read beyond its first error.
    let running = RunningBackup::start(admin.backups.clone());
    let end = stream::once(async move { running.complete() }).filter_map(|()| async { None });

    let headers = [(CONTENT_TYPE, "application/octet-stream"), (CONTENT_DISPOSITION, "attachment; filename=landline.backup")];
    (headers, Body::from_stream(archive.chain(end)))
}
