//! Backlogs of many index blocks, which are loaded only when an operation needs them.

use std::collections::{BTreeMap, BTreeSet};

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::*;
use crate::broker::conformance::Shorthand;

const RETENTION_MS: u64 = 600_000;

impl Rig {
    /// Publishes numbers as messages. The queue's filter passes the multiples of `every`.
    pub async fn publish_numbers(&self, numbers: std::ops::Range<u64>, keys: u64, queue: &QueueRef, every: u64) {
        let key = |n: u64| n.checked_rem(keys).map_or(String::new(), |key| key.to_string());
        let messages = numbers.clone().map(|n| EncodedMessage::encode(n.to_string().as_bytes(), [], &key(n))).collect();
        let filtered = (0..).zip(numbers).filter(|(_, n)| !n.is_multiple_of(every)).map(|(at, _)| at).collect();
        self.append(messages, vec![Target { queue: queue.clone(), filtered }]).await.unwrap();
    }

    /// Pulls and acknowledges until nothing is available.
    pub async fn drain_numbers(&self, queue: &QueueRef) -> Vec<u64> {
        let mut numbers = Vec::new();
        loop {
            let leased = self.pull(queue, 700).await;
            if leased.is_empty() {
                return numbers;
            }
            self.ack(queue, &leased).await;
            numbers.extend(leased.iter().map(number));
        }
    }

    pub fn loaded_blocks(&self) -> usize {
        self.broker.shared.state.lock().topics.values().map(|log| log.loaded().len()).sum()
    }

    async fn peeked_bytes(&self, queue: &QueueRef) -> u64 {
        let (mut bytes, mut next) = (0, Some(0));
        while let Some(from) = next {
            let request = PeekRequest { queue: queue.clone(), from, max_messages: 900, max_bytes: u64::MAX };
            let peek = self.broker.peeked(request).await.unwrap();
            bytes += peek.messages.iter().map(|peeked| peeked.message.len() as u64).sum::<u64>();
            next = peek.next;
        }
        bytes
    }
}

pub fn number(leased: &Leased) -> u64 {
    text(leased).parse().unwrap()
}

pub fn multiples_of(every: u64) -> Option<Filter> {
    Some(Arc::new(move |message| str::from_utf8(message.data()).unwrap().parse::<u64>().unwrap().is_multiple_of(every)))
}

