//! Finds out with a test write whether a primary that denies `CONFIG` syncs before it responds.
//!
//! The result of `WAITAOF` is not enough. Under `everysec`, some releases, such as Valkey 9.1, report a write as synced once their
//! event loop has had a cycle without any write. Under `always`, the sync ends the write's own cycle, so the test counts cycles.

use redis::{RedisResult, aio::MultiplexedConnection, cmd};

use super::{Shards, replication::TOUCH};
use crate::broker::redis::{
    address::Endpoint,
    durability::{Persistence, Status},
    keys,
    slots::slot_of,
};

/// Under `everysec`, one write per second can be synced at once by chance.
const PROMPT_WRITES: usize = 4;
/// With I/O threads, a synced write is sometimes reported a cycle late.
const MAX_WRITES: usize = 2 * PROMPT_WRITES;
/// A sync under `always` blocks the server, so this need not cover it.
const WAIT_MS: u32 = 20;
/// The numbers below this one hash to all slots.
const KEY_NUMBERS: u32 = 110_000;

impl Shards {
    /// Completes a status, if it needs that. No other request may use the connection, because `WAITAOF` blocks it.
    pub(super) async fn test_sync(&self, endpoint: &Endpoint, connection: &mut MultiplexedConnection, status: &mut Status) {
        if !status.needs_sync_test(&self.address, self.durability) {
            return;
        }
        let Some(key) = self.key_on(endpoint) else { return };

        match test(connection, &key).await {
            Ok(result) => status.record_sync_test(result),
            // The earlier result stands, and a broken connection fails its next request.
            Err(error) => tracing::debug!(%error, "cannot test whether Redis syncs"),
        }
    }

    /// `None` for a new shard that has no slot yet.
    fn key_on(&self, endpoint: &Endpoint) -> Option<String> {
        let is_owned = |key: &String| self.owner(slot_of(key)).is_ok_and(|owner| owner == *endpoint);
        self.masters().contains(endpoint).then(|| (0..KEY_NUMBERS).map(keys::sync_test).find(is_owned)).flatten()
    }
}

async fn test(connection: &mut MultiplexedConnection, key: &str) -> RedisResult<Persistence> {
    // Nothing is written to a server that lacks or denies the command.
    match cmd("WAITAOF").arg(0).arg(0).arg(WAIT_MS).exec_async(connection).await {
        Err(error) if error.code().is_some() => return Ok(Persistence::Unverified),
        response => response?,
    }

    let mut write = cmd("SET");
    write.arg(key).arg(1).arg("EX").arg(60);
    if let Err(error) = write.exec_async(connection).await {
        if error.code() != Some("OOM") {
            return Err(error);
        }
        // A node needs `EVAL` only for replicas and for a full server, so it may be denied.
        write = cmd("EVAL");
        write.arg(TOUCH).arg(1).arg(key);
        match write.exec_async(connection).await {
            Err(error) if error.code().is_some() => return Ok(Persistence::Untested),
            response => response?,
        }
    }

    let mut round = redis::pipe();
    round.add_command(write).ignore();
    round.cmd("INFO").arg("stats").cmd("WAITAOF").arg(1).arg(0).arg(WAIT_MS).cmd("INFO").arg("stats");

    let mut prompt = 0;
    for _ in 0..MAX_WRITES {
        let response: RedisResult<(String, (u32, u32), String)> = round.query_async(connection).await;
        let (before, (synced, _), after) = match response {
            Err(error) if error.code() == Some("OOM") => return Ok(Persistence::Untested),
            response => response?,
        };

        match (synced, cycles(&after).zip(cycles(&before)).map(|(after, before)| after.saturating_sub(before))) {
            (0, Some(1..)) => return Ok(Persistence::Deferred("WAITAOF shows an unsynced write".into())),
            (1.., Some(0 | 1)) => prompt += 1,
            _ => {}
        }
        if prompt == PROMPT_WRITES {
            return Ok(Persistence::Always);
        }
    }
    Ok(Persistence::Unverified)
}

fn cycles(info: &str) -> Option<u64> {
    info.lines().find_map(|line| line.strip_prefix("eventloop_cycles:")?.parse().ok())
}
