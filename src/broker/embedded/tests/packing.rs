//! More messages behind ordering keys, or in backoff, than a subscription has memory to track individually.

use std::ops::Range;

use super::{paging::number, *};
use crate::broker::{
    DeliveryState, QueueConfig,
    conformance::Shorthand,
    engine::bulk::{Attempts, Bulk, Scope},
    queue::Packing,
};

/// Gives a subscription 64 KiB: enough to list 4,000 messages behind a key, or 400 in backoff.
const MEMORY: u64 = 1 << 20;
const BACKLOG: u64 = 8000;
const BACKOFF_MS: u64 = 60_000;

impl Rig {
    fn with_little_memory(self) -> Self {
        let mut state = self.broker.shared.state.lock();
        (state.limits.memory, state.limits.packing) = (MEMORY, Packing::default());
        state.pack_throttled();
        drop(state);
        self
    }

    async fn publish_with(&self, numbers: Range<u64>, key: impl Fn(u64) -> String) {
        let messages: Vec<_> = numbers.map(|n| EncodedMessage::encode(n.to_string().as_bytes(), [], &key(n))).collect();
        for batch in messages.chunks(1000) {
            // The next of these small segments may not be ready yet.
            while let Err(error) = self.append(batch.to_vec(), Vec::new()).await {
                assert!(matches!(error, EngineError::Unavailable(_)), "{error}");
            }
        }
    }

    fn delivery_bytes(&self) -> u64 {
        self.broker.shared.state.lock().limits.delivery
    }

    async fn standings(&self, queue: &QueueRef, from: u64, max_messages: usize) -> Vec<(DeliveryState, u32)> {
        let request = PeekRequest { queue: queue.clone(), from, max_messages, max_bytes: u64::MAX };
        self.broker.peeked(request).await.unwrap().messages.iter().map(|peeked| (peeked.standing, peeked.failures)).collect()
    }

    /// Nacks every available message once, and returns the last batch.
    async fn nack_all(&self, queue: &QueueRef) -> Vec<Leased> {
        let mut last = Vec::new();
        while let leased @ [_, ..] = &self.pull(queue, 100).await[..] {
            self.modify(queue, leased, 0).await;
            last = leased.to_vec();
        }
        last
    }
}

/// Message `n` has the blocked key `n % period` if that is below `blocked`, and otherwise a key of its own.
async fn other_keys_flow(blocked: u64, period: u64, in_backoff: bool) {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await.with_little_memory();
    let queue = rig.queue(1, |c| (c.ordered, c.retry) = (true, retry(BACKOFF_MS, BACKOFF_MS))).await;
    let is_blocked = |n: &u64| n % period < blocked;
    let key = |n: u64| if is_blocked(&n) { format!("blocked{}", n % period) } else { n.to_string() };
    rig.publish_with(0..BACKLOG, key).await;
    let first = rig.pull(&queue, blocked as usize).await;
    if in_backoff {
        rig.modify(&queue, &first, 0).await;
    }
    let mut others = Vec::new();
    while let leased @ [_, ..] = &rig.pull(&queue, 50).await[..] {
        rig.ack(&queue, leased).await;
        others.extend(leased.iter().map(number));
    }
    assert!(others.into_iter().eq((0..BACKLOG).filter(|n| !is_blocked(n))));
    assert!(rig.delivery_bytes() < 16 << 10, "{}", rig.delivery_bytes());

    for checkpoint in [false, true] {
        if checkpoint {
            rig.checkpoint();
        }
        rig = rig.restart(directory.path()).with_little_memory();
        rig.publish_keyed(&[("1", "other"), ("2", "")]).await;
        assert_eq!(rig.drain_numbers(&queue).await, [1, 2]);
    }
    let mut expected: Vec<u64> = (0..BACKLOG).filter(is_blocked).collect();
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, expected.len() as u64);

    rig.pass(BACKOFF_MS + 10_050);
    let mut drained = rig.drain_numbers(&queue).await;
    // A stable sort by key keeps the delivery order within each key.
    [&mut drained, &mut expected].into_iter().for_each(|numbers| numbers.sort_by_key(|n| n % period));
    assert!(drained == expected, "{} of {} messages", drained.len(), expected.len());
    assert_eq!(rig.delivery_bytes(), 0);
}

#[tokio::test]
async fn other_keys_flow_behind_a_key_with_an_outstanding_message() {
    other_keys_flow(1, 1, false).await;
}

#[tokio::test]
async fn other_keys_flow_between_the_messages_of_a_key_in_backoff() {
    other_keys_flow(1, 2, true).await;
}

#[tokio::test]
async fn other_keys_flow_between_the_messages_of_several_blocked_keys() {
    other_keys_flow(7, 8, false).await;
}

