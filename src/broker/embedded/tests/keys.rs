//! How the keys that detect duplicates are stored and released.

use std::ops::Range;

use futures::FutureExt;

use super::*;
use crate::broker::embedded::{keys::KEY_BYTES, log::Volume};

const WINDOW_MS: u64 = 600_000;

/// Publishes in requests of 500. Returns the message IDs and the number of duplicates.
async fn publish(rig: &Rig, keys: Range<u64>) -> (Vec<u64>, usize) {
    let (mut ids, mut duplicates, payload) = (Vec::new(), 0, "x".repeat(100));
    for batch in keys.map(|key| (payload.as_str(), Some(key))).collect::<Vec<_>>().chunks(500) {
        let result = rig.publish_once(batch, WINDOW_MS, u64::MAX).await;
        ids.extend(result.message_ids);
        duplicates += result.duplicates.len();
    }
    (ids, duplicates)
}

fn checkpoint_of(directory: &Path) -> checkpoint_file::Stored {
    checkpoint_file::read(&Volume::os(), directory, checkpoint::FORMAT).unwrap().unwrap()
}

fn logged(rig: &Rig) -> Vec<[Location; 2]> {
    rig.broker.shared.state.lock().keys.logged()
}

impl Embedded {
    /// Sets the memory limit so that a single topic keeps this many keys.
    pub(crate) fn limit_keys(&self, keys: u64) {
        self.shared.state.lock().limits.memory = 8 * keys * KEY_BYTES;
    }
}

#[tokio::test]
async fn keys_survive_restarts_checkpoints_compaction_and_repair() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await;
    let queue = rig.queue(1, |_| {}).await;
    let expected = (publish(&rig, 0..3000).await.0, 3000);
    rig = rig.restart(directory.path());
    assert_eq!(publish(&rig, 0..3000).await, expected);

    rig.pass(10);
    rig.broker.seek(&queue, SeekTarget::Time(rig.now_ms()), None).await.unwrap();
    rig.checkpoint_with_pages_logged();
    let before = logged(&rig);
    assert!(checkpoint_of(directory.path()).body.len() < 12_000, "only the last page is in the checkpoint");
    rig = rig.restart(directory.path());
    assert_eq!(publish(&rig, 0..3000).await, expected);

    for _ in 0..3 {
        rig.publish(&[&"x".repeat(100_000)]).await;
    }
    rig.gather(u64::MAX);
    assert!(!rig.broker.shared.log.segments().contains(&before[0][0].segment));
    rig.checkpoint_with_pages_logged();
    assert_eq!(logged(&rig).len(), before.len());
    let Rig { broker, clock, topic, versions } = rig;
    drop(broker);
    let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::on_disk(directory.path(), Durability::None) };
    let report = repair::apply(Volume::stepped(Arc::new(log::Os)), options, Clock::Manual(clock.clone())).unwrap();
    assert_eq!(report.findings, []);
    let rig = Rig { broker: Rig::open(directory.path(), &clock), clock, topic, versions };
    assert_eq!(publish(&rig, 0..3000).await, expected);
}

#[tokio::test]
async fn keys_survive_compaction_while_the_next_segment_is_not_ready() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::stepped(directory.path()).await;
    let shared = &rig.broker.shared;
    let expected = (publish(&rig, 0..3000).await.0, 3000);

    rig.prepare_segments();
    rig.checkpoint();
    assert_eq!(logged(&rig).iter().map(|[copy, _]| copy.segment).collect::<Vec<_>>(), [1; 5]);

    let header = encode(&Op::Pages).unwrap();
    while shared.log.admit(AppendKind::Control).is_ok() {
        let appended = shared.log.append(AppendKind::Control, false, &header, &[[&[0; 1000], &[]]]).unwrap();
        shared.log.written(appended.position).await.unwrap();
    }

    // The checkpoint of a shutdown does not wait for the next segment. `Rig::gather` would also step the pool.
    shared.timer.stop();
    compaction::compact(shared, &[1]).await.unwrap();
    maintenance::checkpoint(shared).await.unwrap();
    assert!(logged(&rig).is_empty());

    rig.prepare_segments();
    assert!(!shared.log.segment_path(1).exists());

    let rig = rig.restart(directory.path());
    assert_eq!(publish(&rig, 0..3000).await, expected);

    rig.checkpoint_with_pages_logged();
    assert_eq!(logged(&rig).len(), 5);
}

