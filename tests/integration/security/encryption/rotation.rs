//! A change of the keys is checked against the running installation, by the command and by each node.

use std::fs;

use landline::api::proto::pubsub::{CreateSnapshotRequest, Subscription};
use serde_json::json;

use super::{
    PUBLIC, SECRET,
    keys::assert_rejected,
    put,
    site::{Site, create_topic},
};
use crate::{
    fixture::{
        Backend,
        encryption::{KEY, Keys, OTHER_KEY},
        eventually,
        message::{Build, message, texts},
        rest, timestamp,
        wait::SOON,
    },
    for_durable_backends, for_every_backend, for_one_backend, for_two_nodes,
};

for_every_backend!(
    destroy_counts_what_needs_the_version,
    the_audit_log_survives_the_destruction_of_its_version,
    a_running_node_keeps_a_version_that_is_needed,
);
for_durable_backends!(
    only_an_explicit_setting_ends_the_default_key,
    a_node_that_missed_the_rotation_rejects_publishes,
    a_default_key_binds_before_anything_is_encrypted
);
for_two_nodes!(destroy_fails_until_every_node_uses_a_later_version, a_new_default_key_causes_no_plain_text);
for_one_backend!(a_file_that_lacks_the_nodes_version_is_not_changed);

/// The operator's copy of the keys.
const FILE: &str = "latest.yaml";

fn rotated() -> Keys {
    Keys::default().with(KEY, 2, &[])
}

/// Runs `encryption-keys`, which must change the file only if it succeeds. Returns its output.
#[track_caller]
fn change(site: &Site, arguments: &str, code: i32) -> String {
    let before = fs::read(site.path(FILE)).ok();
    let (found, output) = site.outcome(&format!("encryption-keys {arguments} --set ENCRYPTION_KEYS_FILE={FILE}"));
    assert_eq!((found, fs::read(site.path(FILE)).ok() != before), (code, code == 0), "{arguments}: {output}");
    output
}

#[track_caller]
fn destroy(site: &Site, flags: &str, code: i32) -> String {
    change(site, format!("destroy {KEY} --version 1 {flags}").trim_end(), code)
}

async fn destroy_counts_what_needs_the_version(backend: Backend) {
    let site = Site::start(backend, &Keys::one(), &[("UNDO_WINDOW", "10m")]).await;
    let api = site.fixture.api().await;
    let topic = put(&api, &api.topic("cards"), json!({"kmsKeyName": KEY, "messageRetentionDuration": "600s"})).await;
    let delayed = |s: &mut Subscription| _ = s.labels.insert("landline-deliver-at".into(), "due".into());
    let reminders = api.create_subscription_with("reminders", &topic, delayed).await;
    let (billing, deleted) = (api.create_subscription("billing", &topic).await, api.create_subscription("deleted", &topic).await);

    let tomorrow = timestamp(86_400).seconds.to_string();
    api.publish(&topic, ["a", "b", "c"].map(|text| message(text).attribute("due", &tomorrow))).await;
    assert!(api.pull_now(&reminders, 3).await.is_empty());
    let snapshot = api.snapshot("before");
    api.ok(CreateSnapshotRequest { name: snapshot.clone(), subscription: billing.clone(), ..Default::default() }).await;
    api.ack(&billing, &api.pull(&billing, 3).await).await;
    api.delete_subscription(&deleted).await;

    site.load(&rotated()).await;
    rotated().write(&site.path(FILE));
    let preview = destroy(&site, "", 2);
    api.publish_texts(&topic, &["of the second version"]).await;
    assert_eq!(destroy(&site, "", 2), preview);

    let holders: Vec<_> = preview.lines().filter_map(|line| line.strip_prefix("  ")).collect();
    let expected = [
        format!("{reminders}: 3 unacknowledged messages"),
        format!("{topic}: 3 messages, retained for a seek"),
        format!("{snapshot}: 3 messages, in this snapshot"),
        format!("{deleted}: 3 messages, kept for an undo"),
    ];
    assert_eq!(holders, expected, "{preview}");

    assert!(destroy(&site, "--yes", 1).contains("--erase-unacknowledged"));
    destroy(&site, "--yes --erase-unacknowledged", 0);
}

async fn destroy_fails_until_every_node_uses_a_later_version(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one(), &[]).await;
    let api = site.fixture.api().await;
    api.publish_texts(&create_topic(&api, "cards", KEY).await, &[SECRET]).await;
    let is_reported = async |site: &Site, gauge: u8| {
        let metrics = rest::get(site.fixture.admins[0].parse().unwrap(), "/metrics").await;
        String::from_utf8_lossy(&metrics.body).contains(&format!("\nlandline_encryption_keys_differ {gauge}\n"))
    };

    rotated().write(&site.path(FILE));
    site.load_on(0, &rotated()).await;
    let output = destroy(&site, "--yes --erase-unacknowledged", 1);
    assert_eq!(output.matches("encrypts with version 1.").count(), 2, "{output}");
    assert!(is_reported(&site, 1).await);
    let (_, diagnosis) = site.outcome("diagnose");
    assert!(diagnosis.contains("encryption_keys_differ") && diagnosis.contains(&format!("version 2 of {KEY}")), "{diagnosis}");

    site.load_on(1, &rotated()).await;
    assert_eq!(destroy(&site, "", 2).matches("encrypts with version 2.").count(), 2);
    assert!(is_reported(&site, 0).await);

    site.fixture.nodes[1].kill();
    assert!(destroy(&site, "--yes --erase-unacknowledged", 1).contains("did not reply"));
}