#[tokio::test]
async fn a_stream_that_shares_its_window_finds_other_keys_behind_its_own() {
    let mut rig = Rig::new().await.with_little_memory();
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_with(0..BACKLOG + 1, |n| if n < BACKLOG { "busy" } else { "other" }.into()).await;
    let (session, mut held) = (rig.session(&queue), Vec::new());
    while let leased @ [_, ..] = &rig.lease_shared(&queue, &session, 40 - held.len(), Some(40)).await[..] {
        held.extend(leased.iter().map(number));
    }
    held.sort_unstable();
    assert!(held.into_iter().eq((0..35).chain([BACKLOG])));
}

#[tokio::test]
async fn peek_shows_which_message_of_a_long_key_is_next() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    // The key's messages continue in the middle of the second block.
    rig.publish_with(0..1040, |n| if (10..1030).contains(&n) { "" } else { "key" }.into()).await;
    let first = rig.pull(&queue, 1).await;
    assert_eq!(rig.drain_numbers(&queue).await.len(), 1020);
    rig.ack(&queue, &first).await;
    let rest = rig.pull(&queue, 9).await;
    assert_eq!(rig.standings(&queue, 1030, 2).await, [(DeliveryState::InLine, 0); 2]);
    rig.ack(&queue, &rest).await;
    assert_eq!(rig.standings(&queue, 1030, 2).await, [(DeliveryState::Waiting, 0), (DeliveryState::InLine, 0)]);
}

#[tokio::test]
async fn fresh_messages_flow_behind_many_in_backoff() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await.with_little_memory();
    let settings = |c: &mut QueueConfig| {
        (c.retry, c.max_delivery_attempts, c.exactly_once) = (retry(BACKOFF_MS, BACKOFF_MS), Some(5), true);
    };
    let queue = rig.queue(1, settings).await;
    rig.publish_with(0..3000, |_| String::new()).await;
    rig.pass(1);
    let last = rig.nack_all(&queue).await;
    assert_eq!(rig.modify(&queue, &last[..1], 0).await, [Outcome::Done], "a nack may be repeated");
    assert_eq!(rig.ack(&queue, &last[..1]).await, [Outcome::Invalid]);
    let until_ms = START_MS + BACKOFF_MS + 1000;
    assert_eq!(rig.standings(&queue, 2999, 1).await, [(DeliveryState::Delayed { until_ms }, 1)]);
    for checkpoint in [false, true] {
        if checkpoint {
            rig.checkpoint();
        }
        rig = rig.restart(directory.path()).with_little_memory();
        rig.publish(&["1"]).await;
        assert_eq!(rig.drain_numbers(&queue).await, [1]);
        assert_eq!(rig.broker.stats(&queue).await.unwrap().delayed_messages, 3000);
    }

    rig.pass(BACKOFF_MS - 1);
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.pass(1000);
    rig.nack_all(&queue).await;
    assert!(rig.delivery_bytes() < 32 << 10, "{}", rig.delivery_bytes());
    rig.pass(BACKOFF_MS + 1000);
    let mut drained = Vec::new();
    while let leased @ [_, ..] = &rig.pull(&queue, 100).await[..] {
        assert!(leased.iter().all(|leased| leased.delivery_attempt == 3));
        assert!(rig.ack(&queue, leased).await.iter().all(|outcome| *outcome == Outcome::Done));
        drained.extend(leased.iter().map(number));
    }
    drained.sort_unstable();
    assert!(drained.into_iter().eq(0..3000));
    assert_eq!(rig.delivery_bytes(), 0);
}

#[tokio::test]
async fn messages_that_keep_failing_take_turns() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish_with(0..40, |_| String::new()).await;
    let all = rig.pull(&queue, 40).await;
    rig.modify(&queue, &all, 0).await;
    for _ in 0..60 {
        let leased = rig.pull(&queue, 2).await;
        rig.modify(&queue, &leased, 0).await;
    }
    let failures: Vec<u32> = rig.standings(&queue, 0, 40).await.into_iter().map(|(_, failures)| failures).collect();
    assert!(failures.iter().all(|failures| (3..=5).contains(failures)), "{failures:?}");
}

