//! Finds out with a test write whether a primary that denies `CONFIG` syncs before it responds.
//!
//! The result of `WAITAOF` is not enough. Under `everysec`, some releases, such as Valkey 9.1, report a write as synced once their
//! event loop has had a cycle without any write. Under `always`, the sync ends the write's own cycle, so the test counts cycles.

use redis::{RedisResult, aio::MultiplexedConnection, cmd};

use super::{Shards, replication::TOUCH};
use crate::broker::redis::{
    address::Endpoint,
    durability::{Persistence, Status},
    info, keys,
    slots::slot_of,
};

/// Under `everysec`, one write per second can be synced at once by chance.
const PROMPT_WRITES: usize = 4;
/// With I/O threads, a busy server sometimes misses the timeout for a synced write, but not this often in a row.
const LATE_WRITES: usize = 8;
const MAX_WRITES: usize = PROMPT_WRITES * LATE_WRITES;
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
        status.sync_test_key = self.key_on(endpoint, status.sync_test_key.take());
        let Some(key) = &status.sync_test_key else { return };

        match test(connection, key, status.is_valkey).await {
            Ok(result) => status.record_sync_test(result),
            // The earlier result stands, and a broken connection fails its next request.
            Err(error) => tracing::debug!(%error, "cannot test whether Redis syncs"),
        }
    }

    /// Keeps the `earlier` key while the server has its slot. `None` for a new shard that has no slot yet.
    fn key_on(&self, endpoint: &Endpoint, earlier: Option<String>) -> Option<String> {
        let is_owned = |key: &String| self.owner(slot_of(key)).is_ok_and(|owner| owner == *endpoint);
        let mut keys = earlier.into_iter().chain((0..KEY_NUMBERS).map(keys::sync_test));
        self.masters().contains(endpoint).then(|| keys.find(is_owned)).flatten()
    }
}

async fn test(connection: &mut MultiplexedConnection, key: &str, is_valkey: bool) -> RedisResult<Persistence> {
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

    let mut tally = Tally { is_valkey, ..Tally::default() };
    for _ in 0..MAX_WRITES {
        let response: RedisResult<(String, (u32, u32), String)> = round.query_async(connection).await;
        let (before, (synced, _), after) = match response {
            Err(error) if error.code() == Some("OOM") => return Ok(Persistence::Untested),
            response => response?,
        };

        let elapsed = cycles(&after).zip(cycles(&before)).map(|(after, before)| after.saturating_sub(before));
        if let Some(verdict) = tally.record(synced, elapsed) {
            return Ok(verdict);
        }
    }
    Ok(Persistence::Unverified)
}

#[derive(Default)]
struct Tally {
    is_valkey: bool,
    prompt: usize,
    late: usize,
    late_since_prompt: usize,
}

impl Tally {
    /// Counts a result of `WAITAOF` and the cycles that it took. Returns the verdict once there is one.
    fn record(&mut self, synced: u32, elapsed: Option<u64>) -> Option<Persistence> {
        match (synced, elapsed?, self.is_valkey) {
            // The I/O threads of Redis often take a second cycle.
            (1.., 0 | 1, _) | (1.., 2, false) => {
                self.prompt += 1;
                self.late_since_prompt = 0;
            }
            // Valkey reports a write as synced after a cycle without writes.
            (0, 1.., _) | (1.., 2.., true) => {
                self.late += 1;
                self.late_since_prompt += 1;
            }
            _ => {}
        }

        if self.late_since_prompt >= LATE_WRITES {
            return Some(Persistence::Deferred("WAITAOF shows an unsynced write".into()));
        }
        // If rounds are slow, the syncs of `everysec` add up, but remain a minority.
        (self.prompt >= PROMPT_WRITES.max(self.late)).then_some(Persistence::Always)
    }
}

fn cycles(info: &str) -> Option<u64> {
    info::number(info, "eventloop_cycles")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on a server that repeats these pairs of a result and its cycles.
    fn verdict(is_valkey: bool, rounds: &[(u32, u64)]) -> Option<Persistence> {
        let mut tally = Tally { is_valkey, ..Tally::default() };
        rounds.iter().cycle().take(MAX_WRITES).find_map(|&(synced, elapsed)| tally.record(synced, Some(elapsed)))
    }

    #[test]
    fn only_a_run_of_unsynced_writes_condemns_a_server() {
        assert_eq!(verdict(false, &[(0, 5), (1, 2), (1, 1)]), Some(Persistence::Always));
        assert!(matches!(verdict(false, &[(0, 1)]), Some(Persistence::Deferred(_))));
        assert_eq!(verdict(false, &[(1, 1), (0, 1), (0, 1), (0, 1)]), None);
    }

    #[test]
    fn a_second_cycle_is_late_only_on_valkey() {
        assert!(matches!(verdict(true, &[(1, 2)]), Some(Persistence::Deferred(_))));
        assert_eq!(verdict(true, &[(1, 1)]), Some(Persistence::Always));
        assert_eq!(verdict(false, &[(1, 2)]), Some(Persistence::Always));
    }
}
