//! Keys that are unknown, missing, rotated or destroyed.

use std::fs;

use landline::api::proto::pubsub::{Subscription, Topic, UpdateTopicRequest};
use serde_json::json;
use tonic::Code;

use super::{
    PUBLIC, SECRET, dead_letters_to,
    site::{Site, create_topic},
};
use crate::{
    fixture::{
        Api, Backend, Transport,
        api::publish_request,
        encryption::{FOREIGN_KEY, KEY, Keys, OTHER_KEY},
        eventually, mask,
        message::{Build, message, texts},
        wait::SOON,
    },
    for_durable_backends, for_every_backend, for_one_backend, for_two_nodes,
};

for_every_backend!(
    a_missing_key_stops_publishes_and_uses_no_attempt,
    a_missing_key_holds_back_only_its_own_ordering_keys,
    destroying_a_version_erases_only_its_messages,
    an_older_file_does_not_encrypt_with_a_destroyed_version,
);
for_durable_backends!(a_topic_never_returns_to_plain_text);
for_two_nodes!(a_version_is_used_once_every_node_has_it, a_node_without_the_default_key_stores_no_plain_text);
for_one_backend!(only_a_preload_may_name_a_key_that_its_project_lacks, the_audit_log_does_not_skip_records_that_lack_their_key);

pub async fn assert_rejected(api: &Api, topic: &str) {
    let failure = api.failure(publish_request(topic, [message(SECRET)])).await;
    assert!(failure.code == Code::FailedPrecondition && failure.message.contains("/cryptoKeys/"), "{failure:?}");
}

fn set_key(topic: &str, key: &str) -> UpdateTopicRequest {
    let topic = Topic { name: topic.to_owned(), kms_key_name: key.to_owned(), ..Default::default() };
    UpdateTopicRequest { topic: Some(topic), update_mask: Some(mask(&["kms_key_name"])) }
}

/// For a key that has just been loaded, which the nodes are still telling each other.
async fn publish_soon(api: &Api, topic: &str, text: &str) {
    eventually("a publish", SOON, async || api.call(publish_request(topic, [message(text)])).await.is_ok()).await;
}

async fn only_a_preload_may_name_a_key_that_its_project_lacks(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let (preload, preloaded) = (directory.path().join("preload.json"), "projects/shop/topics/preloaded");
    fs::write(&preload, json!({"topics": [{"name": preloaded, "kmsKeyName": OTHER_KEY}]}).to_string()).unwrap();
    let keys = Keys::one().with(FOREIGN_KEY, 1, &[]);
    let site = Site::start(backend, &keys, &[("PRELOAD_FILE", preload.to_str().unwrap())]).await;

    for api in site.fixture.apis().await {
        let existing = api.create_topic("orders").await;
        for key in [OTHER_KEY, FOREIGN_KEY] {
            let topic = |name: String| Topic { name, kms_key_name: key.into(), ..Default::default() };
            assert_eq!(api.fails(topic(api.topic("cards"))).await, Code::FailedPrecondition);
            assert_eq!(api.fails(topic(existing.clone())).await, Code::AlreadyExists);
            assert_eq!(api.fails(set_key(&existing, key)).await, Code::FailedPrecondition);
        }
        assert!(api.get_topic(&api.topic("cards")).await.is_err());
        assert_eq!(api.get_topic(&existing).await.unwrap().kms_key_name, "");

        api.ok(set_key(preloaded, OTHER_KEY)).await;
        assert_rejected(&api, preloaded).await;
    }

    site.load(&keys.with(OTHER_KEY, 1, &[])).await;
    site.fixture.api().await.publish_texts(preloaded, &[SECRET]).await;
}

async fn a_missing_key_stops_publishes_and_uses_no_attempt(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one(), &[]).await;
    let api = site.fixture.api().await;
    let (plain, unaffected) = api.pair().await;
    let topic = create_topic(&api, "cards", KEY).await;
    let subscription = api.create_subscription_with("cards", &topic, |s| s.dead_letter_policy = dead_letters_to(&plain)).await;
    api.publish_texts(&topic, &["first"]).await;

    // A file that vanishes leaves the keys loaded.
    fs::remove_file(site.key_file(0)).unwrap();
    eventually("the warning", SOON, async || site.log(0).contains("keeping the previous keys")).await;
    site.fixture.api_of_node(0, &api).await.publish_texts(&topic, &["second"]).await;

    let api = site.restart(&Keys::default(), &api).await;
    let rest = site.connect(&api, Transport::Rest).await;
    for api in [&api, &api, &rest, &rest] {
        assert_rejected(api, &topic).await;
        assert!(api.pull_now(&subscription, 10).await.is_empty());
    }
    let mut stream = api.stream(&subscription).await;
    api.assert_drained(&plain, &unaffected).await;
    for waiting in site.peek(&subscription) {
        assert_eq!((&waiting["missing_key"], &waiting["data"]), (&json!(format!("version 1 of {KEY}")), &json!("")));
    }

    site.load(&Keys::one()).await;
    let mut received = stream.messages(2).await;
    received.sort_by_key(|received| received.text().to_owned());
    assert_eq!(texts(&received), ["first", "second"]);
    assert!(received.iter().all(|received| received.delivery_attempt == 1), "{received:?}");
}

