//! A topic's key encrypts its messages wherever they are stored, and every reader gets them back.

mod console;
mod keys;
mod outbound;
mod rotation;
mod site;

use std::{fs, process::Stdio};

use landline::api::proto::pubsub::{
    DeadLetterPolicy, PublishRequest, PushConfig, SeekRequest, Subscription, seek_request::Target,
};
use serde_json::{Value, json};
use tonic::Code;

use self::site::{Site, create_topic};
use crate::{
    commands::emulator::Emulator,
    fixture::{
        Api, Backend, Transport,
        encryption::{KEY, Keys},
        eventually,
        message::{Build, message, texts},
        rest,
        sink::Sink,
        timestamp,
        wait::SOON,
    },
    for_every_backend, for_one_backend, for_redis, tests_on,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    a_marker_is_stored_only_without_a_key
);
for_every_backend!(
    every_reader_gets_the_published_bytes,
    dead_letters_and_redriven_messages_stay_encrypted,
    an_undo_and_a_restore_keep_the_ciphertext,
);
for_one_backend!(ciphertext_cannot_be_published, a_failing_export_quotes_no_data);
for_redis!(a_stream_entry_waits_for_its_key);
tests_on! {
    [postgres Postgres]
    an_outbox_row_waits_for_its_key
}

const SECRET: &str = "card-4111-1111-1111-1111";
const PUBLIC: &str = "order-of-three-bicycles";

/// The field `messageTransforms` with one function, whose parameter is `m`.
fn transforms(body: &str) -> Value {
    json!([{"javascriptUdf": {"functionName": "run", "code": format!("function run(m) {{ {body} }}")}}])
}

async fn put(api: &Api, name: &str, resource: Value) -> String {
    rest::json(api.address(), "PUT", &format!("/v1/{name}"), resource).await.success();
    name.to_owned()
}

fn dead_letters_to(topic: &str) -> Option<DeadLetterPolicy> {
    Some(DeadLetterPolicy { dead_letter_topic: topic.to_owned(), max_delivery_attempts: 5 })
}

async fn a_marker_is_stored_only_without_a_key(backend: Backend) {
    let site = Site::start(backend, &Keys::one(), &[]).await;
    for api in site.fixture.apis().await {
        let (plain, _) = api.pair().await;
        let topic = create_topic(&api, "cards", KEY).await;
        let subscription = api.create_subscription("cards", &topic).await;
        assert_eq!(api.get_topic(&topic).await.unwrap().kms_key_name, KEY);
        api.publish_texts(&plain, &[PUBLIC]).await;

        // A tail's search text and its messages travel between the nodes through the broker.
        let mut tail = site.command(&format!("tail {subscription} --contains {SECRET} --limit 4"));
        let mut tail = tail.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        eventually("the end of the tail", SOON, async || {
            api.publish_texts(&topic, &["unwanted", SECRET]).await;
            tail.try_wait().unwrap().is_some()
        })
        .await;
        let shown = String::from_utf8(tail.wait_with_output().unwrap().stdout).unwrap();
        assert!(shown.matches(SECRET).count() == 4 && !shown.contains("unwanted"), "{shown}");
    }

    let archive = site.back_up("all.backup");
    assert_eq!((archive.contains(PUBLIC), archive.contains(SECRET)), (true, false));
    assert_eq!((site.stores(PUBLIC), site.stores(SECRET)), (true, false));
}

async fn every_reader_gets_the_published_bytes(backend: Backend) {
    let site = Site::start(backend, &Keys::one(), &[("PUSH_INTERNAL_NETWORKS", "allow")]).await;
    for api in site.fixture.apis().await {
        let endpoint = Sink::start().await;
        let topic = json!({"kmsKeyName": KEY, "messageRetentionDuration": "600s", "labels": {"landline-deduplicate-by": "id"}});
        let topic = put(&api, &api.topic("cards"), topic).await;

        let pulled = api.create_subscription_with("pulled", &topic, |s| s.enable_message_ordering = true).await;
        let streamed = api.create_subscription_with("streamed", &topic, |s| s.filter = "attributes:id".into()).await;
        let push = |s: &mut Subscription| {
            s.filter = "attributes:id".into();
            s.push_config = Some(PushConfig { push_endpoint: endpoint.url("/"), ..Default::default() });
        };
        api.create_subscription_with("pushed", &topic, push).await;
        let doubled =
            json!({"topic": topic, "filter": "attributes:id", "messageTransforms": transforms("m.data += m.data; return m;")});
        let transformed = put(&api, &api.subscription("transformed"), doubled).await;

        let sent = [message(SECRET).attribute("id", "1"), message("").attribute("a", "b"), message([0, 7, 255])];
        let sent = sent.map(|message| message.key("customer"));
        let ids = api.publish(&topic, sent.clone()).await;
        assert_eq!(api.publish(&topic, [sent[0].clone()]).await[0], ids[0]);

        let found = site.peek(&format!("{pulled} --contains 4111"));
        assert_eq!((found.len(), found[0]["text"].as_str()), (1, Some(SECRET)));

        for _ in ["first", "after a seek"] {
            let received = api.pull(&pulled, 3).await;
            for (received, sent) in received.iter().map(|received| &received.message).zip(&sent) {
                assert_eq!(received.data, sent.data);
                assert_eq!((&received.attributes, &received.ordering_key), (&sent.attributes, &sent.ordering_key));
            }
            api.ack(&pulled, &received).await;
            api.ok(SeekRequest { subscription: pulled.clone(), target: Some(Target::Time(timestamp(-300))) }).await;
        }
        assert_eq!(api.stream(&streamed).await.message().await.text(), SECRET);
        assert_eq!(endpoint.next().await.text(), SECRET);
        assert_eq!(api.take(&transformed).await.text(), SECRET.repeat(2));
    }
    assert!(!site.stores(SECRET));

    let api = site.fixture.api().await;
    let topic = create_topic(&api, "large", KEY).await;
    let subscription = api.create_subscription("large", &topic).await;
    let largest = message(vec![b'x'; 9_999_940]);
    api.publish(&topic, [largest.clone()]).await;
    assert!(api.take(&subscription).await.message.data == largest.data);
}

