//! A project with messages in every state, and the check that a restored copy behaves like it.

use std::{collections::BTreeMap, fs, ops::Range, process::Command};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::fixture::{Api, Backend, Fixture, Received, message, message::Build, rest, wait::SOON, within};

pub const PROJECT: &str = "shop";

#[derive(Serialize, Deserialize)]
pub struct Expected {
    resources: Vec<Value>,
    /// By the number in the payload.
    messages: BTreeMap<u32, String>,
    highest_id: u64,
    /// For the messages of `plain`.
    ack_ids: Vec<String>,
}

pub async fn call(api: &Api, method: &str, path: &str, body: Value) -> Value {
    rest::json(api.address(), method, &format!("/v1/projects/{PROJECT}/{path}"), body).await.success()
}

pub async fn get(api: &Api, path: &str) -> Value {
    rest::get(api.address(), &format!("/v1/projects/{PROJECT}/{path}")).await.success()
}

pub async fn push_keys(api: &Api) -> Value {
    rest::get(api.address(), "/.well-known/jwks.json").await.success()
}

/// Receives and acknowledges a backlog of exactly `count` messages.
pub async fn drain(api: &Api, id: &str, count: usize) -> Vec<Received> {
    let (name, mut all) = (api.subscription(id), Vec::new());
    while all.len() < count {
        let received = within(SOON, &format!("message {} of {id}", all.len()), api.pull_once(&name, 1000)).await;
        api.ack(&name, &received).await;
        all.extend(received);
    }
    all.extend(api.pull_now(&name, 1000).await);
    assert_eq!(all.len(), count, "the backlog of {id}");
    all
}

pub async fn subscribe(api: &Api, id: &str, topic: &str, mut settings: Value) -> String {
    (settings["topic"], settings["ackDeadlineSeconds"]) = (api.topic(topic).into(), 600.into());
    call(api, "PUT", &format!("subscriptions/{id}"), settings).await;
    api.subscription(id)
}

/// Five messages per request, under two ordering keys.
async fn publish(api: &Api, topic: &str, numbers: Range<u32>) {
    for first in numbers.step_by(5) {
        let build = |n: u32| message(n.to_string()).key(&format!("k{}", first % 2)).attribute("odd", &(n % 2).to_string());
        api.publish(&api.topic(topic), (first..first + 5).map(build)).await;
    }
}

pub fn number(received: &Received) -> u32 {
    received.text().parse().unwrap()
}

pub fn pick(received: &[Received], wanted: impl Fn(u32) -> bool) -> Vec<&Received> {
    received.iter().filter(|message| wanted(number(message))).collect()
}

fn describe(Received { message, .. }: &Received) -> String {
    format!("{} {} {} {:?}", message.message_id, message.publish_time.unwrap(), message.ordering_key, message.attributes)
}

fn is_acked_in_kept(n: u32) -> bool {
    matches!(n, 0..7 | 12 | 20..25)
}

async fn resources(api: &Api) -> Vec<Value> {
    let mut all = Vec::new();
    for path in ["topics", "subscriptions", "snapshots", "schemas/event:listRevisions?view=FULL", "topics/orders/subscriptions"] {
        all.push(get(api, path).await);
    }
    for resource in ["topics/orders", "subscriptions/plain", "snapshots/deploy", "schemas/event"] {
        all.push(get(api, &format!("{resource}:getIamPolicy")).await["bindings"].take());
    }
    all
}

