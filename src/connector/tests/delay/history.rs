//! Retention and snapshots of subscriptions without delayed delivery. They need the same control of every broker's clock.

use super::*;
use crate::{
    connector::publish::{Destination, PublishRequest},
    model::Snapshot,
};

on_every_broker!(
    a_restored_backlog_moves_after_the_clock_is_set_back,
    the_topics_longer_retention_applies_to_backlogs_seeks_and_snapshots,
    a_subscription_follows_its_topics_retention_and_keeps_that_of_a_deleted_one,
    what_release_0_9_has_written_is_aligned_by_a_pass_or_a_seek,
);

impl Site {
    /// Returns a subscription with default settings.
    async fn subscribe(&self, id: &str) -> SubscriptionName {
        self.node().create_subscription(subscription_draft(id, &self.id)).await.unwrap().subscription.name
    }

    async fn snapshot_of(&self, name: &SubscriptionName) -> Snapshot {
        self.node().create_snapshot(SnapshotDraft::default(), name).await.unwrap().snapshot
    }

    async fn seek_of(&self, name: &SubscriptionName, target: SeekTo) {
        self.node().seek(name, Some(target)).await.unwrap();
    }

    async fn create_retaining_topic(&self, days: u64) {
        self.node().create_topic(topic_draft(&self.id)).await.unwrap();
        self.set_topic_retention(Some(days * DAY_MS)).await;
    }

    async fn unacked(&self, name: &SubscriptionName) -> u64 {
        self.node().resources.records.backlog(name).await.unwrap().undelivered_messages
    }

    /// Release 0.9.0 configures the queue with the subscription's own period. It preserves the copy, but makes none.
    async fn write_as_release_0_9(&self, name: &SubscriptionName, has_copy: bool) {
        let (mut stored, version) = self.node().resources.records.read_stored_subscription(name).await.unwrap();
        let effect = Effect::OpenQueue(QueueConfig { retention_ms: 7 * DAY_MS, ..queue_config(&stored) });
        if !has_copy {
            stored.extended_retention_ms = 0;
        }

        let body = Some(record::encode(&stored).unwrap());
        let change = Change::new(Kind::Subscription, name.to_string(), Expect::Version(version), body, effect);
        self.node().engine().change(change).await.unwrap();
    }
}

async fn a_restored_backlog_moves_after_the_clock_is_set_back(site: &mut Site) {
    site.node().create_topic(topic_draft(&site.id)).await.unwrap();
    let source = site.subscribe("source").await;
    let restored = [EncodedMessage::encode(b"0", [], "")];
    site.node().publisher.publish(PublishRequest::accepted(Destination::Subscription(&source), &restored)).await.unwrap();

    site.clock.fetch_sub(HOUR_MS, Ordering::AcqRel);
    let snapshot = site.snapshot_of(&source).await;
    let target = site.subscribe("target").await;
    site.seek_of(&target, SeekTo::Snapshot(snapshot.name.to_string())).await;

    assert_eq!(site.pull_from(&target, 10).await.0, [0]);
}

async fn the_topics_longer_retention_applies_to_backlogs_seeks_and_snapshots(site: &mut Site) {
    site.create_retaining_topic(12).await;
    let (done, unread) = (site.subscribe("done").await, site.subscribe("unread").await);
    site.publish([timed(0, "", &[])]).await;
    site.node().acknowledge(&done, &site.pull_from(&done, 1).await.1).await.unwrap();

    site.clock.fetch_add(10 * DAY_MS, Ordering::AcqRel);
    assert_eq!(site.node().get_subscription(&unread).await.unwrap().subscription.message_retention_ms, 7 * DAY_MS);
    let snapshot = site.snapshot_of(&unread).await;
    assert_eq!(snapshot.expire_time_ms, START_MS + 12 * DAY_MS);

    let fresh = site.subscribe("fresh").await;
    site.seek_of(&done, SeekTo::Time(Span::from_ms(START_MS))).await;
    site.seek_of(&fresh, SeekTo::Snapshot(snapshot.name.to_string())).await;
    for name in [&unread, &done, &fresh] {
        assert_eq!(site.pull_from(name, 10).await.0, [0], "{name}");
    }

    site.clock.fetch_add(2 * DAY_MS, Ordering::AcqRel);
    assert_eq!(site.unacked(&unread).await, 0);
}

async fn a_subscription_follows_its_topics_retention_and_keeps_that_of_a_deleted_one(site: &mut Site) {
    site.node().create_topic(topic_draft(&site.id)).await.unwrap();
    let name = site.subscribe("unread").await;
    let set_own = async |days: u64| {
        let message_retention = Some(Span::from_ms(days * DAY_MS));
        let draft = SubscriptionDraft { message_retention, ..subscription_draft("unread", &site.id) };
        site.node().update_subscription(draft, &mask(&["message_retention_duration"])).await.unwrap();
    };

    for number in 0..3 {
        site.publish([timed(number, "", &[])]).await;
        site.set_topic_retention(Some(31 * DAY_MS)).await;
        site.clock.fetch_add(8 * DAY_MS, Ordering::AcqRel);
    }
    set_own(1).await;
    assert_eq!(site.unacked(&name).await, 3);

    site.set_topic_retention(Some(20 * DAY_MS)).await;
    assert_eq!(site.unacked(&name).await, 2);

    site.node().delete_topic(&topic_name(&site.id)).await.unwrap();
    site.pass(0).await;
    assert_eq!(site.unacked(&name).await, 2);

    set_own(11).await;
    assert_eq!(site.unacked(&name).await, 2);
    set_own(10).await;
    assert_eq!(site.unacked(&name).await, 1);
}

async fn what_release_0_9_has_written_is_aligned_by_a_pass_or_a_seek(site: &mut Site) {
    site.create_retaining_topic(31).await;
    let (stored, rewritten, sought) =
        (site.subscribe("stored").await, site.subscribe("rewritten").await, site.subscribe("sought").await);
    site.publish([timed(0, "", &[])]).await;
    for node in &site.nodes {
        node.expiry.remove_expired_messages(0).await.unwrap();
    }

    site.write_as_release_0_9(&stored, false).await;
    site.write_as_release_0_9(&rewritten, true).await;
    site.pass(0).await;

    site.write_as_release_0_9(&sought, true).await;
    site.clock.fetch_add(10 * DAY_MS, Ordering::AcqRel);
    site.seek_of(&sought, SeekTo::Time(Span::from_ms(START_MS))).await;

    for name in [&stored, &rewritten, &sought] {
        assert_eq!(site.pull_from(name, 10).await.0, [0], "{name}");
    }
}

#[test]
fn a_record_with_its_topics_retention_matches_its_fixture() {
    let fixture = std::fs::read_to_string("tests/formats/extended-retention.json").unwrap();
    let stored: crate::connector::Stored = serde_json::from_str(&fixture).unwrap();

    assert_eq!(queue_config(&stored).retention_ms, 31 * DAY_MS);
    assert_eq!(serde_json::to_value(&stored).unwrap()["extended_retention_ms"], 31 * DAY_MS);
}
