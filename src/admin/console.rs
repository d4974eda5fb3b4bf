//! The console: pages for operators, made here and plain enough to work without scripts.
//!
//! Without a password it shows what metrics tell as well, and changes nothing. With one, everything but metrics and probes
//! needs it, messages can be looked at, and forms change things; every change is a line of the log.

mod changes;
pub(super) mod exchange;
mod format;
pub(super) mod gate;
mod login;
mod messages;
mod names;
pub(super) mod operators;
mod overview;
mod rates;
mod schemas;
mod snapshots;
mod subscriptions;
mod topics;

use std::{path::PathBuf, sync::Arc};

use axum::{
    Router,
    extract::{DefaultBodyLimit, FromRequest, Path, Request},
    middleware::from_fn_with_state,
    routing::{MethodRouter, get, post},
};
use http::{HeaderValue, Method, StatusCode, header};

pub use self::exchange::{Answer, TEXT, answer};
use self::{
    exchange::{Ask, Failure, Frame, MAX_FORM_BYTES},
    operators::{Operator, Operators},
    overview::Totals,
    rates::Rates,
};
use super::Admin;
use crate::connector::Connector;

const SCRIPT: &str = include_str!("console/assets/htmx.min.js");
const STYLE: &str = include_str!("console/assets/style.css");
const ICON: &str = include_str!("console/assets/icon.svg");

/// What the console obeys.
#[derive(Debug, Clone, Default)]
pub struct ConsoleOptions {
    /// File of the operators' password; empty leaves the console read-only.
    pub password_file: PathBuf,
    /// Names the console is reached by, beside addresses and localhost; lower case.
    pub hosts: Vec<String>,
}

/// The console's state. One per process.
pub struct Console {
    operators: Option<Operators>,
    hosts: Vec<String>,
    rates: Rates,
    totals: Arc<Totals>,
}

impl Console {
    /// Reads the password.
    ///
    /// # Errors
    /// What is wrong with its file.
    pub fn open(options: &ConsoleOptions) -> Result<Self, String> {
        let has_password = !options.password_file.as_os_str().is_empty();
        let operators = has_password.then(|| Operators::open(&options.password_file)).transpose()?;
        Ok(Self::new(operators, options.hosts.clone()))
    }

    /// A console and admin API that give everyone full access, for the emulator.
    pub(crate) fn unrestricted(hosts: Vec<String>) -> Self {
        Self::new(Some(Operators::unrestricted()), hosts)
    }

    fn new(operators: Option<Operators>, hosts: Vec<String>) -> Self {
        Self { operators, hosts, rates: Rates::default(), totals: Arc::default() }
    }

    /// Reads the password again, to be called when its file changed.
    ///
    /// # Errors
    /// What is wrong with the file; the former password stays in use then.
    pub fn reread(&self) -> Result<(), String> {
        self.operators.as_ref().map_or(Ok(()), Operators::reread)
    }

    fn frame(&self, section: &'static str, title: impl Into<String>, operator: Option<Operator>) -> Frame {
        Frame {
            title: title.into(),
            section,
            operator,
            has_password: self.operators.as_ref().is_some_and(Operators::has_password),
        }
    }
}

/// A request that was let in, and what it is about.
struct Visit {
    admin: Arc<Admin>,
    console: Arc<Console>,
    connector: Arc<Connector>,
    ask: Ask,
    operator: Option<Operator>,
}

/// The project and the ID in a resource's URL.
type ResourcePath = Path<(String, String)>;

impl Visit {
    fn frame(&self, section: &'static str, title: impl Into<String>) -> Frame {
        self.console.frame(section, title, self.operator.clone())
    }
}

/// Rejects a POST unless it comes from an operator and passes the CSRF check, so no handler can forget either.
impl FromRequest<Arc<Admin>> for Visit {
    type Rejection = Failure;

    async fn from_request(mut request: Request, admin: &Arc<Admin>) -> Result<Self, Failure> {
        let operator = request.extensions_mut().remove::<Operator>();
        let ask = Ask::from_request(request, admin).await?;
        let Some(connector) = admin.connector.get().cloned() else {
            return Err(Failure::new(StatusCode::SERVICE_UNAVAILABLE, "The broker is not ready yet."));
        };
        if ask.method == Method::POST {
            let text = "The console is read-only. Set CONNECTORS_GCP_ADMIN_PASSWORD_FILE to allow changes.";
            gate::check_form(&ask, operator.as_ref().ok_or_else(|| Failure::new(StatusCode::FORBIDDEN, text))?)?;
        }
        Ok(Self { admin: admin.clone(), console: admin.console.clone(), connector, ask, operator })
    }
}

/// The console's routes. Each layer applies to the routes above it.
pub(super) fn routes(admin: &Admin) -> Router<Arc<Admin>> {
    let assets = Router::new()
        .route("/htmx.js", asset("text/javascript; charset=utf-8", SCRIPT))
        .route("/style.css", asset("text/css; charset=utf-8", STYLE))
        .route("/icon.svg", asset("image/svg+xml", ICON));
    Router::new()
        .route("/", get(overview::page))
        .route("/topics", get(topics::list))
        .route("/topics/{project}/{id}", get(topics::page))
        .route("/topics/{project}/{id}/publish", post(changes::publish))
        .route("/subscriptions", get(subscriptions::list))
        .route("/subscriptions/{project}/{id}", get(subscriptions::page))
        .route("/subscriptions/{project}/{id}/messages", get(messages::page))
        .route("/subscriptions/{project}/{id}/replay", post(changes::replay))
        .route("/subscriptions/{project}/{id}/seek", post(changes::seek))
        .route("/subscriptions/{project}/{id}/purge", post(changes::purge))
        .route("/subscriptions/{project}/{id}/snapshot", post(changes::snapshot))
        .route("/snapshots", get(snapshots::list))
        .route("/snapshots/{project}/{id}/delete", post(changes::delete_snapshot))
        .route("/schemas", get(schemas::list))
        .route("/schemas/{project}/{id}", get(schemas::page))
        .route("/logout", post(login::leave))
        .method_not_allowed_fallback(not_found)
        .fallback(not_found)
        .layer(from_fn_with_state(admin.console.clone(), gate::authenticate))
        .route("/login", get(login::answer).post(login::answer))
        .nest(concat!("/assets/", env!("CARGO_PKG_VERSION")), assets)
        .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
        .layer(from_fn_with_state(admin.console.clone(), gate::check_request))
}

async fn not_found(_: Visit) -> Failure {
    Failure::nothing()
}

/// Notes in the log what an operator did, and to what.
fn audit(visit: &Visit, action: &str, name: &str, outcome: &str) {
    let operator = visit.operator.as_ref().map_or("", |operator| operator.name.as_str());
    tracing::info!(operator, peer = %visit.ask.peer, action, resource = name, outcome, "console");
}

/// A static file. Browsers may cache it, because its URL contains the version.
fn asset(content_type: &'static str, content: &'static str) -> MethodRouter<Arc<Admin>> {
    get(move || async move {
        let mut asset = answer(StatusCode::OK, content_type, content);
        asset.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("private, max-age=86400"));
        asset
    })
}
