//! More waiting messages than the window holds. Two nodes take the calls in turn, so every decision is replayed.

use super::{pair::Rig, *};
use crate::broker::{
    DeliveryState,
    conformance::Shorthand,
    engine::bulk::{Bulk, Scope},
};

const THRESHOLD: u64 = 200;

async fn rig(configure: impl FnOnce(&mut crate::broker::QueueConfig)) -> (Rig, QueueRef) {
    let mut rig = Rig::new().await;
    rig.broker.nodes.iter().for_each(|broker| broker.node.spill_threshold.store(THRESHOLD, Relaxed));
    let queue = rig.queue(1, configure).await;
    (rig, queue)
}

async fn publish(rig: &Rig, numbers: std::ops::Range<usize>, key: impl Fn(usize) -> String) {
    let messages: Vec<_> = numbers.map(|number| (format!("{number:05}"), key(number))).collect();
    for batch in messages.chunks(100) {
        rig.publish_keyed(&batch.iter().map(|(text, key)| (text.as_str(), key.as_str())).collect::<Vec<_>>()).await;
        rig.pass(1);
    }
}

fn number(leased: &Leased) -> usize {
    text(leased).parse().unwrap()
}

/// Receives everything that is available, and acknowledges or nacks it.
async fn receive(rig: &Rig, queue: &QueueRef, acknowledges: bool) -> Vec<Leased> {
    let mut all = Vec::new();
    loop {
        let leased = rig.pull(queue, 100).await;
        match (leased.is_empty(), acknowledges) {
            (true, _) => return all,
            (false, true) => rig.ack(queue, &leased).await,
            (false, false) => rig.modify(queue, &leased, 0).await,
        };
        all.extend(leased);
    }
}

/// The queue as a node loads it, through a checkpoint of its own.
async fn replica(rig: &Rig) -> replica::Replica {
    let connection = rig.broker.nodes[0].node.database.get().await.unwrap();
    let update = journal::read(&connection, 1, journal::Revision::default(), 0, 0, false).await.unwrap();
    let mut replica = replica::Replica::restore(&update.checkpoint.unwrap()).unwrap();
    update.entries.iter().for_each(|entry| replica.replay(entry).unwrap());
    replica::Replica::restore(&replica.checkpoint().unwrap()).unwrap()
}

