//! Delayed delivery over weeks, on every broker. A shared broker has two nodes, which take turns.

mod history;
mod model;
mod reference;
mod replay;

use std::{cell::Cell, time::Duration};

use super::*;
use crate::{
    broker::{Change, Effect, Expect, Kind, Listing, QueueConfig, SeekTarget, engine::counting::Counting},
    connector::{
        SeekBy, SeekTo, SubscriptionEntry,
        delivery::{backlog::Backlog, seek::operation_of},
        queue_config, record,
        rig::eventually,
    },
    model::Subscription,
};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

macro_rules! on_every_broker {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use super::*;

            #[tokio::test]
            async fn embedded() {
                $name(&mut Site::embedded().await).await;
            }

            #[tokio::test]
            #[ignore = "needs Redis; run tests/run"]
            async fn redis() {
                $name(&mut Site::redis().await).await;
            }

            #[tokio::test]
            #[ignore = "needs PostgreSQL; run tests/run"]
            async fn postgres() {
                $name(&mut Site::postgres().await).await;
            }
        }
    )+};
}
use on_every_broker;

on_every_broker!(
    a_message_that_waited_behind_its_key_gets_its_whole_retention,
    many_held_keys_neither_lower_the_age_nor_shorten_retention,
    a_queue_of_release_0_4_gets_the_rule_and_a_removed_label_ends_it,
    a_guarded_record_keeps_its_period_and_loses_its_guard,
    scheduled_messages_behind_a_large_backlog_are_counted,
    a_purge_counts_the_scheduled_messages_that_it_removes,
    a_scheduled_message_does_not_hide_the_due_ones_ahead_of_it,
    a_slow_count_is_zero_only_until_a_message_is_due,
    a_shorter_retention_period_frees_the_backlog,
);

/// Nodes on one broker, and the subscription that they are asked about.
struct Site {
    nodes: Vec<Arc<Connector>>,
    clock: Arc<AtomicU64>,
    turn: Cell<usize>,
    /// Of the topic and the subscription.
    id: String,
}

/// A message with a number as its data, and delivery times by attribute.
fn timed(number: usize, key: &str, times: &[(&str, u64)]) -> Bytes {
    let times: Vec<_> = times.iter().map(|(name, ms)| (*name, ms.to_string())).collect();
    EncodedMessage::encode(number.to_string().as_bytes(), times.iter().map(|(name, ms)| (*name, ms.as_str())), key).wire().clone()
}

