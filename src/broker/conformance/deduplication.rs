//! Duplicate detection at publish.

use super::{Rig, Rigs};
use crate::{
    broker::{
        Append, Appended, Effect, EngineError, Expect, Kind, QueueRef, SeekTarget, Target, TopicConfig, TopicRef,
        conformance::{Shorthand, change, key_hash, text},
        engine::deduplication::Keys,
    },
    model::EncodedMessage,
};

macro_rules! tests {
    ($suite:ident, $attribute:meta) => {
        $crate::broker::conformance::declare_tests!($suite, $attribute;
            a_duplicate_gets_the_first_id_and_is_not_stored,
            a_key_outlives_its_acknowledged_or_purged_message,
            a_key_expires_a_window_after_its_first_copy,
            a_key_keeps_the_window_that_it_was_recorded_with,
            keys_that_differ_in_one_bit_are_different,
            filters_apply_to_the_messages_that_remain,
            ordering_keys_stay_with_the_messages_that_remain,
            a_message_that_no_subscription_takes_still_records_its_key,
            topic_retention_keeps_one_copy,
            a_rejected_append_records_no_key,
            keys_belong_to_one_generation_of_one_topic,
            concurrent_appends_store_each_key_once,
            past_the_limit_the_oldest_keys_are_forgotten_and_counted,
            the_largest_requests_are_checked_in_full,
        );
    };
}
pub(crate) use tests;

const WINDOW_MS: u64 = 600_000;
const LIMIT: u64 = 1_000_000;

async fn once(rig: &Rig, messages: &[(&str, Option<u64>)]) -> Appended {
    rig.publish_once(messages, WINDOW_MS, LIMIT).await
}

/// Messages with these keys and no other content that matters.
fn numbered(keys: impl IntoIterator<Item = u64>) -> Vec<(&'static str, Option<u64>)> {
    keys.into_iter().map(|key| ("m", Some(key))).collect()
}

fn keys(numbers: &[u64]) -> Keys {
    Keys { hashes: numbers.iter().map(|number| Some(key_hash(*number))).collect(), window_ms: WINDOW_MS, limit: LIMIT }
}

async fn request(rig: &Rig, texts: &[&str], filtered: Vec<Target>) -> Append {
    rig.routed(texts.iter().map(|text| EncodedMessage::encode(text.as_bytes(), [], "")).collect(), filtered).await.unwrap()
}

/// Receives and acknowledges everything. Returns texts and message IDs.
async fn drain(rig: &Rig, queue: &QueueRef) -> Vec<(String, u64)> {
    let mut received = Vec::new();
    loop {
        let leased = rig.pull(queue, 1000).await;
        if leased.is_empty() {
            return received;
        }
        rig.ack(queue, &leased).await;
        received.extend(
            leased.iter().map(|leased| (text(leased), EncodedMessage::sealed(&leased.message).unwrap().0.parse().unwrap())),
        );
    }
}

async fn drain_texts(rig: &Rig, queue: &QueueRef) -> Vec<String> {
    drain(rig, queue).await.into_iter().map(|(text, _)| text).collect()
}

pub async fn a_duplicate_gets_the_first_id_and_is_not_stored(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queues = [rig.queue(1, |_| {}).await, rig.queue(2, |c| c.exactly_once = true).await];
    let first = once(&rig, &[("a", Some(1)), ("plain", None), ("b", Some(2))]).await;
    assert_eq!((&first.duplicates[..], first.forgotten), (&[][..], 0));
    let mixed = once(&rig, &[("b again", Some(2)), ("c", Some(3)), ("a again", Some(1)), ("plain", None), ("d", Some(4))]).await;
    let (one, two) = (&first.message_ids, &mixed.message_ids);
    assert_eq!((&mixed.duplicates[..], two[0], two[2]), (&[0, 2][..], one[2], one[0]));
    let all = once(&rig, &[("d again", Some(4)), ("c again", Some(3))]).await;
    assert_eq!((all.duplicates, all.message_ids), (vec![0, 1], vec![two[4], two[1]]));
    let expected = [("a", one[0]), ("plain", one[1]), ("b", one[2]), ("c", two[1]), ("plain", two[3]), ("d", two[4])];
    for queue in &queues {
        assert_eq!(rig.broker.stats(queue).await.unwrap().undelivered_messages, 6);
        assert_eq!(drain(&rig, queue).await, expected.map(|(text, id)| (text.to_owned(), id)));
    }
    let mut ids = expected.map(|(_, id)| id).to_vec();
    ids.extend(rig.publish(&["later"]).await);
    ids.sort_unstable();
    assert!(ids.windows(2).all(|pair| pair[0] != pair[1]), "{ids:?}");
}