/// Runs random operations on one queue and compares it with plain sets of numbers.
async fn random_run(seed: u64) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let (ordered, retain_acked, every) = (seed & 1 == 1, seed & 2 == 2, [1, 3, 700][seed as usize % 3]);
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await;
    let queue = rig.queue(1, |c| (c.ordered, c.retain_acked, c.retention_ms) = (ordered, retain_acked, RETENTION_MS)).await;
    // With an unfiltered queue every message is stored, and the first one has gaps.
    let other = rig.queue(2, |_| {}).await;
    let (mut published, mut unacked, mut snapshot) = (BTreeMap::new(), BTreeSet::new(), None::<BTreeSet<u64>>);
    let (mut next, mut held) = (0, Vec::new());
    for step in 0..70 {
        match rng.random_range(0..15) {
            0..4 => {
                let numbers = next..next + rng.random_range(1..1000);
                next = numbers.end;
                rig.publish_numbers(numbers.clone(), 5, &queue, every).await;
                for n in numbers.filter(|n| n.is_multiple_of(every)) {
                    published.insert(n, rig.now_ms());
                    snapshot.iter_mut().chain([&mut unacked]).for_each(|set| _ = set.insert(n));
                }
                rig.pass(7);
            }
            4 | 5 => {
                let leased = rig.pull(&queue, [2, 300, 1500][rng.random_range(0..3)]).await;
                assert!(leased.iter().all(|leased| unacked.contains(&number(leased))), "seed {seed}, step {step}");
                held.extend(leased);
            }
            6 => {
                let acked: Vec<Leased> = held.extract_if(.., |_| rng.random_bool(0.8)).collect();
                rig.ack(&queue, &acked).await;
                acked.iter().for_each(|leased| _ = unacked.remove(&number(leased)));
            }
            7 => _ = rig.modify(&queue, &held[..held.len() / 2], 0).await,
            8 => rig.pass(rng.random_range(0..RETENTION_MS * 2 / 3)),
            9 => {
                let time_ms = published.values().nth(rng.random_range(0..=published.len() / 2)).copied().unwrap_or(0);
                rig.broker.seek(&queue, SeekTarget::Time(time_ms), None).await.unwrap();
                let reached = published.iter().filter(|(n, at)| **at >= time_ms && (retain_acked || unacked.contains(*n)));
                (unacked, held) = (reached.map(|(n, _)| *n).collect(), Vec::new());
            }
            10 if snapshot.is_none() && step > 30 => {
                rig.snapshot(9, &queue).await;
                snapshot = Some(unacked.clone());
            }
            10 if snapshot.is_some() => {
                rig.broker.seek(&queue, SeekTarget::Snapshot(9), multiples_of(every)).await.unwrap();
                (unacked, held) = (snapshot.clone().unwrap(), Vec::new());
            }
            10 | 11 => {
                rig.broker.seek(&other, SeekTarget::Time(rig.now_ms()), None).await.unwrap();
                rig.gather(u64::from(SEGMENT_BYTES));
            }
            12 => rig.checkpoint(),
            _ => rig = rig.restart(directory.path()),
        }
        rig.wait_for_log_space().await;

        published.retain(|_, at| *at + RETENTION_MS > rig.now_ms());
        unacked.retain(|n| published.contains_key(n));
        // Not at every step: reading the statistics loads blocks and completes the byte count.
        if step % 3 == 0 {
            let stats = rig.broker.stats(&queue).await.unwrap();
            let expected = (unacked.len() as u64, unacked.first().map(|n| published[n]));
            assert_eq!((stats.undelivered_messages, stats.oldest_unacked_ms), expected, "seed {seed}, step {step}");
            assert_eq!(stats.backlog_bytes, rig.peeked_bytes(&queue).await, "seed {seed}, step {step}");
        }
        rig.broker.shared.state.lock().shrink_caches();
    }
    rig.modify(&queue, &held, 0).await;
    let (mut drained, mut expected) = (rig.drain_numbers(&queue).await, Vec::from_iter(unacked));
    // A stable sort by key keeps the delivery order within each key.
    [&mut drained, &mut expected].into_iter().for_each(|list| list.sort_by_key(|n| if ordered { n % 5 } else { *n }));
    assert!(drained == expected, "seed {seed}: {} of {} messages", drained.len(), expected.len());
    assert_eq!(rig.broker.shared.log.volume().corrupt_records(), 0);
}

#[tokio::test]
async fn random_operations_on_unloaded_blocks_match_a_model() {
    let usual = u64::from(crate::broker::conformance::seed_count(2, 12));
    for seed in 0..std::env::var("PAGING_SEEDS").map_or(usual, |count| count.parse().unwrap()) {
        random_run(seed).await;
    }
}

async fn with_backlog(directory: &Path, thousands: u64, keys: u64) -> (Rig, QueueRef) {
    let mut rig = Rig::on_disk(directory).await;
    let queue = rig.queue(1, |c| (c.ordered, c.retention_ms) = (keys > 0, RETENTION_MS)).await;
    for n in 0..thousands {
        rig.publish_numbers(n * 1000..(n + 1) * 1000, keys, &queue, 1).await;
        rig.pass(1);
    }
    rig.checkpoint_with_pages_logged();
    (rig.restart(directory), queue)
}

#[tokio::test]
async fn an_untouched_backlog_is_not_loaded_to_start_seek_or_expire() {
    let directory = tempfile::tempdir().unwrap();
    let (rig, queue) = with_backlog(directory.path(), 128, 0).await;
    let bytes = std::fs::metadata(directory.path().join("checkpoint")).unwrap().len();
    assert!(bytes < 128_000 / 16, "{bytes}");
    assert_eq!(rig.loaded_blocks(), 0);
    rig.broker.shared.state.lock().index.cache_blocks = 1000;
    rig.snapshot(9, &queue).await;
    rig.broker.seek(&queue, SeekTarget::Time(START_MS + 50), None).await.unwrap();
    assert_eq!(rig.texts(&queue, 1).await, ["50000"]);
    rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
    rig.pass(RETENTION_MS - 29);
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 28_000);
    assert_eq!(rig.loaded_blocks(), 3, "two at the cursor and one at the retention limit");
}

