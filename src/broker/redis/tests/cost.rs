//! Redis memory and traffic are proportional to the work.

use super::{server::Server, *};
use crate::broker::conformance::Shorthand;

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn creating_a_subscription_does_not_read_the_others() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    for number in 1..=300 {
        rig.queue(number, |_| {}).await;
    }
    let _: String = server.command(0, &["CONFIG", "RESETSTAT"]);
    for number in 301..=320 {
        rig.queue(number, |_| {}).await;
    }
    let info = server.info("stats");
    let sent: u64 = info.lines().find_map(|line| line.strip_prefix("total_net_output_bytes:")).unwrap().parse().unwrap();
    assert!(sent < 40_000, "Redis sent {sent} bytes for 20 subscriptions");
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn statistics_write_nothing_and_those_of_empty_queues_need_no_function_call() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queues = [rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await, rig.queue(3, |c| c.retain_acked = true).await];
    rig.publish(&["m"]).await;
    rig.pass(1234);
    for queue in [&queues[0], &queues[2]] {
        rig.ack(queue, &rig.pull(queue, 1).await).await;
    }
    // The first look at a new queue finds out when something is due.
    rig.broker.stats(&queues[1]).await.unwrap();
    let changes = || server.info("persistence").lines().find(|line| line.starts_with("rdb_changes_since")).unwrap().to_owned();
    let (calls, before) = (nodes::function_calls(&server), changes());
    let quiet = rig.broker.quiet_stats(&[&queues[..], &[rig.config(4).queue]].concat()).await.unwrap();
    assert_eq!(nodes::function_calls(&server), calls);
    assert_eq!(quiet, [(1, rig.broker.stats(&queues[0]).await.unwrap())].into());
    assert_eq!(rig.broker.stats(&queues[1]).await.unwrap().undelivered_messages, 1);
    assert_eq!(changes(), before);
}

/// Bytes in the payloads that are shared or belong to the subscription `s1`.
pub fn stored_bytes(server: &Server) -> usize {
    let keys = [server.keys("*:ps:*"), server.keys("gcp.sub.{p/s1}*:p:*")].concat();
    keys.iter().map(|key| server.command::<usize>(0, &["STRLEN", key])).sum()
}

/// Publishes 300 messages of 1 KB as one chunk, which is large enough to be read by byte range.
pub async fn publish_chunk(rig: &Rig, targets: Vec<Target>) {
    let message = |n: usize| EncodedMessage::encode(format!("{n:04}").repeat(250).as_bytes(), [], &format!("key{}", n % 100));
    rig.append((0..300).map(message).collect(), targets).await.unwrap();
}

/// Leases everything and acknowledges all but the messages at these positions. Returns everything.
pub async fn leave(rig: &Rig, queue: &QueueRef, unacked: &[usize]) -> Vec<Leased> {
    let all = rig.pull(queue, 1000).await;
    let acked: Vec<_> = (0..all.len()).filter(|at| !unacked.contains(at)).map(|at| all[at].clone()).collect();
    rig.ack(queue, &acked).await;
    all
}