#[tokio::test]
async fn a_backup_has_the_attempts_of_packed_messages() {
    let (mut source, mut target) = (Rig::new().await.with_little_memory(), Rig::new().await.with_little_memory());
    let settings = |c: &mut QueueConfig| (c.retry, c.max_delivery_attempts) = (retry(BACKOFF_MS, BACKOFF_MS), Some(5));
    let (queue, _) = (source.queue(1, settings).await, target.queue(1, settings).await);
    source.publish_with(0..2000, |_| String::new()).await;
    source.nack_all(&queue).await;
    let mut config = source.config(1);
    settings(&mut config);
    let scope =
        || Scope { topic: source.topic.clone(), queues: vec![(config.clone(), None)], snapshots: Vec::new(), includes_log: true };
    let (mut export, mut import) = (source.broker.export(scope()).await.unwrap(), target.broker.import(scope()));
    let mut attempts = Vec::new();
    while let Some(batch) = export.next().await.unwrap() {
        attempts.extend(batch.attempts.values().copied());
        import.write(&batch).await.unwrap();
    }
    import.finish().await.unwrap();
    assert!(attempts == [Attempts { failures: 1, counted: 1, dead: false }; 2000]);
    assert!(target.standings(&queue, 0, 2000).await == [(DeliveryState::Waiting, 1); 2000]);
    assert!(target.delivery_bytes() < 32 << 10, "{}", target.delivery_bytes());
}

#[tokio::test]
async fn a_subscription_that_an_earlier_release_stored_at_its_limit_is_packed_at_startup() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await;
    rig.broker.shared.state.lock().limits.packing.after = u64::MAX;
    let queue = rig.queue(1, |c| (c.ordered, c.retry) = (true, retry(BACKOFF_MS, BACKOFF_MS))).await;
    rig.publish_with(0..6000, |n| if n < 5000 { "key" } else { "" }.into()).await;
    rig.nack_all(&queue).await;
    rig.checkpoint();
    drop(rig);
    let (mut state, _) = checkpoint::read(&log::Volume::os(), directory.path()).unwrap();
    assert_eq!(state.queues[&1].queue.packed_memory_bytes(), 0);
    state.limits.memory = MEMORY;
    state.recovered();
    assert!(!state.queues[&1].queue.is_memory_limited());

    let (now_ms, fx, mut drained) = (START_MS + BACKOFF_MS, &mut Effects::default(), Vec::new());
    let request = conformance::lease_request(&queue, &Session::new(1), 100);
    loop {
        let (queue, log) = state.at(1, Need::Lease { session: 1, max_messages: 100 }, now_ms, fx).unwrap();
        let sequences: Vec<u64> =
            queue.lease(log, queue::Budget::new(&request, 200, 2), now_ms, fx).iter().map(|p| p.token.sequence).collect();
        if sequences.is_empty() {
            break;
        }
        queue.remove_all(log, sequences.iter().copied(), fx);
        drained.extend(sequences);
    }
    assert!(drained.iter().copied().filter(|n| *n < 5000).eq(0..5000));
    assert_eq!(drained.len(), 6000);
}

#[tokio::test]
async fn replaying_a_lease_from_both_ends_of_a_backlog_does_not_load_all_of_it() {
    let mut rig = Rig::new().await;
    rig.queue(1, |c| c.ordered = true).await;
    rig.publish_with(0..BACKLOG + 1, |n| if n < BACKLOG { "busy" } else { "other" }.into()).await;
    let sequences = Ranges::new(vec![0, BACKLOG]);
    let lease = Op::Lease { now_ms: START_MS, queue: 1, lease: 1, session: 8, deadline_at_ms: START_MS + 1000, sequences };
    rig.broker.shared.state.lock().replay(lease, &[]).unwrap();
    assert!(rig.loaded_blocks() <= 1, "{}", rig.loaded_blocks());
    assert_eq!(rig.broker.shared.state.lock().queues[&1].queue.leases().count(), 2);
}

#[tokio::test]
async fn deferred_keys_have_a_larger_limit_than_other_keys_also_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await.with_little_memory();
    let queue = rig.queue(1, |config| config.ordered = true).await;
    let defer_all = async |rig: &Rig| {
        let mut count = 0;
        while let leased @ [_, ..] = &rig.pull(&queue, 100).await[..] {
            let deferral = |leased: &Leased| Deferral { token: leased.token, until_ms: rig.now_ms() + BACKOFF_MS };
            rig.broker.defer(&queue, &leased.iter().map(deferral).collect::<Vec<_>>(), 0).await.unwrap();
            count += leased.len();
        }
        count
    };
    let is_throttled = |rig: &Rig| rig.broker.shared.state.lock().queues[&1].queue.is_memory_limited();

    // In their full form, 200 keys would reach the limit.
    rig.publish_with(0..3000, |n| (n / 2).to_string()).await;
    assert_eq!(defer_all(&rig).await, 3000);
    rig.checkpoint();

    let rig = rig.restart(directory.path()).with_little_memory();
    assert_eq!(rig.delivery_bytes(), 0);
    assert!(!is_throttled(&rig));

    rig.publish_with(3000..5000, |n| n.to_string()).await;
    assert!((1..2000).contains(&defer_all(&rig).await));
    assert!(is_throttled(&rig));

    rig.pass(BACKOFF_MS);
    while let leased @ [_, ..] = &rig.pull(&queue, 100).await[..] {
        rig.ack(&queue, leased).await;
    }
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);
}