impl Site {
    async fn start(count: usize, open: impl AsyncFn(Arc<AtomicU64>) -> Arc<dyn Engine>) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        let mut nodes = Vec::new();
        for _ in 0..count {
            nodes.push(Connector::start(open(clock.clone()).await, Options::default(), Default::default()).await.unwrap());
        }
        Self { nodes, clock, turn: Cell::new(0), id: "reminders".into() }
    }

    async fn embedded() -> Self {
        Self::start(1, async |clock| Embedded::memory_with_clock(Clock::Manual(clock)) as _).await
    }

    async fn redis() -> Self {
        let url = empty_database();
        let options = |clock| StoreOptions { set_clock: Some(clock), ..StoreOptions::default() };
        Self::start(2, async |clock| Redis::start(&url, options(clock)).await.unwrap() as _).await
    }

    async fn postgres() -> Self {
        let url = postgres::tests::empty_schema();
        Self::start(2, async |clock| postgres::tests::open(&url, &clock).await as _).await
    }

    fn node(&self) -> &Arc<Connector> {
        &self.nodes[self.turn.replace(self.turn.get() + 1) % self.nodes.len()]
    }

    fn now_ms(&self) -> u64 {
        self.clock.load(Ordering::Acquire)
    }

    fn name(&self) -> SubscriptionName {
        SubscriptionName::parse(&self.draft().name).unwrap()
    }

    fn draft(&self) -> SubscriptionDraft {
        SubscriptionDraft {
            labels: [("landline-deliver-at".into(), "due".into())].into(),
            enable_message_ordering: true,
            expiration_policy: Some(None),
            ..subscription_draft(&self.id, &self.id)
        }
    }

    async fn create(&self) {
        self.node().create_topic(topic_draft(&self.id)).await.unwrap();
        self.node().create_subscription(self.draft()).await.unwrap();
    }

    fn sibling(&self) -> SubscriptionName {
        SubscriptionName::parse(&format!("{}-sibling", self.name())).unwrap()
    }

    /// Another subscription of the topic, without delayed delivery.
    async fn create_sibling(&self, filter: &str) {
        let draft = SubscriptionDraft {
            name: self.sibling().to_string(),
            filter: filter.into(),
            expiration_policy: Some(None),
            ..subscription_draft(&self.id, &self.id)
        };
        self.node().create_subscription(draft).await.unwrap();
    }

    async fn set_topic_retention(&self, retention_ms: Option<u64>) {
        let draft = TopicDraft { message_retention: retention_ms.map(Span::from_ms), ..topic_draft(&self.id) };
        self.node().update_topic(draft, &mask(&["message_retention_duration"])).await.unwrap();
    }

    async fn entry(&self) -> SubscriptionEntry {
        let (stored, version) = self.node().resources.records.read_stored_subscription(&self.name()).await.unwrap();
        SubscriptionEntry::new(stored, version).unwrap()
    }

    async fn publish(&self, messages: impl IntoIterator<Item = Bytes>) {
        self.node().publish(&topic_name(&self.id), messages.into_iter().collect()).await.unwrap();
    }

    /// Moves the clock, and does the periodic work.
    async fn pass(&self, ms: u64) {
        self.clock.fetch_add(ms, Ordering::AcqRel);
        self.node().expiry.remove_expired_messages(0).await.unwrap();
    }

    /// Returns numbers and ack IDs.
    async fn pull(&self, count: i32) -> (Vec<usize>, Vec<String>) {
        self.pull_from(&self.name(), count).await
    }

    async fn pull_from(&self, name: &SubscriptionName, count: i32) -> (Vec<usize>, Vec<String>) {
        let pulled = self.node().pull(name, count, Duration::ZERO).await.unwrap();
        pulled.receipt.sent();

        let number =
            |stored| str::from_utf8(EncodedMessage::scan_stored(stored).unwrap().data()).unwrap().parse::<usize>().unwrap();
        pulled.messages.into_iter().map(|delivered| (number(delivered.message), delivered.ack_id)).unzip()
    }

    async fn consume(&self, count: i32) -> Vec<usize> {
        let (numbers, ack_ids) = self.pull(count).await;
        if !ack_ids.is_empty() {
            self.node().acknowledge(&self.name(), &ack_ids).await.unwrap();
        }
        numbers
    }

    /// Consumes all due messages, and returns their numbers sorted.
    async fn drain(&self) -> Vec<usize> {
        let mut all = Vec::new();
        while let numbers @ [_, ..] = &self.consume(1000).await[..] {
            all.extend_from_slice(numbers);
        }
        all.sort_unstable();
        all
    }

    /// Updates the subscription as release 0.4.0 does, and returns the retention period that it finds.
    async fn update_as_release_0_4(&self, update: impl FnOnce(&mut Subscription)) -> u64 {
        let broker = self.node().engine();
        let stored = broker.get(Kind::Subscription, self.name().as_str()).await.unwrap().unwrap();
        let mut subscription: Subscription = record::decode(&stored).unwrap();
        let found_ms = subscription.message_retention_ms;
        update(&mut subscription);

        let retention_ms = subscription.message_retention_ms + HOUR_MS;
        let effect = Effect::OpenQueue(QueueConfig { retention_ms, ..queue_config(&record::decode(&stored).unwrap()) });
        let mut json: serde_json::Value = serde_json::from_slice(&stored.body).unwrap();
        json["resource"]["labels"] = serde_json::json!(subscription.labels);
        json["resource"]["message_retention_ms"] = subscription.message_retention_ms.into();

        let body = Some(json.to_string().into());
        let change = Change::new(Kind::Subscription, stored.name, Expect::Version(stored.version), body, effect);
        broker.change(change.waking_deferred()).await.unwrap();
        found_ms
    }

    /// Rewrites the record as releases 0.5.0 and 0.6.0 guard it.
    async fn guard(&self) {
        let broker = self.node().engine();
        let stored = broker.get(Kind::Subscription, self.name().as_str()).await.unwrap().unwrap();
        let mut json: serde_json::Value = serde_json::from_slice(&stored.body).unwrap();
        let retention_ms = std::mem::replace(&mut json["resource"]["message_retention_ms"], (732 * DAY_MS).into());
        json["resource"]["retention_guard"] = serde_json::json!({"retention_ms": retention_ms, "attribute": "due"});

        let expect = Expect::Version(stored.version);
        let body = Some(json.to_string().into());
        let change = Change::new(Kind::Subscription, stored.name, expect, body, Effect::None);
        broker.change(change).await.unwrap();
    }

    async fn backlog(&self) -> Backlog {
        self.node().delivery.count_backlog(&self.entry().await).await.unwrap()
    }

    async fn seek(&self, time_ms: u64, by: SeekBy) -> u64 {
        self.node().delivery.seek(&self.name(), Some(SeekTo::Time(Span::from_ms(time_ms))), by).await.unwrap()
    }

    /// Seeks as a node does that fails just after the broker has carried it out. Returns false and does nothing for a replay that
    /// the queue would not show, because its record is then less exact.
    async fn seek_and_fail(&self, target: SeekTarget) -> bool {
        let node = self.node();
        let entry = self.entry().await;
        let queue = entry.queue.clone();
        let barrier = node.engine().schedule_stats(&queue, Listing::Nothing).await.unwrap().seek_barrier;
        let is_replay = matches!(target, SeekTarget::Time(time_ms) if time_ms < self.now_ms());
        if entry.timetable.is_none() || (is_replay && barrier.is_none()) {
            return false;
        }
        println!("the node fails");

        let operation = operation_of(target, SeekBy::DeliveryTime, self.now_ms());
        let filter: crate::broker::Filter = Arc::new(move |message| entry.accepts(message, 0));
        match node.delivery.begin_seek(&self.name(), operation).await.unwrap().cutoff {
            Some(cutoff) => node.engine().replay(&queue, cutoff, Some(filter)).await.unwrap(),
            None => node.engine().seek(&queue, target, Some(filter)).await.unwrap(),
        }
        true
    }
}