pub async fn a_key_outlives_its_acknowledged_or_purged_message(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    once(&rig, &[("acked", Some(1))]).await;
    assert_eq!(drain_texts(&rig, &queue).await, ["acked"]);
    once(&rig, &[("purged", Some(2))]).await;
    rig.pass(10);
    rig.broker.seek(&queue, SeekTarget::Time(rig.now_ms()), None).await.unwrap();
    assert_eq!(once(&rig, &numbered([1, 2])).await.duplicates, [0, 1]);
    assert_eq!(drain(&rig, &queue).await, []);
}

pub async fn a_key_expires_a_window_after_its_first_copy(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    let first = once(&rig, &[("first", Some(1))]).await.message_ids;
    rig.pass(WINDOW_MS - 1);
    assert_eq!(once(&rig, &[("duplicate", Some(1))]).await.message_ids, first);
    rig.pass(2);
    let second = once(&rig, &[("second", Some(1))]).await;
    assert_eq!((&second.duplicates[..], second.forgotten), (&[][..], 0));
    assert_ne!(second.message_ids, first);
    rig.pass(WINDOW_MS - 1);
    assert_eq!(once(&rig, &[("duplicate", Some(1))]).await.message_ids, second.message_ids);
    assert_eq!(drain_texts(&rig, &queue).await, ["first", "second"]);
}

pub async fn a_key_keeps_the_window_that_it_was_recorded_with(rigs: Rigs) {
    let mut rig = rigs.start().await;
    rig.queue(1, |_| {}).await;
    rig.publish_once(&numbered([1]), 10 * WINDOW_MS, LIMIT).await;
    once(&rig, &numbered([2])).await;
    rig.pass(2 * WINDOW_MS);
    assert_eq!(once(&rig, &numbered([1, 3])).await.duplicates, [0]);
    assert_eq!(rig.publish_once(&numbered([1, 2]), 10 * WINDOW_MS, LIMIT).await.duplicates, [0]);
}

pub async fn keys_that_differ_in_one_bit_are_different(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    let base = key_hash(1);
    let append = async |hashes: Vec<u128>| {
        let request = request(&rig, &vec!["m"; hashes.len()], Vec::new()).await;
        rig.broker.append_once(request, Keys { hashes: hashes.into_iter().map(Some).collect(), ..keys(&[]) }).await.unwrap()
    };
    append(vec![base]).await;
    let similar: Vec<u128> = (0..128).map(|bit| base ^ (1 << bit)).chain([0, u128::MAX]).collect();
    let first = append(similar.clone()).await;
    assert_eq!(first.duplicates, [0; 0]);
    let again = append(similar).await;
    assert_eq!((again.duplicates.len(), again.message_ids), (130, first.message_ids));
    assert_eq!(drain(&rig, &queue).await.len(), 131);
}

pub async fn filters_apply_to_the_messages_that_remain(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let (all, some) = (rig.queue(1, |_| {}).await, rig.queue(2, |_| {}).await);
    once(&rig, &[("a", Some(1)), ("c", Some(3))]).await;
    let filtered = vec![Target { queue: some.clone(), filtered: vec![0, 1, 4] }];
    let append = request(&rig, &["a again", "b", "c again", "d", "e", "f"], filtered).await;
    assert_eq!(rig.broker.append_once(append, keys(&[1, 2, 3, 4, 5, 6])).await.unwrap().duplicates, [0, 2]);
    assert_eq!(drain_texts(&rig, &all).await, ["a", "c", "b", "d", "e", "f"]);
    assert_eq!(drain_texts(&rig, &some).await, ["a", "c", "d", "f"]);
}

pub async fn ordering_keys_stay_with_the_messages_that_remain(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |c| c.ordered = true).await;
    once(&rig, &[("first", Some(1))]).await;
    drain(&rig, &queue).await;
    let messages = [("duplicate", "j"), ("k1", "k"), ("k2", "k"), ("j1", "j")];
    let messages = messages.map(|(text, key)| EncodedMessage::encode(text.as_bytes(), [], key)).to_vec();
    rig.broker.append_once(rig.routed(messages, Vec::new()).await.unwrap(), keys(&[1, 2, 3, 4])).await.unwrap();
    let (one, other) = (rig.session(&queue), rig.session(&queue));
    assert_eq!(rig.lease(&queue, &one, 1).await.iter().map(text).collect::<Vec<_>>(), ["k1"]);
    assert_eq!(rig.lease(&queue, &other, 10).await.iter().map(text).collect::<Vec<_>>(), ["j1"]);
}

pub async fn a_message_that_no_subscription_takes_still_records_its_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let unrouted = once(&rig, &[("unrouted", Some(1))]).await.message_ids[0];
    let queue = rig.queue(1, |_| {}).await;
    let append = request(&rig, &["filtered"], vec![Target { queue: queue.clone(), filtered: vec![0] }]).await;
    let filtered = rig.broker.append_once(append, keys(&[2])).await.unwrap().message_ids[0];
    assert_eq!(once(&rig, &numbered([1, 2])).await.message_ids, [unrouted, filtered]);
    assert_eq!(drain(&rig, &queue).await, []);
}

