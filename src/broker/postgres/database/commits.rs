//! Detects a synchronous standby that is connected and confirms nothing.
//!
//! No timeout ends a commit's wait for it, even after the client has left, so each further commit would occupy a server process.

use std::time::Duration;

use tokio_postgres::Row;

use super::{activity::SESSIONS, connection::Connection, durability::Durability};
use crate::broker::EngineError;

/// Shorter than the statement timeout, after which nodes send further commits on new connections.
const MAX_WAIT: Duration = Duration::from_secs(10);
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Columns that aggregate [`SESSIONS`]: the commits that wait, and those whose statements are old enough to have stalled.
pub fn columns() -> String {
    let commits = "array_agg(concat_ws(' ', pid, backend_xid, date_part('epoch', query_start)))";
    let waits = "wait_event = 'SyncRep' AND pg_has_role(usesysid, 'USAGE')";
    let is_old = format!("query_start < statement_timestamp() - interval '{} seconds'", MAX_WAIT.as_secs());
    format!(
        "coalesce({commits} FILTER (WHERE {waits}), '{{}}') AS commits,
         coalesce({commits} FILTER (WHERE {waits} AND {is_old}), '{{}}') AS old_commits"
    )
}

/// Takes a row with the [`columns`], and fails if one commit has been in every such row for too long.
pub fn observe(connection: &Connection, row: &Row) -> Result<(), EngineError> {
    let server = connection.server();
    if server.durability == Durability::None || server.commits.observe(row.try_get("commits")?, MAX_WAIT).is_empty() {
        return Ok(());
    }
    Err(EngineError::Unavailable("PostgreSQL: an earlier commit still waits for a synchronous standby".into()))
}

/// For a caller that does not observe regularly. Waits until the commits that may have stalled have ended, or fails if one has.
pub async fn check(connection: &Connection) -> Result<(), EngineError> {
    let mut suspects = old_commits(connection).await?;
    while !suspects.is_empty() {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        let current = old_commits(connection).await?;
        suspects.retain(|commit| current.contains(commit));
    }
    Ok(())
}

async fn old_commits(connection: &Connection) -> Result<Vec<String>, EngineError> {
    let row = connection.row(&format!("SELECT {} FROM {SESSIONS}", columns()), &[]).await?;
    observe(connection, &row)?;
    Ok(row.try_get("old_commits")?)
}
