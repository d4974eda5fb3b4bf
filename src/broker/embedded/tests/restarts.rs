//! What a restart must not change, and what ends in the middle of a publish.

use futures::FutureExt;

use super::*;
use crate::broker::conformance::history;

#[tokio::test]
async fn a_checkpoint_in_the_middle_of_a_publish_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::stepped(folder.path()).await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    let (one, other) = (rig.session(&queue), rig.session(&queue));
    rig.publish_keyed(&[("k1", "k")]).await;
    let first = rig.lease(&queue, &one, 1).await;
    {
        let mut publish = Box::pin(rig.publish_keyed(&[("k2", "k"), ("j1", "j")]));
        assert!(publish.as_mut().now_or_never().is_none());
        rig.checkpoint();
        publish.await;
    }
    // This passes k2 by, which waits for k1.
    assert_eq!(rig.lease(&queue, &other, 10).await.iter().map(text).collect::<Vec<_>>(), ["j1"]);
    let rig = rig.restart(folder.path());
    rig.ack(&queue, &first).await;
    rig.pass(60_000);
    let mut left = rig.texts(&queue, 10).await;
    left.sort();
    assert_eq!(left, ["j1", "k2"]);
}

#[tokio::test]
async fn what_expired_stays_gone_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(folder.path()).await;
    let queue = rig.queue(1, |c| c.retention_ms = 600_000).await;
    rig.publish(&["old"]).await;
    rig.pass(600_001);
    rig.queue(1, |c| c.retention_ms = 1_200_000).await;
    assert!(rig.texts(&queue, 10).await.is_empty());
    let rig = rig.restart(folder.path());
    assert!(rig.texts(&queue, 10).await.is_empty());
}

#[tokio::test]
async fn a_publish_that_ends_after_its_topic_wakes_who_waits() {
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::stepped(folder.path()).await;
    let queue = rig.queue(1, |_| {}).await;
    let session = rig.session(&queue);
    session.woken().await;
    assert!(rig.lease(&queue, &session, 10).await.is_empty());
    let mut publish = Box::pin(rig.publish(&["m"]));
    assert!(publish.as_mut().now_or_never().is_none());
    let version = rig.broker.get(Kind::Topic, "topic").await.unwrap().unwrap().version;
    let gone = change(Kind::Topic, "topic", Expect::Version(version), false, Effect::CloseTopic(rig.topic.clone()));
    rig.change(gone).await.unwrap();
    publish.await;
    conformance::expect("a wakeup", session.woken()).await;
    assert_eq!(rig.lease(&queue, &session, 10).await.len(), 1);
}

#[tokio::test]
async fn a_checkpoint_keeps_a_keys_window_and_that_its_later_messages_must_follow() {
    use crate::broker::{AckOrder, Demand, KeyWindows, Urgency};

    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(folder.path()).await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    rig.publish_keyed(&[("1", "k"), ("2", "k"), ("3", "k"), ("4", "k")]).await;
    let late = conformance::tokens(&rig.pull(&queue, 4).await);
    rig.pass(11_000);
    rig.ack(&queue, &rig.pull(&queue, 1).await).await;

    rig.checkpoint();
    let rig = rig.restart(folder.path());
    rig.broker.acknowledge(&queue, &late, AckOrder::ByKey, Urgency::Now).await.unwrap();

    let demand = Demand { key_windows: KeyWindows::Always, ..conformance::lease_request(&queue, &rig.session(&queue), 10) };
    let leased = conformance::Shorthand::leased(&*rig.broker, demand).await.unwrap();
    assert_eq!(leased.iter().map(conformance::text).collect::<Vec<_>>(), ["2", "3"]);
}

#[tokio::test]
async fn a_late_nack_of_a_revoked_lease_still_counts_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(folder.path()).await;
    let queue = rig.queue(1, |c| (c.ordered, c.max_delivery_attempts) = (true, Some(10))).await;
    rig.publish_keyed(&[("a", "k"), ("b", "k")]).await;
    let first = rig.pull(&queue, 2).await;
    rig.modify(&queue, &first[..1], 0).await;
    assert_eq!(rig.texts(&queue, 2).await, ["a", "b"]);
    rig.modify(&queue, &first[1..], 0).await;
    let rig = rig.restart(folder.path());
    rig.pass(10_050);
    assert_eq!(rig.pull(&queue, 2).await.iter().map(|leased| leased.delivery_attempt).collect::<Vec<_>>(), [3, 2]);
}

