//! Duplicate detection at publish.

use std::collections::{BTreeMap, BTreeSet};

use landline::api::proto::pubsub::{
    DeadLetterPolicy, JavaScriptUdf, MessageTransform, PublishResponse, PubsubMessage, Topic, UpdateTopicRequest,
    message_transform::Transform,
};
use tonic::Code;

use crate::{
    fixture::{
        Api, Backend, Failure, Fixture,
        api::publish_request,
        eventually, mask, message,
        message::{Build, texts},
        wait::SOON,
    },
    for_every_backend, for_one_backend, tests_on,
};

for_every_backend!(
    #[before_commit(Embedded, Redis, RedisCluster, TwoNodes, PostgresTwoNodes)]
    a_key_is_published_once
);
for_one_backend!(invalid_labels_are_rejected, keys_are_read_before_transforms, dead_letters_are_exempt);
tests_on! { [two_nodes TwoNodes] entries_of_a_redis_stream_are_checked }
tests_on! { [postgres_two_nodes PostgresTwoNodes] sql_publishes_are_checked }

pub const BY: &str = "landline-deduplicate-by";
pub const FOR: &str = "landline-deduplicate-for";

fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

/// A topic that detects duplicates by the attribute `id`.
pub fn deduplicating(api: &Api, id: &str) -> Topic {
    Topic { name: api.topic(id), labels: labels(&[(BY, "id"), (FOR, "24h")]), ..Default::default() }
}

pub fn keyed(text: &str, key: &str) -> PubsubMessage {
    message(text).attribute("id", key)
}

async fn relabel(api: &Api, topic: &str, pairs: &[(&str, &str)]) -> Result<Topic, Failure> {
    let topic = Topic { name: topic.into(), labels: labels(pairs), ..Default::default() };
    api.call(UpdateTopicRequest { topic: Some(topic), update_mask: Some(mask(&["labels"])) }).await
}

/// Receives and acknowledges exactly these messages. Returns their IDs.
async fn expect(api: &Api, topic: &str, subscription: &str, expected: &[&str]) -> Vec<String> {
    let mut received = api.pull(subscription, expected.len()).await;
    api.ack(subscription, &received).await;
    received.sort_by(|a, b| a.text().cmp(b.text()));
    assert_eq!(texts(&received), expected);
    api.assert_drained(topic, subscription).await;
    received.iter().map(|received| received.id().to_owned()).collect()
}

async fn a_key_is_published_once(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let mut published = Vec::new();
    for api in fixture.apis().await {
        let (topic, subscription) = api.pair_with(|s| s.enable_exactly_once_delivery = true).await;
        api.publish(&topic, [keyed("before", "1")]).await;
        api.publish(&topic, [keyed("before", "1")]).await;
        relabel(&api, &topic, &[(BY, "id")]).await.unwrap();
        expect(&api, &topic, &subscription, &["before"; 2]).await;

        assert_eq!(api.fails(publish_request(&topic, [keyed("rejected", "1"), message("")])).await, Code::InvalidArgument);
        let request = [keyed("a", "1"), keyed("same request", "1"), message("b"), message("b"), keyed("c", "2")];
        let first = api.publish(&topic, request).await;
        let request = [keyed("d", "3"), message("other case").attribute("ID", "2"), keyed("e", ""), keyed("e", "")];
        let second = api.publish(&topic, request).await;
        assert_eq!([&first[1], &second[1]], [&first[0], &first[4]]);
        let ids = expect(&api, &topic, &subscription, &["a", "b", "b", "c", "d", "e", "e"]).await;
        assert_eq!([&ids[0], &ids[3], &ids[4]], [&first[0], &first[4], &second[0]]);

        let concurrent = futures::future::join_all((0..8).map(|_| api.publish(&topic, [keyed("f", "4"), keyed("g", "5")]))).await;
        let ids = expect(&api, &topic, &subscription, &["f", "g"]).await;
        assert_eq!(BTreeSet::from_iter(concurrent), [ids].into());
        published.push((api, topic, subscription, first[0].clone()));
    }
    fixture.crash_and_restart();
    for (api, topic, subscription, id) in published {
        for _ in &fixture.nodes {
            let retry = async || api.call(publish_request(&topic, [keyed("after a restart", "1")])).await;
            eventually("the node is ready", SOON, async || retry().await.is_ok() && retry().await.is_ok()).await;
            assert_eq!(retry().await.unwrap(), PublishResponse { message_ids: vec![id.clone()] });
        }
        api.assert_drained(&topic, &subscription).await;

        relabel(&api, &topic, &[(BY, "id"), (FOR, "1s")]).await.unwrap();
        let short = api.publish(&topic, [keyed("h", "6")]).await;
        let has_expired = async || {
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            api.publish(&topic, [keyed("h", "6")]).await != short
        };
        eventually("the window ends", SOON, has_expired).await;
        relabel(&api, &topic, &[]).await.unwrap();
        api.publish(&topic, [keyed("off", "1")]).await;
        expect(&api, &topic, &subscription, &["h", "h", "off"]).await;
    }
}

