//! `landline cutover` without load, where the exact deliveries are known.

use std::{fs, net::SocketAddr};

use landline::api::proto::pubsub::{PublishRequest, SeekRequest, seek_request::Target};
use prost::Message;
use serde_json::json;

use super::harness::{Migration, ORDERS, inventory, start_emulator, subscription, until};
use crate::{
    fixture::{
        Backend, Fixture, eventually, message,
        message::{Build, texts},
        ports, rest,
        sink::Sink,
        timestamp,
        wait::SOON,
    },
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_backlog_reaches_one_subscription_even_after_seeks,
    a_late_copy_does_not_overtake_an_ordered_backlog,
);
for_one_backend!(
    future_publish_times_stop_the_cutover_but_not_the_mirror,
    push_moves_there_and_back_without_duplicates,
    a_function_trigger_moves_to_its_new_endpoint_and_back,
    an_export_moves_there_and_back_without_duplicates,
    a_failed_cutover_can_be_cancelled_or_resumed,
    dead_letters_move_with_their_attributes,
    swapped_sides_are_rejected,
    a_migration_can_be_abandoned
);

async fn a_backlog_reaches_one_subscription_even_after_seeks(backend: Backend) {
    // Two projects of one deployment put this broker on both sides.
    let server = Fixture::start(backend).await;
    let mut migration = Migration::between(server.nodes[0].address, server.nodes.last().unwrap().address).await;
    migration.new.project = "moved".into();
    let Migration { old, new, .. } = &migration;
    let subscriptions = ["billing", "other"].map(|id| subscription(id, json!({"enableMessageOrdering": true})));
    migration
        .apply(old, &json!({"topics": [{"name": ORDERS, "messageRetentionDuration": "1h"}], "subscriptions": subscriptions}))
        .await;
    let import = migration.run(&format!("import --from {} --project shop=moved", old.address())).exits(0, "").await;
    migration.apply(new, &serde_json::from_str(&import.stdout()).unwrap()).await;
    old.publish(ORDERS, ["acked", "leased"].map(|text| message(text).key("k"))).await;
    until(old, "billing", "acked").await;
    old.pull(&old.subscription("billing"), 1).await;
    let redriven = json!({"messages": [{"data": "cmVkcml2ZW4=", "orderingKey": "k"}]}).to_string();
    let headers = [("x-landline-mirror", "1"), ("x-landline-subscription", "projects/shop/subscriptions/billing")];
    rest::send(old.address(), "POST", &format!("/v1/{ORDERS}:publish"), &headers, redriven).await.success();
    let mirror = migration.across("mirror --project shop=moved --both-ways");
    mirror.prints("subscribed to").await;
    old.publish(ORDERS, [message("mirrored").key("k")]).await;

    migration.cut_over("billing --backlog --project shop=moved").await;
    old.publish(ORDERS, [message("end").key("k")]).await;
    assert_eq!(texts(&until(new, "billing", "end").await), ["leased", "redriven", "mirrored"]);
    assert_eq!(texts(&until(new, "other", "end").await), ["mirrored"]);
    new.create_subscription_with("later", &new.topic("orders"), |s| s.enable_message_ordering = true).await;
    for id in ["other", "later"] {
        new.ok(SeekRequest { subscription: new.subscription(id), target: Some(Target::Time(timestamp(-600))) }).await;
        assert_eq!(texts(&until(new, id, "end").await), ["mirrored"], "{id}");
    }
}

async fn a_late_copy_does_not_overtake_an_ordered_backlog(backend: Backend) {
    /// An empty `ordering_key` field, with which the mirror begins each copy.
    const COPY_TAG: [u8; 2] = [5 << 3 | 2, 0];

    let (migration, _servers) = Migration::start(Backend::Embedded, backend).await;
    let Migration { old, new, .. } = &migration;
    let billing = subscription("billing", json!({"enableMessageOrdering": true}));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [billing]})).await;
    old.publish(ORDERS, ["first", "second"].map(|text| message(text).key("k"))).await;
    let mirror = migration.mirror("--both-ways").await;
    mirror.terminate();
    mirror.exits(0, "refused=0").await;

    // The cutover chooses the time of its seek, and then waits until this message is mirrored.
    new.publish(ORDERS, [message("direct").key("k")]).await;
    let cutover = migration.across("cutover shop/billing --backlog");
    cutover.prints("wait for the mirror from the destination").await;

    // Without the mirror's header, the pause does not apply.
    let copy = message("second").key("k").attribute("landline-mirror", ORDERS).encode_to_vec();
    new.ok(PublishRequest { topic: ORDERS.into(), messages: vec![[&COPY_TAG[..], &copy].concat().into()] }).await;
    let _mirror = migration.mirror("--both-ways").await;
    cutover.exits(0, "destination is active").await;

    old.publish(ORDERS, [message("end").key("k")]).await;
    assert_eq!(texts(&until(new, "billing", "end").await), ["first", "second", "direct"]);
}