async fn peek_all(rig: &Rig, queue: &QueueRef) -> Vec<Peeked> {
    let (mut all, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        let page =
            rig.broker.peeked(PeekRequest { queue: queue.clone(), from, max_messages: 333, max_bytes: u64::MAX }).await.unwrap();
        all.extend(page.messages);
        next = page.next;
    }
    all
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_blocked_key_blocks_only_itself_and_drains_in_order() {
    let (rig, queue) = rig(|config| config.ordered = true).await;
    publish(&rig, 0..1, |_| "hot".into()).await;
    let stuck = rig.pull(&queue, 1).await;
    for round in 0..10 {
        let numbers = 1 + 300 * round..301 + 300 * round;
        publish(&rig, numbers.clone(), |number| ["other", "", "hot", "hot", "hot"][number % 5].into()).await;
        let mut received: Vec<_> = receive(&rig, &queue, true).await.iter().map(number).collect();
        received.sort_unstable();
        assert_eq!(received, numbers.filter(|number| number % 5 < 2).collect::<Vec<_>>());
    }
    let hot: Vec<usize> = (1..3001).filter(|number| number % 5 >= 2).collect();
    assert!(replica(&rig).await.window.waiting() < 2 * THRESHOLD);
    let stats = rig.broker.stats(&queue).await.unwrap();
    assert_eq!((stats.undelivered_messages, stats.backlog_bytes), (1801, 1801 * 44));
    assert!(
        peek_all(&rig, &queue).await[1..]
            .iter()
            .map(|at| (at.sequence as usize, at.standing))
            .eq(hot.iter().map(|at| (*at, DeliveryState::InLine)))
    );

    rig.snapshot(9, &queue).await;
    rig.ack(&queue, &stuck).await;
    let mut drained = Vec::new();
    while drained.len() < hot.len() {
        let leased = rig.pull(&queue, 100).await;
        maintenance::round(&rig.broker.nodes[0].node).await.unwrap();
        rig.ack(&queue, &leased).await;
        assert!(!leased.is_empty());
        drained.extend(leased.iter().map(number));
    }
    assert_eq!(drained, hot);
    let stats = rig.broker.stats(&queue).await.unwrap();
    assert_eq!((stats.undelivered_messages, stats.backlog_bytes), (0, 0));
    assert!(!encoding::is_format_2(&replica(&rig).await.checkpoint().unwrap()), "nothing of the spill is left");
    rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
    assert_eq!(receive(&rig, &queue, true).await.len(), 1801);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn messages_in_backoff_do_not_stop_new_ones_and_keep_their_attempts() {
    for ordered in [false, true] {
        let (rig, queue) = rig(|config| {
            (config.ordered, config.exactly_once, config.max_delivery_attempts) = (ordered, true, Some(5));
            config.retry = retry(60_000, 60_000);
        })
        .await;
        // Keys of 50 messages, each delivered whole before it is blocked.
        publish(&rig, 0..2000, |number| (number / 50).to_string()).await;
        let nacked = receive(&rig, &queue, false).await;
        assert_eq!(nacked.len(), 2000);
        publish(&rig, 2000..2001, |_| "new".into()).await;
        assert_eq!(receive(&rig, &queue, true).await.len(), 1);
        assert!(replica(&rig).await.window.waiting() < 2 * THRESHOLD);
        assert!(rig.ack(&queue, &nacked).await.iter().all(|outcome| *outcome == Outcome::Invalid));
        let stats = rig.broker.stats(&queue).await.unwrap();
        assert_eq!((stats.undelivered_messages, stats.delayed_messages), (2000, if ordered { 40 } else { 2000 }));
        assert!(peek_all(&rig, &queue).await.iter().map(|at| (at.sequence, at.failures)).eq((0..2000).map(|at| (at, 1))));
        let scope =
            Scope { topic: rig.topic.clone(), queues: vec![(rig.config(1), None)], snapshots: Vec::new(), includes_log: true };
        let (mut export, mut attempts) = (rig.broker.nodes[0].export(scope).await.unwrap(), 0);
        while let Some(batch) = export.next().await.unwrap() {
            attempts += batch.attempts.len();
        }
        assert_eq!(attempts, 2000);

        let session = rig.session(&queue);
        session.woken().await;
        assert!(rig.lease(&queue, &session, 1).await.is_empty());
        rig.pass(61_100);
        soon(session.woken()).await;
        let mut again = receive(&rig, &queue, true).await;
        assert!(again.iter().all(|leased| leased.delivery_attempt == 2));
        // The sort is stable, so it keeps the order within each key.
        again.sort_by_key(|leased| if ordered { number(leased) / 50 } else { number(leased) });
        assert!(again.iter().map(number).eq(0..2000));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn messages_that_always_fail_take_turns_with_all_others() {
    let (rig, queue) = rig(|_| {}).await;
    publish(&rig, 0..1000, |_| String::new()).await;
    let mut deliveries = [0; 1000];
    for _ in 0..80 {
        let leased = rig.pull(&queue, 100).await;
        leased.iter().for_each(|leased| deliveries[number(leased)] += 1);
        rig.modify(&queue, &leased, 0).await;
        rig.pass(1000);
    }
    assert!(deliveries.iter().all(|count| *count >= 2), "{deliveries:?}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn spilled_and_returned_messages_expire_by_their_publish_times() {
    let (rig, queue) = rig(|config| (config.ordered, config.retention_ms) = (true, 600_000)).await;
    publish(&rig, 0..1000, |_| "hot".into()).await;
    let stuck = rig.pull(&queue, 1).await;
    rig.modify(&queue, &stuck, 590_000).await;
    rig.pass(300_000);
    publish(&rig, 1000..1300, |number| if number == 1000 { "other" } else { "hot" }.into()).await;
    let other = rig.pull(&queue, 1).await;
    rig.modify(&queue, &other, 590_000).await;
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.ack(&queue, &stuck).await;
    // These deliveries bring older messages into the window behind the newer one.
    for _ in 0..5 {
        rig.ack(&queue, &rig.pull(&queue, 10).await).await;
    }
    assert_eq!(rig.broker.stats(&queue).await.unwrap().oldest_unacked_ms, Some(START_MS));
    maintenance::round(&rig.broker.nodes[0].node).await.unwrap();
    assert_eq!(rig.pull(&queue, 1).await.iter().map(number).collect::<Vec<_>>(), [51]);
    rig.pass(300_000 + maintenance::EXPIRY_LAG_MS + 100);
    maintenance::round(&rig.broker.nodes[0].node).await.unwrap();
    let stats = rig.broker.stats(&queue).await.unwrap();
    assert_eq!((stats.undelivered_messages, stats.backlog_bytes), (300, 300 * 44 + 2));
    assert!(receive(&rig, &queue, true).await.iter().map(number).eq(1001..1300));
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_late_ack_removes_a_message_that_was_spilled_or_has_returned() {
    for ordered in [false, true] {
        let (rig, queue) = rig(|config| (config.ordered, config.retry) = (ordered, retry(60_000, 60_000))).await;
        publish(&rig, 0..1000, |number| (number / 50).to_string()).await;
        let nacked = receive(&rig, &queue, false).await;
        let [spilled, returned, rest] = [0, 1, 2].map(|part| nacked.iter().filter(move |at| number(at) % 3 == part).cloned());
        rig.ack(&queue, &spilled.collect::<Vec<_>>()).await;
        rig.pass(61_100);
        let first = rig.pull(&queue, 300).await;
        rig.broker.release(&queue, &conformance::tokens(&first)).await.unwrap();
        rig.ack(&queue, &returned.collect::<Vec<_>>()).await;
        let mut again: Vec<_> = receive(&rig, &queue, true).await.iter().map(number).collect();
        again.sort_unstable();
        assert_eq!(again, rest.map(|leased| number(&leased)).collect::<Vec<_>>());
    }
}
