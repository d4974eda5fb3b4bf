//! Events during a migration after which a seek or a deletion could drop messages, and failures that must not go unnoticed.

use base64::{Engine, prelude::BASE64_STANDARD};
use landline::api::proto::pubsub::PubsubMessage;
use serde_json::{Value, json};

use super::harness::{Migration, ORDERS, inventory, other_service, subscription, until};
use crate::{
    fixture::{Api, Backend, Fixture, eventually, message, message::texts, rest, sink::Sink, wait::SOON},
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    a_cutover_keeps_what_only_the_destination_has
);
for_one_backend!(
    republished_messages_are_mirrored_and_copies_are_not,
    an_explicit_route_from_another_service_mirrors_a_republished_message,
    a_redrive_on_the_inactive_side_is_reported_and_recovered,
    finish_stops_for_a_publisher_and_names_other_projects,
    finish_returns_messages_to_subscribers_that_stay,
    the_mirror_subscription_outlasts_an_outage,
    a_deleted_mirror_subscription_is_a_gap,
    a_gap_in_a_parked_backlog_is_copied_without_a_reversal,
    a_reversal_keeps_a_backlog_that_the_source_has_purged,
    cancelling_a_second_copy_keeps_a_backlog_that_the_source_has_purged,
    a_second_move_waits_for_the_first,
    transient_errors_do_not_end_a_cutover,
    slowly_rejected_streams_are_a_stall,
);

const MIRROR: &str = "projects/shop/subscriptions/landline-mirror-orders";

fn project() -> Value {
    json!({"topics": [{"name": ORDERS}], "subscriptions": [subscription("billing", json!({"enableMessageOrdering": true}))]})
}

/// Publishes to `billing` alone, as a redrive does.
async fn redrive(side: &Api, texts: &[&str]) {
    let messages: Vec<_> = texts.iter().map(|text| json!({"data": BASE64_STANDARD.encode(text)})).collect();
    let billing = side.subscription("billing");
    let headers = [("x-landline-mirror", "1"), ("x-landline-subscription", billing.as_str())];
    let path = format!("/v1/{}:publish", side.topic("orders"));
    rest::send(side.address(), "POST", &path, &headers, json!({"messages": messages}).to_string()).await.success();
}

async fn emulate(migration: &Migration, control: &str, body: Value) {
    rest::json(migration.old.address(), "POST", &format!("/emulator/{control}"), body).await.success();
}

/// Receives what `billing` has now.
async fn backlog(side: &Api) -> Vec<String> {
    side.publish_texts(&side.topic("orders"), &["end"]).await;
    texts(&until(side, "billing", "end").await).into_iter().map(str::to_owned).collect()
}

async fn a_cutover_keeps_what_only_the_destination_has(backend: Backend) {
    let (migration, _servers) = Migration::start(Backend::Embedded, backend).await;
    let Migration { old, new, .. } = &migration;
    let billing = old.subscription("billing");
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [subscription("billing", json!({}))]})).await;
    new.publish_texts(ORDERS, &["before the mirror"]).await;
    let _mirror = migration.mirror("--both-ways").await;
    // The redriven message is on the second page of the audit.
    old.publish_texts(ORDERS, &["processed"; 1000]).await;
    new.publish_texts(ORDERS, &["processed"]).await;
    old.ack(&billing, &old.pull(&billing, 1001).await).await;
    migration.across("mirror --project shop --wait").exits(0, "").await;
    redrive(new, &["redriven"]).await;
    new.pull(&billing, 1).await;
    migration.across("cutover shop/billing").exits(0, "kept 2 messages").await;
    let mut kept = backlog(new).await;
    kept.sort();
    assert_eq!(kept, ["before the mirror", "redriven"]);
}

