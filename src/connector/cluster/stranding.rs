//! Finds the events that leave clients waiting without their knowledge: a node that vanishes, and a step of the clock.
//!
//! On a shared broker, a node that has vanished leaves an expired heartbeat. A single node has none, so it leaves a record when it
//! stops cleanly, and deletes that when it starts. If the record cannot be written, the stop counts as a crash.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::records::{self, CLEAN_STOP};
use crate::{
    broker::{Engine, Kind},
    connector::{ConnectorError, record},
    rules::expiry::STRANDED_MS,
    util::held_clock,
};

/// A smaller gain of the broker's clock on this node's monotonic time is an error of measurement.
const MIN_STEP: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct CleanStop {
    /// Clients may still be waiting for the run before the one that stopped.
    stranded_ms: u64,
}

struct Reading {
    broker_ms: u64,
    at: Instant,
    /// When the clock last stepped forward.
    stepped_at: Option<Instant>,
}

pub(crate) struct Stranding {
    broker: Arc<dyn Engine>,
    /// When another node was last seen to have vanished, or a single node started after it had.
    vanished_ms: AtomicU64,
    reading: Mutex<Reading>,
}

impl Stranding {
    pub fn new(broker: Arc<dyn Engine>) -> Self {
        let reading = Reading { broker_ms: broker.now_ms(), at: Instant::now(), stepped_at: None };
        Self { broker, vanished_ms: AtomicU64::new(0), reading: Mutex::new(reading) }
    }

    /// Call every few seconds, so that drift does not add up to a step.
    pub fn watch_clock(&self) {
        self.since_step();
    }

    /// Reads the clock, and returns how long ago it last stepped forward.
    fn since_step(&self) -> Option<Duration> {
        let reading = &mut *self.reading.lock();
        let (broker_ms, at) = (self.broker.now_ms(), Instant::now());
        let gain_ms = broker_ms.saturating_sub(held_clock::served_until_ms(reading.broker_ms));
        if Duration::from_millis(gain_ms) > at - reading.at + MIN_STEP {
            reading.stepped_at = Some(at);
        }

        (reading.broker_ms, reading.at) = (broker_ms, at);
        reading.stepped_at.map(|stepped_at| at - stepped_at)
    }

    /// Whether clients have yet to show their use after a step of the clock.
    pub fn has_recent_step(&self) -> bool {
        self.since_step().is_some_and(|since| since < Duration::from_millis(STRANDED_MS))
    }

    /// The last such event that this node has seen itself, by the clock as it is now; 0 if there was none.
    pub fn last_ms(&self) -> u64 {
        let since_step = self.since_step();
        let now_ms = self.broker.now_ms();
        let stepped_ms = since_step.map_or(0, |since| now_ms.saturating_sub(since.as_millis() as u64));

        stepped_ms.max(self.vanished_ms.fetch_min(now_ms, Relaxed).min(now_ms))
    }

    /// The expired heartbeat is gone once its node has returned, but a client that was cut off may still be waiting.
    pub fn note_vanished(&self, at_ms: u64) {
        self.vanished_ms.fetch_max(at_ms, Relaxed);
    }

    /// Call before the node serves.
    pub async fn note_start(&self) {
        if self.broker.capabilities().multiple_nodes {
            return;
        }

        let mut stranded_ms = self.broker.now_ms();
        if let Ok(Some(found)) = self.broker.get(Kind::System, CLEAN_STOP).await {
            stranded_ms = record::decode(&found).map_or(stranded_ms, |stop: CleanStop| stop.stranded_ms);
            records::delete(self.broker.as_ref(), CLEAN_STOP, found.version).await;
        } else if self.broker.holds_at_least(Kind::Subscription, "projects/", 1).await == Ok(false) {
            stranded_ms = 0;
        }
        self.vanished_ms.store(stranded_ms, Relaxed);
    }

    /// Call on a single node, once its streams have ended.
    pub async fn note_clean_stop(&self) -> Result<(), ConnectorError> {
        let body = record::encode(&CleanStop { stranded_ms: self.last_ms() })?;
        Ok(records::create_if_absent(self.broker.as_ref(), CLEAN_STOP, body).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_vanished_node_is_remembered_after_its_heartbeat_is_gone() {
        let stranding = Stranding::new(crate::broker::embedded::Embedded::memory());
        [1000, 0].into_iter().for_each(|at_ms| stranding.note_vanished(at_ms));
        assert_eq!(stranding.last_ms(), 1000);
    }

    #[test]
    fn the_record_of_a_clean_stop_matches_its_fixture() {
        let fixture = std::fs::read_to_string("tests/formats/clean-stop.json").unwrap();
        assert_eq!(record::encode(&CleanStop { stranded_ms: 1_700_000_000_000 }).unwrap(), fixture.trim_end());
    }
}
