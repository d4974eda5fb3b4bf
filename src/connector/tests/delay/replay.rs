//! Replays after purges, from topic retention, and with filters.

use super::*;

on_every_broker!(
    only_a_seek_to_before_a_purge_undoes_it,
    the_topics_retention_counts_from_the_delivery_time,
    a_rejected_message_blocks_no_key_and_is_not_counted,
    a_scan_learns_the_due_times_and_a_new_label_forgets_them,
    a_replay_reads_the_topic_after_an_update_by_release_0_5,
    a_former_label_applies_for_as_long_as_the_topics_retention,
    an_abandoned_replay_does_not_undo_the_next_purge,
    a_new_label_does_not_make_acknowledged_messages_due_again,
    a_seek_counts_if_its_node_fails_after_it_but_not_before,
    a_siblings_snapshot_undoes_a_purge_only_for_its_own_messages,
    an_early_ack_that_release_0_6_did_not_record_blocks_no_key,
    a_delivery_finishes_an_interrupted_seek,
);

impl Site {
    async fn replay(&self, ago_ms: u64) -> Vec<usize> {
        self.seek(self.now_ms() - ago_ms, SeekBy::DeliveryTime).await;
        self.drain().await
    }

    async fn set_attribute(&self, attribute: Option<&str>) {
        let labels = attribute.map(|name| ("landline-deliver-at".into(), name.into())).into_iter().collect();
        self.node().update_subscription(SubscriptionDraft { labels, ..self.draft() }, &mask(&["labels"])).await.unwrap();
    }
}

async fn only_a_seek_to_before_a_purge_undoes_it(site: &mut Site) {
    site.create().await;
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    site.publish([timed(0, "k", &[("due", START_MS + 30 * DAY_MS)]), timed(1, "", &[("due", START_MS + 2 * DAY_MS)])]).await;
    site.pass(DAY_MS).await;
    assert_eq!(site.seek(site.now_ms(), SeekBy::DeliveryTime).await, 2);

    site.pass(DAY_MS).await;
    site.publish([timed(2, "k", &[])]).await;
    assert_eq!(site.replay(HOUR_MS).await, [2]);
    assert_eq!(site.replay(DAY_MS).await, [2], "the purge's own request, repeated");
    assert_eq!(site.backlog().await.scheduled, 0);

    assert_eq!(site.replay(DAY_MS + HOUR_MS).await, [1]);
    site.pass(28 * DAY_MS).await;
    assert_eq!(site.drain().await, [0, 2]);
    assert_eq!(site.replay(HOUR_MS).await, [0, 2]);
}

async fn the_topics_retention_counts_from_the_delivery_time(site: &mut Site) {
    site.create().await;
    site.set_topic_retention(Some(DAY_MS)).await;
    site.publish([timed(0, "k", &[("due", START_MS + 3 * DAY_MS)]), timed(1, "k", &[]), timed(2, "", &[])]).await;
    site.pass(3 * DAY_MS).await;
    assert_eq!(site.drain().await, [0, 1, 2]);

    site.pass(DAY_MS - 1).await;
    assert_eq!(site.replay(DAY_MS).await, [0, 1]);

    site.pass(1).await;
    assert!(site.replay(5 * DAY_MS).await.is_empty());
}

async fn a_rejected_message_blocks_no_key_and_is_not_counted(site: &mut Site) {
    site.node().create_topic(topic_draft(&site.id)).await.unwrap();
    site.set_topic_retention(Some(DAY_MS)).await;
    site.publish([timed(0, "k", &[("due", START_MS + DAY_MS)]), timed(1, "k", &[("mine", 1)]), timed(2, "", &[])]).await;
    site.node().create_subscription(SubscriptionDraft { filter: "attributes:mine".into(), ..site.draft() }).await.unwrap();

    // An engine may leave the filter to the connector, as PostgreSQL does in a large seek.
    site.node().engine().seek(&site.entry().await.queue, SeekTarget::Time(0), None).await.unwrap();
    let backlog = site.backlog().await;
    assert_eq!([backlog.stats.undelivered_messages, backlog.scheduled], [1, 0]);
    assert_eq!(site.drain().await, [1]);
}

