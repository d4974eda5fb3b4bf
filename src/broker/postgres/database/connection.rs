//! One connection to the primary. It keeps session state only if it has a server process of its own, so it works through a
//! transaction pooler.

use std::{
    borrow::Cow,
    collections::HashMap,
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::{Either, select};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_postgres::{
    AsyncMessage, Client, Row, Statement,
    config::SslMode,
    error::{DbError, Severity, SqlState},
    types::{ToSql, Type},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{Permits, Server, describe, pooler, stalls, url::Host};
use crate::{broker::EngineError, budget::broker_buffer, model::meter::add};

/// Longer than the server's `lock_timeout`, whose error is more informative.
pub const STATEMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// A request that takes longer is slow. Unless the server is working on it, its connection hangs.
pub const SLOW_REQUEST: Duration = Duration::from_millis(500);
/// A connection whose buffers are no larger than this is never closed to free them.
const SMALL_BUFFER_BYTES: usize = 512 << 10;

/// A node that freezes between two statements loses its connection, and with it its locks. [`stalls`] covers the rest.
const BEGIN: &str = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '5s'; SET LOCAL tcp_user_timeout = '5s'; \
                     SET LOCAL lock_timeout = '10s';";
const BEGIN_BRIEF: &str = "BEGIN; SET LOCAL lock_timeout = '2s'";

/// The columns for [`Connection::check_primary`]. The start time tells servers apart even if they have the same address.
pub const IDENTITY: &str = "current_setting('transaction_read_only')::bool AS read_only,
    (date_part('epoch', pg_postmaster_start_time()) * 1e6)::bigint AS server_id";

/// Carries a notification from a batch to the transaction after it.
pub const PAYLOAD_SETTING: &str = "landline_broker.payload";

/// Has no chunk and no entry, and checks one chunk that does not exist.
const EMPTY_BATCH: &str = "SELECT FROM
    landline.append_chunks(-1, 0, '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}'),
    landline.write_entries(-1, NULL, '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}',
                           '{1}', '{0}', '{0}', '{0}', '{0}', '{\"\"}', '{f}')";

/// A statement parameter that knows its SQL type, which saves the round trip of preparing the statement.
pub trait Param: Send + Sync {
    fn typed(&self) -> (&(dyn ToSql + Sync), Type);

    /// The size of the value, if it can be large.
    fn bytes(&self) -> usize;
}

macro_rules! params {
    ($($sql:ident: $($rust:ty),+ => $bytes:expr;)+) => {$($(
        impl Param for $rust {
            fn typed(&self) -> (&(dyn ToSql + Sync), Type) {
                (self, Type::$sql)
            }

            fn bytes(&self) -> usize {
                let bytes: fn(&Self) -> usize = $bytes;
                bytes(self)
            }
        }
    )+)+};
}

params! {
    BOOL: bool => |_| 0;
    INT4: Option<i32> => |_| 0;
    INT8: i64, Option<i64> => |_| 0;
    TEXT: &str, Option<&str>, String => |_| 0;
    BYTEA: &[u8], Vec<u8> => |bytes| bytes.len();
    BYTEA: Option<&[u8]> => |bytes| bytes.map_or(0, <[u8]>::len);
    BOOL_ARRAY: Vec<bool> => |_| 0;
    INT8_ARRAY: Vec<i64> => |numbers| size_of_val(numbers.as_slice());
    INT8_ARRAY: Option<Vec<i64>> => |numbers| numbers.as_deref().map_or(0, size_of_val);
    TEXT_ARRAY: &[String] => |texts| texts.iter().map(String::len).sum();
    TEXT_ARRAY: Vec<Option<String>> => |texts| texts.iter().flatten().map(String::len).sum();
    BYTEA_ARRAY: Vec<&[u8]>, Vec<Vec<u8>> => |values| values.iter().map(|bytes| bytes.len()).sum();
}

/// Reads a `bigint` column that holds an unsigned number.
pub fn unsigned(row: &Row, column: &str) -> Result<u64, EngineError> {
    Ok(row.try_get::<_, i64>(column)?.cast_unsigned())
}

/// Receives the payloads of notifications.
pub type Listener = Arc<dyn Fn(&str) + Send + Sync>;

pub struct Connection {
    client: Client,
    server: Arc<Server>,
    /// Cancelling it closes the socket. Statements are never cancelled on the server: see [`Connection::open`].
    closed: CancellationToken,
    in_transaction: AtomicBool,
    /// Whether it is a [pipeline](super::pipeline).
    is_shared: AtomicBool,
    /// Keeps the readers of a pipeline from interleaving the transactions of [`Connection::query_tables`].
    sending_transaction: Mutex<()>,
    /// Unknown behind a pooler.
    process_id: Option<i32>,
    /// Set while the connection is in use and counts towards the pool's size.
    permits: Mutex<Option<Permits>>,
    server_id: i64,
    user: Option<String>,
    prepared: Mutex<HashMap<String, Statement>>,
    /// The driver's buffers grow to the largest request and response, and never shrink.
    write_buffer_bytes: AtomicUsize,
    read_buffer_bytes: AtomicUsize,
    _driver: AbortOnDropHandle<()>,
}

impl Connection {
    /// Connects to one host and verifies that it is a supported primary.
    pub async fn open(server: Arc<Server>, host: &Host, listener: Option<Listener>) -> Result<Self, String> {
        let closed = server.connection_token();
        let (mut config, tls) = (server.url.config(host)?, server.url.tls.connector()?);
        let failed = |error: &tokio_postgres::Error| {
            server.note_failure(error);
            describe(error)
        };
        let (client, mut driver) = match config.connect(tls.clone()).await {
            Ok(connected) => connected,
            Err(first) if server.url.tls.falls_back(&first) => {
                config.ssl_mode(SslMode::Disable).connect(tls).await.map_err(|second| {
                    match (failed(&first), failed(&second)) {
                        (first, second) if first == second => first,
                        (first, second) => format!("{first}; without TLS: {second}"),
                    }
                })?
            }
            Err(error) => return Err(failed(&error)),
        };
        let drive = async move {
            while let Some(Ok(message)) = poll_fn(|context| driver.poll_message(context)).await {
                match (message, &listener) {
                    (AsyncMessage::Notification(notification), Some(listener)) => listener(notification.payload()),
                    // The server is about to report success for a commit that no standby has. Closing the connection
                    // first turns that into an error.
                    (AsyncMessage::Notice(notice), _) if notice.routine() == Some("SyncRepWaitForLSN") => {
                        return tracing::warn!("a commit was not confirmed: {}", notice.message());
                    }
                    _ => {}
                }
            }
        };
        let drive = closed.clone().run_until_cancelled_owned(drive);
        let driver = AbortOnDropHandle::new(crate::util::task::spawn(async { drive.await.unwrap_or_default() }));
        let check = format!(
            "SELECT current_setting('server_version_num')::int / 10000, pg_backend_pid(), pg_is_in_recovery(), {IDENTITY}"
        );
        let mut server_id = 0;
        let mut process_id = None;
        for row in client.query_typed(&check, &[]).await.map_err(|error| describe(&error))? {
            let oldest = server.url.oldest_server_version;
            if let Some(version) = row.try_get::<_, i32>(0).ok().filter(|version| *version < oldest) {
                server.has_failed_login.store(true, Relaxed);
                return Err(format!("version {version} is too old; {oldest} or later is required"));
            }
            if let Ok(true) = row.try_get(if server.only_reads.load(Relaxed) { "pg_is_in_recovery" } else { "read_only" }) {
                server.read_only_responses.fetch_add(1, Relaxed);
                return Err("the server is a standby or read-only; the URL must include the primary".into());
            }
            process_id = pooler::announced_process_id(&client).await.filter(|announced| row.try_get(1).ok() == Some(*announced));
            server_id = row.try_get("server_id").map_err(|error| describe(&error))?;
        }
        server.current_id.store(server_id, Relaxed);
        let user = config.get_user().map(String::from);
        server.current_user.lock().clone_from(&user);

        let (in_transaction, prepared, write_buffer_bytes, read_buffer_bytes) = Default::default();
        Ok(Self {
            client,
            server,
            closed,
            in_transaction,
            is_shared: AtomicBool::new(false),
            sending_transaction: Mutex::default(),
            process_id,
            permits: Mutex::default(),
            server_id,
            user,
            prepared,
            write_buffer_bytes,
            read_buffer_bytes,
            _driver: driver,
        })
    }

    pub fn server(&self) -> &Server {
        &self.server
    }

    /// The user that it logged in with, if the URL names one.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// The `durability` argument of the functions that write.
    pub fn durability(&self) -> Option<i32> {
        self.server.durability.argument()
    }

    /// For statements that have their own timeouts and error handling.
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn in_transaction(&self) -> bool {
        self.in_transaction.load(Relaxed)
    }

    /// Also true once the node has left this connection's server, which may keep answering reads from an outdated state.
    pub fn is_closed(&self) -> bool {
        self.closed.is_cancelled() || self.client.is_closed() || self.server_id != self.server.current_id.load(Relaxed)
    }

    /// Fails unless a row with the columns of [`IDENTITY`] came from the node's current primary. If the server has become
    /// read-only, or a pooler has replaced it, all connections to it are retired.
    pub fn check_primary(&self, row: &Row) -> Result<(), EngineError> {
        if row.try_get("read_only")? || row.try_get::<_, i64>("server_id")? != self.server_id {
            let _ = self.server.current_id.compare_exchange(self.server_id, 0, Relaxed, Relaxed);
            self.close();
        }
        if self.is_closed() {
            return Err(EngineError::Unavailable("PostgreSQL: the server is no longer the primary".into()));
        }
        Ok(())
    }

    /// Fails as the schema's `begin_write` would, but needs no schema.
    pub async fn check_isolation(&self) -> Result<(), EngineError> {
        let sql = "SELECT quote_ident(current_user) AS role WHERE current_setting('transaction_isolation') <> 'read committed'";
        let Some(row) = self.query(sql, &[]).await?.pop() else { return Ok(()) };

        let role: &str = row.try_get("role")?;
        let remedy = format!("ALTER ROLE {role} SET default_transaction_isolation = 'read committed'");
        Err(EngineError::Unavailable(format!("PostgreSQL: the isolation level must be read committed: run {remedy}")))
    }

    pub fn close(&self) {
        self.closed.cancel();
    }

    pub(super) fn set_shared(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Relaxed);
    }

    pub(super) fn replace_permits(&self, permits: Option<Permits>) -> Option<Permits> {
        std::mem::replace(&mut self.permits.lock(), permits)
    }

    /// Whether the connection has large buffers while those of all connections exceed their share of the memory.
    pub fn should_free_buffers(&self) -> bool {
        self.buffer_bytes() > SMALL_BUFFER_BYTES && self.server.buffer_bytes.load(Relaxed) > broker_buffer(usize::MAX)
    }

    fn buffer_bytes(&self) -> usize {
        self.write_buffer_bytes.load(Relaxed) + self.read_buffer_bytes.load(Relaxed)
    }

    fn note_buffer(&self, buffer: &AtomicUsize, bytes: usize) {
        self.server.buffer_bytes.fetch_add(bytes.saturating_sub(buffer.fetch_max(bytes, Relaxed)), Relaxed);
    }

    /// Only the few statements that run constantly are worth the server's memory that `prepare` takes. The request is sent by the
    /// first poll, so statements that are polled in order run in that order.
    async fn execute(&self, sql: &str, params: &[&dyn Param], prepare: bool) -> Result<Vec<Row>, tokio_postgres::Error> {
        // A request is encoded into one buffer and sent from another.
        self.note_buffer(&self.write_buffer_bytes, 2 * params.iter().map(|param| param.bytes()).sum::<usize>());
        let params: Vec<_> = params.iter().map(|param| param.typed()).collect();
        let rows = if prepare && self.has_session() {
            self.execute_prepared(sql, &params).await?
        } else {
            self.client.query_typed(&self.in_schema(sql), &params).await?
        };
        self.note_buffer(&self.read_buffer_bytes, rows.iter().map(Row::raw_size_bytes).sum());
        Ok(rows)
    }

    /// The first call prepares the statement for the next, in the same round trip.
    async fn execute_prepared(
        &self,
        sql: &str,
        params: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let (values, types): (Vec<_>, Vec<_>) = params.iter().cloned().unzip();
        let prepared = self.prepared.lock().get(sql).cloned();
        if let Some(statement) = prepared {
            return self.client.query(&statement, &values).await;
        }
        let text = self.in_schema(sql);
        let (rows, statement) =
            futures::future::join(self.client.query_typed(&text, params), self.client.prepare_typed(&text, &types)).await;
        if let Ok(statement) = statement {
            self.prepared.lock().insert(sql.into(), statement);
        }
        rows
    }

    pub async fn query(&self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>, EngineError> {
        self.complete(self.execute(sql, params, false)).await
    }

    /// The same for a statement that runs constantly.
    pub async fn prepared_query(&self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>, EngineError> {
        self.complete(self.execute(sql, params, true)).await
    }

    /// The same for a statement that names tables itself; the schema's functions have their own `lock_timeout`. Without one,
    /// each abandoned statement would keep a server process waiting for as long as a table is locked.
    pub async fn query_tables(&self, sql: &str, params: &[&dyn Param]) -> Result<Vec<Row>, EngineError> {
        if self.in_transaction() {
            return self.query(sql, params).await;
        }
        // `join3` polls in order, so the three share a round trip.
        let mut statements = pin!(futures::future::join3(
            self.client.batch_execute(BEGIN_BRIEF),
            self.execute(sql, params, false),
            self.client.batch_execute("COMMIT"),
        ));
        let statements = poll_fn(|context| {
            let _sending = self.sending_transaction.lock();
            statements.as_mut().poll(context)
        });
        self.complete(async {
            let (begun, rows, ended) = statements.await;
            begun.and(ended).and(rows)
        })
        .await
    }

    /// Whether this connection has a server process of its own, which is not so behind a pooler.
    pub fn is_direct(&self) -> bool {
        self.process_id.is_some()
    }

    /// Whether settings and prepared statements last from one transaction to the next.
    pub fn has_session(&self) -> bool {
        self.is_direct() && self.server.url.listen != Some(false)
    }

    /// Returns the only row, or [`EngineError::Gone`] if there is none.
    pub async fn row(&self, sql: &str, params: &[&dyn Param]) -> Result<Row, EngineError> {
        self.query(sql, params).await?.pop().ok_or(EngineError::Gone)
    }

    /// The same for a statement that runs constantly.
    pub async fn prepared_row(&self, sql: &str, params: &[&dyn Param]) -> Result<Row, EngineError> {
        self.prepared_query(sql, params).await?.pop().ok_or(EngineError::Gone)
    }

    /// Returns `None` if a function raised an error, which has rolled the statement back. After any other error, the statement
    /// may have been committed. The statement is prepared if the connection is direct.
    pub async fn row_unless_raised(&self, sql: &str, params: &[&dyn Param]) -> Result<Option<Row>, EngineError> {
        let is_raised = |error: &DbError| error.parsed_severity() == Some(Severity::Error) && error.where_().is_some();
        self.complete(async {
            match self.execute(sql, params, true).await {
                Err(error) if error.as_db_error().is_some_and(is_raised) => {
                    tracing::debug!(error = describe(&error), "a batch was rolled back");
                    Ok(None)
                }
                rows => rows.map(|mut rows| rows.pop()),
            }
        })
        .await
    }

    /// Sends a notification. If the server rejects it, the connection stays open.
    pub async fn notify(&self, payload: &str) -> Result<(), EngineError> {
        let sql = "SELECT FROM set_config('synchronous_commit', 'off', true) a, set_config('lock_timeout', '1s', true) b, pg_notify($1, $2)";
        self.try_query(sql, &[&self.server.url.schema, &payload], true).await.map(drop)
    }

    /// Sends the notification that the previous statement left in [`PAYLOAD_SETTING`], if any. It waits only briefly for the
    /// lock that all notifications take, because it keeps a batch's connection.
    pub async fn notify_pending(&self) -> Result<(), EngineError> {
        let sql = format!(
            "SELECT set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '20ms', true), pg_notify($1, payload),
                    set_config('{PAYLOAD_SETTING}', '', false)
             FROM current_setting('{PAYLOAD_SETTING}', true) payload WHERE payload <> ''"
        );
        self.try_query(&sql, &[&self.server.url.schema], true).await.map(drop)
    }

    /// Makes the server process compile and plan a batch's functions, which takes as long as twenty batches.
    pub async fn warm_up(&self) -> Result<(), EngineError> {
        if !self.has_session() {
            return Ok(());
        }
        match self.try_query(EMPTY_BATCH, &[], false).await {
            Err(error) if self.is_closed() => Err(error),
            _ => Ok(()),
        }
    }

    /// Runs a statement. If the server rejects it, the connection stays open.
    pub async fn try_query(&self, sql: &str, params: &[&dyn Param], prepare: bool) -> Result<Vec<Row>, EngineError> {
        let sent = self.complete(async {
            match self.execute(sql, params, prepare).await {
                Err(error) if error.as_db_error().is_some() => Ok(Err(error.into())),
                rows => rows.map(Ok),
            }
        });
        sent.await?
    }

    /// Runs statements without parameters or results.
    pub async fn script(&self, sql: &str) -> Result<(), EngineError> {
        self.complete(self.client.batch_execute(&self.in_schema(sql))).await
    }

    /// Starts a transaction, unless one is open, and runs `statements` in the same round trip.
    pub async fn begin(&self, statements: &str) -> Result<(), EngineError> {
        if self.in_transaction.swap(true, Relaxed) {
            return self.script(statements).await;
        }
        // The mark comes last, because `SET TRANSACTION` must precede every query.
        self.script(&format!("{BEGIN}{statements};{}", stalls::mark(&self.server.url.schema))).await
    }

    /// Commits the open transaction, if any.
    pub async fn commit(&self) -> Result<(), EngineError> {
        self.end("COMMIT").await
    }

    pub async fn rollback(&self) -> Result<(), EngineError> {
        self.end("ROLLBACK").await
    }

    async fn end(&self, statement: &str) -> Result<(), EngineError> {
        if self.in_transaction() {
            self.script(statement).await?;
            self.in_transaction.store(false, Relaxed);
        }
        Ok(())
    }

    async fn complete<T>(&self, request: impl Future<Output = Result<T, tokio_postgres::Error>>) -> Result<T, EngineError> {
        add(&self.server.queries, 1);
        let mut request = pin!(request);
        let response = match timeout(SLOW_REQUEST, &mut request).await {
            Err(_) => Box::pin(timeout(STATEMENT_TIMEOUT - SLOW_REQUEST, self.complete_slow(request))).await,
            response => response,
        };

        let result = match response {
            // The server is working, and connections may be scarce.
            Ok(Err(error)) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) && !self.in_transaction() => {
                return Err(error.into());
            }
            Ok(result) => result.map_err(EngineError::from),
            Err(_) => Err(EngineError::Unavailable(format!("PostgreSQL did not respond within {STATEMENT_TIMEOUT:?}"))),
        };
        // The server may have been demoted, so the next attempt looks for the primary again.
        result.inspect_err(|_| self.close())
    }

    /// Lets another connection take this one's place in the pool if it hangs. The request continues, because the network may
    /// only be slow. A busy server gets no further connections, which would add to its load.
    ///
    /// A pipeline is closed instead, because the deliveries of all its queues would wait.
    async fn complete_slow<T>(&self, request: impl Future<Output = T> + Unpin) -> T {
        match select(request, pin!(self.found_hanging())).await {
            Either::Left((response, _)) => response,
            Either::Right(((), request)) => {
                self.replace_permits(None);
                if self.is_shared.load(Relaxed) {
                    self.close();
                }
                request.await
            }
        }
    }

    /// Waits until the server is seen not to be working for this connection. Behind a pooler, any process may be doing so.
    async fn found_hanging(&self) {
        let mut busy = self.server.busy_processes.subscribe();
        while busy.changed().await.is_ok() {
            if !busy.borrow().iter().any(|&process| self.process_id.is_none_or(|own| own == process)) {
                return;
            }
        }
    }

    /// Statements are written for the default schema.
    fn in_schema<'s>(&self, sql: &'s str) -> Cow<'s, str> {
        match self.server.url.schema.as_str() {
            "landline" => sql.into(),
            schema => sql.replace("landline.", &format!("\"{schema}\".")).into(),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.server.buffer_bytes.fetch_sub(self.buffer_bytes(), Relaxed);
    }
}
