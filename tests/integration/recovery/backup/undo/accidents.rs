//! An undo restores what one accident took, at the cost of its backlog.

use std::collections::BTreeSet;

use landline::api::proto::pubsub::Subscription;
use serde_json::{Value, json};
use tonic::Code;

use super::{
    call, drain, fails, get, incompressible, landline, listed, number, restored, seek, subscribe, succeeds, undo, undo_json,
    with_settings, with_window,
};
use crate::{
    fixture::{
        Api, Backend, Fixture,
        api::publish_request,
        eventually, message,
        message::{Build, texts},
        wait::SOON,
    },
    for_every_backend, for_one_backend, tests_on,
};

for_every_backend!(
    a_topic_returns_with_its_schema,
    a_common_backlog_is_kept_and_restored_once,
    a_new_filter_gets_its_messages_and_the_others_stay_kept,
    a_purge_under_traffic_repeats_no_message,
    an_ordered_backlog_comes_before_the_new_messages_of_its_restored_topic,
);
for_one_backend!(
    a_topic_waits_for_a_schema_that_was_not_kept,
    a_missing_dead_letter_topic_is_reported,
    a_repeated_undo_names_no_resource_of_another_project,
    a_subscription_that_cannot_return_with_its_topic_is_reported,
    what_belongs_to_an_earlier_resource_of_the_same_name_is_reported,
    messages_beyond_a_byte_quota_are_not_restored
);
tests_on! { [redis Redis] a_lost_snapshot_is_not_reported_as_restored }

const DEFINITION: &str = r#"{"type": "record", "name": "Order", "fields": [{"name": "n", "type": "long"}]}"#;