async fn a_scan_learns_the_due_times_and_a_new_label_forgets_them(site: &mut Site) {
    site.create().await;
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    site.publish([timed(0, "", &[("other", START_MS + 2 * DAY_MS)]), timed(1, "", &[("due", START_MS + DAY_MS)])]).await;
    assert_eq!(site.drain().await, [0]);

    site.pass(HOUR_MS).await;
    let (stored, _) = site.node().resources.records.read_stored_subscription(&site.name()).await.unwrap();
    assert_eq!(stored.replay_history.bounds_of(START_MS, false, site.now_ms()), START_MS..=START_MS + DAY_MS);

    site.pass(2 * DAY_MS).await;
    assert!(site.replay(2 * HOUR_MS).await.is_empty());

    site.set_attribute(Some("other")).await;
    assert_eq!(site.replay(2 * HOUR_MS).await, [0]);
}

async fn a_replay_reads_the_topic_after_an_update_by_release_0_5(site: &mut Site) {
    site.create().await;
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    site.pass(HOUR_MS).await;
    site.publish([timed(0, "", &[("due", site.now_ms() + DAY_MS)])]).await;
    site.pass(DAY_MS).await;
    assert_eq!(site.drain().await, [0]);

    // That release preserves the history, but has the queue drop its acknowledged messages.
    let broker = site.node().engine();
    let stored = broker.get(Kind::Subscription, site.name().as_str()).await.unwrap().unwrap();
    let effect = Effect::OpenQueue(QueueConfig { retain_acked: false, ..queue_config(&record::decode(&stored).unwrap()) });
    let expect = Expect::Version(stored.version);
    broker.change(Change::new(Kind::Subscription, stored.name, expect, Some(stored.body), effect)).await.unwrap();

    assert_eq!(site.replay(HOUR_MS).await, [0]);
}

async fn a_former_label_applies_for_as_long_as_the_topics_retention(site: &mut Site) {
    site.create().await;
    site.set_topic_retention(Some(20 * DAY_MS)).await;
    site.publish([timed(0, "", &[("due", START_MS + 30 * DAY_MS)])]).await;
    site.pass(30 * DAY_MS).await;
    assert_eq!(site.drain().await, [0]);

    let mut draft = SubscriptionDraft { labels: [("landline-deliver-at".into(), "other".into())].into(), ..site.draft() };
    site.node().update_subscription(draft.clone(), &mask(&["labels"])).await.unwrap();
    site.pass(10 * DAY_MS).await;

    draft.message_retention = Some(Span::from_ms(20 * DAY_MS));
    site.node().update_subscription(draft, &mask(&["message_retention_duration"])).await.unwrap();
    assert_eq!(site.replay(11 * DAY_MS).await, [0]);
}

async fn an_abandoned_replay_does_not_undo_the_next_purge(site: &mut Site) {
    // The replay has to read these, and so takes longer than the purge.
    site.node().create_topic(topic_draft(&site.id)).await.unwrap();
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    for _ in 0..10 {
        site.publish((0..1000).map(|number| timed(number, "", &[]))).await;
    }
    site.pass(DAY_MS).await;
    site.node().create_subscription(site.draft()).await.unwrap();
    site.publish([timed(0, "", &[("due", site.now_ms() + DAY_MS)])]).await;

    let delivery = &site.node().delivery;
    let idle_tasks = delivery.tasks.len();
    let name = site.name();
    let target = SeekTo::Time(Span::from_ms(site.now_ms() - HOUR_MS));
    tokio::select! {
        biased;
        _ = delivery.seek(&name, Some(target), SeekBy::DeliveryTime) => panic!("the replay was not abandoned"),
        () = async { while delivery.tasks.len() == idle_tasks { tokio::task::yield_now().await } } => {}
    }

    site.seek(site.now_ms() + 1, SeekBy::DeliveryTime).await;
    eventually(|| async { delivery.tasks.len() <= idle_tasks }).await;
    assert_eq!(site.backlog().await.scheduled, 0);
}

