//! The engine through the port, on a clock that is set by hand, checked against what the port promises.

mod clock;
mod faults;
mod format;
mod full_disk;
mod keys;
mod model;
mod packing;
mod paging;
mod quiet;
mod recipients;
mod restarts;
mod room;
mod simulation;

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicU64},
};

use super::{log::LogOptions, *};
use crate::broker::conformance::wait::SOON;
use crate::{
    broker::{
        Effect, Expect, Target,
        conformance::{self, START_MS, account, change, ledger, retry, text},
    },
    model::EncodedMessage,
};

/// Of a broker on disk: so small that tests fill several.
pub const SEGMENT_BYTES: u32 = 256 << 10;

conformance::suites! { #[cfg(test)] deduplication, deferral, fairness, key_windows, outages, promises }

pub type Rig = conformance::Rig<Embedded>;

/// Packs all but a few waiting messages, without rounding their backoff.
pub const EAGER_PACKING: queue::Packing = queue::Packing { after: 3, line: 2, granularity_ms: 1 };

/// Unloads index blocks and packs messages as early as possible, so that small tests exercise both.
fn uncached(broker: Arc<Embedded>) -> Arc<Embedded> {
    broker.shared.state.lock().index.cache_blocks = 0;
    broker.shared.state.lock().limits.packing = EAGER_PACKING;
    broker
}

impl Rig {
    pub async fn new() -> Self {
        Self::with_topic_retention(None).await
    }

    pub async fn for_wakeups() -> Self {
        Self::new().await
    }

    pub async fn with_topic_retention(retention_ms: Option<u64>) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let broker = uncached(Embedded::memory_with_clock(Clock::Manual(clock.clone())));
        Self::with_topic(broker, clock, retention_ms).await
    }

    /// A broker on disk, with small segments.
    pub async fn on_disk(directory: &Path) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let broker = Self::open(directory, &clock);
        Self::with_topic(broker, clock, None).await
    }

    /// Nothing is synced: the process doesn't die with the power.
    fn open(directory: &Path, clock: &Arc<AtomicU64>) -> Arc<Embedded> {
        let segment_bytes = SEGMENT_BYTES;
        let options = LogOptions { segment_bytes, ..LogOptions::on_disk(directory, Durability::None) };
        uncached(Embedded::start_on(&crate::broker::embedded::log::Volume::os(), options, Clock::Manual(clock.clone())).unwrap())
    }

    /// Like [`on_disk`](Self::on_disk), but background work runs only when the test steps it.
    pub async fn stepped(directory: &Path) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let broker = uncached(Self::open_stepped(directory, &clock));
        Self::with_topic(broker, clock, None).await
    }

    fn open_stepped(directory: &Path, clock: &Arc<AtomicU64>) -> Arc<Embedded> {
        let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::on_disk(directory, Durability::None) };
        Embedded::start_on(&log::Volume::stepped(Arc::new(log::Os)), options, Clock::Manual(clock.clone())).unwrap()
    }

    /// Lets a stepped log prepare its next segment and its reserve.
    pub fn prepare_segments(&self) {
        (0..3).for_each(|_| self.broker.shared.log.step_pool());
    }

    /// A restart, checkpoint or compaction can leave a small segment almost full before the next one is ready.
    pub async fn wait_for_log_space(&self) {
        let started = Instant::now();
        while self.broker.shared.log.admit(AppendKind::Data).is_err() {
            assert!(started.elapsed() < SOON, "the log has no next segment");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The broker again, from what is on disk.
    pub fn restart(self, directory: &Path) -> Self {
        let Self { broker, clock, topic, versions } = self;
        drop(broker);
        let broker = Self::open(directory, &clock);
        Self { broker, clock, topic, versions }
    }

    /// Empties segments with at most `sparse` needed bytes, as a checkpoint does, and takes the checkpoint that lets go of
    /// them.
    pub fn gather(&self, sparse: u64) {
        let shared = &self.broker.shared;
        shared.log.block_on(async {
            let _exclusive = shared.maintenance.lock().await;
            let current = shared.log.current_segment();
            let live = maintenance::sweep(shared).await;
            let segments: Vec<u32> =
                live.range(..current).filter(|(_, used)| **used <= sparse).map(|(segment, _)| *segment).collect();
            while let Err(error) = compaction::compact(shared, &segments).await {
                assert!(matches!(error, EngineError::Unavailable(_)), "{error}");
            }
        });
        self.checkpoint();
    }

    pub fn checkpoint(&self) {
        let shared = &self.broker.shared;
        shared.log.block_on(maintenance::checkpoint(shared)).unwrap();
    }

    /// Writes checkpoints until all complete pages of the index and of keys are in the log. A checkpoint stores them inline
    /// if the log rejects them.
    pub fn checkpoint_with_pages_logged(&self) {
        let started = Instant::now();
        loop {
            self.checkpoint();

            let state = self.broker.shared.state.lock();
            if state.index.unwritten().is_empty() && state.keys.unwritten().is_empty() {
                return;
            }
            assert!(started.elapsed() < SOON, "the pages are never written to the log");
        }
    }
}

#[tokio::test]
async fn leases_that_run_out_are_counted_since_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(folder.path()).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b", "c"]).await;
    let expired = async |rig: &Rig| rig.broker.stats(&queue).await.unwrap().expired_leases;
    let leased = rig.pull(&queue, 3).await;
    rig.modify(&queue, &leased[..1], 0).await;
    assert_eq!(expired(&rig).await, Some(0));
    rig.pass(10_050);
    assert_eq!(expired(&rig).await, Some(2));
    let rig = rig.restart(folder.path());
    assert_eq!(expired(&rig).await, Some(0));
}

#[tokio::test]
async fn a_crash_forgets_no_more_than_an_hour_of_use() {
    const HOUR_MS: u64 = 3_600_000;
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(folder.path()).await;
    let queue = rig.queue(1, |_| {}).await;
    for hour in 1..=50 {
        rig.pass(HOUR_MS);
        if hour % 2 == 0 {
            rig.pull(&queue, 1).await;
        } else {
            rig.broker.touch(&queue).await.unwrap();
        }
    }
    let rig = rig.restart(folder.path());
    let active_ms = rig.broker.stats(&queue).await.unwrap().last_active_ms - START_MS;
    assert!(active_ms >= 49 * HOUR_MS, "{active_ms}");
}

#[tokio::test]
async fn after_a_restart_a_key_still_belongs_to_the_session_that_has_its_first_message() {
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(folder.path()).await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("a", "k"), ("b", "k"), ("c", "k")]).await;
    // Given back, so that all of it waits in line for anybody, and then the first of the line is taken.
    let leased = rig.pull(&queue, 3).await;
    rig.modify(&queue, &leased[..1], 0).await;
    assert_eq!(rig.texts(&queue, 1).await, ["a"]);
    let rig = rig.restart(folder.path());
    assert_eq!(rig.texts(&queue, 3).await, [""; 0]);
    rig.pass(10_050);
    assert_eq!(rig.texts(&queue, 3).await, ["a", "b", "c"]);
}
