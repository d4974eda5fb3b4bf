//! The room that messages take on the disk, and what tidying it must not change.

use super::*;

impl Rig {
    /// Changes the record of the first queue, or deletes it.
    pub async fn end(&self, effect: Effect) {
        let kept = matches!(effect, Effect::DetachQueue(_));
        let expect = Expect::Version(self.versions[&1]);
        self.change(change(Kind::Subscription, "s1", expect, kept, effect)).await.unwrap();
    }
}

#[tokio::test]
async fn a_few_old_messages_do_not_hold_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::stepped(directory.path()).await;
    let queue = rig.queue(1, |_| {}).await;
    let large = "y".repeat(20_000);
    let mut old = Vec::new();
    for round in 0..40 {
        let name = format!("old {round}");
        rig.publish(&[&name, &large, &large, &large]).await;
        let leased = rig.pull(&queue, 10).await;
        rig.ack(&queue, &leased[1..]).await;
        rig.modify(&queue, &leased[..1], 600_000).await;
        rig.prepare_segments();
        old.push(name);
    }
    let segments = |rig: &Rig| rig.broker.shared.log.usage().segments;
    rig.checkpoint();
    assert!(segments(&rig) >= 8, "{}", segments(&rig));
    rig.gather(u64::from(SEGMENT_BYTES) / 4);
    assert!(segments(&rig) <= 2, "{}", segments(&rig));
    let rig = rig.restart(directory.path());
    rig.pass(600_050);
    assert_eq!(rig.texts(&queue, 100).await, old);
}

/// Disk usage falls to at most four segments once messages are acked or expire, or their subscription is detached or deleted, and
/// stays there after a restart.
#[tokio::test]
async fn what_nobody_needs_any_more_takes_no_room() {
    const RETENTION_MS: u64 = 600_000;
    let large = "y".repeat(20_000);
    for way in ["acknowledged", "expired", "detached", "deleted"] {
        let directory = tempfile::tempdir().unwrap();
        let mut rig = Rig::on_disk(directory.path()).await;
        let queue = rig.queue(1, |c| c.retention_ms = RETENTION_MS).await;
        let mut leased = Vec::new();
        for _ in 0..40 {
            rig.publish(&[&large, &large, &large]).await;
            leased.extend(rig.pull(&queue, 10).await);
        }
        let bytes = |rig: &Rig| rig.broker.shared.log.usage().bytes;
        rig.checkpoint();
        let full = bytes(&rig);
        assert!(full >= 120 * 20_000, "{full}");
        match way {
            "acknowledged" => _ = rig.ack(&queue, &leased).await,
            "expired" => rig.pass(RETENTION_MS + 1),
            "detached" => rig.end(Effect::DetachQueue(queue.clone())).await,
            _ => rig.end(Effect::CloseQueue(queue.clone())).await,
        }
        if way == "expired" {
            assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 0);
        }
        rig.checkpoint();
        // The segment being filled and those in the pool; files are deleted on a thread of their own.
        let most = 4 * u64::from(SEGMENT_BYTES);
        let until = Instant::now() + SOON;
        while bytes(&rig) > most {
            assert!(Instant::now() < until, "{way}: {} of {full} bytes", bytes(&rig));
            tokio::task::yield_now().await;
        }
        let rig = rig.restart(directory.path());
        assert!(bytes(&rig) <= most, "{way}, after a restart: {} bytes", bytes(&rig));
    }
}

#[tokio::test]
async fn a_start_frees_the_segments_that_neither_copy_of_the_checkpoint_needs() {
    let large = "y".repeat(20_000);
    for has_older_copy in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let clock = Arc::new(AtomicU64::new(START_MS));
        let start = || Rig::open_stepped(directory.path(), &clock);

        let mut rig = Rig::with_topic(start(), clock.clone(), None).await;
        let queue = rig.queue(1, |_| {}).await;
        rig.publish(&["kept"]).await;
        for _ in 0..60 {
            rig.publish(&[&large]).await;
            rig.prepare_segments();
        }
        rig.checkpoint();
        let all = rig.broker.shared.log.segments();
        let older = std::fs::read(directory.path().join("checkpoint.copy")).unwrap();

        let leased = rig.pull(&queue, 100).await;
        rig.ack(&queue, &leased[1..]).await;
        rig.checkpoint();
        let needed = rig.broker.shared.log.segments();
        assert!(needed.len() + 2 < all.len(), "{needed:?} of {all:?}");

        // The pool has not run, so the freed files are still there.
        let Rig { broker, topic, versions, .. } = rig;
        drop(broker);
        if has_older_copy {
            std::fs::write(directory.path().join("checkpoint.copy"), older).unwrap();
        }

        let rig = Rig { broker: start(), clock: clock.clone(), topic, versions };
        assert_eq!(rig.broker.shared.log.segments(), if has_older_copy { all } else { needed });
        rig.pass(600_050);
        assert_eq!(rig.texts(&queue, 100).await, ["kept"]);
    }
}

/// The process may end between a checkpoint's tidying and its file.
#[tokio::test]
async fn a_checkpoint_that_was_not_finished_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::on_disk(directory.path()).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["before"]).await;
    let before = rig.pull(&queue, 1).await;
    rig.ack(&queue, &before).await;
    let now_ms = rig.now_ms();
    rig.broker.shared.state.lock().reclaim(now_ms);
    rig.publish(&["acked", "kept"]).await;
    let leased = rig.pull(&queue, 1).await;
    rig.ack(&queue, &leased).await;
    // Ended as by a crash: no last checkpoint.
    let rig = rig.restart(directory.path());
    assert_eq!(rig.texts(&queue, 10).await, ["kept"]);
}

#[tokio::test]
async fn what_a_snapshot_holds_is_kept_when_the_log_is_tidied() {
    let mut rig = Rig::new().await;
    let queue = rig.queue(1, |_| {}).await;
    rig.publish(&["a", "b"]).await;
    let leased = rig.pull(&queue, 2).await;
    rig.snapshot(9, &queue).await;
    rig.ack(&queue, &leased).await;
    rig.gather(u64::from(SEGMENT_BYTES));
    rig.publish(&["c"]).await;
    rig.broker.seek(&queue, SeekTarget::Snapshot(9), None).await.unwrap();
    assert_eq!(rig.texts(&queue, 10).await, ["a", "b", "c"]);
}
