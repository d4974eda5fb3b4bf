//! The bridge to plain Redis streams, seen from a Redis client.

use std::{
    collections::{BTreeMap, HashSet},
    ops::Range,
    time::Duration,
};

use landline::api::proto::pubsub::{self, Subscription, Topic};
use redis::{FromRedisValue, RedisResult, Value, from_redis_value};
use serde_json::json;
use tonic::Code;

use crate::{
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS,
        api::pull,
        eventually,
        message::{Build, message, texts},
        redis::Redis,
        replicated::{Failover, Replicated},
        rest,
        wait::SOON,
    },
    for_redis, tests_on,
};

tests_on! { [redis_cluster RedisCluster, two_nodes TwoNodes]
    delivery_pauses_at_the_limit_until_every_group_has_acked
    valid_entries_are_published_and_invalid_ones_rejected
    order_survives_node_kills
}
for_redis!(newer_messages_wait_for_those_that_another_consumer_holds, a_full_redis_can_be_drained_through_a_stream);

const INPUT: &str = "gcp.in.test-project-0/orders";
const OUTPUT: &str = "gcp.sub.test-project-0/billing";
const REJECTS: &str = "gcp.rejects.test-project-0/orders";

type Entry = (String, BTreeMap<String, String>);

async fn start(backend: Backend, max_length: &str) -> (Fixture, Api) {
    let settings = [("REDIS_STREAMS", "true"), ("REDIS_STREAMS_MAX_LENGTH", max_length), ("ADMIN_ADDRESS", OWN_ADDRESS)];
    let fixture = Fixture::start_with(backend, &settings).await;
    let api = fixture.api().await;
    (fixture, api)
}

fn label() -> BTreeMap<String, String> {
    [("redis-stream".into(), "true".into())].into()
}

/// Connects to the primary that has the key.
fn connect(fixture: &Fixture, key: &str) -> RedisResult<redis::Connection> {
    let servers = fixture.redis.iter().chain(fixture.cluster.iter().flat_map(|cluster| &cluster.nodes));
    let mut servers = servers.chain(fixture.sentinel.iter().map(|sentinel| sentinel.primary()));
    let server = servers.find(|server| !server.command(&["EXISTS", key]).unwrap().contains("MOVED")).unwrap();
    redis::Client::open(server.url())?.get_connection()
}

/// Runs a command whose arguments contain no spaces.
fn run<T: FromRedisValue>(fixture: &Fixture, command: &str) -> T {
    let words: Vec<_> = command.split(' ').collect();
    let key = words.iter().find(|word| word.starts_with("gcp.")).unwrap_or(&OUTPUT);
    redis::cmd(words[0]).arg(&words[1..]).query(&mut connect(fixture, key).unwrap()).unwrap()
}

fn entries(fixture: &Fixture, key: &str) -> Vec<Entry> {
    run::<Vec<Value>>(fixture, &format!("XRANGE {key} - +")).into_iter().map(|row| from_redis_value(row).unwrap()).collect()
}

fn output(fixture: &Fixture) -> Vec<String> {
    entries(fixture, OUTPUT).into_iter().map(|(_, fields)| fields["data"].clone()).collect()
}