async fn a_message_that_waited_behind_its_key_gets_its_whole_retention(site: &mut Site) {
    site.create().await;
    site.publish([timed(0, "k", &[("due", START_MS + 20 * DAY_MS)]), timed(1, "k", &[]), timed(2, "k", &[])]).await;
    site.publish([timed(3, "other", &[("due", START_MS + 13 * DAY_MS + HOUR_MS)])]).await;
    site.pass(20 * DAY_MS).await;
    assert_eq!(site.consume(1).await, [0]);

    site.pass(HOUR_MS).await;
    let stats = site.backlog().await.stats;
    assert_eq!((stats.undelivered_messages, stats.oldest_unacked_ms), (2, Some(START_MS + 20 * DAY_MS)));

    site.seek(site.now_ms() - 2 * HOUR_MS, SeekBy::DeliveryTime).await;
    site.pass(7 * DAY_MS - HOUR_MS - 1).await;
    assert_eq!(site.consume(1).await, [1]);

    site.pass(1).await;
    assert!(site.consume(1).await.is_empty());
}

async fn many_held_keys_neither_lower_the_age_nor_shorten_retention(site: &mut Site) {
    const KEYS: usize = 40;
    let due_ms = START_MS + 20 * DAY_MS;
    let expect_oldest = async |oldest_ms| {
        for node in &site.nodes {
            assert_eq!(node.delivery.count_backlog(&site.entry().await).await.unwrap().stats.oldest_unacked_ms, oldest_ms);
        }
    };
    let acknowledge_up_to = async |last| {
        while let (numbers, ack_ids) = site.pull(1000).await
            && !numbers.is_empty()
        {
            for (_, ack_id) in numbers.into_iter().zip(ack_ids).filter(|(number, _)| *number <= last) {
                site.node().acknowledge(&site.name(), &[ack_id]).await.unwrap();
            }
        }
    };

    site.create().await;
    for key in (0..KEYS).map(|number| number.to_string()) {
        site.publish([timed(0, &key, &[("due", due_ms)]), timed(2, &key, &[])]).await;
    }
    site.pass(19 * DAY_MS).await;
    site.publish([timed(1, "stuck", &[])]).await;
    site.pass(DAY_MS - 1000).await;
    expect_oldest(Some(due_ms - DAY_MS)).await;

    site.pass(1000).await;
    acknowledge_up_to(0).await;
    // The record has no room for these keys, so the messages that waited count by their own times.
    expect_oldest(Some(START_MS)).await;

    site.pass(HOUR_MS).await;
    acknowledge_up_to(1).await;
    site.node().create_snapshot(SnapshotDraft::default(), &site.name()).await.unwrap();

    for (ms, left) in [(7 * DAY_MS - HOUR_MS - 1, KEYS), (DAY_MS, 0)] {
        site.pass(ms).await;
        assert_eq!(site.backlog().await.stats.undelivered_messages, left as u64);
    }
}