#[tokio::test]
async fn tokens_from_after_a_copy_do_nothing_once_it_is_restored() {
    for is_released in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let [original, copy] = ["original", "copy"].map(|name| directory.path().join(name));
        let mut rig = Rig::on_disk(&original).await;
        let queues = history::before_the_copy(&mut rig).await;
        let rig = rig.restart(&directory.path().join("unused"));
        assert!(std::process::Command::new("cp").arg("-R").args([&original, &copy]).status().unwrap().success());

        let rig = rig.restart(&original);
        let mut lost = history::after_the_copy(&rig, &queues).await;
        if is_released {
            lost.iter_mut().flatten().for_each(|leased| leased.token.transaction = 0);
        }

        let rig = rig.restart(&copy);
        history::lost_tokens_do_nothing(&rig, &queues, &lost).await;

        let rig = rig.restart(&copy);
        history::lost_tokens_still_do_nothing(&rig, &queues, &lost).await;

        // A late ack still counts for the message that its consumer has processed.
        rig.ack(&queues[0], &lost[0][..1]).await;
        assert_eq!(rig.broker.stats(&queues[0]).await.unwrap().undelivered_messages, 2);
    }
}

#[tokio::test]
async fn sequences_and_lease_numbers_pass_32_bits() {
    for start in history::OLD_COUNTERS {
        let directory = tempfile::tempdir().unwrap();
        let mut rig = Rig::on_disk(directory.path()).await;
        let queue = rig.queue(1, |_| {}).await;
        {
            let mut state = rig.broker.shared.state.lock();
            state.topics.get_mut(&1).unwrap().skip_to(start - start % BLOCK);
            state.queue(1).unwrap().0.skip_leases(start);
        }
        rig.publish(&vec!["earlier"; (start % BLOCK) as usize]).await;
        let earlier = rig.pull(&queue, BLOCK as usize).await;
        assert_eq!(earlier.last().unwrap().token.sequence, start - 1);
        rig.ack(&queue, &earlier).await;

        history::deliver_across_a_boundary(&rig, &queue).await;
        let rig = rig.restart(directory.path());
        rig.checkpoint();
        assert_eq!(rig.restart(directory.path()).texts(&queue, 10).await, ["1", "2", "3", "5"]);
    }
}

#[tokio::test]
async fn a_postponed_removal_and_a_transfer_survive_a_restart() {
    for has_checkpoint in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let mut rig = Rig::on_disk(folder.path()).await;
        let queue = rig.queue(1, |config| config.ordered = true).await;
        rig.publish_keyed(&[("k1", "k"), ("k2", "k")]).await;
        let superseded = rig.pull(&queue, 1).await;
        rig.modify(&queue, &superseded, 0).await;

        let (first, _) = rig.client_session(&queue, "worker").await;
        let (second, _) = rig.client_session(&queue, "worker").await;
        rig.modify(&queue, &rig.lease(&queue, &first, 1).await, 10_000).await;
        rig.broker.transfer_leases(&queue, first.id, &second).await.unwrap();
        rig.ack(&queue, &superseded).await;
        if has_checkpoint {
            rig.checkpoint();
        }

        let rig = rig.restart(folder.path());
        assert_eq!(rig.client_session(&queue, "worker").await.1, [second.id]);
        assert!(rig.pull(&queue, 10).await.is_empty());
        rig.pass(10_050);
        assert_eq!(rig.texts(&queue, 10).await, ["k2"]);
    }
}

#[tokio::test]
async fn recovery_repeats_a_grace() {
    let folder = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(folder.path()).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["m"]).await;
    rig.pull(&queue, 1).await;
    conformance::outages::History::default().outage(&rig, 20_000);
    assert!(rig.pull(&queue, 1).await.is_empty());

    // This broker knows of no outage, like one of release 0.9.0.
    let rig = rig.restart(folder.path());
    rig.pass(59_000);
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.pass(1100);
    assert_eq!(rig.texts(&queue, 1).await, ["m"]);
}