fn numbers(range: Range<usize>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// Adds numbered entries as a careful producer does: again, until the replicas confirm them.
async fn produce(fixture: &Fixture, range: Range<usize>) {
    let replicas = if fixture.sentinel.is_some() { 2 } else { 0 };
    let mut pipeline = redis::pipe();
    for number in range {
        pipeline.cmd("XADD").arg(INPUT).arg("*").arg("data").arg(number).arg("ordering_key").arg(number % 7).ignore();
    }
    pipeline.cmd("WAIT").arg(replicas).arg(5000);
    let attempt = || pipeline.query::<(u32,)>(&mut connect(fixture, INPUT)?);
    eventually("the entries are stored", SOON, async || attempt().is_ok_and(|(have,)| have == replicas)).await;
}

/// Waits for the last number, and checks that the first occurrences are complete and in order.
async fn assert_in_order(fixture: &Fixture, count: usize) {
    let last = (count - 1).to_string();
    eventually("the last entry", SOON, async || {
        tokio::time::sleep(Duration::from_millis(300)).await;
        run::<usize>(fixture, &format!("XLEN {OUTPUT}")) >= count && output(fixture).contains(&last)
    })
    .await;
    let (mut found, mut seen) = (output(fixture), HashSet::new());
    found.retain(|data| seen.insert(data.clone()));
    assert_eq!(found, numbers(0..count));
}

/// Waits for the sum of a metric over all nodes.
async fn wait_for_metric(fixture: &Fixture, name: &str, condition: impl Fn(f64) -> bool) {
    eventually(name, SOON, async || {
        let mut sum = 0.0;
        for admin in &fixture.admins {
            let page = rest::get(admin.parse().unwrap(), "/metrics").await.body;
            let samples = str::from_utf8(&page).unwrap().lines().filter(|line| line.starts_with(&format!("landline_{name}{{")));
            sum += samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum::<f64>();
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        condition(sum)
    })
    .await;
}

async fn delivery_pauses_at_the_limit_until_every_group_has_acked(backend: Backend) {
    let (fixture, api) = start(backend, "4").await;
    let (topic, subscription) = api.pair_with(|s| s.labels = label()).await;
    assert_eq!(api.fails(pull(&subscription, 1)).await, Code::FailedPrecondition);
    let ids = api.publish(&topic, numbers(0..8).iter().map(|data| message(data).attribute("size", "größer").key("key"))).await;
    wait_for_metric(&fixture, "subscription_redis_stream_paused", |sum| sum == 1.0).await;
    assert_eq!(output(&fixture), numbers(0..4));
    let first = entries(&fixture, OUTPUT);
    let fields = &first[0].1;
    assert_eq!([&fields["attributes"], &fields["ordering_key"], &fields["message_id"]], [r#"{"size":"größer"}"#, "key", &ids[0]]);
    humantime::parse_rfc3339(&fields["publish_time"]).unwrap();

    let read = |group, count| run::<()>(&fixture, &format!("XREADGROUP GROUP {group} worker COUNT {count} STREAMS {OUTPUT} >"));
    let ack = |group, at: usize| run::<()>(&fixture, &format!("XACK {OUTPUT} {group} {}", first[at].0));
    for (group, count) in [("fast", 4), ("slow", 3)] {
        run::<()>(&fixture, &format!("XGROUP CREATE {OUTPUT} {group} 0"));
        read(group, count);
    }
    (0..4).for_each(|at| ack("fast", at));
    let path = format!("/api/v1/subscriptions/{}/billing/diagnosis", api.project);
    let findings = rest::get(fixture.admins[0].parse().unwrap(), &path).await.success()["findings"].take();
    assert_eq!((findings[0]["cause"].as_str(), findings.get(1)), (Some("redis_stream_full"), None));
    assert_eq!(findings[0]["evidence"][2], format!("The group \"slow\" has read up to {} and has 3 pending.", first[2].0));
    ack("slow", 2);
    ack("slow", 0);
    eventually("a pending entry stops the trimming", SOON, async || output(&fixture) == numbers(1..5)).await;
    ack("slow", 1);
    eventually("an unread entry stops the trimming", SOON, async || output(&fixture) == numbers(3..7)).await;
    for counter in ["redis_stream_appended", "sent_messages", "ack_messages"] {
        wait_for_metric(&fixture, &format!("subscription_{counter}_total"), |sum| sum == 7.0).await;
    }

    api.update_subscription(&subscription, &["labels"], |_| {}).await.unwrap();
    assert_eq!(api.take(&subscription).await.text(), "7");
}

async fn valid_entries_are_published_and_invalid_ones_rejected(backend: Backend) {
    let (fixture, api) = start(backend, "100").await;
    let (topic, subscription) = api.pair().await;
    let invalid = [
        ("body text".to_owned(), "Unknown field \"body\""),
        ("data a data b".to_owned(), "twice"),
        (r#"data a attributes {"size":1}"#.to_owned(), "JSON object of strings"),
        (r#"data a attributes {"goog":"x"}"#.to_owned(), "reserved"),
        ("ordering_key key".to_owned(), "empty"),
        ("data poison".to_owned(), "Invalid data in message"),
        (format!("data {}", "x".repeat(11 << 20)), "10 MiB"),
    ];
    let add = |fields: &str| run::<String>(&fixture, &format!("XADD {INPUT} * {fields}"));
    add(r#"data first attributes {"size":"large"} ordering_key key"#);
    let ids: Vec<_> = invalid.iter().map(|(fields, _)| add(fields)).collect();
    add("data second");
    // While rejects cannot be stored, nothing is deleted or published again.
    run::<()>(&fixture, &format!("SET {REJECTS} occupied"));
    let code = "function shout(m) { if (m.data == 'poison') throw 'no'; m.data += '!'; return m }";
    let update =
        json!({ "labels": label(), "messageTransforms": [{ "javascriptUdf": { "functionName": "shout", "code": code } }] });
    let body = json!({ "topic": update, "updateMask": "labels,messageTransforms" });
    rest::json(api.address(), "PATCH", &format!("/v1/{topic}"), body).await.success();
    wait_for_metric(&fixture, "topic_redis_stream_errors_total", |sum| sum >= 2.0).await;
    assert!(fixture.nodes.iter().any(|node| node.log_tail().contains(&format!("{REJECTS} is a string"))));
    run::<()>(&fixture, &format!("DEL {REJECTS}"));

    let received = api.pull(&subscription, 2).await;
    api.ack(&subscription, &received).await;
    assert_eq!(texts(&received), ["first!", "second!"]);
    assert_eq!([&received[0].message.attributes["size"], &received[0].message.ordering_key], ["large", "key"]);
    wait_for_metric(&fixture, "topic_redis_stream_rejected_total", |sum| sum == invalid.len() as f64).await;
    let rejects = entries(&fixture, REJECTS);
    assert_eq!(rejects.iter().map(|(_, fields)| fields["entry_id"].clone()).collect::<Vec<_>>(), ids);
    for ((_, fields), (_, reason)) in rejects.iter().zip(&invalid) {
        assert!(fields["reason"].contains(reason), "{fields:?}");
    }
    assert_eq!(rejects[0].1["body"], "text");
    eventually("the input is empty", SOON, async || entries(&fixture, INPUT).is_empty()).await;
    add("data third");
    assert_eq!(api.take(&subscription).await.text(), "third!");
}

/// This is the state that a node leaves behind when it fails between leasing and appending.
async fn newer_messages_wait_for_those_that_another_consumer_holds(backend: Backend) {
    for ordered in [false, true] {
        let (fixture, api) = start(backend, "1000").await;
        let (topic, subscription) = api.pair_with(|s| (s.enable_message_ordering, s.ack_deadline_seconds) = (ordered, 600)).await;
        api.publish(&topic, (0..900).map(|number| message(number.to_string()).key(&(number % 450).to_string()))).await;
        let held = api.pull(&subscription, 400).await;
        api.update_subscription(&subscription, &["labels"], |s| s.labels = label()).await.unwrap();
        eventually("the bridge is active", SOON, async || run(&fixture, &format!("EXISTS gcp.lock.{{{OUTPUT}}}"))).await;
        for part in held.chunks(100).rev() {
            api.nack(&subscription, part).await;
        }
        assert_in_order(&fixture, 900).await;
    }
}

async fn a_full_redis_can_be_drained_through_a_stream(backend: Backend) {
    let (fixture, api) = start(backend, "2").await;
    let (topic, _) = api.pair_with(|s| s.labels = label()).await;
    run::<()>(&fixture, &format!("XGROUP CREATE {OUTPUT} group 0 MKSTREAM"));
    api.publish(&topic, numbers(0..4).iter().map(message)).await;
    assert_in_order(&fixture, 2).await;
    run::<()>(&fixture, "CONFIG SET maxmemory 1");
    run::<()>(&fixture, &format!("XREADGROUP GROUP group worker NOACK STREAMS {OUTPUT} >"));
    eventually("the rest of the backlog", SOON, async || output(&fixture) == numbers(2..4)).await;
}

/// Entries pass through both directions of the bridge.
async fn round_trip(backend: Backend) -> Fixture {
    let (fixture, api) = start(backend, "100000").await;
    let topic = Topic { name: api.topic("orders"), labels: label(), ..Default::default() };
    let subscription =
        Subscription { name: api.subscription("billing"), topic: topic.name.clone(), labels: label(), ..Default::default() };
    // A Sentinel on a busy machine can fail over at any time.
    let exists = |code| matches!(code, Code::Ok | Code::AlreadyExists);
    eventually("the resources exist", SOON, async || {
        exists(crate::fixture::code(&api.call(topic.clone()).await))
            && exists(crate::fixture::code(&api.call(subscription.clone()).await))
    })
    .await;
    fixture
}

async fn order_survives_node_kills(backend: Backend) {
    const ROUND: usize = 2000;
    let mut fixture = round_trip(backend).await;
    for round in 0..2 {
        let length = |fixture: &Fixture| run::<usize>(fixture, &format!("XLEN {OUTPUT}"));
        let before = length(&fixture);
        produce(&fixture, round * ROUND..(round + 1) * ROUND).await;
        eventually("entries are moving", SOON, async || length(&fixture) > before).await;
        let victim = round % fixture.nodes.len();
        fixture.nodes[victim].kill();
        if fixture.nodes.len() > 1 {
            // The survivor finishes alone, which makes it the active node of the next round.
            assert_in_order(&fixture, (round + 1) * ROUND).await;
        }
        fixture.nodes[victim].restart();
    }
    produce(&fixture, 2 * ROUND..2 * ROUND + 1).await;
    assert_in_order(&fixture, 2 * ROUND + 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn order_survives_a_failover_to_a_lagging_replica() {
    let mut fixture = round_trip(Backend::Sentinel).await;
    produce(&fixture, 0..3000).await;
    fixture.sentinel.as_mut().unwrap().fail_over(Failover::Lagging);
    produce(&fixture, 3000..3100).await;
    assert_in_order(&fixture, 3100).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn an_entry_is_deleted_only_after_the_replica_has_its_copy() {
    let mut fixture = round_trip(Backend::Redis).await;
    run::<()>(&fixture, "CONFIG SET repl-diskless-sync-delay 0 repl-timeout 600");
    let port = fixture.redis.as_ref().unwrap().port.to_string();
    let replica = Redis::start_with(fixture.folder.path(), &["--replicaof", "127.0.0.1", &port]);
    eventually("replication", SOON, async || run::<String>(&fixture, "INFO replication").contains("state=online")).await;
    // A node that starts now knows the replica from its first request.
    fixture.nodes[0].terminate();
    assert!(fixture.nodes[0].wait(SOON).unwrap().success());
    assert!(!run::<bool>(&fixture, &format!("EXISTS gcp.lock.{{{INPUT}}}")), "a stopping node hands over its streams");
    fixture.nodes[0].restart();
    eventually("the bridge is active", SOON, async || run(&fixture, &format!("EXISTS gcp.lock.{{{INPUT}}}"))).await;

    replica.pause();
    run::<()>(&fixture, &format!("XADD {INPUT} * invalid entry"));
    let has_failed = |line: &str| line.contains("topics/orders") && line.contains("replicas have the write");
    eventually("the transfer fails", SOON, async || fixture.nodes[0].log_tail().lines().any(has_failed)).await;
    assert_eq!(entries(&fixture, INPUT).len(), 1);
    replica.resume();
    eventually("the input is empty", SOON, async || entries(&fixture, INPUT).is_empty()).await;
    assert!(replica.command(&["XRANGE", REJECTS, "-", "+"]).unwrap().contains("invalid"));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_label_excludes_push_and_exactly_once_delivery() {
    let (_fixture, api) = start(Backend::Redis, "1").await;
    let (_, subscription) = api.pair_with(|s| s.labels = label()).await;
    let update =
        api.update_subscription(&subscription, &["enable_exactly_once_delivery"], |s| s.enable_exactly_once_delivery = true);
    assert!(update.await.unwrap_err().message.contains("redis-stream=true cannot have exactly-once delivery"));
    let push_config = Some(pubsub::PushConfig { push_endpoint: "http://127.0.0.1:1/".into(), ..Default::default() });
    assert_eq!(api.fails(pubsub::ModifyPushConfigRequest { subscription, push_config }).await, Code::InvalidArgument);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_bridge_is_off_by_default_and_needs_redis() {
    let error = Fixture::try_start(Backend::Embedded, &[("REDIS_STREAMS", "true")]).err().unwrap();
    assert!(error.contains("REDIS_STREAMS=true: requires a Redis or Valkey broker"), "{error}");
    let fixture = Fixture::start(Backend::Redis).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair_with(|s| s.labels = label()).await;
    api.assert_drained(&topic, &subscription).await;
    assert!(output(&fixture).is_empty());
}