/// Runs an undo that must exit with 2, and returns its outcome.
#[track_caller]
fn incomplete(fixture: &Fixture, arguments: &str) -> Value {
    let output = undo(fixture, arguments).arg("--json").output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

async fn delete(api: &Api, paths: &[&str]) {
    for path in paths {
        call(api, "DELETE", path, json!({})).await;
    }
}

pub(super) async fn metric(fixture: &Fixture, series: &str) -> Option<u64> {
    let metrics = reqwest::get(format!("http://{}/metrics", fixture.admins[0])).await.unwrap().text().await.unwrap();
    metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

/// Returns the ID of the schema's revision.
async fn create_schema(api: &Api) -> Value {
    call(api, "POST", "schemas?schemaId=order", json!({"type": "AVRO", "definition": DEFINITION})).await["revisionId"].clone()
}

async fn create_typed_topic(api: &Api) {
    let settings =
        json!({"schema": "projects/shop/schemas/order", "encoding": "JSON", "firstRevisionId": create_schema(api).await});
    call(api, "PUT", "topics/orders", json!({"schemaSettings": settings})).await;
    subscribe(api, "billing", "orders", json!({})).await;
    api.publish_texts(&api.topic("orders"), &[r#"{"n":1}"#]).await;
}

/// In the order of `terraform destroy`.
async fn a_topic_returns_with_its_schema(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    create_typed_topic(&api).await;
    let before = (get(&api, "topics/orders").await, get(&api, "schemas/order?view=FULL").await);
    delete(&api, &["subscriptions/billing", "topics/orders", "schemas/order"]).await;

    assert!(succeeds(&mut undo(&fixture, "shop/orders --dry-run")).contains("create projects/shop/schemas/order"));
    assert_eq!(restored(&fixture, "shop/orders"), 1);
    assert_eq!((get(&api, "topics/orders").await, get(&api, "schemas/order?view=FULL").await), before);

    api.publish_texts(&api.topic("orders"), &[r#"{"n":2}"#]).await;
    assert_eq!(api.fails(publish_request(&api.topic("orders"), [message("text")])).await, Code::InvalidArgument);
    drain(&api, "billing", 2).await;
}

async fn a_topic_waits_for_a_schema_that_was_not_kept(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    create_typed_topic(&api).await;
    delete(&api, &["schemas/order", "subscriptions/billing", "topics/orders"]).await;

    for name in ["shop/orders", "shop/billing"] {
        fails(&mut undo(&fixture, name), "needs the schema projects/shop/schemas/order");
    }

    create_schema(&api).await;
    let outcome = incomplete(&fixture, "shop/orders");
    assert!(outcome["problems"][0].as_str().unwrap().contains("no longer limited by revision"), "{outcome}");
    api.publish_texts(&api.topic("orders"), &[r#"{"n":2}"#]).await;
    drain(&api, "billing", 2).await;
}

async fn a_missing_dead_letter_topic_is_reported(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    api.create_topic("orders").await;
    let dead = api.create_topic("dead").await;
    subscribe(&api, "billing", "orders", json!({"deadLetterPolicy": {"deadLetterTopic": dead}})).await;
    delete(&api, &["subscriptions/billing", "topics/orders", "topics/dead"]).await;

    let plan = incomplete(&fixture, "shop/orders --dry-run");
    assert!(plan["problems"][0].as_str().unwrap().contains(&dead), "{plan}");

    restored(&fixture, "shop/dead");
    restored(&fixture, "shop/orders");
}

async fn a_repeated_undo_names_no_resource_of_another_project(backend: Backend) {
    const SECRET: &str = "projects/other/subscriptions/secret";
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let topic = api.create_topic("orders").await;
    api.ok(Subscription { name: SECRET.into(), topic, ..Subscription::default() }).await;
    api.delete_subscription(SECRET).await;
    delete(&api, &["topics/orders"]).await;
    succeeds(&mut undo(&fixture, "other/secret --discard"));

    assert!(incomplete(&fixture, "shop/orders").to_string().contains(SECRET));
    assert!(!incomplete(&fixture, "shop/orders").to_string().contains(SECRET));
}

async fn a_subscription_that_cannot_return_with_its_topic_is_reported(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    for id in ["orders", "other"] {
        api.create_topic(id).await;
    }
    for id in ["billing", "discarded", "reused", "replaced"] {
        subscribe(&api, id, "orders", json!({})).await;
    }

    // This one has lost no message, and survives the topic.
    delete(&api, &["subscriptions/replaced"]).await;
    subscribe(&api, "replaced", "orders", json!({})).await;

    delete(&api, &["subscriptions/billing", "subscriptions/discarded", "subscriptions/reused", "topics/orders"]).await;
    succeeds(&mut undo(&fixture, "shop/discarded --discard"));
    subscribe(&api, "reused", "other", json!({})).await;

    let expected = json!([
        "projects/shop/subscriptions/reused is not restored, because its name is in use. Undo it by name.",
        "projects/shop/subscriptions/discarded is not restored, because its deletion was discarded. Use a backup.",
    ]);
    for arguments in ["shop/orders --dry-run", "shop/orders", "shop/orders"] {
        assert_eq!(incomplete(&fixture, arguments)["problems"], expected, "{arguments}");
    }
    drain(&api, "billing", 0).await;
}

async fn what_belongs_to_an_earlier_resource_of_the_same_name_is_reported(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "survivor", "orders", json!({})).await;
    delete(&api, &["topics/orders"]).await;
    succeeds(&mut undo(&fixture, "shop/orders --discard"));

    api.create_topic("orders").await;
    subscribe(&api, "billing", "orders", json!({})).await;
    api.publish_texts(&orders, &["a"]).await;
    delete(&api, &["subscriptions/billing"]).await;
    let id = undo_json(&fixture, "")[0]["id"].as_str().unwrap().to_owned();
    subscribe(&api, "billing", "orders", json!({})).await;
    delete(&api, &["subscriptions/billing", "topics/orders"]).await;

    let expected = json!([
        format!("projects/shop/subscriptions/billing was replaced before. To undo that deletion too, add --id {id}."),
        format!("{orders} does not reach 1 subscription of another deleted topic with that name."),
    ]);
    assert_eq!(incomplete(&fixture, "shop/orders")["problems"], expected);
    assert_eq!(restored(&fixture, &format!("shop/billing --id {id}")), 1);
}

async fn a_common_backlog_is_kept_and_restored_once(backend: Backend) {
    const BACKLOG_BYTES: u64 = 1_000_000;
    const KEPT: &str = r#"landline_project_undo_bytes{project_id="shop"}"#;
    const STORED: &str = r#"landline_project_quota_usage{project_id="shop",quota="stored_bytes"}"#;
    let is_one_copy = |bytes: Option<u64>| bytes.is_some_and(|bytes| (BACKLOG_BYTES * 3 / 4..BACKLOG_BYTES * 2).contains(&bytes));

    let (fixture, api, _password) = with_settings(backend, &[("UNDO_WINDOW", "1h"), ("LIMIT_STORED_BYTES", "4MB")]).await;
    let orders = api.create_topic("orders").await;
    let ids: Vec<_> = (0..6).map(|number| format!("consumer-{number}")).collect();

    // The last subscription lacks the first message.
    for id in &ids[..5] {
        subscribe(&api, id, "orders", json!({})).await;
    }
    api.publish_texts(&orders, &["first"]).await;
    subscribe(&api, &ids[5], "orders", json!({})).await;
    for seed in 0..20 {
        api.publish(&orders, [incompressible(seed, BACKLOG_BYTES as usize / 20)]).await;
    }

    for id in &ids {
        api.delete_subscription(&api.subscription(id)).await;
    }
    api.delete_topic(&orders).await;
    eventually("the kept bytes", SOON, async || is_one_copy(metric(&fixture, KEPT).await)).await;

    assert_eq!(restored(&fixture, "shop/orders"), 5 * 21 + 20);
    eventually("nothing is kept", SOON, async || metric(&fixture, KEPT).await.is_none()).await;
    eventually("the stored bytes", SOON, async || is_one_copy(metric(&fixture, STORED).await)).await;

    // Messages that were stored separately would have different IDs.
    let mut message_ids = BTreeSet::new();
    for id in &ids {
        let received = drain(&api, id, if *id == ids[5] { 20 } else { 21 }).await;
        message_ids.extend(received.into_iter().map(|received| received.message.message_id));
    }
    assert_eq!(message_ids.len(), 21);
}

async fn messages_beyond_a_byte_quota_are_not_restored(backend: Backend) {
    let settings = [("UNDO_WINDOW", "1h"), ("LIMIT_BACKLOG_BYTES", "1MB")];
    let (fixture, api, _password) = with_settings(backend, &settings).await;
    for id in ["billing", "other"] {
        api.create_topic(&format!("{id}-topic")).await;
        subscribe(&api, id, &format!("{id}-topic"), json!({})).await;
    }
    api.publish(&api.topic("billing-topic"), [incompressible(1, 600_000)]).await;
    succeeds(&mut landline(&fixture, &["backup", "--out", "archive", "--admin", &fixture.admins[0]]));

    api.delete_subscription(&api.subscription("billing")).await;
    api.publish(&api.topic("other-topic"), [incompressible(2, 600_000)]).await;

    fails(&mut undo(&fixture, "shop/billing"), "backlog_bytes quota");
    fails(&mut landline(&fixture, &["restore", "archive", "--only", "shop/billing"]), "backlog_bytes quota");

    drain(&api, "other", 1).await;
    assert_eq!(restored(&fixture, "shop/billing"), 1);
}

async fn a_new_filter_gets_its_messages_and_the_others_stay_kept(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    for id in ["wider", "narrower"] {
        subscribe(&api, id, "orders", json!({"filter": "attributes:eu OR attributes:us"})).await;
    }
    api.publish(&orders, ["eu", "us", "asia"].map(|region| message(region).attribute(region, ""))).await;

    for (id, filter) in [("wider", "NOT attributes:mars"), ("narrower", "attributes:eu")] {
        api.delete_subscription(&api.subscription(id)).await;
        subscribe(&api, id, "orders", json!({"filter": filter})).await;
    }
    assert_eq!(restored(&fixture, "shop/wider"), 2);
    drain(&api, "wider", 2).await;

    let plan = incomplete(&fixture, "shop/narrower --dry-run");
    assert!(plan["plan"][0].as_str().unwrap().ends_with("add 1 message, and keep 1 that its filter rejects"), "{plan}");
    for state in ["undone", "already_undone"] {
        let outcome = incomplete(&fixture, "shop/narrower");
        assert_eq!([&outcome["state"], &outcome["messages"], &outcome["rejected"]], [&json!(state), &json!(1), &json!(1)]);
    }
    assert_eq!(texts(&drain(&api, "narrower", 1).await), ["eu"]);

    assert_eq!(undo_json(&fixture, "")[0]["messages"], 1);
    assert_eq!(restored(&fixture, "shop/narrower --as rest"), 1);
    assert_eq!(texts(&drain(&api, "rest", 1).await), ["us"]);
    assert_eq!(listed(&fixture), [""; 0]);
}

/// Publishes consecutive numbers with one ordering key until `work` has ended, and returns the numbers that were confirmed.
async fn publish_during(api: &Api, first: u32, work: impl Future<Output = ()>) -> Vec<u32> {
    let stop = tokio_util::sync::CancellationToken::new();
    let publish = async {
        let mut confirmed = Vec::new();
        for number in (first..).take_while(|_| !stop.is_cancelled()) {
            let request = publish_request(&api.topic("orders"), [message(number.to_string()).key("k")]);
            confirmed.extend(api.call(request).await.is_ok().then_some(number));
        }
        confirmed
    };
    let work = async {
        work.await;
        stop.cancel();
    };
    tokio::join!(publish, work).0
}

/// Receives and acknowledges the backlog, up to a last message that this function publishes.
pub(super) async fn consume(api: &Api, id: &str) -> Vec<u32> {
    let name = api.subscription(id);
    api.publish(&api.topic("orders"), [message(u32::MAX.to_string()).key("k")]).await;

    let mut numbers = Vec::new();
    while !numbers.contains(&u32::MAX) {
        let received = api.pull_once(&name, 1000).await;
        api.ack(&name, &received).await;
        numbers.extend(received.iter().map(number));
    }
    numbers.retain(|number| *number != u32::MAX);
    numbers
}

/// The messages that survive a purge are acknowledged before its undo, so the backlog no longer shows them.
async fn a_purge_under_traffic_repeats_no_message(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "billing", "orders", json!({})).await;

    for _ in 0..5 {
        api.publish_texts(&orders, &["0"]).await;
        let mut sent = publish_during(&api, 1, seek(&api, "billing", 3600)).await;
        sent.insert(0, 0);

        let mut received = consume(&api, "billing").await;
        restored(&fixture, "shop/billing");
        received.extend(consume(&api, "billing").await);

        received.sort_unstable();
        assert_eq!(received, sent);
    }
}

async fn an_ordered_backlog_comes_before_the_new_messages_of_its_restored_topic(backend: Backend) {
    const BACKLOG: u32 = 2000;
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "billing", "orders", json!({"enableMessageOrdering": true})).await;
    for first in (0..BACKLOG).step_by(1000) {
        api.publish(&orders, (first..first + 1000).map(|number| message(number.to_string()).key("k"))).await;
    }

    delete(&api, &["subscriptions/billing"]).await;
    let warnings = undo_json(&fixture, "shop/billing --dry-run").remove(0)["warnings"].to_string();
    assert!(warnings.contains("newer messages of a key can be delivered first"), "{warnings}");

    delete(&api, &["topics/orders"]).await;
    assert_eq!(undo_json(&fixture, "shop/orders --dry-run")[0]["warnings"], json!([]));

    let mut command = tokio::process::Command::from(undo(&fixture, "shop/orders"));
    let confirmed = publish_during(&api, BACKLOG, async { assert!(command.status().await.unwrap().success()) }).await;
    assert_eq!(consume(&api, "billing").await, Vec::from_iter((0..BACKLOG).chain(confirmed)));
}

async fn a_lost_snapshot_is_not_reported_as_restored(backend: Backend) {
    let (fixture, api, _password) = with_window(backend, "1h").await;
    let orders = api.create_topic("orders").await;
    subscribe(&api, "billing", "orders", json!({})).await;
    api.publish_texts(&orders, &["a", "b"]).await;
    delete(&api, &["subscriptions/billing"]).await;

    // The record is in the catalog, which is on another shard in a Cluster.
    let redis = fixture.redis.as_ref().unwrap();
    let id = undo_json(&fixture, "")[0]["id"].as_str().unwrap().trim_start_matches('0').to_owned();
    let keys = redis.keys(&format!("gcp.topic.*{id}"));
    assert_eq!(keys.len(), 1, "{keys:?}");
    redis.command(&["DEL", &keys[0]]).unwrap();

    for (arguments, state) in [(" --dry-run", "planned"), ("", "undone"), ("", "already_undone")] {
        let outcome = incomplete(&fixture, &format!("shop/billing{arguments}"));
        assert_eq!((&outcome["state"], &outcome["lacks_messages"]), (&json!(state), &json!(true)));
    }
    drain(&api, "billing", 0).await;
}
