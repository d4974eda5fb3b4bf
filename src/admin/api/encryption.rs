//! What `landline encryption-keys` asks before it changes the file of keys.

use std::{convert::Infallible, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::Query,
    response::{IntoResponse, Response},
};
use futures::stream;
use http::header::CONTENT_TYPE;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use super::{ApiError, Authorized, Reader, Viewer};
use crate::{
    admin::audit,
    audit::{Pending, method},
    connector::{ConnectorError, operations::destruction::KeysOfNodes},
    model::encryption::KeyId,
    recovery::key_holders::{HolderKind, key_holders},
    util::task,
};

/// Well below the minute after which proxies usually close an idle response.
const KEEPALIVE: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
pub(super) struct Version {
    id: String,
}

impl Version {
    fn id(&self) -> Result<KeyId, ApiError> {
        let mut id = KeyId::default();
        hex::decode_to_slice(&self.id, &mut id).map_err(|_| ApiError::bad("id must be 16 hexadecimal digits."))?;
        Ok(id)
    }
}

pub(super) async fn nodes(viewer: Viewer) -> Result<Json<KeysOfNodes>, ApiError> {
    Ok(Json(viewer.connector.operations.keys_of_nodes().await?))
}

pub(super) async fn holders(Reader(viewer): Reader, Query(version): Query<Version>) -> Result<Response, ApiError> {
    let (id, connector) = (version.id()?, viewer.connector);

    Ok(when_done(async move {
        let mut holders = key_holders(connector.engine().as_ref(), id).await.map_err(|error| error.to_string())?;
        let of_audit_log = connector.audit_log().subscriptions();
        for holder in holders.iter_mut().filter(|holder| holder.kind == HolderKind::Unacknowledged) {
            if of_audit_log.iter().any(|name| name.as_str() == holder.name) {
                holder.kind = HolderKind::AuditLog;
            }
        }
        Ok(holders)
    }))
}

pub(super) async fn retire(caller: Authorized, Query(version): Query<Version>) -> Result<Response, ApiError> {
    let (id, connector) = (version.id()?, caller.connector.clone());
    let pending = caller.audit((method::RETIRE_KEY_VERSION, "retire"), "*");

    let describe = move |_: &()| format!("no node may encrypt with the key version {}", hex::encode(id));
    Ok(audited(pending, async move { connector.encryption().retire(id).await }, describe))
}

pub(super) async fn reencrypt_audit_log(caller: Authorized, Query(version): Query<Version>) -> Result<Response, ApiError> {
    let (id, connector) = (version.id()?, caller.connector.clone());
    let pending = caller.audit((method::REENCRYPT_AUDIT_LOG, "reencrypt"), "*");

    let describe = move |records: &u64| format!("{records} records copied, to destroy the key version {}", hex::encode(id));
    Ok(audited(pending, async move { connector.operations.reencrypt_audit_log(id).await }, describe))
}

/// Runs a change in a task, so that it is completed and recorded even if the caller leaves.
fn audited<T: Serialize + Send + 'static>(
    pending: Pending,
    change: impl Future<Output = Result<T, ConnectorError>> + Send + 'static,
    describe: impl FnOnce(&T) -> String + Send + 'static,
) -> Response {
    let running = task::spawn(async move { audit::finish(pending, change.await, describe).map_err(|failure| failure.text) });
    when_done(async move { running.await.unwrap_or_else(|error| Err(error.to_string())) })
}

/// Responds at once, sends line feeds while the work lasts, and ends with its result or an error body.
fn when_done<T: Serialize + Send + 'static>(work: impl Future<Output = Result<T, String>> + Send + 'static) -> Response {
    let chunks = stream::unfold(Some(task::boxed(work)), |work| async move {
        let mut work = work?;
        let outcome = timeout(KEEPALIVE, &mut work).await;
        let (chunk, rest) = match outcome {
            Ok(Ok(result)) => (json!({"result": result}).to_string(), None),
            Ok(Err(error)) => (json!({"error": error}).to_string(), None),
            Err(_) => ("\n".to_owned(), Some(work)),
        };
        Some((Ok::<_, Infallible>(chunk), rest))
    });
    ([(CONTENT_TYPE, "application/json")], Body::from_stream(chunks)).into_response()
}