async fn a_new_label_does_not_make_acknowledged_messages_due_again(site: &mut Site) {
    for former in [Some("due"), Some("other"), None] {
        site.id = format!("after-{}", former.unwrap_or("none"));
        let due = |days| [("due", site.now_ms() + days * DAY_MS)];
        let labels = former.map(|name| ("landline-deliver-at".into(), name.into())).into_iter().collect();
        site.node().create_topic(topic_draft(&site.id)).await.unwrap();
        site.set_topic_retention(Some(7 * DAY_MS)).await;
        site.node().create_subscription(SubscriptionDraft { labels, ..site.draft() }).await.unwrap();

        // Message 1 stays unacknowledged. It is older than message 2, and shares its publish time with message 0.
        site.publish([timed(0, "k", &due(280)), timed(1, "", &due(2))]).await;
        site.pass(HOUR_MS).await;
        site.publish([timed(2, "", &due(2))]).await;
        site.pass(HOUR_MS).await;
        if former == Some("due") {
            site.set_attribute(None).await;
        }
        let (numbers, ack_ids) = site.pull(10).await;
        assert_eq!(numbers.len(), 3);
        for (_, ack_id) in numbers.into_iter().zip(ack_ids).filter(|(number, _)| *number != 1) {
            site.node().acknowledge(&site.name(), &[ack_id]).await.unwrap();
        }
        site.set_attribute(Some("due")).await;

        site.pass(2 * DAY_MS).await;
        site.publish([timed(3, "k", &[])]).await;
        assert_eq!(site.drain().await, [1, 3]);
        assert_eq!(site.replay(DAY_MS).await, [1, 3], "{former:?}");
        assert_eq!(site.backlog().await.scheduled, 0);
    }
}

async fn a_seek_counts_if_its_node_fails_after_it_but_not_before(site: &mut Site) {
    site.create().await;
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    site.publish([timed(0, "", &[("due", START_MS + DAY_MS)])]).await;
    site.pass(HOUR_MS).await;

    let purge = operation_of(SeekTarget::Time(site.now_ms()), SeekBy::DeliveryTime, site.now_ms());
    site.node().delivery.begin_seek(&site.name(), purge).await.unwrap();
    site.clock.fetch_add(DAY_MS, Ordering::AcqRel);
    assert_eq!(site.drain().await, [0]);
    assert_eq!(site.replay(2 * HOUR_MS).await, [0]);

    site.pass(DAY_MS).await;
    site.publish([timed(1, "", &[("due", site.now_ms() + DAY_MS)])]).await;
    site.pass(HOUR_MS).await;
    assert!(site.seek_and_fail(SeekTarget::Time(site.now_ms())).await);
    site.clock.fetch_add(DAY_MS, Ordering::AcqRel);
    assert!(site.replay(2 * HOUR_MS).await.is_empty());

    // After a delivery, every queue shows whether a replay has taken effect.
    site.publish([timed(2, "", &[])]).await;
    assert_eq!(site.drain().await, [2]);
    assert!(site.seek_and_fail(SeekTarget::Time(site.now_ms() - DAY_MS - HOUR_MS / 2)).await);
    assert_eq!(site.drain().await, [1, 2]);
    assert_eq!(site.replay(2 * HOUR_MS).await, [1, 2]);
}

async fn a_siblings_snapshot_undoes_a_purge_only_for_its_own_messages(site: &mut Site) {
    site.create().await;
    site.create_sibling("").await;
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    for batch in [0..1, 1..2, 2..40] {
        site.publish(batch.map(|number| timed(number, "", &[("due", START_MS + DAY_MS)]))).await;
        site.pass(HOUR_MS).await;
    }
    let (numbers, ack_ids) = site.pull_from(&site.sibling(), 40).await;
    for (_, ack_id) in numbers.into_iter().zip(ack_ids).filter(|(number, _)| number % 2 == 1) {
        site.node().acknowledge(&site.sibling(), &[ack_id]).await.unwrap();
    }
    assert_eq!(site.seek(site.now_ms(), SeekBy::DeliveryTime).await, 40);

    let snapshot = site.node().create_snapshot(SnapshotDraft::default(), &site.sibling()).await.unwrap().snapshot;
    site.node().seek(&site.name(), Some(SeekTo::Snapshot(snapshot.name.to_string()))).await.unwrap();
    site.pass(DAY_MS).await;
    let restored = Vec::from_iter((0..40).step_by(2));
    assert_eq!(site.drain().await, restored);
    assert_eq!(site.replay(5 * HOUR_MS).await, restored);
}

