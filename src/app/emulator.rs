//! The control routes of `landline emulator`: reset, shutdown, the clock and fault rules.

pub(super) mod faults;
pub(super) mod inject;

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{DefaultBodyLimit, State},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use bytes::Bytes;
use http::StatusCode;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use self::faults::{Faults, Rule};
use super::{preload, services};
use crate::{
    api::grpc::Gate,
    connector::Connector,
    model::text::clipped,
    server::dispatch::Services,
    settings::Config,
    util::{
        rfc3339::{self, Digits},
        text_file::scalar,
    },
};

const MAX_BODY_BYTES: usize = 16 * 1024;
/// Keeps publish times within what clients can represent.
const MAX_CLOCK_OFFSET: Duration = Duration::from_secs(100 * 365 * 86_400);

struct Emulator {
    config: Config,
    connector: Arc<Connector>,
    faults: Arc<Faults>,
    shutdown: CancellationToken,
    /// Serializes resets and changes of the clock.
    exclusive: Mutex<()>,
}

/// The API with fault injection and the control routes. `POST /shutdown` cancels the token.
pub(super) fn services(config: &Config, connector: &Arc<Connector>, gate: &Gate, shutdown: CancellationToken) -> Services {
    let faults = Arc::new(Faults::default());
    if let Some(controls) = connector.engine().controls() {
        let faults = faults.clone();
        controls.duplicate_when(Box::new(move |queue, token| faults.take_duplicate(queue, token)));
    }
    // Cloud Monitoring must count the first message, with or without an admin port.
    connector.monitor.enable();

    let services = services::build(connector, gate, Some(&faults));
    let emulator = Emulator { config: config.clone(), connector: connector.clone(), faults, shutdown, exclusive: Mutex::new(()) };
    let routes = Router::new()
        .route("/reset", post(reset))
        .route("/shutdown", post(shut_down))
        .route("/emulator/clock", get(read_clock).post(advance_clock))
        .route("/emulator/faults", get(list_faults).post(add_fault).delete(clear_faults))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES));
    services.with_routes(routes.with_state(Arc::new(emulator)))
}

enum Failure {
    Invalid(String),
    Internal(String),
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let (code, status, message) = match self {
            Self::Invalid(message) => (StatusCode::BAD_REQUEST, "INVALID_ARGUMENT", message),
            Self::Internal(message) => (StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL", message),
        };
        (code, Json(json!({ "error": { "code": code.as_u16(), "message": message, "status": status } }))).into_response()
    }
}

fn internal(error: impl ToString) -> Failure {
    Failure::Internal(error.to_string())
}

/// Ignores the content type, so that `curl -d` works.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body).map_err(|error| Failure::Invalid(format!("invalid request body: {error}")))
}

fn duration(field: &str, text: &str) -> Result<Duration, String> {
    scalar::duration(text).ok_or_else(|| format!("{field}: {:?} is not a duration such as 500ms, 30s or 7d", clipped(text)))
}

async fn reset(State(emulator): State<Arc<Emulator>>) -> Result<&'static str, Failure> {
    // In its own task, so that a client that disconnects does not leave half of the resources behind.
    let task = crate::util::task::spawn(async move {
        let _exclusive = emulator.exclusive.lock().await;
        emulator.faults.clear();
        emulator.connector.delete_everything().await.map_err(internal)?;
        emulator.connector.set_clock_offset(Duration::ZERO).await.map_err(internal)?;
        let (runtime, emulator) = (tokio::runtime::Handle::current(), emulator.clone());
        // Preloading reads a file, and its future is not `Send`.
        let preload = move || runtime.block_on(preload::create(&emulator.config, &emulator.connector));
        tokio::task::spawn_blocking(preload).await.map_err(internal)?.map_err(internal)
    });
    task.await.map_err(internal)?.map(|()| "Resetting...\n")
}

async fn shut_down(State(emulator): State<Arc<Emulator>>) -> &'static str {
    emulator.shutdown.cancel();
    "Shutting down...\n"
}

async fn read_clock(State(emulator): State<Arc<Emulator>>) -> Json<Value> {
    let now = rfc3339::format_ms(emulator.connector.engine().now_ms(), Digits::Millis);
    Json(json!({ "now": now, "offset": format!("{}s", emulator.connector.clock_offset().as_secs_f64()) }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClockRequest {
    advance: String,
}

async fn advance_clock(State(emulator): State<Arc<Emulator>>, body: Bytes) -> Result<Json<Value>, Failure> {
    let step = duration("advance", &parse::<ClockRequest>(&body)?.advance).map_err(Failure::Invalid)?;
    let _exclusive = emulator.exclusive.lock().await;
    let offset = emulator.connector.clock_offset().saturating_add(step);
    if offset > MAX_CLOCK_OFFSET {
        return Err(Failure::Invalid("advance: the clock can be at most 100 years ahead".into()));
    }
    emulator.connector.set_clock_offset(offset).await.map_err(internal)?;
    Ok(read_clock(State(emulator.clone())).await)
}

async fn list_faults(State(emulator): State<Arc<Emulator>>) -> Json<Value> {
    Json(json!({ "faults": emulator.faults.remaining() }))
}

async fn add_fault(State(emulator): State<Arc<Emulator>>, body: Bytes) -> Result<Json<Value>, Failure> {
    let rule = Rule::new(parse(&body)?).map_err(Failure::Invalid)?;
    if let Some(name) = rule.duplicated_subscription()
        && emulator
            .connector
            .resources
            .subscription(&name)
            .await
            .is_ok_and(|entry| entry.subscription.enable_exactly_once_delivery)
    {
        return Err(Failure::Invalid(format!("duplicate: {name} has exactly-once delivery")));
    }
    emulator.faults.add(rule).map_err(Failure::Invalid)?;
    Ok(list_faults(State(emulator)).await)
}

async fn clear_faults(State(emulator): State<Arc<Emulator>>) -> Json<Value> {
    emulator.faults.clear();
    list_faults(State(emulator)).await
}