async fn republished_messages_are_mirrored_and_copies_are_not(backend: Backend) {
    for is_landline in [true, false] {
        let (source, destination) = (Fixture::start(backend).await, Fixture::start(backend).await);
        let from = if is_landline { source.nodes[0].address } else { other_service(source.nodes[0].address).await };
        let migration = Migration::between(from, destination.nodes[0].address).await;
        let Migration { old, new, .. } = &migration;
        migration.import(&project()).await;
        let (_mirror, billing) = (migration.mirror("--both-ways").await, old.subscription("billing"));
        for (first, second) in [(old, new), (new, old)] {
            first.publish_texts(ORDERS, &["retry"]).await;
            let PubsubMessage { data, attributes, .. } = second.take(&billing).await.message;
            second.publish(ORDERS, [PubsubMessage { data, attributes, ..Default::default() }]).await;
            first.ack(&billing, &first.pull(&billing, 2).await).await;
            second.take(&billing).await;
        }
        migration.across("mirror --project shop --both-ways --wait").exits(0, "").await;
        for side in [old, new] {
            assert_eq!(texts(&side.pull_now(&billing, 10).await), [""; 0], "Landline as the source: {is_landline}");
        }
    }
}

async fn an_explicit_route_from_another_service_mirrors_a_republished_message(backend: Backend) {
    let (source, destination) = (Fixture::start(backend).await, Fixture::start(backend).await);
    let migration = Migration::between(other_service(source.nodes[0].address).await, destination.nodes[0].address).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&project()).await;
    let route = old.create_subscription("route", ORDERS).await;
    let mirror = migration.across(&format!("mirror --subscription {route} --topic {ORDERS}"));
    let attributes = [("landline-mirror".to_owned(), ORDERS.to_owned())].into();
    old.publish(ORDERS, [PubsubMessage { data: "retry".into(), attributes, ..Default::default() }]).await;
    mirror.prints("come back once as duplicates").await;
    assert_eq!(new.take(&new.subscription("billing")).await.text(), "retry");
}

async fn a_redrive_on_the_inactive_side_is_reported_and_recovered(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    let billing = old.subscription("billing");
    migration.import(&project()).await;
    let _mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing").await;
    redrive(old, &["at the source"]).await;
    migration.finish().exits(1, "redriven at the source after the cutover of projects/shop/subscriptions/billing (1)").await;
    migration.cut_over("billing --reverse").await;
    migration.cut_over("billing --backlog").await;
    assert_eq!(new.take(&billing).await.text(), "at the source");

    redrive(new, &["at the destination"]).await;
    migration.across("cutover shop/billing --reverse --backlog").exits(0, "has 1 messages that the source may not have").await;
    migration.cut_over("billing --backlog").await;
    migration.finish().exits(0, "finished").await;
    assert_eq!(backlog(new).await, ["at the destination", "at the source"]);
}

async fn finish_stops_for_a_publisher_and_names_other_projects(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    let warehouse = "projects/analytics/subscriptions/warehouse";
    migration.apply(old, &json!({"topics": [{"name": ORDERS}], "subscriptions": [{"name": warehouse, "topic": ORDERS}]})).await;
    let report = migration.import(&project()).await;
    assert!(report.contains(&format!("left out: {warehouse}: it subscribes to {ORDERS}")), "{report}");
    let mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing").await;

    // The running mirror must not hide the publisher.
    let finish = migration.across("mirror --project shop --finish --quiet-seconds 600 --ack-deadline-seconds 10");
    eventually("the watch starts", SOON, async || inventory(old).await.contains("landline-watch-")).await;
    old.publish_texts(ORDERS, &["late"]).await;
    finish.exits(1, &format!("something still publishes to {ORDERS} at the source")).await;
    assert!(inventory(old).await.contains(MIRROR) && !inventory(old).await.contains("landline-watch-"));
    mirror.terminate();
    mirror.exits(0, "").await;
    migration.finish().exits(0, &format!("{warehouse} exists only at the source")).await;
    assert_eq!(new.take(&new.subscription("billing")).await.text(), "late");
}