pub fn contents<'a>(leased: impl IntoIterator<Item = &'a Leased>) -> Vec<bytes::Bytes> {
    leased.into_iter().map(|leased| leased.message.clone()).collect()
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn one_unacknowledged_message_does_not_keep_its_chunk_in_memory() {
    let server = Server::start(&[]);
    let mut rig = Rig::on(&server.url(0), None).await;
    let queue = rig.queue(1, |_| {}).await;
    publish_chunk(&rig, Vec::new()).await;
    let _: String = server.command(0, &["CONFIG", "SET", "maxmemory", "1"]);
    let all = leave(&rig, &queue, &[7]).await;
    eventually("compaction", async || stored_bytes(&server) < 2500).await;
    rig.ack(&queue, &all[7..8]).await;
    assert_eq!(stored_bytes(&server), 0);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn compaction_keeps_unacknowledged_messages_in_every_state() {
    for (ordered, filtered) in [(false, vec![]), (true, vec![]), (false, vec![0, 5, 6])] {
        let server = Server::start(&[]);
        let mut rig = quiet_rig(&server, None).await;
        let config = |c: &mut QueueConfig| (c.ordered, c.retry, c.max_delivery_attempts) = (ordered, retry(1000, 1000), Some(2));
        let queue = rig.queue(1, config).await;
        publish_chunk(&rig, vec![Target { queue: queue.clone(), filtered }]).await;
        // 0 becomes a dead letter, 50 waits for its backoff with 150 behind it, 51 is released, and 296 stays leased.
        let all = leave(&rig, &queue, &[0, 50, 51, 150, 296]).await;
        rig.modify(&queue, &all[..1], 0).await;
        rig.pass(1000);
        rig.modify(&queue, &rig.pull(&queue, 1).await, 0).await;
        rig.modify(&queue, &all[50..51], 0).await;
        rig.broker.release(&queue, &[all[51].token]).await.unwrap();
        let before = rig.broker.stats(&queue).await.unwrap();
        rig.broker.node.maintenance.compact_queue(&queue).await.unwrap();
        assert!(stored_bytes(&server) < 7000);
        assert_eq!(rig.broker.stats(&queue).await.unwrap(), before);

        let dead = rig.broker.dead_letters(&queue, 5, Duration::from_secs(60)).await.unwrap();
        assert_eq!(dead[0].message, all[0].message);
        rig.pass(20_000);
        let again = leave(&rig, &queue, &[3]).await;
        assert_eq!(contents(&again), contents([50, 51, 150, 296].map(|at| &all[at])));
        rig.broker.node.maintenance.compact_queue(&queue).await.unwrap();
        assert!(stored_bytes(&server) < 4000);
        rig.queue(1, |c| (c.ordered, c.retain_acked) = (ordered, true)).await;
        rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
        assert_eq!(contents(&rig.pull(&queue, 1000).await), contents([&all[0], &all[296]]));
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_seek_restores_messages_that_were_compacted_away() {
    for target in [SeekTarget::Snapshot(9), SeekTarget::Time(0)] {
        let server = Server::without_sharing();
        let mut rig = quiet_rig(&server, Some(600_000)).await;
        let (queue, other) = (rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await);
        publish_chunk(&rig, Vec::new()).await;
        let all = leave(&rig, &queue, &[7]).await;
        rig.broker.node.maintenance.compact_queue(&queue).await.unwrap();
        assert!(stored_bytes(&server) < 2500);
        rig.snapshot(9, &other).await;
        rig.broker.seek(&queue, target, None).await.unwrap();
        assert!(contents(&rig.pull(&queue, 1000).await) == contents(&all), "{target:?}");
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_read_that_races_with_compaction_returns_the_right_message_or_none() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |_| {}).await;
    let node = &rig.broker.node;
    let payload = node.executor.identity.payload_id() + 1;
    publish_chunk(&rig, Vec::new()).await;
    let all = leave(&rig, &queue, &[1, 2, 3]).await;
    node.maintenance.compact_queue(&queue).await.unwrap();
    let size = EncodedMessage::encode(&[0; 1000], [], "key0").wire().len() as u32;
    for (index, expected) in [(0, None), (1, Some(contents([&all[1]])))] {
        // The byte range from before the compaction, which now holds the next message.
        let (from, to) = (index * size, (index + 1) * size);
        let stored = codec::Stored {
            chunk: 1,
            payload,
            count: 300,
            publish_ms: START_MS,
            first_id: START_MS * 1000,
            flags: codec::FLAG_SHARED,
            from,
            to,
        };
        let set = codec::Set::from_sorted(&[index as u16]);
        assert_eq!(
            node.leasing.payloads.read(&node.queues.view(&queue).await.unwrap(), &[(&stored, &set)], Vec::new()).await.unwrap(),
            [expected]
        );
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_queue_that_retains_messages_frees_those_that_it_has_discarded() {
    for server in [Server::start(&[]), Server::without_sharing()] {
        let mut rig = quiet_rig(&server, None).await;
        let queues = [rig.queue(1, |c| c.retain_acked = true).await, rig.queue(2, |c| c.retain_acked = true).await];
        publish_chunk(&rig, Vec::new()).await;

        let mut kept = Vec::new();
        for (queue, retained) in queues.iter().zip([3, 200]) {
            let all = leave(&rig, queue, &[7]).await;
            let mut expired = SeqSet::default();
            for at in (0..all.len()).filter(|at| ![7, retained].contains(at)) {
                expired.insert(all[at].token.sequence);
            }
            rig.broker.discard(queue, expired).await.unwrap();

            rig.broker.node.maintenance.compact_queue(queue).await.unwrap();
            kept.push(contents([&all[retained.min(7)], &all[retained.max(7)]]));
        }
        assert!(stored_bytes(&server) < 5000);

        for (queue, kept) in queues.iter().zip(kept) {
            rig.broker.seek(queue, SeekTarget::Time(0), None).await.unwrap();
            assert_eq!(contents(&rig.pull(queue, 1000).await), kept);
        }
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn messages_that_a_seek_may_need_are_not_compacted() {
    for retained in [true, false] {
        let server = Server::start(&[]);
        let mut rig = quiet_rig(&server, None).await;
        let queue = rig.queue(1, |config| config.retain_acked = retained).await;
        if !retained {
            rig.snapshot(9, &queue).await;
        }
        publish_chunk(&rig, Vec::new()).await;
        leave(&rig, &queue, &[7]).await;
        rig.broker.node.maintenance.compact_queue(&queue).await.unwrap();
        assert!(stored_bytes(&server) > 300_000);
    }
}