async fn future_publish_times_stop_the_cutover_but_not_the_mirror(backend: Backend) {
    let source = Fixture::start(backend).await;
    let address = SocketAddr::from(([127, 0, 0, 1], ports::reserve()));
    let start_destination = || start_emulator(address, "--data-dir destination", source.folder.path());
    let destination = start_destination().await;
    let migration = Migration::between(source.nodes[0].address, address).await;
    let subscriptions = ["billing", "other"].map(|id| subscription(id, json!({"enableMessageOrdering": true})));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": subscriptions})).await;
    let _mirror = migration.mirror("--both-ways").await;

    // The restart sets the clock back.
    rest::json(address, "POST", "/emulator/clock", json!({"advance": "1h"})).await.success();
    migration.old.publish(ORDERS, [message("future").key("k")]).await;
    migration.across("mirror --project shop --wait").exits(0, "").await;
    drop(destination);
    let _destination = start_destination().await;

    migration.across("cutover shop/billing --backlog").exits(1, "publish times in the future").await;

    migration.old.publish(ORDERS, [message("end").key("k")]).await;
    assert_eq!(texts(&until(&migration.new, "other", "end").await), ["future"]);
    assert_eq!(texts(&until(&migration.old, "billing", "end").await), ["future"]);
}

async fn push_moves_there_and_back_without_duplicates(backend: Backend) {
    let ((migration, _servers), sink) = (Migration::start(backend, backend).await, Sink::start().await);
    let Migration { old, new, .. } = &migration;
    let hook = subscription("hook", json!({"enableMessageOrdering": true, "pushConfig": {"pushEndpoint": sink.url("/")}}));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [hook]})).await;
    migration.across("cutover shop/hook").exits(1, "start `landline mirror --project` first").await;
    let _mirror = migration.mirror("").await;
    let before = (inventory(old).await, inventory(new).await);
    migration.across("cutover shop/hook").exits(1, "--both-ways").await;
    migration.across("cutover shop/hook --one-way --dry-run").exits(0, "- start push at the destination").await;
    migration.across("cutover shop/hook --one-way --dry-run --backlog").exits(0, "- copy the backlog").await;
    assert_eq!((inventory(old).await, inventory(new).await), before);

    let steps = [("--reverse", false), ("", true), ("", true), ("--reverse", false), ("", true)];
    for (number, (flag, from_destination)) in steps.into_iter().enumerate() {
        migration.cut_over(&format!("hook --one-way {flag}")).await;
        old.publish(ORDERS, [message(number.to_string()).key("k")]).await;
        let pushed = sink.next().await;
        let is_copy = pushed.json()["message"]["attributes"]["landline-mirror"].is_string();
        assert_eq!((pushed.text(), is_copy), (number.to_string(), from_destination));
    }
}