async fn invalid_labels_are_rejected(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    for api in fixture.apis().await {
        let topic = api.ok(deduplicating(&api, "orders")).await;
        for (label, value) in [(BY, ""), (FOR, ""), (FOR, "600"), (FOR, "0s"), (FOR, "999ms"), (FOR, "24h1s"), (FOR, "soon")] {
            let pairs = [(BY, "id"), (label, value)];
            let created = api.failure(Topic { labels: labels(&pairs), ..deduplicating(&api, "other") }).await;
            for failure in [created, relabel(&api, &topic.name, &pairs).await.unwrap_err()] {
                assert!(failure.code == Code::InvalidArgument && failure.message.contains(label), "{value}: {failure:?}");
            }
        }
        assert_eq!(api.get_topic(&topic.name).await.unwrap().labels, topic.labels);
        for value in ["1s", "90s", "1h30m", "1d"] {
            relabel(&api, &topic.name, &[(BY, "id"), (FOR, value)]).await.unwrap();
        }
    }
}

/// Drops `drop`, throws on `bad`, and gives all other messages the same key.
fn transforms() -> Vec<MessageTransform> {
    let code = "function f(message) {
        if (message.data === 'bad') throw new Error('bad');
        return message.data === 'drop' ? null : { data: message.data, attributes: { id: 'same' } };
    }";
    let udf = JavaScriptUdf { function_name: "f".into(), code: code.into() };
    vec![MessageTransform { transform: Some(Transform::JavascriptUdf(udf)), ..Default::default() }]
}

async fn keys_are_read_before_transforms(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let topic = api.ok(Topic { message_transforms: transforms(), ..deduplicating(&api, "orders") }).await.name;
    let subscription = api.create_subscription("billing", &topic).await;
    assert_eq!(api.fails(publish_request(&topic, [keyed("rejected", "1"), keyed("bad", "2")])).await, Code::InvalidArgument);
    let request = [keyed("drop", "0"), keyed("a", "1"), keyed("b", "2"), keyed("repeat", "1")];
    let ids = api.publish(&topic, request.clone()).await;
    assert_eq!((api.publish(&topic, request).await, &ids[3]), (ids.clone(), &ids[1]));
    // The dropped message has no stored copy, so it must not keep this one out.
    api.publish(&topic, [keyed("c", "0")]).await;
    assert_eq!(expect(&api, &topic, &subscription, &["a", "b", "c"]).await[..2], ids[1..3]);
}

async fn dead_letters_are_exempt(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let api = fixture.api().await;
    let dead = api.ok(deduplicating(&api, "dead")).await.name;
    let letters = api.create_subscription("letters", &dead).await;
    let policy = DeadLetterPolicy { dead_letter_topic: dead.clone(), max_delivery_attempts: 5 };
    let (topic, subscription) = api.pair_with(|s| s.dead_letter_policy = Some(policy)).await;
    api.publish(&dead, [keyed("a", "1")]).await;
    api.publish(&topic, [keyed("b", "1"), keyed("c", "1")]).await;
    for _ in 0..5 {
        api.nack(&subscription, &api.pull(&subscription, 2).await).await;
    }
    expect(&api, &dead, &letters, &["a", "b", "c"]).await;
}

async fn entries_of_a_redis_stream_are_checked(backend: Backend) {
    let fixture = Fixture::start_with(backend, &[("REDIS_STREAMS", "true")]).await;
    let (api, redis) = (fixture.api().await, fixture.redis.as_ref().unwrap());
    let topic =
        api.ok(Topic { labels: labels(&[(BY, "id"), ("redis-stream", "true")]), ..deduplicating(&api, "orders") }).await.name;
    let subscription = api.create_subscription("billing", &topic).await;
    api.publish(&topic, [keyed("a", "1")]).await;
    let stream = format!("gcp.in.{}/orders", api.project);
    for (data, key) in [("again", 1), ("b", 2), ("again", 2), ("c", 3)] {
        redis.command(&["XADD", &stream, "*", "data", data, "attributes", &format!(r#"{{"id":"{key}"}}"#)]).unwrap();
    }
    expect(&api, &topic, &subscription, &["a", "b", "c"]).await;
}

async fn sql_publishes_are_checked(backend: Backend) {
    let fixture = Fixture::start(backend).await;
    let (api, database) = (fixture.api().await, fixture.postgres.as_ref().unwrap());
    let topic = api.ok(Topic { message_transforms: transforms(), ..deduplicating(&api, "orders") }).await.name;
    let subscription = api.create_subscription("billing", &topic).await;
    api.publish(&topic, [keyed("a", "1")]).await;
    let rows = [("again", 1), ("drop", 4), ("bad", 2), ("b", 2), ("again", 2), ("c", 3)];
    database
        .sql(&rows.map(|(data, key)| format!(r#"SELECT landline.publish('{topic}', '{data}', '{{"id": "{key}"}}');"#)).concat());
    let ids = expect(&api, &topic, &subscription, &["a", "b", "c"]).await;
    assert_eq!(api.publish(&topic, [keyed("again", "2"), keyed("again", "3")]).await, ids[1..]);
    assert_eq!(database.sql("SELECT (SELECT count(*) FROM landline.outbox), count(*) FROM landline.rejected"), "0|1");
}
