//! Rejects a store while a node from before release 0.10.0 is running on it.
//!
//! Such a node renews a heartbeat record every two seconds. The record outlives a node that was killed, so only a renewal counts.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::broker::{EngineError, Record};

/// In a heartbeat's name, this precedes the node's version.
pub const VERSION_MARK: &str = "+v";
/// The major and minor version of the oldest release that can run beside this one.
const OLDEST_COMPATIBLE: (u32, u32) = (0, 10);
pub const ADVICE: &str = "a node of release 0.9.0 or earlier is running on this broker, and this release can run only beside \
    0.10.0 or later; stop all such nodes, or upgrade them to 0.10.0 first";

/// A build without push, which those releases offered, uses the second.
const HEARTBEAT_PREFIXES: [&str; 2] = ["push-nodes/", "other-nodes/"];
/// How long those releases make a heartbeat valid.
const LIFE_MS: u64 = 8000;
const POLL: Duration = Duration::from_millis(100);

/// Whether the name of a heartbeat has too old a version, or none.
pub fn is_older(name: &str) -> bool {
    let version = name.split_once(VERSION_MARK).map_or("", |(_, version)| version);
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < OLDEST_COMPATIBLE
}

pub(crate) fn rejection() -> EngineError {
    EngineError::UnsupportedVersion(ADVICE.into())
}

/// Waits until the heartbeats of older nodes have expired, and fails if one is renewed. `now_ms` is the store's time, and `list`
/// reads the system records with a prefix.
pub(crate) async fn require_stopped<F>(now_ms: u64, list: impl Fn(&'static str) -> F) -> Result<(), EngineError>
where
    F: Future<Output = Result<Vec<Record>, EngineError>>,
{
    let first = heartbeats(&list).await?;
    let until_ms = first.iter().filter_map(|record| str::from_utf8(&record.body).ok()?.parse::<u64>().ok()).max().unwrap_or(0);
    let deadline = Instant::now() + Duration::from_millis(until_ms.saturating_sub(now_ms).min(LIFE_MS));

    while Instant::now() < deadline {
        sleep(POLL).await;
        if heartbeats(&list).await?.iter().any(|record| !first.contains(record)) {
            return Err(rejection());
        }
    }
    Ok(())
}

async fn heartbeats<F>(list: &impl Fn(&'static str) -> F) -> Result<Vec<Record>, EngineError>
where
    F: Future<Output = Result<Vec<Record>, EngineError>>,
{
    let mut found = Vec::new();
    for prefix in HEARTBEAT_PREFIXES {
        found.extend(list(prefix).await?);
    }

    found.retain(|record| is_older(&record.name));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const NOW_MS: u64 = 1_000_000;

    /// Returns the result, and how many seconds it took. The heartbeat is renewed `step` times between two reads.
    async fn check(name: &str, until_ms: u64, step: u64) -> (Result<(), EngineError>, u64) {
        let version = Cell::new(1);
        let list = |prefix: &'static str| {
            version.set(version.get() + step);
            let record = Record { name: name.into(), version: version.get(), body: until_ms.to_string().into() };
            std::future::ready(Ok(Vec::from_iter(name.starts_with(prefix).then_some(record))))
        };

        let started = Instant::now();
        (require_stopped(NOW_MS, list).await, started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_renewed_heartbeat_of_an_older_release_is_rejected() {
        for name in ["push-nodes/0a", "other-nodes/0a+rate-units+v0.9.0", "push-nodes/0a+rate-units+v0.9.0"] {
            assert_eq!(check(name, NOW_MS + 7000, 1).await, (Err(rejection()), 0));
            assert_eq!(check(name, NOW_MS + 7000, 0).await, (Ok(()), 7));
            assert_eq!(check(name, NOW_MS - 1, 0).await, (Ok(()), 0));
            assert_eq!(check(name, 2 * NOW_MS, 0).await, (Ok(()), 8), "the store's clock has moved back");
        }
        for marks in ["+rate-units+v0.10.0+pulse", "+v0.10.1-rc.1+later", "+v1.0.0"] {
            assert_eq!(check(&format!("push-nodes/0a{marks}"), NOW_MS + 7000, 1).await, (Ok(()), 0));
        }
    }
}