async fn a_missing_key_holds_back_only_its_own_ordering_keys(backend: Backend) {
    let both = Keys::one().with(OTHER_KEY, 1, &[]);
    let mut site = Site::start(backend, &both, &[]).await;
    let api = site.fixture.api().await;
    let topic = create_topic(&api, "cards", OTHER_KEY).await;
    let ordered = |s: &mut Subscription| s.enable_message_ordering = true;
    let subscription = api.create_subscription_with("ordered", &topic, ordered).await;
    let unordered = api.create_subscription("unordered", &topic).await;

    api.publish(&topic, (0..50).map(|number| message(number.to_string()).key("blocked"))).await;
    api.ok(set_key(&topic, KEY)).await;
    let api = site.restart(&Keys::one(), &api).await;
    let mut stream = api.stream(&subscription).await;
    api.publish(&topic, [message("50").key("blocked")]).await;
    api.publish(&topic, [message("free").key("free")]).await;

    assert_eq!(stream.message().await.text(), "free");
    let mut readable = [api.take(&unordered).await.text().to_owned(), api.take(&unordered).await.text().to_owned()];
    readable.sort();
    assert_eq!(readable, ["50", "free"]);

    site.load(&both).await;
    for number in 0..=50 {
        let mut received = stream.message().await;
        while received.text() == "free" {
            received = stream.message().await;
        }
        assert_eq!(received.text(), number.to_string());
        stream.ack(&received);
    }
}

async fn destroying_a_version_erases_only_its_messages(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one().with(OTHER_KEY, 1, &[]), &[]).await;
    let api = site.fixture.api().await;
    let topic = create_topic(&api, "cards", KEY).await;
    let subscription = api.create_subscription("billing", &topic).await;
    api.publish_texts(&topic, &["a", "b", "c"]).await;
    api.ok(set_key(&topic, OTHER_KEY)).await;
    api.publish_texts(&topic, &["kept"]).await;
    site.back_up("before.backup");

    // The other key is merely missing, and no consumer is needed.
    let destroyed = Keys::default().with(KEY, 2, &[1]);
    let api = site.restart(&destroyed, &api).await;
    let is_audited = |subscription: &str| {
        let is_record =
            |line: &str| ["landline.EraseMessages", subscription, "3 messages"].iter().all(|part| line.contains(part));
        site.logs().lines().any(is_record)
    };
    eventually("the audit record", SOON, async || is_audited(&subscription)).await;
    assert_eq!(site.peek(&subscription).len(), 1);

    site.load(&destroyed.with(OTHER_KEY, 1, &[])).await;
    let restored = api.subscription("restored");
    site.run(&format!("restore before.backup --only {subscription} --as {restored}"));
    for subscription in [&subscription, &restored] {
        assert_eq!(texts(&api.pull_once(subscription, 10).await), ["kept"]);
    }
    eventually("the record of the restored messages", SOON, async || is_audited(&restored)).await;
}

async fn an_older_file_does_not_encrypt_with_a_destroyed_version(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one(), &[]).await;
    let api = site.fixture.api().await;
    let topic = create_topic(&api, "cards", KEY).await;
    let subscription = api.create_subscription("billing", &topic).await;
    api.publish_texts(&topic, &["erased"]).await;

    let latest = Keys::default().with(KEY, 2, &[1]);
    site.load(&latest).await;
    eventually("the audit record", SOON, async || site.logs().contains("landline.EraseMessages")).await;

    site.back_up("after.backup");
    let restored = site.restore("after.backup", &Keys::one());
    assert_rejected(&Api::connect(&[restored.address], api.project.clone(), Transport::Grpc).await, &topic).await;

    let api = site.restart(&Keys::one(), &api).await;
    assert_rejected(&api, &topic).await;

    site.load(&latest).await;
    publish_soon(&api, &topic, "kept").await;
    assert_eq!(texts(&api.pull(&subscription, 1).await), ["kept"]);
}

