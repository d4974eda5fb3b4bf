//! Tells the operator what has filled Redis.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use redis::cmd;
use tokio::time::Instant;

use super::Publishing;
use crate::broker::{
    Metric, MetricValue,
    redis::{
        keys,
        keys::queue_of,
        state::{BACKLOG_BYTES_AT, number_at},
    },
};

/// Rejected publishers retry at a high rate, so they share one search for this long.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// The metric stays set for this long after a rejection: longer than client libraries back off.
const REPORTED_FOR: Duration = Duration::from_secs(90);
/// Subscriptions read concurrently.
const BATCH: usize = 100;

/// A backlog's size in bytes, and its subscription.
type Backlog = (u64, String);

/// What this node knows about Redis being full.
#[derive(Default)]
pub struct Fullness {
    rejected_at: Mutex<Option<Instant>>,
    largest: tokio::sync::Mutex<Option<(Instant, Option<Backlog>)>>,
}

impl Fullness {
    pub fn is_reported(&self) -> bool {
        self.rejected_at.lock().is_some_and(|at| at.elapsed() < REPORTED_FOR)
    }

    pub fn measure(&self) -> Metric {
        let about = "1 if Redis rejected a publish in the last 90 seconds because it was full";
        Metric { name: "short_of_space", about, value: MetricValue::Gauge(f64::from(u8::from(self.is_reported()))) }
    }

    /// The subscription that the last search found.
    pub async fn largest_backlog(&self) -> Option<String> {
        let largest = self.largest.lock().await;
        let (_, found) = largest.as_ref()?;
        found.as_ref().map(|(_, subscription)| subscription.clone())
    }
}

impl Publishing {
    /// Adds the largest backlog to the reason why Redis had no memory for a publish.
    pub(super) async fn explain_full(&self, reason: String) -> String {
        *self.fullness.rejected_at.lock() = Some(Instant::now());
        let mut largest = self.fullness.largest.lock().await;
        if largest.as_ref().is_none_or(|(at, _)| at.elapsed() >= SEARCH_INTERVAL) {
            let resources = self.executor.read_hash::<String>(keys::REGISTRY).await.unwrap_or_default();
            let (queues, topics): (Vec<_>, Vec<_>) = resources.into_iter().partition(|(key, _)| queue_of(key).is_some());
            // Publishes normally remove a topic's expired messages, and now there are none.
            topics.into_iter().for_each(|(key, _)| self.queues.purge_later(key));
            let mut found = None;
            for batch in queues.chunks(BATCH) {
                let backlogs = join_all(batch.iter().map(|(key, name)| self.backlog(key, name))).await;
                found = backlogs.into_iter().flatten().chain(found).max();
            }
            *largest = Some((Instant::now(), found));
        }
        match &*largest {
            Some((_, Some((bytes, subscription)))) => {
                format!("{reason}; the largest backlog is in {subscription} ({bytes} bytes)")
            }
            _ => reason,
        }
    }

    /// `None` if the backlog is empty or cannot be read.
    async fn backlog(&self, key: &str, name: &str) -> Option<Backlog> {
        let state: Bytes = self.executor.query(key, cmd("HGET").arg(key).arg("s")).await.ok()?;
        let bytes = number_at(&state, BACKLOG_BYTES_AT)?;
        (bytes > 0).then(|| (bytes, name.to_owned()))
    }
}