#[tokio::test]
async fn a_key_behind_a_long_blocked_one_is_delivered_and_recovered() {
    let directory = tempfile::tempdir().unwrap();
    let (rig, queue) = with_backlog(directory.path(), 10, 1).await;
    rig.publish_keyed(&[("other", "other")]).await;
    let first = rig.pull(&queue, 1).await;
    assert_eq!(rig.texts(&queue, 1).await, ["other"]);
    let rig = rig.restart(directory.path());
    rig.ack(&queue, &first).await;
    assert!(rig.drain_numbers(&queue).await.into_iter().eq(1..10_000));
}

#[tokio::test]
async fn delivery_pauses_at_the_memory_limit_and_resumes_after_acks() {
    // Leases without ordering; leases and keys with it.
    for keys in [0, 10_000] {
        let directory = tempfile::tempdir().unwrap();
        let (mut rig, queue) = with_backlog(directory.path(), 10, keys).await;
        rig.broker.shared.state.lock().limits.memory = 1 << 20;
        let session = rig.session(&queue);
        let mut held = rig.pull(&queue, 1).await;
        held.extend(rig.pull(&queue, 10_000).await);
        session.woken().await;
        assert!(rig.lease(&queue, &session, 10).await.is_empty());
        let used = rig.broker.shared.state.lock().limits.delivery;
        assert!((64 << 10..65 << 10).contains(&used), "{used}");

        let other = rig.queue(2, |_| {}).await;
        rig.publish_numbers(10_000..10_010, keys, &queue, 1).await;
        assert_eq!(rig.pull(&other, 10).await.len(), 10, "other subscriptions are not affected");

        rig.ack(&queue, &held).await;
        assert!(rig.drain_numbers(&queue).await.into_iter().eq(held.len() as u64..10_010));
    }
}

#[tokio::test]
async fn publishes_are_rejected_while_the_index_is_at_the_memory_limit() {
    let directory = tempfile::tempdir().unwrap();
    let (rig, queue) = with_backlog(directory.path(), 10, 0).await;
    rig.broker.shared.state.lock().limits.memory = 4000;
    rig.checkpoint();
    let rejected = rig.append(vec![EncodedMessage::encode(b"1", [], "")], Vec::new()).await;
    assert!(matches!(&rejected, Err(EngineError::Full(text)) if text.contains("memory limit")), "{rejected:?}");
    rig.broker.seek(&queue, SeekTarget::Time(rig.now_ms()), None).await.unwrap();
    rig.checkpoint();
    rig.publish(&["1"]).await;
    assert_eq!(rig.drain_numbers(&queue).await, [1]);
}

#[tokio::test]
async fn index_pages_that_exceed_the_memory_limit_are_written_out() {
    // Everything fits into one segment, because the log rejects pages while it waits for the next.
    let directory = tempfile::tempdir().unwrap();
    let options = LogOptions { segment_bytes: 16 << 20, ..LogOptions::on_disk(directory.path(), Durability::None) };
    let clock = Arc::new(AtomicU64::new(START_MS));
    let broker =
        uncached(Embedded::start_on(&crate::broker::embedded::log::Volume::os(), options, Clock::Manual(clock.clone())).unwrap());
    let mut rig = Rig::with_topic(broker, clock, None).await;
    let queue = rig.queue(1, |c| c.ordered = true).await;

    let shared = &rig.broker.shared;
    {
        let _paused = shared.maintenance.lock().await;
        for n in 0..10 {
            rig.publish_numbers(n * 1000..(n + 1) * 1000, 100, &queue, 1).await;
        }

        let mut state = shared.state.lock();
        state.shrink_caches();
        state.limits.memory = 3 * state.backlog_memory_bytes();
        assert!(state.backlog_memory_bytes() > state.limits.backlog_budget());
    }

    // Enough steps for a sweep, but not for the checkpoint that an idle broker writes anyway.
    for _ in 0..6 {
        shared.log.block_on(maintenance::step(shared)).unwrap();
    }

    assert!(shared.state.lock().index.unwritten().is_empty());
    rig.publish(&["1"]).await;
}

#[tokio::test]
async fn messages_that_no_filter_passes_are_not_stored() {
    let mut rig = Rig::new().await;
    let (one, two) = (rig.queue(1, |_| {}).await, rig.queue(2, |c| c.ordered = true).await);
    let targets =
        vec![Target { queue: one.clone(), filtered: vec![0, 2, 3, 4] }, Target { queue: two.clone(), filtered: vec![0, 1, 3] }];
    rig.publish_filtered(&[("0", "a"), ("1", "b"), ("2", "k"), ("3", "c"), ("4", "k")], targets).await;
    assert_eq!(rig.broker.shared.state.lock().topics[&1].next_sequence(), 3);
    assert_eq!(rig.drain_numbers(&one).await, [1]);
    let first = rig.pull(&two, 1).await;
    assert!(rig.pull(&two, 1).await.is_empty(), "the next message has the same key");
    rig.ack(&two, &first).await;
    assert_eq!((number(&first[0]), rig.drain_numbers(&two).await), (2, vec![4]));
}