async fn a_function_trigger_moves_to_its_new_endpoint_and_back(backend: Backend) {
    let ((migration, _servers), before, after) =
        (Migration::from_emulator(backend).await, Sink::start().await, Sink::start().await);
    let old = &migration.old;
    let target = format!("/_ah/push-handlers/pubsub/{ORDERS}?pubsub_trigger=true");
    let function = subscription("function", json!({"pushConfig": {"pushEndpoint": before.url(&target)}}));
    let report = migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [function]})).await;
    assert!(
        report.contains("trigger: projects/shop/subscriptions/function: it triggers a first-generation function"),
        "{report}"
    );
    let mapping = format!("--push-endpoint {}={}", before.url(""), after.url(""));
    migration.run(&format!("import --from {} --project shop {mapping}", old.address())).exits(0, &after.url(&target)).await;
    let _mirror = migration.mirror("--both-ways").await;
    migration.across("cutover shop/function --dry-run").exits(0, "pass --push-endpoint").await;

    let fault = json!({"method": "ModifyPushConfig", "error": "PERMISSION_DENIED"});
    rest::json(old.address(), "POST", "/emulator/faults", fault).await.success();
    migration.across(&format!("cutover shop/function {mapping}")).exits(1, "unfinished").await;
    migration.across("cutover shop/function").exits(1, "was started with --push-endpoint").await;
    migration.cut_over(&format!("function {mapping}")).await;
    old.publish(ORDERS, [message("moved")]).await;
    let pushed = after.next().await;
    assert_eq!((pushed.text().as_str(), pushed.header("ce-specversion")), ("moved", Some("1.0")));

    migration.cut_over(&format!("function --reverse {mapping}")).await;
    old.publish(ORDERS, [message("back")]).await;
    let pushed = before.next().await;
    assert_eq!((pushed.text(), pushed.target), ("back".into(), target));
}

async fn an_export_moves_there_and_back_without_duplicates(backend: Backend) {
    let (buckets, files) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), tempfile::tempdir().unwrap());
    let mut servers = Vec::new();
    for (side, bucket) in buckets.iter().enumerate() {
        let (file, url) = (files.path().join(side.to_string()), format!("file://{}", bucket.path().display()));
        fs::write(&file, json!({"buckets": {"archive": {"url": url, "projects": ["shop"]}}}).to_string()).unwrap();
        servers.push(Fixture::start_with(backend, &[("EXPORTS_FILE", file.to_str().unwrap())]).await);
    }
    let migration = Migration::between(servers[0].nodes[0].address, servers[1].nodes[0].address).await;
    let definition = r#"{"type": "record", "name": "R", "fields": [{"name": "text", "type": "string"}]}"#;
    let config = json!({"bucket": "archive", "maxBytes": 1000, "avroConfig": {"useTopicSchema": true}});
    let resources = json!({
        "schemas": [{"name": "projects/shop/schemas/order", "type": "AVRO", "definition": definition}],
        "topics": [{"name": ORDERS, "schemaSettings": {"schema": "projects/shop/schemas/order", "encoding": "JSON"}}],
        "subscriptions": [subscription("files", json!({"cloudStorageConfig": config}))],
    });
    let report = migration.import(&resources).await;
    assert!(report.contains("export to archive starts with `landline cutover`") && !report.contains("rejected:"), "{report}");
    let _mirror = migration.mirror("").await;
    let counts = || buckets.each_ref().map(|bucket| fs::read_dir(bucket.path()).unwrap().count());
    for (flag, expected) in [("--reverse", [1, 0]), ("", [1, 1]), ("--reverse", [2, 1]), ("--backlog", [2, 2])] {
        migration.cut_over(&format!("files --one-way {flag}")).await;
        migration.old.publish(ORDERS, [message(json!({"text": "x".repeat(1000)}).to_string())]).await;
        eventually(&format!("the buckets have {expected:?} files"), SOON, async || counts() == expected).await;
    }
    let name = migration.old.subscription("files");
    assert!(migration.old.get_subscription(&name).await.unwrap().cloud_storage_config.is_none());
}