async fn a_queue_of_release_0_4_gets_the_rule_and_a_removed_label_ends_it(site: &mut Site) {
    site.create().await;
    assert_eq!(site.update_as_release_0_4(|_| {}).await, 7 * DAY_MS);

    site.publish([0, 1].map(|number| timed(number, "", &[("due", START_MS + 30 * DAY_MS)]))).await;
    assert!(site.consume(2).await.is_empty());
    site.pass(20 * DAY_MS).await;
    assert_eq!(site.backlog().await.scheduled, 2);

    site.node().update_subscription(subscription_draft(&site.id, &site.id), &mask(&["labels"])).await.unwrap();
    site.pass(7 * DAY_MS - 1).await;
    assert_eq!(site.consume(1).await.len(), 1);

    site.pass(1).await;
    let found = site.node().engine().schedule_stats(&site.entry().await.queue, Listing::Nothing).await.unwrap();
    assert_eq!(found.stats.undelivered_messages, 0);
    assert_eq!(found.retention_ms, Some(7 * DAY_MS));
}

async fn a_guarded_record_keeps_its_period_and_loses_its_guard(site: &mut Site) {
    site.create().await;
    site.guard().await;
    assert_eq!(site.entry().await.subscription.message_retention_ms, 7 * DAY_MS);

    let draft = SubscriptionDraft { ack_deadline_seconds: 20, ..site.draft() };
    site.node().update_subscription(draft, &mask(&["ack_deadline_seconds"])).await.unwrap();
    let stored = site.node().engine().get(Kind::Subscription, site.name().as_str()).await.unwrap().unwrap();
    assert!(!str::from_utf8(&stored.body).unwrap().contains("retention_guard"));
    assert_eq!(record::decode::<Subscription>(&stored).unwrap().message_retention_ms, 7 * DAY_MS);
}

#[tokio::test]
async fn release_0_4_may_have_changed_the_period_and_label_of_a_guarded_record() {
    let site = Site::embedded().await;
    site.create().await;
    site.publish([0, 1].map(|number| timed(number, "", &[("due", START_MS + 30 * DAY_MS)]))).await;
    site.guard().await;
    site.update_as_release_0_4(|subscription| subscription.message_retention_ms = DAY_MS).await;
    assert_eq!(site.entry().await.subscription.message_retention_ms, DAY_MS);

    site.pass(0).await;
    site.guard().await;
    site.clock.fetch_add(20 * DAY_MS, Ordering::AcqRel);
    site.update_as_release_0_4(|subscription| subscription.labels.clear()).await;
    site.pass(0).await;
    site.pass(DAY_MS - 1).await;
    assert_eq!(site.consume(1).await.len(), 1);

    site.pass(1).await;
    assert_eq!(site.backlog().await.stats.undelivered_messages, 0);
}

#[tokio::test]
async fn a_message_may_have_waited_behind_one_that_release_0_4_delivered() {
    let site = Site::embedded().await;
    site.create().await;
    site.publish([timed(0, "k", &[]), timed(1, "", &[])]).await;
    site.guard().await;
    site.update_as_release_0_4(|_| {}).await;

    site.pass(20 * DAY_MS).await;
    site.pass(7 * DAY_MS - 1).await;
    assert_eq!(site.consume(2).await, [0]);
}

async fn scheduled_messages_behind_a_large_backlog_are_counted(site: &mut Site) {
    site.create().await;
    let hourly = |key| (1..=100).map(move |hours| timed(0, key, &[("due", START_MS + hours * HOUR_MS)]));
    site.publish(hourly("").chain(hourly("k"))).await;
    assert_eq!(site.backlog().await.scheduled, 200);

    site.publish((0..700).map(|number| timed(number, "", &[]))).await;
    site.publish(hourly("").chain([timed(0, "k", &[])])).await;
    for (hours, due) in [(0, 700), (1, 703), (69, 910)] {
        site.pass(hours * HOUR_MS).await;
        let backlog = site.backlog().await;
        assert_eq!([backlog.stats.undelivered_messages, backlog.scheduled], [due, 1001 - due]);
        assert_eq!(backlog.stats.oldest_unacked_ms, Some(START_MS));
    }
}

