//! Ends the sessions of nodes that have stopped in the middle of a transaction, which releases their locks.
//!
//! PostgreSQL's idle and statement timeouts do not interrupt a server process that has received only part of a statement. TCP
//! keepalives detect a machine that has vanished, but neither a frozen process nor a client of a pooler. The remaining nodes
//! therefore terminate such sessions, which a role may do to its own without any privilege.

use std::{sync::LazyLock, time::Duration};

use tokio_postgres::Row;

use super::{
    activity::SESSIONS,
    commits,
    connection::{Connection, SLOW_REQUEST, STATEMENT_TIMEOUT},
};
use crate::{broker::EngineError, util::retry::Throttle};

static FAILURES: LazyLock<Throttle> = LazyLock::new(Throttle::default);

/// A healthy `COPY` can be old and waiting for its client. It has stalled only if it also receives nothing for this long.
const MAX_COPY_PAUSE: Duration = Duration::from_secs(10);
const IS_COPYING: &str = "(state = 'active' AND query LIKE 'COPY %')";
/// Changes whenever the `COPY` of session `a` receives data. Null before PostgreSQL 14, which does not report that.
const COPY_PROGRESS: &str = "(SELECT concat_ws(' ', a.pid, date_part('epoch', a.query_start), p.param1)
    FROM pg_stat_get_progress_info(CASE WHEN current_setting('server_version_num')::int >= 140000 THEN 'COPY' END) p
    WHERE p.pid = a.pid)";

/// A single session that may not be terminated would fail the whole statement.
const MAY_TERMINATE: &str = "(pg_has_role(usesysid, 'USAGE')
    OR pg_has_role(session_user, 'pg_signal_backend', 'USAGE') AND usesysid IN (SELECT oid FROM pg_roles WHERE NOT rolsuper))";

/// The first key of the advisory lock that marks a transaction: "LAND" in ASCII.
const MARK_CLASS: u32 = 0x4c41_4e44;

/// The second key. `scope` is the broker's schema, or the table of an export.
fn mark_key(scope: &str) -> u32 {
    crc32c::crc32c(scope.as_bytes()) >> 1
}

/// A statement that tells a transaction from those of an application with the same role. The lock is shared, and blocks nobody.
pub fn mark(scope: &str) -> String {
    format!("SELECT pg_advisory_xact_lock_shared({MARK_CLASS}, {})", mark_key(scope))
}

/// True for sessions that have waited for their client for longer than a running node would have waited for them.
fn waiting_for_client() -> String {
    format!(
        "wait_event IN ('ClientRead', 'ClientWrite') AND xact_start IS NOT NULL
         AND state_change < statement_timestamp() - interval '{} seconds'",
        STATEMENT_TIMEOUT.as_secs()
    )
}

/// An aggregate of [`SESSIONS`] that is false if [`end`] would find none of the broker's sessions. Unlike that, it does not read
/// the lock table. Idle transactions are left to the server's timeout.
pub fn suspected() -> String {
    format!("count(*) FILTER (WHERE {} AND (state = 'active' OR wait_event = 'ClientWrite')) > 0", waiting_for_client())
}

/// Terminates the stalled sessions that have the mark of `scope`. Single statements and earlier releases have no mark, and are
/// recognized by their call of an internal function.
pub async fn end(connection: &Connection, scope: &str) {
    match terminate(connection, scope).await {
        Ok(0) => {}
        Ok(count) => tracing::warn!(count, "terminated PostgreSQL sessions whose node has stopped responding"),
        Err(error) if FAILURES.is_due() => tracing::warn!(%error, "cannot terminate stalled PostgreSQL sessions"),
        Err(_) => {}
    }
}

async fn terminate(connection: &Connection, scope: &str) -> Result<usize, EngineError> {
    let sql = format!("SELECT {COPY_PROGRESS} FROM {SESSIONS} WHERE {IS_COPYING} AND wait_event = 'ClientRead'");
    let copies = connection.try_query(&sql, &[], false).await?.iter().filter_map(|row| row.try_get(0).ok()).collect();
    let paused = connection.server().copies.observe(copies, MAX_COPY_PAUSE);

    // Where progress is unknown, a `COPY` has stalled once it has outlasted the statement timeout of exports.
    let sql = format!(
        "SELECT pid, pg_terminate_backend(pid) FROM {SESSIONS} WHERE {}
         AND datid = (SELECT oid FROM pg_database WHERE datname = current_database()) AND {MAY_TERMINATE}
         AND (NOT {IS_COPYING} OR {COPY_PROGRESS} = ANY($1) OR query_start < statement_timestamp() - interval '60 seconds')
         AND (state = 'active' AND query ~ '^SELECT( .*)? landline.(?!publish)[a-z_]+[(]'
              OR pid IN (SELECT pid FROM pg_locks
                         WHERE locktype = 'advisory' AND classid = {MARK_CLASS} AND objid = {} AND objsubid = 2))",
        waiting_for_client(),
        mark_key(scope)
    );
    Ok(connection.try_query(&sql, &[&paused.as_slice()], false).await?.len())
}

/// An aggregate of [`SESSIONS`]: the processes that may be working on a slow request of this node.
fn busy_processes() -> String {
    format!(
        "coalesce(array_agg(pid) FILTER (WHERE backend_type = 'client backend' AND pg_has_role(usesysid, 'USAGE')
             AND wait_event_type IS DISTINCT FROM 'Client' AND pid <> pg_backend_pid()
             AND (query_start > statement_timestamp() - interval '{} milliseconds') IS NOT TRUE), '{{}}')",
        SLOW_REQUEST.as_millis() / 2
    )
}

/// Terminates the stalled sessions that this connection can see, and returns a row for [`commits::observe`]. Its column
/// `busy_processes` tells a slow server from a connection that hangs.
pub async fn check_sessions(connection: &Connection) -> Result<Row, EngineError> {
    let sql = format!(
        "SELECT {} AS has_stalls, {} AS busy_processes, {} FROM {SESSIONS}",
        suspected(),
        busy_processes(),
        commits::columns()
    );
    let row = connection.prepared_row(&sql, &[]).await?;
    if row.try_get("has_stalls")? {
        end(connection, &connection.server().url.schema).await;
    }
    Ok(row)
}

/// Takes a row of [`check_sessions`].
pub fn note_busy_processes(connection: &Connection, sessions: &Row) -> Result<(), EngineError> {
    connection.server().busy_processes.send_replace(sessions.try_get("busy_processes")?);
    Ok(())
}