async fn finish_returns_messages_to_subscribers_that_stay(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&project()).await;
    let mirror = migration.mirror("--both-ways").await;
    mirror.terminate();
    mirror.exits(0, "").await;
    new.publish_texts(ORDERS, &["not yet mirrored"]).await;
    new.delete_subscription(&new.subscription("billing")).await;
    let finish = migration.across("mirror --project shop --finish --quiet-seconds 600 --ack-deadline-seconds 10");
    eventually("the watch starts", SOON, async || inventory(new).await.contains("landline-watch-")).await;
    new.publish_texts(ORDERS, &["late"]).await;
    finish.exits(1, &format!("something still publishes to {ORDERS} at the destination")).await;
    migration.finish().exits(0, "finished").await;
    assert_eq!(backlog(old).await, ["not yet mirrored", "late"]);
}

async fn the_mirror_subscription_outlasts_an_outage(backend: Backend) {
    let (migration, _servers) = Migration::from_emulator(backend).await;
    let Migration { old, new, .. } = &migration;
    let billing = subscription("billing", json!({"messageRetentionDuration": "2678400s", "expirationPolicy": {}}));
    migration.import(&json!({"topics": [{"name": ORDERS}, {"name": old.topic("new")}], "subscriptions": [billing]})).await;
    // As release 0.2.0 created it.
    let legacy = json!({"name": MIRROR, "topic": ORDERS, "labels": {"landline-migration": "mirror"}});
    rest::json(old.address(), "PUT", &format!("/v1/{MIRROR}"), legacy).await.success();
    let mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing").await;
    mirror.terminate();
    mirror.exits(0, "31 days instead of 7days").await;
    emulate(&migration, "clock", json!({"advance": "240h"})).await;
    let fed = new.create_subscription("fed", &new.topic("new")).await;
    for topic in ["orders", "new"] {
        old.publish_texts(&old.topic(topic), &["old"]).await;
    }
    emulate(&migration, "clock", json!({"advance": "720h"})).await;
    migration.finish().exits(0, "landline-mirror-orders at the source still had 1 messages").await;
    for name in [new.subscription("billing"), fed] {
        assert_eq!(new.take(&name).await.text(), "old");
    }
}

async fn a_deleted_mirror_subscription_is_a_gap(backend: Backend) {
    for is_landline in [true, false] {
        let (source, destination) = (Fixture::start(backend).await, Fixture::start(backend).await);
        let from = if is_landline { source.nodes[0].address } else { other_service(source.nodes[0].address).await };
        let migration = Migration::between(from, destination.nodes[0].address).await;
        let Migration { old, new, .. } = &migration;
        migration.import(&project()).await;
        let mirror = migration.mirror("--both-ways").await;
        migration.cut_over("billing").await;
        drop(mirror);
        old.delete_subscription(MIRROR).await;
        old.publish(ORDERS, [message("missed")]).await;
        let gap = "deleted after the cutover of projects/shop/subscriptions/billing";
        migration.finish().exits(1, gap).await;
        let mirror = migration.mirror("--both-ways").await;
        mirror.prints(gap).await;
        migration.finish().exits(1, gap).await;
        migration.cut_over("billing --reverse").await;
        migration.cut_over("billing --backlog").await;
        migration.finish().exits(0, "finished").await;
        assert_eq!(backlog(new).await, ["missed"]);
    }
}

async fn a_gap_in_a_parked_backlog_is_copied_without_a_reversal(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&project()).await;
    old.publish_texts(ORDERS, &["parked"]).await;
    let mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing --backlog --consume").await;
    drop(mirror);
    old.delete_subscription(MIRROR).await;
    old.publish_texts(ORDERS, &["missed"]).await;
    let _mirror = migration.mirror("--both-ways").await;
    migration.finish().exits(1, "run only the second command").await;
    migration.cut_over("billing --backlog").await;
    migration.finish().exits(0, "finished").await;
    assert_eq!(backlog(new).await, ["parked", "missed"]);
}