async fn the_audit_log_survives_the_destruction_of_its_version(backend: Backend) {
    let site = Site::start(backend, &Keys::one().by_default(KEY), &[("AUDIT_TOPIC", "projects/ops/topics/audit")]).await;
    let api = site.fixture.api().await;
    let create = async |id: &str| {
        let topic = create_topic(&api, id, "").await;
        eventually("the record", SOON, async || site.run("audit").contains(&topic)).await;
        topic
    };

    let earlier = create("earlier").await;
    site.load(&rotated().by_default(KEY)).await;
    rotated().by_default(KEY).write(&site.path(FILE));
    assert!(destroy(&site, "", 2).contains("to be encrypted again and kept"));
    let later = create("later").await;

    destroy(&site, "--yes", 0);
    site.load(&Keys::default().with(KEY, 2, &[1]).by_default(KEY)).await;

    let records = site.run("audit");
    let topics: Vec<_> = records.split_whitespace().filter(|word| word.starts_with(&api.topic(""))).collect();
    assert_eq!(topics, [later, earlier], "{records}");
    assert!(!site.back_up("all.backup").contains("methodName"));
}

async fn a_running_node_keeps_a_version_that_is_needed(backend: Backend) {
    let site = Site::start(backend, &Keys::one().with(OTHER_KEY, 1, &[]), &[]).await;
    let api = site.fixture.api().await;
    let topic = create_topic(&api, "cards", KEY).await;
    let subscription = api.create_subscription("billing", &topic).await;
    let assert_kept = async |keys: Keys, resource: &str| {
        keys.write(&site.key_file(0));
        let error = format!("which {resource} needs");
        eventually("the rejection", SOON, async || site.log(0).contains(&error)).await;
        assert!(site.outcome("diagnose").1.contains(&error));
    };

    assert_kept(Keys::default().with(OTHER_KEY, 1, &[]), &topic).await;
    api.publish_texts(&topic, &[SECRET]).await;

    // Nothing needs the other key.
    site.load(&rotated()).await;
    api.delete_topic(&topic).await;
    assert_kept(Keys::default(), &subscription).await;

    let first = site.fixture.api_of_node(0, &api).await;
    let received = first.pull(&subscription, 1).await;
    assert_eq!(texts(&received), [SECRET]);

    api.delete_subscription(&subscription).await;
    site.load_on(0, &Keys::default().with(OTHER_KEY, 1, &[])).await;
}

async fn a_file_that_lacks_the_nodes_version_is_not_changed(backend: Backend) {
    let site = Site::start(backend, &rotated(), &[]).await;
    assert!(change(&site, &format!("create {OTHER_KEY}"), 1).contains("which this file lacks"));

    Keys::one().write(&site.path(FILE));
    assert!(change(&site, &format!("rotate {KEY}"), 1).contains(&format!("version 2 of {KEY}")));

    // This second version has another secret than the node's.
    change(&site, &format!("rotate {KEY} --offline"), 0);
    assert!(destroy(&site, "--yes", 1).contains("which this file lacks"));

    rotated().write(&site.path(FILE));
    assert!(change(&site, &format!("rotate {KEY}"), 0).contains("encrypts with version 2."));
}

async fn a_new_default_key_causes_no_plain_text(backend: Backend) {
    let site = Site::start(backend, &Keys::one().by_default(KEY), &[]).await;
    let first = site.fixture.api_of_node(0, &site.fixture.api().await).await;

    site.load_on(0, &Keys::one().with(OTHER_KEY, 1, &[]).by_default(OTHER_KEY)).await;
    let (topic, subscription) = first.pair().await;
    first.publish_texts(&topic, &[SECRET]).await;

    assert_eq!(site.fixture.api_of_node(1, &first).await.take(&subscription).await.text(), SECRET);
    assert!(!site.stores(SECRET));
}

async fn only_an_explicit_setting_ends_the_default_key(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one().by_default(KEY), &[]).await;
    let api = site.fixture.api().await;

    site.load(&Keys::one()).await;
    let (topic, _) = api.pair().await;
    api.publish_texts(&topic, &[SECRET]).await;

    let api = site.restart(&Keys::default(), &api).await;
    let new = api.create_topic("new").await;
    api.create_subscription("new", &new).await;
    assert_rejected(&api, &new).await;

    site.load(&Keys::one().by_default("none")).await;
    api.publish_texts(&new, &[PUBLIC]).await;
    assert_eq!((site.stores(PUBLIC), site.stores(SECRET)), (true, false));
}

async fn a_node_that_missed_the_rotation_rejects_publishes(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one(), &[]).await;
    let api = site.fixture.api().await;
    let topic = create_topic(&api, "cards", KEY).await;
    api.create_subscription("billing", &topic).await;
    api.publish_texts(&topic, &[SECRET]).await;

    site.load(&rotated()).await;
    rotated().write(&site.path(FILE));
    destroy(&site, "--yes --erase-unacknowledged", 0);

    // No node has seen the file in which the version is destroyed.
    let api = site.restart(&Keys::one(), &api).await;
    assert_rejected(&api, &topic).await;
}

async fn a_default_key_binds_before_anything_is_encrypted(backend: Backend) {
    let mut site = Site::start(backend, &Keys::one().by_default(KEY), &[]).await;
    let api = site.fixture.api().await;

    let api = site.restart(&Keys::default(), &api).await;
    let (topic, subscription) = api.pair().await;
    assert_rejected(&api, &topic).await;

    site.load(&Keys::default().by_default("none")).await;
    api.publish_texts(&topic, &[PUBLIC]).await;
    assert_eq!(api.take(&subscription).await.text(), PUBLIC);
}