async fn a_failed_cutover_can_be_cancelled_or_resumed(backend: Backend) {
    let (source, destination) =
        (Fixture::start(backend).await, Fixture::start_with(backend, &[("MAX_MESSAGE_BYTES", "2000")]).await);
    let (migration, sink) =
        (Migration::between(source.nodes[0].address, destination.nodes[0].address).await, Sink::start().await);
    let Migration { old, new, .. } = &migration;
    sink.answer_all(500);
    let hook = subscription("hook", json!({"enableMessageOrdering": true, "pushConfig": {"pushEndpoint": sink.url("/")}}));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [hook]})).await;
    old.publish(ORDERS, [message("x".repeat(3000)).key("k"), message("small").key("k")]).await;
    let _mirror = migration.mirror("--both-ways").await;
    let before = inventory(old).await;
    migration.across("cutover shop/hook --timeout-seconds 1").exits(1, "or use --backlog").await;
    assert_eq!(inventory(old).await, before);

    let blocked = "cutover shop/hook --backlog --timeout-seconds 1";
    migration.across(blocked).exits(1, "unfinished").await;
    assert_eq!(migration.delivering("hook").await, [true, false]);
    assert!(new.get_topic(ORDERS).await.unwrap().labels.is_empty(), "mirroring resumes with push at the source");
    migration.cut_over("hook --reverse").await;
    assert_eq!(inventory(old).await, before);
    assert!(new.get_topic(ORDERS).await.unwrap().labels.is_empty());

    migration.across(&format!("{blocked} --consume")).exits(1, "unfinished").await;
    assert!(!new.get_topic(ORDERS).await.unwrap().labels.is_empty(), "mirroring is paused");
    migration.across("cutover shop/hook --reverse").exits(1, "complete the cutover").await;
    old.publish(ORDERS, [message("later").key("k")]).await;
    sink.answer_all(200);
    migration.cut_over("hook --backlog --park-file parked").await;
    let mut pushed = Vec::new();
    while pushed.len() < 2 {
        pushed.extend(Some(sink.next().await.text()).filter(|text| text.len() < 3000));
    }
    assert_eq!(pushed, ["small", "later"]);
}

async fn dead_letters_move_with_their_attributes(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    let (dead, parked, billing) = (old.topic("dead"), old.subscription("parked"), old.subscription("billing"));
    let failing = subscription("billing", json!({"deadLetterPolicy": {"deadLetterTopic": dead}}));
    let topics = json!([{"name": ORDERS}, {"name": dead}]);
    migration.import(&json!({"topics": topics, "subscriptions": [failing, {"name": parked, "topic": dead}]})).await;
    old.publish(ORDERS, [(0..100).fold(message("poison"), |message, n| message.attribute(&format!("a{n}"), "x"))]).await;
    for _ in 0..5 {
        old.nack(&billing, &old.pull(&billing, 1).await).await;
    }
    let letter = old.pull(&parked, 1).await.remove(0).message;
    let _mirror = migration.mirror("--both-ways").await;
    migration.cut_over("parked --backlog").await;
    let moved = new.take(&parked).await.message;
    assert_eq!((moved.attributes.len(), moved.attributes, moved.data), (104, letter.attributes, letter.data));
}

async fn swapped_sides_are_rejected(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    let swapped = Migration::between(new.address(), old.address()).await;
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [subscription("billing", json!({}))]})).await;
    old.publish(ORDERS, [message("backlog")]).await;
    for options in ["", "--both-ways"] {
        let _mirror = migration.mirror(options).await;
        let before = (inventory(old).await, inventory(new).await);
        let cutovers = ["", "--dry-run", "--backlog", "--reverse"].map(|flag| format!("cutover shop/billing {flag}"));
        let mirrors = ["", "--both-ways", "--finish"].map(|flag| format!("mirror --project shop {flag}"));
        for line in cutovers.iter().chain(&mirrors) {
            swapped.across(line).exits(1, "the mirror runs the other way").await;
        }
        assert_eq!((inventory(old).await, inventory(new).await), before);
    }
    assert_eq!(old.take(&old.subscription("billing")).await.text(), "backlog");
}

async fn a_migration_can_be_abandoned(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [subscription("billing", json!({}))]})).await;
    let (before, billing) = (inventory(old).await, old.subscription("billing"));
    old.publish(ORDERS, [message("backlog")]).await;
    let mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing --backlog").await;
    migration.cut_over("billing --reverse --backlog").await;
    assert_eq!(old.take(&billing).await.text(), "backlog");
    new.publish(ORDERS, [message("direct")]).await;
    migration.across("mirror --project shop --both-ways --wait").exits(0, "").await;
    mirror.terminate();
    mirror.exits(0, "").await;
    rest::send(new.address(), "DELETE", &format!("/v1/{billing}"), &[], "").await.success();
    migration.finish().exits(0, &format!("{billing} exists only at the source")).await;
    assert_eq!(inventory(old).await, before);
    assert_eq!(old.take(&billing).await.text(), "direct");
}
