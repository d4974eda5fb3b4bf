//! Copies the history from another node after a start or a gap, so that every node draws the same charts.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    Monitor,
    history::{History, INTERVAL_MS},
};
use crate::{
    connector::{
        ConnectorError,
        peers::{Query, Samples},
    },
    util::retry::Backoff,
};

/// A copy can have megabytes, and an overloaded node misses samples all the time.
const BETWEEN_COPIES: Backoff = Backoff::new(Duration::from_millis(INTERVAL_MS), Duration::from_secs(300));
const COMPRESSION_LEVEL: i32 = 1;

impl Samples for Mutex<History> {
    fn count(&self) -> u64 {
        self.lock().samples()
    }

    fn export(&self) -> Option<String> {
        let bytes = self.lock().encode()?;
        Some(STANDARD.encode(zstd::encode_all(&bytes[..], COMPRESSION_LEVEL).ok()?))
    }
}

fn import(text: &str) -> Option<History> {
    History::decode(&zstd::decode_all(&STANDARD.decode(text).ok()?[..]).ok()?)
}

impl Monitor {
    pub(super) async fn catch_up_periodically(self: Arc<Self>) {
        self.enabled.cancelled().await;
        let mut backoff = BETWEEN_COPIES;
        let mut next_copy = Instant::now();
        loop {
            // Queries for counts wait for the copy after a long gap, so that one is not put off.
            let is_due = {
                let history = self.history.lock();
                history.is_incomplete() && (history.last_complete().is_some() || next_copy <= Instant::now())
            };

            if is_due {
                match self.longest_history().await {
                    Ok(other) => self.history.lock().complete_from(other),
                    Err(error) => tracing::debug!(%error, "cannot copy another node's history"),
                }
                next_copy = Instant::now() + backoff.next_delay();
            }
            sleep(Duration::from_millis(INTERVAL_MS)).await;
        }
    }

    /// `None` if no other node has as many samples as this one.
    async fn longest_history(&self) -> Result<Option<History>, ConnectorError> {
        let silent = |node: &str| ConnectorError::Unavailable(format!("node {node} did not reply"));
        let own = &self.options.node_id;

        let lengths = self.peers.poll::<u64>(&Query::HistoryLength).await?;
        let longest = lengths.received.into_iter().max_by_key(|(node, length)| (*length, node != own));
        let Some((node, _)) = longest.filter(|(node, length)| node != own && *length > 0) else {
            let unknown = lengths.unreachable.iter().find(|node| !lengths.unsupported.contains(node));
            return unknown.map_or(Ok(None), |node| Err(silent(node)));
        };

        let replies = self.peers.poll::<String>(&Query::History(node.clone())).await?;
        let (_, text) = replies.received.first().ok_or_else(|| silent(&node))?;
        Ok(import(text))
    }
}
