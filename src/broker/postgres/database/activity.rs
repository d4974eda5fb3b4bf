//! Reads what the server's other sessions are doing, and measures how long they have been doing it.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// `FROM` items with the server's sessions as `a`.
///
/// A session belongs to the role that logged in, but access to it is checked against the current role, which differs after
/// `ALTER ROLE ... SET role`. This returns to the login role until the transaction ends, so it needs a statement of its own. The
/// argument is always null, and only forces the order of the two calls.
pub const SESSIONS: &str = "set_config('role', 'none', true) login, pg_stat_get_activity(CASE WHEN login IS NULL THEN 0 END) a";

/// When each current wait was first seen. PostgreSQL reports when a statement began, but not since when it has been waiting.
#[derive(Default)]
pub struct Waits(Mutex<HashMap<String, Instant>>);

impl Waits {
    /// Takes the keys of all current waits, and returns those that have lasted for `limit`. A key must not recur after progress.
    pub fn observe(&self, current: Vec<String>, limit: Duration) -> Vec<String> {
        let mut first_seen = self.0.lock();
        let previous = std::mem::take(&mut *first_seen);
        for key in current {
            let since = previous.get(&key).copied().unwrap_or_else(Instant::now);
            first_seen.insert(key, since);
        }

        first_seen.iter().filter(|(_, since)| since.elapsed() >= limit).map(|(key, _)| key.clone()).collect()
    }
}