async fn the_audit_log_does_not_skip_records_that_lack_their_key(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one().by_default(KEY), &[("AUDIT_TOPIC", "projects/ops/topics/audit")]).await;
    let api = site.fixture.api().await;
    let earlier = create_topic(&api, "earlier", "").await;
    eventually("the earlier record", SOON, async || site.run("audit").contains(&earlier)).await;

    let api = site.restart(&Keys::default().with(OTHER_KEY, 1, &[]).by_default(OTHER_KEY), &api).await;
    let later = create_topic(&api, "later", "").await;
    let audit = || site.command("audit").output().unwrap();
    eventually("the later record", SOON, async || String::from_utf8_lossy(&audit().stdout).contains(&later)).await;

    let output = audit();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(KEY), "{output:?}");
}

async fn a_topic_never_returns_to_plain_text(backend: Backend) {
    let mut site = Site::start(backend, &Keys::default(), &[("AUDIT_TOPIC", "projects/ops/topics/audit")]).await;
    let api = site.fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &[PUBLIC]).await;

    // The killed node had no key, and its heartbeat outlives it.
    Keys::one().by_default(KEY).write(&site.key_file(0));
    site.fixture.crash_and_restart();
    let api = site.fixture.api_of_node(0, &api).await;
    api.publish_texts(&topic, &[SECRET]).await;
    let named = create_topic(&api, "named", KEY).await;
    api.create_subscription("named", &named).await;
    api.publish_texts(&named, &[SECRET]).await;
    eventually("the audit record", SOON, async || site.peek("ops/landline-activity --contains topics/named").len() == 2).await;

    Keys::one().write(&site.key_file(0));
    site.fixture.crash_and_restart();
    let api = site.fixture.api_of_node(0, &api).await;
    api.ok(set_key(&named, "")).await;
    for topic in [&topic, &named] {
        api.publish_texts(topic, &[SECRET]).await;
    }
    assert_eq!(texts(&api.pull(&subscription, 3).await), [PUBLIC, SECRET, SECRET]);

    site.fixture.nodes[0].spec.wrapper.clear();
    site.fixture.crash_and_restart();
    let api = site.fixture.api_of_node(0, &api).await;
    for topic in [&topic, &named] {
        assert_rejected(&api, topic).await;
    }
    assert!(site.stores(PUBLIC) && !site.stores(SECRET));
}

async fn a_version_is_used_once_every_node_has_it(backend: Backend) {
    let mut site = Site::start(backend, &Keys::default(), &[]).await;
    let api = site.fixture.api().await;
    let [first, second] = [site.fixture.api_of_node(0, &api).await, site.fixture.api_of_node(1, &api).await];

    site.load_on(0, &Keys::one()).await;
    let topic = create_topic(&first, "cards", KEY).await;
    let subscription = first.create_subscription("billing", &topic).await;
    assert_rejected(&first, &topic).await;
    assert_rejected(&second, &topic).await;

    site.load_on(1, &Keys::one()).await;
    publish_soon(&first, &topic, "shared").await;
    assert_eq!(second.take(&subscription).await.text(), "shared");

    let rotated = Keys::default().with(KEY, 2, &[]);
    site.load_on(0, &rotated).await;
    first.publish_texts(&topic, &["still the first version"]).await;
    assert_eq!(second.take(&subscription).await.text(), "still the first version");

    // The first version is the only one that the second node has, and the first node has destroyed it.
    site.load_on(0, &Keys::default().with(KEY, 2, &[1])).await;
    assert_rejected(&first, &topic).await;
    site.load_on(1, &rotated).await;
    publish_soon(&first, &topic, "rotated").await;

    // A version stays in use if a node loses it.
    site.restart_on(1, &Keys::default()).await;
    let second = site.fixture.api_of_node(1, &api).await;
    first.publish_texts(&topic, &["rotated"]).await;
    assert!(second.pull_now(&subscription, 10).await.is_empty());
    assert_eq!(texts(&first.pull(&subscription, 2).await), ["rotated", "rotated"]);
}

async fn a_node_without_the_default_key_stores_no_plain_text(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one().by_default(KEY), &[]).await;
    let api = site.fixture.api().await;
    let (topic, _) = api.pair().await;
    api.publish_texts(&topic, &[SECRET]).await;

    site.fixture.nodes[1].spec.wrapper.clear();
    site.fixture.nodes[1].restart();
    let [first, second] = [site.fixture.api_of_node(0, &api).await, site.fixture.api_of_node(1, &api).await];
    let new = second.create_topic("new").await;
    second.create_subscription("new", &new).await;

    for topic in [&topic, &new] {
        assert_rejected(&second, topic).await;
        first.publish_texts(topic, &[SECRET]).await;
    }
    assert!(!site.stores(SECRET));
}
