//! Sequences of faults that are too rare for the simulation's fixed seeds, scripted on its disk.
//!
//! The log's threads and the background work run only where a test steps them.

use std::pin::pin;

use futures::FutureExt;

use super::*;
use crate::broker::embedded::log::{FileSystem, Volume, simulated::SimulatedDisk};

const DIRECTORY: &str = "/data";
/// An eighth of this is still large enough for a segment.
const LARGE_SEGMENT_BYTES: u32 = 1 << 20;

/// A disk, and how a broker is started on it.
struct Host {
    disk: SimulatedDisk,
    options: LogOptions,
}

impl Host {
    fn new(segment_bytes: u32, durability: Durability) -> Self {
        let options = LogOptions { segment_bytes, ..LogOptions::on_disk(Path::new(DIRECTORY), durability) };
        Self { disk: SimulatedDisk::new(1, 1 << 30), options }
    }

    fn start(&self, clock: &Arc<AtomicU64>) -> Result<Arc<Embedded>, EngineError> {
        let volume = Volume::stepped(Arc::new(self.disk.clone()));
        Embedded::start_on(&volume, self.options.clone(), Clock::Manual(clock.clone())).map(uncached)
    }

    async fn rig(&self) -> Rig {
        let clock = Arc::new(AtomicU64::new(START_MS));
        Rig::with_topic(self.start(&clock).unwrap(), clock, None).await
    }

    /// Kills the process, and starts another after `meanwhile`.
    fn restart(&self, rig: Rig, meanwhile: impl FnOnce()) -> Rig {
        let Rig { broker, clock, topic, versions } = rig;
        self.disk.state().calls_left = Some(0);
        drop(broker);
        self.disk.state().calls_left = None;

        meanwhile();
        Rig { broker: self.start(&clock).unwrap(), clock, topic, versions }
    }

    /// Another program takes all of the free space but `bytes`.
    fn leave_free(&self, bytes: u32) {
        let mut disk = self.disk.state();
        disk.capacity = disk.used() + u64::from(bytes);
    }

    fn flip(&self, location: Location) {
        let name = format!("{:010}.log", location.segment);
        self.disk.state().corrupt(&name, |bytes| bytes[location.offset as usize] ^= 1);
    }
}

impl Rig {
    /// Writes records without an effect for as long as `is_wanted`. Returns the body of the last.
    async fn pad_log(&self, is_wanted: impl Fn(&Log) -> bool) -> Location {
        let (log, header) = (&self.broker.shared.log, encode(&Op::Pages).unwrap());
        loop {
            let appended = log.append(AppendKind::Control, false, &header, &[[&[1; 2000], &[]]]).unwrap();
            log.written(appended.position).await.unwrap();
            if !is_wanted(log) {
                return appended.bodies[0];
            }
        }
    }

    async fn continue_in_next_segment(&self) -> Location {
        let current = self.broker.shared.log.current_segment();
        self.pad_log(|log| log.admit(AppendKind::Data).is_ok() && log.current_segment() == current).await;
        self.prepare_segments();
        self.pad_log(|log| log.current_segment() == current).await
    }
}

/// Fills four segments with a backlog, and most of a fifth while the sixth is not ready. Returns the number of messages.
async fn backlog_on_slow_disk() -> (Rig, QueueRef, u64) {
    let mut rig = Host::new(SEGMENT_BYTES, Durability::None).rig().await;
    let queue = rig.queue(1, |_| {}).await;
    let log = &rig.broker.shared.log;

    let mut count = 0;
    while log.segment_sizes().get(&5).is_none_or(|size| *size < u64::from(SEGMENT_BYTES) / 2) {
        rig.publish_numbers(count..count + 200, 1000, &queue, 1).await;
        count += 200;
        if log.current_segment() < 5 {
            rig.prepare_segments();
        }
    }
    (rig, queue, count)
}

#[tokio::test]
async fn background_work_leaves_the_end_of_a_segment_to_pulls_and_acks() {
    for is_compaction in [true, false] {
        let (rig, queue, count) = backlog_on_slow_disk().await;
        let shared = &rig.broker.shared;
        let mut work = pin!(async {
            if is_compaction {
                compaction::compact(shared, &[1, 2]).await.map(drop)
            } else {
                maintenance::checkpoint(shared).await
            }
        });

        let has_ended = (0..1000).any(|_| work.as_mut().now_or_never().is_some());
        assert_eq!(rig.ack(&queue, &rig.pull(&queue, 1).await).await, [Outcome::Done]);
        assert!(!has_ended, "the work did not wait for the next segment");

        shared.log.block_on(work).unwrap();
        assert!(is_compaction || shared.state.lock().index.unwritten().is_empty());
        assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, count - 1);
    }
}