async fn a_scheduled_message_does_not_hide_the_due_ones_ahead_of_it(site: &mut Site) {
    site.create().await;
    site.publish((0..40).map(|number| timed(number, "k", &[("due", START_MS + HOUR_MS)]))).await;
    assert_eq!(site.backlog().await.scheduled, 40);

    site.pass(HOUR_MS).await;
    site.publish([timed(40, "k", &[("due", START_MS + DAY_MS)])]).await;
    let backlog = site.backlog().await;
    assert_eq!([backlog.stats.undelivered_messages, backlog.scheduled], [40, 1]);
}

async fn a_slow_count_is_zero_only_until_a_message_is_due(site: &mut Site) {
    let slow = Counting::new(site.node().engine().clone());
    slow.listing_delay.set(Duration::from_millis(1100)).unwrap();
    let node = Connector::start(slow.clone(), Options::default(), Default::default()).await.unwrap();

    // An estimate takes the messages that are not deferred for due, so in the last case only the earlier count can give zero.
    for (id, key, deferred) in [("plain", "", 2), ("keyed", "k", 2), ("throttled", "", 0)] {
        slow.is_throttled.store(deferred == 0, Ordering::Relaxed);
        site.id = id.into();
        site.create().await;
        site.publish((0..2).map(|number| timed(number, key, &[("due", site.now_ms() + HOUR_MS)]))).await;
        let entry = site.entry().await;
        node.delivery.count_backlog(&entry).await.unwrap();
        assert_eq!(slow.schedule_stats(&entry.queue, Listing::Nothing).await.unwrap().unlisted, deferred, "{id}");

        for (ms, is_due) in [(HOUR_MS - 1, false), (1, true)] {
            site.pass(ms).await;
            // An estimate can miss the later messages of a key.
            assert_eq!(node.delivery.backlog(&entry, None).await.unwrap().stats.undelivered_messages > 0, is_due, "{id}");
        }
    }
}

async fn a_shorter_retention_period_frees_the_backlog(site: &mut Site) {
    site.create().await;
    site.publish([timed(0, "", &[]), timed(1, "k", &[]), timed(2, "", &[("due", START_MS + 2 * DAY_MS)])]).await;
    site.publish([timed(3, "", &[("due", START_MS + 3 * DAY_MS - 2 * HOUR_MS)])]).await;

    // There are more steps than nodes, because each node also searches once after its start.
    let queue = &site.entry().await.queue;
    let engine = site.node().engine();
    site.pass(3 * DAY_MS).await;
    for (retention_ms, left) in [(2 * DAY_MS, 2), (3 * HOUR_MS, 1), (HOUR_MS, 0)] {
        let draft = SubscriptionDraft { message_retention: Some(Span::from_ms(retention_ms)), ..site.draft() };
        site.node().update_subscription(draft, &mask(&["message_retention_duration"])).await.unwrap();
        eventually(|| async { engine.stats(queue).await.unwrap().undelivered_messages == left }).await;
    }
}

async fn a_purge_counts_the_scheduled_messages_that_it_removes(site: &mut Site) {
    site.create().await;
    for (ago_ms, by, purged) in
        [(59_999, SeekBy::DeliveryTime, 1), (60_000, SeekBy::PublishTime, 1), (60_000, SeekBy::DeliveryTime, 0)]
    {
        site.publish([timed(0, "", &[("due", START_MS + DAY_MS)]), timed(1, "", &[])]).await;
        site.pass(HOUR_MS).await;
        assert_eq!(site.backlog().await.scheduled, 1);

        assert_eq!(site.seek(site.now_ms() - ago_ms, by).await, purged);
        assert_eq!(site.backlog().await.scheduled, 1 - purged);
    }
}

#[tokio::test]
async fn a_key_that_falls_due_is_not_read_to_its_end() {
    let site = Site::embedded().await;
    site.create().await;
    site.publish((1..=100).map(|number| timed(number, "k", &[("due", START_MS + number as u64 * HOUR_MS)]))).await;
    assert!(site.consume(1000).await.is_empty());

    site.pass(100 * HOUR_MS).await;
    for count in [2, 4, 8, 16, 32, 38] {
        assert_eq!(site.consume(1000).await.len(), count);
    }
}
