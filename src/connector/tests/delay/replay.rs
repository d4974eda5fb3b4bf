//! Replays after purges, from topic retention, and with filters.

use super::*;
use crate::broker::SeekTarget;

on_every_broker!(
    only_a_seek_to_before_a_purge_undoes_it,
    the_topics_retention_counts_from_the_delivery_time,
    a_rejected_message_blocks_no_key_and_is_not_counted,
);

impl Site {
    async fn replay(&self, ago_ms: u64) -> Vec<usize> {
        self.seek(self.now_ms() - ago_ms, SeekBy::DeliveryTime).await;
        self.drain().await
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
    site.node().engine().seek_filtered(&site.entry().await.queue, SeekTarget::Time(0), None).await.unwrap();
    let backlog = site.backlog().await;
    assert_eq!([backlog.stats.undelivered_messages, backlog.scheduled], [1, 0]);
    assert_eq!(site.drain().await, [1]);
}