#[tokio::test]
async fn an_idle_topic_releases_its_keys_and_their_segments() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::on_disk(directory.path()).await;
    publish(&rig, 0..10_000).await;
    rig.checkpoint_with_pages_logged();
    let (first_segment, shared) = (logged(&rig)[0][0].segment, &rig.broker.shared);
    assert!(first_segment < shared.log.current_segment());
    rig.pass(WINDOW_MS);
    for _ in 0..6 {
        shared.log.block_on(maintenance::step(shared)).unwrap();
    }
    assert_eq!(shared.state.lock().keys.count(), 0);
    assert!(!shared.log.segments().contains(&first_segment));
}

#[tokio::test]
async fn a_corrupt_page_of_keys_is_reported_and_costs_only_its_keys() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await;
    publish(&rig, 0..1500).await;
    rig.checkpoint_with_pages_logged();
    // A later checkpoint, so that recovery does not read the records of the pages.
    rig.queue(1, |_| {}).await;
    rig.checkpoint();
    let pages = logged(&rig);
    for copy in [pages[0][0], pages[1][0], pages[1][1]] {
        let file = std::fs::File::options().write(true).open(log::segment_path(directory.path(), copy.segment)).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, b"corruption", copy.offset.into()).unwrap();
    }
    let rig = rig.restart(directory.path());
    let findings = rig.broker.shared.log.volume().findings();
    assert_eq!(findings.iter().map(|finding| finding.lost).collect::<Vec<_>>(), [false, true], "{findings:?}");
    assert_eq!(
        [publish(&rig, 0..512).await.1, publish(&rig, 512..1024).await.1, publish(&rig, 1024..1500).await.1],
        [512, 0, 476]
    );
}

#[tokio::test]
async fn a_duplicate_waits_until_its_first_copy_is_durable() {
    let clock = Arc::new(AtomicU64::new(START_MS));
    let volume = Volume::stepped(Arc::new(log::simulated::SimulatedDisk::new(1, 1 << 30)));
    let options = LogOptions { segment_bytes: SEGMENT_BYTES, ..LogOptions::on_disk(Path::new("/data"), Durability::Fsync) };
    let broker = Embedded::start_on(&volume, options, Clock::Manual(clock.clone())).unwrap();
    let log = broker.shared.log.clone();
    let rig = log.block_on(Rig::with_topic(broker, clock, Some(WINDOW_MS)));
    let (mut first, mut second) = (Box::pin(publish(&rig, 0..1)), Box::pin(publish(&rig, 0..1)));
    assert_eq!((first.as_mut().now_or_never(), second.as_mut().now_or_never()), (None, None));
    let (ids, duplicates) = log.block_on(second);
    assert_eq!((duplicates, log.durable_position()), (1, log.position()));
    assert_eq!(log.block_on(first), (ids, 0));
}

#[tokio::test]
async fn a_clock_that_is_set_back_does_not_extend_the_window() {
    let rig = Rig::new().await;
    publish(&rig, 0..1).await;
    rig.clock.fetch_sub(3_600_000, Ordering::AcqRel);
    assert_eq!(publish(&rig, 0..1).await.1, 1);
    rig.pass(WINDOW_MS);
    assert_eq!(publish(&rig, 0..1).await.1, 0);
}

#[tokio::test]
async fn a_topic_forgets_keys_rather_than_exceed_its_share_of_memory() {
    let rig = Rig::new().await;
    rig.broker.limit_keys(600);
    let messages: Vec<_> = (0..1000).map(|key| ("m", Some(key))).collect();
    assert_eq!(rig.publish_once(&messages, WINDOW_MS, u64::MAX).await.forgotten, 400);
    assert_eq!(publish(&rig, 400..1000).await.1, 600);
}

#[tokio::test]
async fn removing_an_expired_key_leaves_its_successor() {
    let rig = Rig::new().await;
    for _ in 0..3 {
        let (ids, duplicates) = publish(&rig, 0..10).await;
        rig.checkpoint();
        assert_eq!((duplicates, publish(&rig, 0..10).await), (0, (ids, 10)));
        assert_eq!(rig.broker.shared.state.lock().keys.count(), 10);
        rig.pass(WINDOW_MS);
    }
}

#[tokio::test]
async fn keys_are_found_after_newer_ones_with_a_shorter_window_were_removed() {
    let rig = Rig::new().await;
    publish(&rig, 0..3).await;
    rig.publish_once(&[("m", Some(100))], 1000, u64::MAX).await;
    rig.pass(1000);
    rig.checkpoint();
    assert_eq!(rig.broker.shared.state.lock().keys.count(), 3);
    let (ids, duplicates) = publish(&rig, 0..6).await;
    assert_eq!((duplicates, publish(&rig, 0..6).await), (3, (ids, 6)));
}