#[tokio::test]
async fn ordered_messages_are_delivered_if_their_segment_is_lost_after_compaction_has_moved_them() {
    const COUNT: u64 = 1100;
    let host = Host::new(SEGMENT_BYTES, Durability::None);
    let mut rig = host.rig().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_numbers(0..COUNT, 1, &queue, 1).await;

    // The others now wait for their key.
    let first = rig.pull(&queue, 1).await;
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.checkpoint();
    assert_eq!(rig.broker.shared.state.lock().index.logged().len(), 1);
    rig.continue_in_next_segment().await;
    rig.checkpoint();

    let shared = &rig.broker.shared;
    shared.log.block_on(compaction::compact(shared, &[1])).unwrap();
    let lost = shared.log.segment_path(1);
    let rig = host.restart(rig, || host.disk.remove(&lost).unwrap());

    rig.prepare_segments();
    rig.ack(&queue, &first).await;
    assert!(rig.drain_numbers(&queue).await.into_iter().eq(1..COUNT));
}

#[tokio::test]
async fn a_page_of_keys_with_one_corrupt_copy_survives_two_starts() {
    let host = Host::new(SEGMENT_BYTES, Durability::None);
    let mut rig = host.rig().await;
    let messages: Vec<_> = (0..600).map(|key| ("m", Some(key))).collect();
    rig.publish_once(&messages, 600_000, u64::MAX).await;
    rig.checkpoint();

    // Only the page keeps the first segment.
    rig.continue_in_next_segment().await;
    rig.checkpoint();
    let [[first_copy, _]] = rig.broker.shared.state.lock().keys.logged()[..] else { panic!("there must be one page") };
    assert_eq!(first_copy.segment, 1);

    rig = host.restart(rig, || host.flip(first_copy));
    rig.continue_in_next_segment().await;
    rig.prepare_segments();
    rig = host.restart(rig, || {});
    assert_eq!(rig.publish_once(&messages, 600_000, u64::MAX).await.duplicates.len(), messages.len());
}

#[tokio::test]
async fn a_failed_sync_during_recovery_does_not_corrupt_the_log_at_the_next_power_failure() {
    let host = Host::new(SEGMENT_BYTES, Durability::None);
    let mut rig = host.rig().await;
    let queue = rig.queue(1, |_| {}).await;
    let log = &rig.broker.shared.log;

    // The first segment keeps free space, because the next record does not fit into it.
    rig.pad_log(|log| log.position() < u64::from(SEGMENT_BYTES) * 5 / 8).await;
    rig.prepare_segments();
    let (header, body) = (encode(&Op::Pages).unwrap(), vec![1; SEGMENT_BYTES as usize * 3 / 8]);
    let torn = log.append(AppendKind::Control, false, &header, &[[&body, &[]]]).unwrap();
    log.written(torn.position).await.unwrap();
    assert_eq!(torn.bodies[0].segment, 2);

    let clock = rig.clock.clone();
    let rig = host.restart(rig, || {
        host.flip(torn.bodies[0]);
        host.disk.state().loses_syncs = true;
        assert!(host.start(&clock).is_err());
        host.disk.state().loses_syncs = false;
    });
    rig.prepare_segments();
    rig.checkpoint();
    rig.publish(&["kept"]).await;
    rig.broker.shared.log.sync_files().unwrap();

    let rig = host.restart(rig, || host.disk.state().lose_power());
    assert_eq!(rig.texts(&queue, 1).await, ["kept"]);
}

/// The only segment is full, and the only other space is that of the next checkpoint.
async fn exhausted_log(host: &Host) -> (Rig, QueueRef) {
    let mut rig = host.rig().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["waiting"]).await;

    rig.pad_log(|log| log.admit(AppendKind::Control).is_ok()).await;
    // `Rig::checkpoint` would also step the pool.
    maintenance::checkpoint(&rig.broker.shared).await.unwrap();
    host.leave_free(0);
    (rig, queue)
}

#[tokio::test]
async fn an_exhausted_log_gets_the_space_of_the_next_checkpoint() {
    for restarts in [false, true] {
        let host = Host::new(LARGE_SEGMENT_BYTES, Durability::None);
        let (mut rig, queue) = exhausted_log(&host).await;
        if restarts {
            rig = host.restart(rig, || {});
        }
        let shared = &rig.broker.shared;
        // After a start, only a rejected record requests the next segment.
        assert!(shared.log.append(AppendKind::Data, false, b"", &[]).is_err());
        rig.prepare_segments();
        assert!(matches!(shared.log.admit(AppendKind::Control), Err(log::LogError::Full(_))));

        shared.log.block_on(maintenance::step(shared)).unwrap();
        rig.prepare_segments();
        assert_eq!(rig.texts(&queue, 1).await, ["waiting"], "restarts: {restarts}");
    }
}

#[tokio::test]
async fn a_small_segment_gets_its_successor_as_soon_as_there_is_space() {
    let host = Host::new(LARGE_SEGMENT_BYTES, Durability::None);
    let (rig, _) = exhausted_log(&host).await;
    let small = LARGE_SEGMENT_BYTES / 8;
    host.leave_free(small);
    rig.prepare_segments();

    // Half of the small segment is free, which is too little for a compaction.
    rig.pad_log(|log| log.control_room() > u64::from(small) / 2).await;
    assert_eq!(rig.broker.shared.log.current_segment(), 2);

    host.leave_free(small);
    rig.prepare_segments();
    assert!(rig.broker.shared.log.control_room() > u64::from(small));
}