pub async fn create(api: &Api) -> Expected {
    let schema = |fields: Value| json!({"type": "AVRO", "definition": json!({"type": "record", "name": "Event", "fields": fields}).to_string()});
    let id = json!({"name": "id", "type": "int"});
    call(api, "POST", "schemas?schemaId=event", schema(json!([id]))).await;
    call(api, "POST", "schemas/event:commit", json!({"schema": schema(json!([id, {"name": "n", "type": "int", "default": 0}]))}))
        .await;
    call(api, "PUT", "topics/typed", json!({"schemaSettings": {"schema": api.schema("event"), "encoding": "JSON"}})).await;

    // An earlier topic of the same name leaves a subscription and a snapshot behind.
    let deleted = api.create_topic("orders").await;
    let orphan = subscribe(api, "orphan", "orders", json!({})).await;
    publish(api, "orders", 100..105).await;
    call(api, "PUT", "snapshots/orphaned", json!({"subscription": orphan})).await;
    let mut published = api.pull(&orphan, 5).await;
    api.ack(&orphan, pick(&published, |n| n == 100)).await;
    api.delete_topic(&deleted).await;

    call(api, "PUT", "topics/orders", json!({"labels": {"team": "sales"}})).await;
    let policy = json!({"deadLetterTopic": api.create_topic("dead").await, "maxDeliveryAttempts": 5});
    let plain = subscribe(api, "plain", "orders", json!({})).await;
    let kept = subscribe(api, "kept", "orders", json!({"retainAckedMessages": true})).await;
    let even = subscribe(api, "even", "orders", json!({"filter": "attributes.odd = \"0\"", "retainAckedMessages": true})).await;
    let retried =
        subscribe(api, "retried", "orders", json!({"deadLetterPolicy": policy, "enableExactlyOnceDelivery": true})).await;
    let ordered = subscribe(api, "ordered", "orders", json!({"deadLetterPolicy": policy, "enableMessageOrdering": true})).await;
    subscribe(api, "detached", "orders", json!({})).await;

    publish(api, "orders", 0..10).await;
    let retention = json!({"topic": {"messageRetentionDuration": "86400s"}, "updateMask": "messageRetentionDuration"});
    call(api, "PATCH", "topics/orders", retention).await;
    publish(api, "orders", 10..20).await;
    let leased = api.pull(&plain, 20).await;
    api.ack(&plain, pick(&leased, |n| n % 4 != 1)).await;
    call(api, "PUT", "snapshots/deploy", json!({"subscription": plain})).await;
    api.ack(&plain, pick(&leased, |n| n == 1 || n == 5)).await;
    publish(api, "orders", 20..30).await;
    call(api, "POST", "subscriptions/detached:detach", json!({})).await;

    published.extend(api.pull(&kept, 30).await);
    api.ack(&kept, pick(&published, is_acked_in_kept)).await;
    api.ack(&even, &api.pull(&even, 2).await).await;

    let received = api.pull(&retried, 22).await;
    api.ack(&retried, pick(&received, |n| ![3, 8, 17].contains(&n))).await;
    api.nack(&retried, pick(&received, |n| n == 8 || n == 17)).await;
    api.nack(&retried, pick(&api.pull(&retried, 10).await, |n| n == 17)).await;

    // The second pull passes the rest of the first key.
    let heads = [api.pull(&ordered, 1).await, api.pull(&ordered, 1).await].concat();
    api.nack(&ordered, pick(&heads, |n| n == 5)).await;

    for resource in ["topics/orders", "subscriptions/plain", "snapshots/deploy", "schemas/event"] {
        let policy = json!({"bindings": [{"role": "roles/pubsub.viewer", "members": ["user:ops@example.com"]}]});
        call(api, "POST", &format!("{resource}:setIamPolicy"), json!({"policy": policy})).await;
    }
    Expected {
        resources: resources(api).await,
        messages: published.iter().map(|message| (number(message), describe(message))).collect(),
        highest_id: published.iter().map(|message| message.id().parse().unwrap()).max().unwrap(),
        ack_ids: leased.into_iter().map(|message| message.ack_id).collect(),
    }
}

/// Whether `found` has everything in `expected`. A later release may return more fields than a frozen file has.
fn includes(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, value)| includes(&found[name], value)),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| includes(a, b)),
        // Frozen files name a schema's revisions without their IDs, which are also in `revisionId`.
        (Value::String(a), Value::String(b)) if b.contains("/schemas/") => a == b || a.starts_with(&format!("{b}@")),
        _ => found == expected,
    }
}