async fn an_early_ack_that_release_0_6_did_not_record_blocks_no_key(site: &mut Site) {
    site.create().await;
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    site.publish([timed(0, "k", &[("due", START_MS + 280 * DAY_MS)])]).await;
    site.pass(HOUR_MS).await;
    site.node().engine().seek(&site.entry().await.queue, SeekTarget::Time(site.now_ms()), None).await.unwrap();

    site.pass(DAY_MS).await;
    site.publish([timed(1, "k", &[])]).await;
    assert_eq!(site.replay(HOUR_MS).await, [1]);
    assert_eq!(site.backlog().await.scheduled, 0);
}

async fn a_delivery_finishes_an_interrupted_seek(site: &mut Site) {
    // Another node hears of the intent only after a moment.
    site.nodes.truncate(1);
    site.create().await;
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    site.publish([timed(0, "", &[("due", START_MS + DAY_MS)])]).await;
    assert!(site.drain().await.is_empty());
    let snapshot = site.node().create_snapshot(SnapshotDraft::default(), &site.name()).await.unwrap().snapshot;
    site.pass(HOUR_MS).await;

    // A delivery between the intent and the seek must not be the last one to check.
    let target = SeekTarget::Snapshot(snapshot.incarnation);
    let operation = operation_of(target, SeekBy::DeliveryTime, site.now_ms());
    site.node().delivery.begin_seek(&site.name(), operation).await.unwrap();
    site.publish([timed(1, "", &[])]).await;
    assert_eq!(site.drain().await, [1]);
    site.node().engine().seek(&site.entry().await.queue, target, None).await.unwrap();

    site.clock.fetch_add(DAY_MS, Ordering::AcqRel);
    assert_eq!(site.drain().await, [0, 1]);
    assert_eq!(site.replay(2 * HOUR_MS).await, [0]);
}

#[tokio::test]
async fn the_intent_of_a_seek_that_never_took_effect_is_dropped() {
    let site = Site::embedded().await;
    site.create().await;
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    site.publish([timed(0, "", &[])]).await;
    assert_eq!(site.drain().await, [0]);

    let purge = operation_of(SeekTarget::Time(site.now_ms()), SeekBy::DeliveryTime, site.now_ms());
    site.node().delivery.begin_seek(&site.name(), purge).await.unwrap();
    for (ms, is_kept) in [(60_000, true), (HOUR_MS, false)] {
        site.pass(ms).await;
        let (stored, _) = site.node().resources.records.read_stored_subscription(&site.name()).await.unwrap();
        assert_eq!(stored.replay_history.intent.is_some(), is_kept);
    }
}

#[tokio::test]
async fn a_new_label_exempts_the_part_of_a_large_backlog_that_it_does_not_read() {
    let site = Site::embedded().await;
    site.node().create_topic(topic_draft(&site.id)).await.unwrap();
    site.set_topic_retention(Some(7 * DAY_MS)).await;
    site.node().create_subscription(subscription_draft(&site.id, &site.id)).await.unwrap();

    // These are due at once, so none that is read is exempt. The sixteenth reaches the limit.
    for _ in 0..20 {
        site.publish([EncodedMessage::encode(&vec![0; 1 << 20], [], "").wire().clone()]).await;
        site.clock.fetch_add(1, Ordering::AcqRel);
    }
    site.set_attribute(Some("due")).await;

    let (stored, _) = site.node().resources.records.read_stored_subscription(&site.name()).await.unwrap();
    let is_exempt = |number: &u64| stored.replay_history.purged_ms((START_MS + number, u64::MAX)) == u64::MAX;
    assert_eq!(Vec::from_iter((0..20).filter(is_exempt)), [15, 16, 17, 18, 19]);
}
