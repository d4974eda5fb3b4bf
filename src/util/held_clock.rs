//! Lets a test hold the broker's clock of a node process. Only a build with debug assertions has this switch.
//!
//! `LANDLINE_TEST_CLOCK` names a file, which all nodes of the test share and which the test replaces atomically. It has times in
//! milliseconds: the present, and then the start and the end of each *lapse*, a period in which no node did anything.
//!
//! Any other step of the clock stands for time in which the nodes kept serving. They cannot have renewed a heartbeat during a
//! step, so the code that looks for a missed renewal asks [`served_until_ms`].

use std::{
    fmt::Debug,
    fs,
    path::PathBuf,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

const VARIABLE: &str = "LANDLINE_TEST_CLOCK";
/// How soon a waiter notices that a manual clock was moved.
pub(crate) const RESOLUTION: Duration = Duration::from_millis(20);

/// A clock that stands still until a test moves it.
pub(crate) trait ManualClock: Debug + Send + Sync {
    /// Milliseconds since the epoch.
    fn now_ms(&self) -> u64;
}

impl ManualClock for AtomicU64 {
    fn now_ms(&self) -> u64 {
        self.load(Ordering::Acquire)
    }
}

#[derive(Debug, Clone)]
struct ClockFile(PathBuf);

impl ClockFile {
    fn of_process() -> Option<&'static Self> {
        static FILE: LazyLock<Option<ClockFile>> =
            LazyLock::new(|| std::env::var_os(VARIABLE).map(|path| ClockFile(path.into())));
        if cfg!(debug_assertions) { FILE.as_ref() } else { None }
    }

    /// Reads the file every time, so that no node lags behind a step.
    fn times(&self) -> Vec<u64> {
        let text = fs::read_to_string(&self.0).unwrap_or_else(|error| panic!("{VARIABLE}: {error}"));
        text.split_whitespace().map(|word| word.parse().unwrap_or_else(|error| panic!("{VARIABLE}: {error}"))).collect()
    }
}

impl ManualClock for ClockFile {
    fn now_ms(&self) -> u64 {
        self.times()[0]
    }
}

/// The held clock, if this process has one.
pub(crate) fn get() -> Option<Arc<dyn ManualClock>> {
    ClockFile::of_process().map(|file| Arc::new(file.clone()) as _)
}

/// The clock that a test in this process has given to an engine, or else the held one.
pub(crate) fn or_held(given: Option<Arc<AtomicU64>>) -> Option<Arc<dyn ManualClock>> {
    given.map(|clock| clock as _).or_else(get)
}

/// Until when a node that was serving at `seen_ms` counts as having served. Without a held clock, that is `seen_ms`.
pub(crate) fn served_until_ms(seen_ms: u64) -> u64 {
    ClockFile::of_process().map_or(seen_ms, |file| next_lapse_or_present(&file.times(), seen_ms))
}

fn next_lapse_or_present(times: &[u64], seen_ms: u64) -> u64 {
    let next_lapse = times[1..].chunks_exact(2).find(|lapse| lapse[1] > seen_ms);
    next_lapse.map_or(times[0], |lapse| lapse[0]).max(seen_ms)
}

/// How long to sleep for a time that is this far away on the broker's clock.
pub(crate) fn sleep_for(left: Duration) -> Duration {
    if ClockFile::of_process().is_some() { left.min(RESOLUTION) } else { left }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_serves_until_the_next_lapse() {
        let times = [90, 20, 30, 50, 70];
        assert_eq!([0, 20, 30, 70, 90].map(|seen_ms| next_lapse_or_present(&times, seen_ms)), [20, 20, 50, 90, 90]);
    }
}