async fn dead_letters_and_redriven_messages_stay_encrypted(backend: Backend) {
    let site = Site::start(backend, &Keys::one(), &[]).await;
    let [api, other] = site.fixture.apis().await;
    let (dead, letters) = other.pair().await;
    let copies = other.create_subscription("copies", &dead).await;

    let topic = create_topic(&api, "cards", KEY).await;
    let failing = json!({
        "topic": topic,
        "messageTransforms": transforms("throw m.data;"),
        "deadLetterPolicy": {"deadLetterTopic": dead, "maxDeliveryAttempts": 5},
    });
    let source = put(&api, &api.subscription("failing"), failing).await;
    api.publish_texts(&topic, &[SECRET]).await;

    eventually("the dead letter", SOON, async || api.pull_now(&source, 1).await.is_empty() && site.peek(&letters).len() == 1)
        .await;
    let letter = site.peek(&letters).remove(0);
    assert_eq!(letter["text"], SECRET);
    assert!(!letter["attributes"].to_string().contains("ErrorMessage"), "{letter}");
    let diagnosis = site.command(&format!("diagnose {source}")).output().unwrap();
    assert!(!String::from_utf8_lossy(&diagnosis.stdout).contains(SECRET));

    api.update_subscription(&source, &["message_transforms"], |_| {}).await.unwrap();
    site.run(&format!("redrive {letters} --contains 4111"));
    assert_eq!(api.take(&source).await.text(), SECRET);

    let marking = json!({"messageTransforms": transforms("m.data += '!'; return m;")});
    let elsewhere = put(&other, &other.topic("elsewhere"), marking).await;
    let moved = other.create_subscription("moved", &elsewhere).await;
    site.run(&format!("redrive {copies} --all --to {elsewhere}"));
    assert_eq!(other.take(&moved).await.text(), format!("{SECRET}!"));

    assert!(!site.stores(SECRET));
}

async fn an_undo_and_a_restore_keep_the_ciphertext(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one(), &[("UNDO_WINDOW", "10m")]).await;
    let api = site.fixture.api().await;
    let topic = create_topic(&api, "cards", KEY).await;
    let subscription = api.create_subscription("billing", &topic).await;
    api.publish_texts(&topic, &[SECRET]).await;

    let api = site.restart(&Keys::default(), &api).await;
    site.back_up("cards.backup");
    api.delete_subscription(&subscription).await;
    api.delete_topic(&topic).await;
    site.run(&format!("undo {topic}"));
    site.run(&format!("undo {subscription}"));
    site.run(&format!("restore cards.backup --only {} --as projects/rehearsal", api.parent()));

    let rehearsal = Api::connect(&[api.address()], "rehearsal".into(), Transport::Grpc).await;
    for api in [&api, &rehearsal] {
        keys::assert_rejected(api, &api.topic("cards")).await;
    }
    site.load(&Keys::one()).await;
    for api in [&api, &rehearsal] {
        assert_eq!(texts(&api.pull(&api.subscription("billing"), 1).await), [SECRET]);
    }
    assert!(!site.stores(SECRET));

    let node = site.restore("cards.backup", &Keys::one());
    let restored = Api::connect(&[node.address], api.project.clone(), Transport::Grpc).await;
    assert_eq!(restored.take(&subscription).await.text(), SECRET);
}

