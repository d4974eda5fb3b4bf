//! Real servers on loopback, each with its own folder, ended with the test that started them.

use std::cell::RefCell;

pub use crate::broker::conformance::ports::reserve as free_port;
use crate::broker::conformance::redis_process::Redis;

/// Gives the catalog the format of earlier releases.
pub const OLD_FORMAT: [&str; 4] = ["HSET", super::CATALOG, "v", "1"];

/// A server in a temporary directory, with a client that decodes responses.
pub struct Server {
    process: Redis,
    _folder: tempfile::TempDir,
    pub port: u16,
}

impl Server {
    /// Starts a server that keeps its data in memory only, unless the options say otherwise.
    pub fn start(options: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let process = Redis::launch(folder.path(), &[&["--repl-diskless-sync-delay", "0"], options].concat());
        Self { port: process.port, process, _folder: folder }
    }

    /// A server whose store an earlier release has created, so that it shares no payloads.
    pub fn without_sharing() -> Self {
        let server = Self::start(&[]);
        server.command::<()>(0, &OLD_FORMAT);
        server
    }

    pub fn keys(&self, pattern: &str) -> Vec<String> {
        self.command(0, &["KEYS", pattern])
    }

    fn holders(&self, payload: &str) -> Vec<String> {
        self.command(0, &["HKEYS", &payload.replace(":ps:", ":ph:")])
    }

    /// The key of each payload, once for each of its holders.
    pub fn payloads(&self) -> Vec<String> {
        let shared = self.keys("*:ps:*").into_iter().flat_map(|key| vec![key.clone(); self.holders(&key).len().max(1)]);
        shared.chain(self.keys("*:p:*")).collect()
    }

    /// The payloads that a queue holds. If the topic's log has entries, one with a single holder counts as the log's.
    pub fn queued_payloads(&self) -> Vec<String> {
        let has_log = self.keys("gcp.topic.*:cx").iter().any(|log| self.command::<u64>(0, &["XLEN", log]) > 0);
        let is_queued = |key: &String| match &self.holders(key)[..] {
            [] => !has_log,
            names => names.iter().any(|name| !name.starts_with('t')),
        };
        self.keys("*:ps:*").into_iter().filter(is_queued).chain(self.keys("gcp.sub.*:p:*")).collect()
    }

    /// Starts a sentinel that decides alone about the master on a port, which it calls `main`.
    pub fn sentinel(master: u16) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let process = Redis::launch_sentinel(folder.path(), master);
        Self { port: process.port, process, _folder: folder }
    }

    pub fn url(&self, database: u32) -> String {
        format!("{}/{database}", self.process.url())
    }

    /// A section of `INFO`.
    pub fn info(&self, section: &str) -> String {
        self.command(0, &["INFO", section])
    }

    /// Ends the process at once.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Starts it again on the same port and files.
    pub fn start_again(&mut self) {
        self.process.restart();
    }

    /// Stops it where it is: connections stay and nothing is answered.
    pub fn pause(&self, paused: bool) {
        if paused { self.process.pause() } else { self.process.resume() }
    }

    /// Sends a command outside the engine.
    pub fn command<T: redis::FromRedisValue>(&self, database: u32, parts: &[&str]) -> T {
        self.try_command(database, parts).unwrap_or_else(|e| panic!("{parts:?}: {e}"))
    }

    /// The same, for a command that may fail.
    pub fn try_command<T: redis::FromRedisValue>(&self, database: u32, parts: &[&str]) -> redis::RedisResult<T> {
        let mut connection = redis::Client::open(self.url(database))?.get_connection()?;
        let mut command = redis::cmd(parts[0]);
        for part in &parts[1..] {
            command.arg(*part);
        }
        command.query(&mut connection)
    }

    /// An option it was started with.
    pub fn option(&self, name: &str) -> Option<&str> {
        self.process.option(name)
    }
}

thread_local! {
    static SHARED: RefCell<Option<(Server, u32)>> = const { RefCell::new(None) };
    static USED_URLS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// The address of an empty database on a server that all of this thread's tests share; it ends with the thread.
pub fn empty_database() -> String {
    SHARED.with_borrow_mut(|shared| {
        let (server, used) = shared.get_or_insert_with(|| (Server::start(&["--databases", "4000"]), 0));
        *used += 1;
        USED_URLS.with_borrow_mut(|urls| urls.push(server.url(*used)));
        server.url(*used)
    })
}

/// The results of [`empty_database`] on this thread since the last call.
pub fn take_used_databases() -> Vec<String> {
    USED_URLS.take()
}
