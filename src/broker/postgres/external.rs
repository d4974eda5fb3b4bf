//! The broker's pool and durability checks, for a PostgreSQL server that is not the broker.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_postgres::{Client, error::SqlState};

use super::database::{Database, Pooled, connection::IDENTITY, durability::Durability, stalls, url::Url};
pub use super::database::{describe, stalls::mark};
use crate::{
    broker::{
        EngineError, Findings,
        common::declarations::{DATASET_KEY, Declarations},
    },
    util::retry::Throttle,
};

/// The first with `pg_partition_tree` and generated columns.
const OLDEST_SERVER_VERSION: i32 = 12;
const DEFAULT_POOL_SIZE: usize = 16;
const DURABILITY_INTERVAL: Duration = Duration::from_secs(1);
const RISK_INTERVAL: Duration = Duration::from_secs(3600);

/// Statements that make a transaction's commit as durable as the broker's `begin_write` does. A commit whose wait for a standby
/// is cancelled reports that only as a warning, on which the connection closes.
pub const DURABLE_COMMIT: &str = "SET LOCAL client_min_messages = 'warning'; \
    SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') NOT IN ('on', 'remote_apply')";

pub struct Server {
    database: Database,
    /// When the server was last found able to confirm commits.
    durable_at: Mutex<Option<Instant>>,
    findings: Mutex<Findings>,
    risk_warnings: Throttle,
}

pub struct ConnectError {
    /// Set if a server rejected the connection.
    pub sql_state: Option<SqlState>,
    pub message: String,
}

/// A connection from the pool. Unless it is [released](Self::release), dropping it closes it, which rolls back what is unfinished.
pub struct Session {
    connection: Pooled,
    is_reusable: bool,
}

impl Server {
    /// Contacts no server. Connections will run on `runtime`.
    pub fn new(url: &str, declarations: Declarations, runtime: Handle) -> Result<Self, String> {
        let mut url = Url::parse(url)?;
        (url.declarations, url.declared_in) = (declarations, DATASET_KEY);
        url.oldest_server_version = OLDEST_SERVER_VERSION;
        if !url.has_pool_size {
            url.pool_size = DEFAULT_POOL_SIZE;
        }
        let database = Database::new(url, Durability::AsConfigured, runtime).map_err(|error| error.to_string())?;
        Ok(Self { database, durable_at: Mutex::default(), findings: Mutex::default(), risk_warnings: Throttle::default() })
    }

    /// Reads the files that the URL names, as each new connection does.
    pub fn check_files(&self) -> Result<(), String> {
        super::check_files(&self.database.server.url)
    }

    /// Fails while a commit would wait for a standby that does not respond.
    pub async fn session(&self) -> Result<Session, ConnectError> {
        let began = Instant::now();
        let failed = |error: EngineError| {
            let rejection = self.database.server.rejection.lock().clone();
            let message = if let EngineError::Unavailable(text) = error { text } else { error.to_string() };
            ConnectError { sql_state: rejection.filter(|(at, _)| *at >= began).map(|(_, code)| code), message }
        };
        self.database.close_idle();
        let session = Session { connection: self.database.get().await.map_err(failed)?, is_reusable: false };
        if self.durable_at.lock().is_none_or(|at| at.elapsed() >= DURABILITY_INTERVAL) {
            self.check_durability(&session.connection).await.map_err(failed)?;
            *self.durable_at.lock() = Some(began);
        }
        Ok(session)
    }

    /// At most a second older than the last [`session`](Self::session).
    pub fn findings(&self) -> Findings {
        self.findings.lock().clone()
    }

    /// Terminates the sessions with this [`mark`] whose nodes have stopped responding.
    pub async fn end_stalled_sessions(&self, scope: &str) {
        if let Ok(connection) = self.database.get().await {
            stalls::end(&connection, scope).await;
        }
    }

    async fn check_durability(&self, connection: &Pooled) -> Result<(), EngineError> {
        let durability = Durability::AsConfigured;
        let row = connection.row(&format!("SELECT *, {IDENTITY} FROM ({}) settings", durability.settings_query()), &[]).await?;
        connection.check_primary(&row)?;

        let guarantee = durability.check_row(&self.database.server.url, connection, &row).await?;
        if !guarantee.risks.is_empty() && self.risk_warnings.is_due_every(RISK_INTERVAL) {
            tracing::warn!("the destination of an export: {}", guarantee.risks.join("; "));
        }

        let objection = durability.objection(&self.database.server.url, &row)?;
        *self.findings.lock() = Findings { risks: guarantee.risks, objection };
        Ok(())
    }
}

impl Session {
    pub fn client(&self) -> &Client {
        self.connection.client()
    }

    /// Returns the connection to the pool. It must not be in a transaction.
    pub fn release(mut self) {
        self.is_reusable = true;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if !self.is_reusable {
            self.connection.close();
        }
    }
}