async fn ciphertext_cannot_be_published(backend: Backend) {
    let stored = hex::decode(fs::read_to_string("tests/formats/encrypted-message-1.hex").unwrap().trim_end()).unwrap();
    let site = Site::start(backend, &Keys::one(), &[]).await;
    let emulator = Emulator::start();
    let [emulated, _] = emulator.apis().await;

    for api in [&site.fixture.api().await, &emulated] {
        let (topic, subscription) = api.pair().await;
        let as_message = PublishRequest { topic: topic.clone(), messages: vec![stored.clone().into()] };
        assert_eq!(api.fails(as_message).await, Code::InvalidArgument);

        api.publish(&topic, [message(&stored)]).await;
        assert_eq!(api.take(&subscription).await.message.data, stored);
    }

    let topic = create_topic(&emulated, "cards", KEY).await;
    emulated.publish_texts(&topic, &["The emulator accepts any key."]).await;
}

async fn a_failing_export_quotes_no_data(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let mapping = directory.path().join("exports.json");
    let bucket = json!({"url": format!("file://{}", directory.path().display()), "projects": ["*"]});
    fs::write(&mapping, json!({"buckets": {"archive": bucket}}).to_string()).unwrap();

    let site = Site::start(backend, &Keys::one(), &[("EXPORTS_FILE", mapping.to_str().unwrap())]).await;
    let api = site.fixture.api().await;
    let (dead, letters) = api.pair().await;
    let definition = json!({"type": "record", "name": "Card", "fields": [{"name": "number", "type": "string"}]});
    let schema = json!({"type": "AVRO", "definition": definition.to_string()});
    rest::json(api.address(), "POST", &format!("/v1/{}/schemas?schemaId=card", api.parent()), schema).await.success();

    // The message is older than the schema, so it does not fit the file.
    let topic = create_topic(&api, "cards", KEY).await;
    let subscription = api.create_subscription_with("export", &topic, |s| s.dead_letter_policy = dead_letters_to(&dead)).await;
    api.publish_texts(&topic, &[SECRET]).await;
    let settings = json!({"schemaSettings": {"schema": api.schema("card"), "encoding": "JSON"}});
    let update = json!({"topic": settings, "updateMask": "schemaSettings"});
    rest::json(api.address(), "PATCH", &format!("/v1/{topic}"), update).await.success();
    let export = json!({"cloudStorageConfig": {"bucket": "archive", "avroConfig": {"useTopicSchema": true}, "maxDuration": "60s"}, "ackDeadlineSeconds": 60});
    let update = json!({"subscription": export, "updateMask": "cloudStorageConfig,ackDeadlineSeconds"});
    rest::json(api.address(), "PATCH", &format!("/v1/{subscription}"), update).await.success();

    let letter = api.take(&letters).await;
    assert_eq!(letter.text(), SECRET);
    assert!(letter.message.attributes.keys().all(|key| !key.contains("ErrorMessage")), "{letter:?}");
    assert!(site.stores("the error is withheld") && !site.stores(SECRET));
}

async fn a_stream_entry_waits_for_its_key(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one(), &[("REDIS_STREAMS", "true")]).await;
    let api = site.fixture.api().await;
    let topic = put(&api, &api.topic("cards"), json!({"kmsKeyName": KEY, "labels": {"redis-stream": "true"}})).await;
    let subscription = api.create_subscription("billing", &topic).await;
    put(&api, &api.subscription("outbound"), json!({"topic": topic, "labels": {"redis-stream": "true"}})).await;
    let api = site.restart(&Keys::default(), &api).await;
    let redis = site.fixture.redis.as_ref().unwrap();

    redis.command(&["XADD", &format!("gcp.in.{}/cards", api.project), "*", "data", SECRET]).unwrap();
    eventually("a failed publish", SOON, async || site.logs().contains("is not available to the project")).await;
    site.load(&Keys::one()).await;

    assert_eq!(api.take(&subscription).await.text(), SECRET);
    let outbound = format!("gcp.sub.{}/outbound", api.project);
    eventually("the outbound entry", SOON, async || redis.responds(&["XRANGE", &outbound, "-", "+"], SECRET)).await;
}

async fn an_outbox_row_waits_for_its_key(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one(), &[]).await;
    let api = site.fixture.api().await;
    let topic = create_topic(&api, "cards", KEY).await;
    let subscription = api.create_subscription("billing", &topic).await;
    let api = site.restart(&Keys::default(), &api).await;

    site.fixture.postgres.as_ref().unwrap().sql(&format!("SELECT landline.publish('{topic}', '{SECRET}')"));
    eventually("a failed publish", SOON, async || site.logs().contains("is not available to the project")).await;
    site.load(&Keys::one()).await;

    eventually("the message", SOON, async || site.peek(&subscription).len() == 1).await;
    assert!(!site.back_up("outbox.backup").contains(SECRET));
    assert_eq!(api.take(&subscription).await.text(), SECRET);
}