impl Rig {
    fn overwrite(&self, segment: u32, offset: u32, length: u32) {
        let file = std::fs::File::options().write(true).open(self.broker.shared.log.segment_path(segment)).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &vec![0; length as usize], offset.into()).unwrap();
    }

    /// Destroys the first `copies` of every page in the log, and returns the number of pages.
    fn destroy_pages(&self, copies: usize) -> usize {
        let mut state = self.broker.shared.state.lock();
        state.shrink_caches();
        let pages = state.index.logged();
        pages.iter().flat_map(|page| &page[..copies]).for_each(|copy| self.overwrite(copy.segment, copy.offset, copy.length));
        pages.len()
    }
}

#[tokio::test]
async fn a_corrupt_index_page_is_read_from_its_copy_or_rebuilt() {
    for copies in [1, 2] {
        let directory = tempfile::tempdir().unwrap();
        let (rig, queue) = with_backlog(directory.path(), 3, 0).await;
        assert_eq!(rig.destroy_pages(copies), 2);
        assert!(rig.drain_numbers(&queue).await.into_iter().eq(0..3000));
        let findings = rig.broker.shared.log.volume().findings();
        assert!(findings[0].what.contains("index page") && findings.iter().all(|finding| !finding.lost), "{findings:?}");
    }
}

#[tokio::test]
async fn a_rebuilt_block_has_the_times_and_keys_of_messages_that_compaction_moved() {
    let directory = tempfile::tempdir().unwrap();
    let (rig, _) = with_backlog(directory.path(), 9, 7).await;
    rig.gather(u64::from(SEGMENT_BYTES));
    let blocks = || Vec::from_iter((0..8).map(|index| rig.broker.shared.state.lock().block((1, index)).unwrap().cloned()));
    let before = blocks();
    assert!(before[0].as_ref().unwrap().entries[0].location.segment > 1);
    rig.checkpoint_with_pages_logged();
    assert_eq!(rig.destroy_pages(2), 8);
    assert!(blocks() == before);
}

#[tokio::test]
async fn a_rebuild_loses_only_the_publish_whose_record_is_corrupt_too() {
    let directory = tempfile::tempdir().unwrap();
    let (rig, queue) = with_backlog(directory.path(), 3, 0).await;
    let second = rig.broker.shared.state.lock().block((1, 0)).unwrap().unwrap().entries[1000].location;
    // The end of the record's header, which precedes the checksum of its first body.
    rig.overwrite(second.segment, second.offset - 12, 8);
    rig.destroy_pages(2);
    assert!(rig.drain_numbers(&queue).await.into_iter().eq((0..1000).chain(2000..3000)));
    assert!(rig.broker.shared.log.volume().findings()[0].lost);
}

#[tokio::test]
async fn messages_that_are_lost_behind_their_key_leave_the_backlog() {
    let directory = tempfile::tempdir().unwrap();
    let (rig, queue) = with_backlog(directory.path(), 4, 1).await;
    let first = rig.pull(&queue, 1).await;
    assert!(rig.pull(&queue, 1).await.is_empty());
    let second = rig.broker.shared.state.lock().block((1, 0)).unwrap().unwrap().entries[1000].location;
    rig.overwrite(second.segment, second.offset - 12, 8);
    rig.destroy_pages(2);
    rig.ack(&queue, &first).await;
    assert!(rig.drain_numbers(&queue).await.into_iter().eq((1..1000).chain(2000..4000)));
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);
    assert!(rig.broker.shared.log.volume().findings()[0].lost);
}

#[tokio::test]
async fn a_segment_header_that_is_corrupted_after_the_start_costs_no_message() {
    let directory = tempfile::tempdir().unwrap();
    let (rig, queue) = with_backlog(directory.path(), 3, 0).await;
    let file = std::fs::File::options().write(true).open(rig.broker.shared.log.segment_path(1)).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[0; 512], 0).unwrap();
    assert!(rig.drain_numbers(&queue).await.into_iter().eq(0..3000));
}
