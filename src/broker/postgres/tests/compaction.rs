//! Gaps between the messages that are still needed.

use proptest::prelude::*;

use super::*;
use crate::broker::{
    DeliveryState,
    conformance::Shorthand,
    engine::bulk::{Bulk, Scope},
    postgres::background::compaction::Pass,
};

fn payload(number: usize) -> String {
    format!("{number:<1000}")
}

/// Publishes batches of 100 messages and acknowledges all but the 50th of each. Returns those.
async fn leave_stragglers(rig: &Rig, queue: &QueueRef, batches: usize) -> Vec<String> {
    for batch in 0..batches {
        let texts: Vec<String> = (batch * 100..).take(100).map(payload).collect();
        rig.publish(&texts.iter().map(String::as_str).collect::<Vec<_>>()).await;
        let mut leased = rig.pull(queue, 100).await;
        leased.remove(50);
        rig.ack(queue, &leased).await;
    }
    (0..batches).map(|batch| payload(batch * 100 + 50)).collect()
}

fn stored(server: &Server) -> [u64; 2] {
    ["SELECT stored_bytes FROM landline.usage()", "SELECT sum(length(body)) FROM landline.chunks"]
        .map(|sql| server.sql(sql).parse().unwrap())
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn space_follows_the_live_messages() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    let stragglers = leave_stragglers(&rig, &queue, 20).await;
    rig.pass(10_050);
    eventually("the node compacts by itself", async || stored(&server).iter().all(|bytes| *bytes < 2 * 20_000)).await;

    // The node may already have trimmed the gap before the first straggler.
    assert_eq!(server.sql("SELECT count(*) FROM landline.gaps WHERE start_pos > 50"), "20", "adjacent gaps are merged");
    assert_eq!(rig.peer(&server.url()).await.consume(&queue).await, stragglers);
    eventually("the gaps are trimmed", async || {
        rig.trim().await;
        stored(&server) == [0, 0] && server.sql("SELECT count(*) FROM landline.gaps") == "0"
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_dropped_snapshot_frees_its_messages_behind_an_older_one() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.snapshot(9, &queue).await;
    leave_stragglers(&rig, &queue, 20).await;

    // The next regular pass is five minutes after this one.
    rig.pass(10_050);
    eventually("a pass", async || server.sql("SELECT count(*) FROM landline.compactions WHERE finished_ms > 0") == "1").await;
    assert!(stored(&server)[1] > 2_000_000);

    rig.delete_snapshot(9).await;
    eventually("another pass", async || stored(&server).iter().all(|bytes| *bytes < 2 * 20_000)).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_subscription_whose_backlog_expires_unread_keeps_only_its_retention_period() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let (active, idle) = (rig.queue(1, |_| {}).await, rig.queue(2, |config| config.retention_ms = 600_000).await);
    leave_stragglers(&rig, &active, 3).await;
    rig.compact().await;
    assert!(stored(&server)[1] > 300_000);
    rig.pass(600_001);
    rig.publish(&["new"]).await;
    rig.compact().await;
    assert!(stored(&server)[1] < 4000);
    assert_eq!((rig.backlog(&active).await, rig.backlog(&idle).await), (4, 1));
    assert_eq!(rig.consume(&idle).await, ["new"]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_seek_or_a_crash_ends_a_pass() {
    let mut server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.snapshot(9, &queue).await;
    leave_stragglers(&rig, &queue, 1).await;
    let node = rig.broker.node.clone();

    // As if the pass had read the queue before the seek, and the snapshots after this one was deleted.
    let pass = Pass::begin(&node, 1).await.unwrap().unwrap();
    rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
    assert_eq!(pass.rewrite(&Default::default()).await, Ok(false));

    let pass = Pass::begin(&node, 1).await.unwrap().unwrap();
    rig.recovers_from(async || {
        server.kill();
        server.restart();
    })
    .await;
    assert_eq!(pass.rewrite(&Default::default()).await, Ok(false));
    assert_eq!(rig.consume(&queue).await.len(), 100);
}

#[derive(Debug, Clone)]
enum Step {
    /// The number of messages, and a pattern of those that the filters reject.
    Publish(usize, u64),
    /// A queue, and a pattern of the messages that stay unacknowledged.
    Receive(usize, u64),
    Pass(u64),
    Snapshot(usize),
    SeekSnapshot(usize),
    SeekBack(usize, u64),
    Compact,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1usize..60, any::<u64>()).prop_map(|(count, pattern)| Step::Publish(count, pattern)),
        9 => (0usize..3, any::<u64>()).prop_map(|(queue, pattern)| Step::Receive(queue, pattern)),
        3 => (1u64..400_000).prop_map(Step::Pass),
        1 => (0usize..3).prop_map(Step::Snapshot),
        1 => (0usize..3).prop_map(Step::SeekSnapshot),
        1 => (0usize..3, 0u64..2_000_000).prop_map(|(queue, ms)| Step::SeekBack(queue, ms)),
        5 => Just(Step::Compact),
    ]
}

/// Makes the database report that no topic is due.
fn disable_background_compaction(server: &Server) {
    server.sql(
        "CREATE OR REPLACE FUNCTION landline.compactable(min_bytes bigint, before_ms bigint, interval_ms bigint)
         RETURNS TABLE (id bigint, progress bigint) LANGUAGE plpgsql AS 'BEGIN END'",
    );
}

/// Everything that callers see of some steps. Returns the bytes that were compacted too.
async fn history(steps: &[Step], compacts: bool) -> (Vec<String>, u64) {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let other = rig.peer(&server.url()).await;
    if !compacts {
        disable_background_compaction(&server);
    }

    let compact = async || {
        if compacts {
            other.compact().await;
        }
    };
    let settings: [fn(&mut crate::broker::QueueConfig); 3] =
        [|_| {}, |config| config.ordered = true, |config| (config.retain_acked, config.retention_ms) = (true, 600_000)];
    let (mut queues, mut seen, mut published, mut has_snapshot) = (Vec::new(), Vec::new(), 0, false);
    let mut scope = Scope { topic: rig.topic.clone(), queues: Vec::new(), snapshots: Vec::new(), includes_log: true };
    for (id, configure) in (1..).zip(settings) {
        queues.push(rig.queue(id, configure).await);
        let mut config = rig.config(id);
        configure(&mut config);
        scope.queues.push((config, None));
    }
    for step in steps {
        match *step {
            Step::Publish(count, pattern) => {
                let texts: Vec<_> = (published..published + count).map(|n| (payload(n), (n % 50).to_string())).collect();
                let rejected = |mask: u64| (0..count as u32).filter(|at| mask >> at & 1 == 0).collect();
                let masks = [pattern & pattern >> 7 & pattern >> 13, if pattern % 3 == 0 { pattern >> 3 } else { 0 }];
                let targets =
                    queues[1..].iter().zip(masks).map(|(queue, mask)| Target { queue: queue.clone(), filtered: rejected(mask) });
                let messages: Vec<_> = texts.iter().map(|(text, key)| (text.as_str(), key.as_str())).collect();
                rig.publish_filtered(&messages, targets.collect()).await;
                published += count;
            }
            Step::Receive(queue, pattern) => {
                let mut leased = rig.pull(&queues[queue], 1000).await;
                seen.push(format!("{:?}", leased.iter().map(|leased| text(leased).trim().to_owned()).collect::<Vec<_>>()));
                leased.retain(|leased| (leased.token.sequence + pattern % 23) % 23 != 0);
                rig.ack(&queues[queue], &leased).await;
            }
            Step::Pass(ms) => rig.pass(ms),
            Step::Snapshot(_) if std::mem::replace(&mut has_snapshot, false) => {
                let version = rig.broker.get(Kind::Snapshot, "snapshot9").await.unwrap().unwrap().version;
                let effect = Effect::DropSnapshot { snapshot: 9, topic: rig.topic.clone() };
                rig.change(change(Kind::Snapshot, "snapshot9", Expect::Version(version), false, effect)).await.unwrap();
            }
            Step::Snapshot(queue) => {
                rig.snapshot(9, &queues[queue]).await;
                has_snapshot = true;
            }
            Step::SeekSnapshot(queue) => {
                seen.push(format!("{:?}", rig.broker.seek(&queues[queue], SeekTarget::Snapshot(9), None).await))
            }
            Step::SeekBack(queue, ms) => {
                rig.broker.seek(&queues[queue], SeekTarget::Time(rig.now_ms() - ms), None).await.unwrap()
            }
            Step::Compact => {
                compact().await;
                other.trim().await;
                for queue in &queues {
                    let QueueStats { undelivered_messages, backlog_bytes, oldest_unacked_ms, retained_acked_messages, .. } =
                        other.broker.stats(queue).await.unwrap();
                    seen.push(format!("{undelivered_messages} {backlog_bytes} {oldest_unacked_ms:?} {retained_acked_messages}"));
                }
            }
        }
    }
    for queue in &queues {
        let request = PeekRequest { queue: queue.clone(), from: 0, max_messages: 5000, max_bytes: u64::MAX };
        for mut at in other.broker.peeked(request).await.unwrap().messages {
            // Each history has its own sessions.
            if let DeliveryState::Leased { began, .. } = &mut at.standing {
                began.session = 0;
            }
            seen.push(format!("{} {:?} {:?}", at.sequence, at.standing, &at.message[..12]));
        }
    }
    scope.snapshots.extend(has_snapshot.then_some(9));
    let mut export = other.broker.export(scope).await.unwrap();
    while let Some(batch) = export.next().await.unwrap() {
        for (at, message) in batch.messages.iter().enumerate() {
            let holders: Vec<_> =
                batch.holders.iter().filter(|(_, members)| members.contains(at)).map(|(holder, _)| holder).collect();
            seen.push(format!("{:?} {} {holders:?}", &message.data()[..5], batch.published_ms[at]));
        }
    }
    (seen, [&rig, &other].iter().map(|rig| rig.broker.node.counters.compacted_bytes.load(Relaxed)).sum())
}

mod weekly {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4, max_shrink_time: 30_000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        #[ignore = "needs PostgreSQL; run tests/run"]
        fn compaction_changes_no_delivery_count_seek_or_export(mut steps in prop::collection::vec(step(), 40..90)) {
            // The history starts with a gap.
            steps.splice(0..0, [Step::Publish(50, 1), Step::Receive(0, 0), Step::Receive(1, 0), Step::Compact]);
            // An export has expired messages until something reads their queue, which this step does in both histories.
            steps.push(Step::Compact);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let [(plain, none), (compacted, some)] = [false, true].map(|compacts| runtime.block_on(history(&steps, compacts)));
            prop_assert_eq!(none, 0);
            prop_assert!(some > 0);
            for (index, (plain, compacted)) in plain.iter().zip(&compacted).enumerate() {
                prop_assert_eq!(plain, compacted, "observation {}", index);
            }
            prop_assert_eq!(plain.len(), compacted.len());
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_pass_that_has_stopped_is_replaced_and_cannot_resume() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let queue = rig.queue(1, |_| {}).await;
    let stragglers = leave_stragglers(&rig, &queue, 1).await;
    let node = &rig.broker.node;
    let stopped = Pass::begin(node, 1).await.unwrap().unwrap();
    assert!(Pass::begin(node, 1).await.unwrap().is_none());

    eventually("another pass begins", async || {
        server.sql("UPDATE landline.compaction_tickets SET renewed_ms = landline.now_ms() - 25000");
        Pass::begin(node, 1).await.unwrap().is_some()
    })
    .await;
    assert_eq!(stopped.rewrite(&Default::default()).await, Ok(false));
    rig.pass(10_050);
    assert_eq!(rig.consume(&queue).await, stragglers);
}