pub async fn check(api: &Api, expected: &Expected) {
    for (found, expected) in resources(api).await.iter().zip(&expected.resources) {
        assert!(includes(found, expected), "expected {expected}, found {found}");
    }
    let delivers = async |id: &str, numbers: Vec<u32>| {
        let received = drain(api, id, numbers.len()).await;
        let found: BTreeMap<_, _> = received.iter().map(|message| (number(message), describe(message))).collect();
        assert_eq!(found, numbers.into_iter().map(|n| (n, expected.messages[&n].clone())).collect(), "{id}");
        received
    };
    let redelivered = |received: &[Received]| -> BTreeMap<u32, i32> {
        received.iter().map(|message| (number(message), message.delivery_attempt)).filter(|(_, attempt)| *attempt != 1).collect()
    };
    let seek = async |id: &str, target: Value| call(api, "POST", &format!("subscriptions/{id}:seek"), target).await;
    let beginning = json!({"time": "2000-01-01T00:00:00Z"});

    call(api, "POST", "subscriptions/plain:acknowledge", json!({"ackIds": expected.ack_ids})).await;
    delivers("plain", [9, 13, 17].into_iter().chain(20..30).collect()).await;
    let received = delivers("retried", [3, 8, 17].into_iter().chain(22..30).collect()).await;
    assert_eq!(redelivered(&received), BTreeMap::from([(8, 2), (17, 3)]));
    let received = delivers("ordered", (0..30).collect()).await;
    assert_eq!(redelivered(&received), BTreeMap::from([(5, 2)]));
    for key in ["k0", "k1"] {
        assert!(received.iter().filter(|message| message.message.ordering_key == key).map(number).is_sorted());
    }

    delivers("kept", (0..30).filter(|n| !is_acked_in_kept(*n)).collect()).await;
    seek("kept", beginning.clone()).await;
    delivers("kept", (0..30).collect()).await;
    delivers("even", (4..30).step_by(2).collect()).await;
    seek("even", beginning.clone()).await;
    delivers("even", (0..30).step_by(2).collect()).await;
    seek("plain", beginning).await;
    delivers("plain", (10..30).collect()).await;
    let snapshot = json!({"snapshot": api.snapshot("deploy")});
    seek("plain", snapshot.clone()).await;
    delivers("plain", [1, 5, 9, 13, 17].into_iter().chain(20..30).collect()).await;

    for (topic, text) in [("typed", r#"{"id": 1, "n": 2}"#), ("orders", "new")] {
        assert!(api.publish_texts(&api.topic(topic), &[text]).await[0].parse::<u64>().unwrap() > expected.highest_id);
    }
    assert_eq!(drain(api, "plain", 1).await[0].text(), "new");
    seek("plain", snapshot).await;
    drain(api, "plain", 16).await;

    delivers("orphan", (101..105).collect()).await;
    seek("orphan", json!({"snapshot": api.snapshot("orphaned")})).await;
    delivers("orphan", (100..105).collect()).await;
}

/// Creates `failing` with two messages, one of them ordered. Its dead letters go to `parked`.
async fn create_failing(api: &Api) -> String {
    let topic = api.create_topic("poison").await;
    let policy = json!({"deadLetterTopic": api.create_topic("parking").await, "maxDeliveryAttempts": 5});
    subscribe(api, "parked", "parking", json!({})).await;
    let failing = subscribe(api, "failing", "poison", json!({"deadLetterPolicy": policy, "enableMessageOrdering": true})).await;
    api.publish(&topic, [message("poison")]).await;
    api.publish(&topic, [message("poison").key("k")]).await;
    failing
}

/// Returns the messages of `failing`, which the next nack makes dead letters.
pub async fn at_last_attempt(api: &Api) -> Vec<Received> {
    let failing = create_failing(api).await;
    for _ in 0..4 {
        api.nack(&failing, &api.pull(&failing, 2).await).await;
    }
    api.pull(&failing, 2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "records the fixture of a new archive format at the path in RECORD_ARCHIVE"]
async fn record_fixture() {
    let path = std::path::PathBuf::from(std::env::var("RECORD_ARCHIVE").unwrap());
    let mut source = Fixture::start(Backend::Embedded).await;
    let api = super::client(&source).await;
    let mut expected = create(&api).await;
    create_failing(&api).await;
    super::stop(&mut source);
    let freeze = ["test", "--lib", "record_fixture_freezes_its_store", "--", "--ignored"];
    assert!(Command::new(env!("CARGO")).args(freeze).env("FREEZE_DIRECTORY", source.data()).status().unwrap().success());
    fs::write(&path, fs::read(super::back_up(&source)).unwrap()).unwrap();
    expected.resources = resources(&super::start(&mut source).await).await;
    fs::write(path.with_extension("json"), serde_json::to_string_pretty(&expected).unwrap() + "\n").unwrap();
}