pub async fn topic_retention_keeps_one_copy(rigs: Rigs) {
    let mut rig = rigs.start().await;
    rig.retain_by_topic(3_600_000).await;
    once(&rig, &[("a", Some(1))]).await;
    once(&rig, &[("a again", Some(1)), ("b", Some(2))]).await;
    let queue = rig.queue(1, |_| {}).await;
    rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
    assert_eq!(drain_texts(&rig, &queue).await, ["a", "b"]);
}

pub async fn a_rejected_append_records_no_key(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let old = rig.queue(1, |_| {}).await;
    let stale = request(&rig, &["rejected"], Vec::new()).await;
    let new = rig.queue(2, |_| {}).await;
    assert_eq!(rig.broker.append_once(stale, keys(&[1])).await, Err(EngineError::Stale));
    assert_eq!(once(&rig, &[("retried", Some(1))]).await.duplicates, [0; 0]);
    assert_eq!(drain_texts(&rig, &old).await, ["retried"]);
    assert_eq!(drain_texts(&rig, &new).await, ["retried"]);
}

pub async fn keys_belong_to_one_generation_of_one_topic(rigs: Rigs) {
    let mut rig = rigs.start().await;
    once(&rig, &numbered([1])).await;
    let (first, late) = (rig.topic.clone(), request(&rig, &["late"], Vec::new()).await);
    let create = async |rig: &mut Rig, name: &str, incarnation| {
        rig.topic = TopicRef { channel: format!("p/{name}").into(), incarnation };
        let effect = Effect::OpenTopic(TopicConfig { topic: rig.topic.clone(), retention_ms: None });
        rig.change(change(Kind::Topic, name, Expect::Absent, true, effect)).await.unwrap();
        assert_eq!(once(rig, &numbered([1])).await.duplicates, [0; 0], "{name}");
    };
    create(&mut rig, "other", 7).await;
    let version = rig.broker.get(Kind::Topic, "topic").await.unwrap().unwrap().version;
    rig.change(change(Kind::Topic, "topic", Expect::Version(version), false, Effect::CloseTopic(first))).await.unwrap();
    assert_eq!(rig.broker.append_once(late, keys(&[1])).await, Err(EngineError::Gone));
    create(&mut rig, "topic", 8).await;
}

pub async fn concurrent_appends_store_each_key_once(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    // The requests overlap in part, and name their keys in different orders.
    let numbers = |request: u64| (0..6).map(move |at| (3 * request + 7 * at) % 20);
    let publish = async |request| {
        let texts: Vec<_> = numbers(request).map(|key| key.to_string()).collect();
        once(&rig, &texts.iter().map(String::as_str).zip(numbers(request).map(Some)).collect::<Vec<_>>()).await
    };
    let results = futures::future::join_all((0..20).map(publish)).await;
    let stored = drain(&rig, &queue).await;
    assert_eq!((stored.len(), results.iter().map(|result| 6 - result.duplicates.len()).sum()), (20, 20));
    for (request, result) in (0..).zip(results) {
        for (key, id) in numbers(request).zip(result.message_ids) {
            assert!(stored.contains(&(key.to_string(), id)), "key {key} got the ID {id}: {stored:?}");
        }
    }
}

pub async fn past_the_limit_the_oldest_keys_are_forgotten_and_counted(rigs: Rigs) {
    let mut rig = rigs.start().await;
    rig.queue(1, |_| {}).await;
    let publish = async |keys: std::ops::Range<u64>| {
        rig.pass(1000);
        let result = rig.publish_once(&numbered(keys), WINDOW_MS, 10).await;
        (result.duplicates.len(), result.forgotten)
    };
    assert_eq!([publish(0..5).await, publish(5..10).await, publish(0..10).await], [(0, 0), (0, 0), (10, 0)]);
    assert_eq!([publish(10..15).await, publish(5..15).await], [(0, 5), (10, 0)]);
    assert_eq!(publish(0..5).await, (0, 5));
    // Expired keys do not count against the limit.
    rig.pass(WINDOW_MS);
    assert_eq!(publish(20..30).await, (0, 0));
}

pub async fn the_largest_requests_are_checked_in_full(rigs: Rigs) {
    let mut rig = rigs.start().await;
    let queue = rig.queue(1, |_| {}).await;
    let first = once(&rig, &numbered(0..1000)).await;
    let second = once(&rig, &numbered(500..1500)).await;
    assert_eq!(second.duplicates, (0..500).collect::<Vec<_>>());
    assert_eq!(second.message_ids[..500], first.message_ids[500..]);
    assert_eq!(rig.broker.stats(&queue).await.unwrap().undelivered_messages, 1500);
}