async fn a_reversal_keeps_a_backlog_that_the_source_has_purged(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&project()).await;
    old.publish_texts(ORDERS, &["copied"]).await;
    let _mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing --backlog").await;
    new.publish_texts(ORDERS, &["published"]).await;
    let billing = old.subscription("billing");
    old.ack(&billing, &old.pull(&billing, 2).await).await;
    migration.across("cutover shop/billing --reverse --backlog").exits(0, "has 2 messages that the source may not have").await;
    migration.cut_over("billing --backlog").await;
    assert_eq!(backlog(new).await, ["copied", "published"]);
}

async fn cancelling_a_second_copy_keeps_a_backlog_that_the_source_has_purged(backend: Backend) {
    let (migration, _servers) = Migration::from_emulator(backend).await;
    let Migration { old, new, .. } = &migration;
    migration.import(&project()).await;
    old.publish_texts(ORDERS, &["copied"]).await;
    let mirror = migration.mirror("--both-ways").await;
    migration.cut_over("billing --backlog").await;
    old.take(&old.subscription("billing")).await;
    drop(mirror);
    old.delete_subscription(MIRROR).await;
    old.publish_texts(ORDERS, &["missed"]).await;
    let _mirror = migration.mirror("--both-ways").await;
    emulate(&migration, "faults", json!({"method": "StreamingPull", "error": "PERMISSION_DENIED", "count": 1000})).await;
    migration.across("cutover shop/billing --backlog --timeout-seconds 2").exits(1, "the cutover is unfinished").await;
    rest::send(old.address(), "DELETE", "/emulator/faults", &[], "").await.success();
    migration.cut_over("billing --reverse").await;
    migration.cut_over("billing --backlog").await;
    assert_eq!(backlog(new).await, ["copied", "missed"]);
}

async fn a_second_move_waits_for_the_first(backend: Backend) {
    let ((first, _servers), third) = (Migration::start(backend, backend).await, Fixture::start(backend).await);
    first.import(&project()).await;
    let _mirror = first.mirror("--both-ways").await;
    let second = Migration::between(first.new.address(), third.nodes[0].address).await;
    second.apply(&second.new, &project()).await;
    second.across("mirror --project shop --prefix onward-").exits(1, "the destination of another migration").await;
}

async fn transient_errors_do_not_end_a_cutover(backend: Backend) {
    let ((migration, _servers), sink) = (Migration::from_emulator(backend).await, Sink::start().await);
    let hook = subscription("hook", json!({"pushConfig": {"pushEndpoint": sink.url("/")}}));
    emulate(&migration, "faults", json!({"method": "ListTopics", "error": "UNKNOWN"})).await;
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [hook]})).await;
    let _mirror = migration.mirror("--both-ways").await;
    let faults = [
        ("Seek", "ABORTED"),
        ("CreateSnapshot", "INTERNAL"),
        ("ModifyPushConfig", "DEADLINE_EXCEEDED"),
        ("DeleteSnapshot", "CANCELLED"),
    ];
    for (method, error) in faults {
        emulate(&migration, "faults", json!({"method": method, "error": error})).await;
    }
    migration.cut_over("hook --backlog").await;
    migration.old.publish_texts(ORDERS, &["pushed"]).await;
    assert!(sink.next().await.json()["message"]["attributes"]["landline-mirror"].is_string());
}

async fn slowly_rejected_streams_are_a_stall(backend: Backend) {
    let (migration, _servers) = Migration::from_emulator(backend).await;
    migration.import(&project()).await;
    let fault = json!({"method": "StreamingPull", "error": "PERMISSION_DENIED", "delay": "1500ms", "count": 1000});
    emulate(&migration, "faults", fault).await;
    // Through the proxy, the mirror cannot rely on the prompt response headers of a Landline node.
    let proxied = Migration::between(other_service(migration.old.address()).await, migration.new.address()).await;
    let mirrors = [migration.mirror("--stall-seconds 8").await, proxied.mirror("--stall-seconds 8").await];
    for mirror in mirrors {
        mirror.prints("no StreamingPull stream is open").await;
    }
}
