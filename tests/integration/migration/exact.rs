//! A copy keeps its meaning, and a cutover checks before it changes anything.

use std::{collections::BTreeSet, fs};

use landline::api::proto::pubsub::PubsubMessage;
use serde_json::{Value, json};

use super::{
    harness::{Migration, ORDERS, Process, inventory, other_service, subscription, transform, until},
    store::Store,
};
use crate::{
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS, Received, eventually, message,
        message::{Build, texts},
        postgres::Postgres,
        rest,
        sink::Sink,
        wait::SOON,
    },
    for_durable_backends, for_one_backend, tests_on,
};

for_durable_backends!(
    #[before_commit(Embedded)]
    copies_are_duplicates_only_of_the_same_original
);
for_one_backend!(
    a_copy_keeps_the_definition_of_its_revision,
    a_revision_without_a_match_stops_the_copy,
    the_mirror_warns_when_another_service_relabels_a_redriven_dead_letter,
    a_copy_with_a_foreign_revision_is_labelled_only_if_that_is_unambiguous,
    a_file_that_closes_during_the_wait_is_not_exported_again,
    a_failed_or_interrupted_cutover_leaves_the_source_pushing,
    a_failed_cutover_does_not_push_to_a_replaced_endpoint,
    a_dry_run_fails_for_the_same_reasons_as_a_cutover,
    a_repeated_import_keeps_the_labels_of_the_destination,
);
tests_on! {
    #[before_commit()]
    [postgres Postgres]
    a_table_that_does_not_fit_stops_a_cutover_before_it_starts
}

const SCHEMA: &str = "projects/shop/schemas/order";
/// The record `{id: 1, FIELD: "hello"}`, whatever FIELD is called.
const HELLO: &[u8] = b"\x02\x02\x0ahello";

fn avro(field: &str) -> Value {
    let fields = json!([{"name": "id", "type": "long"}, {"name": field, "type": ["null", "string"], "default": null}]);
    json!({"name": SCHEMA, "type": "AVRO", "definition": json!({"type": "record", "name": "Order", "fields": fields}).to_string()})
}

/// The topic `orders` with a schema whose second field is `note`.
fn typed_project(subscriptions: Value) -> Value {
    let topic = json!({"name": ORDERS, "schemaSettings": {"schema": SCHEMA, "encoding": "BINARY"}});
    json!({"schemas": [avro("note")], "topics": [topic], "subscriptions": subscriptions})
}

async fn commit(side: &Api, field: &str) {
    rest::json(side.address(), "POST", &format!("/v1/{SCHEMA}:commit"), json!({"schema": avro(field)})).await.success();
}

/// The field from which a subscriber on this side reads "hello".
async fn field_of(side: &Api, received: &Received) -> String {
    let attributes = &received.message.attributes;
    let path = format!("/v1/{}@{}", attributes["googclient_schemaname"], attributes["googclient_schemarevisionid"]);
    let schema = rest::get(side.address(), &path).await.success();
    let record: Value = serde_json::from_str(schema["definition"].as_str().unwrap()).unwrap();
    record["fields"][1]["name"].as_str().unwrap().to_owned()
}

pub async fn with_stores(backend: Backend, stores: &[Store<'_>; 2]) -> (Migration, [Fixture; 2]) {
    let start = async |store: &Store<'_>| {
        Fixture::start_with(backend, &[("EXPORTS_FILE", &store.exports_file()), ("ADMIN_ADDRESS", OWN_ADDRESS)]).await
    };
    let servers = [start(&stores[0]).await, start(&stores[1]).await];
    (Migration::between(servers[0].nodes[0].address, servers[1].nodes[0].address).await, servers)
}

async fn a_copy_keeps_the_definition_of_its_revision(backend: Backend) {
    let (mut migration, _servers) = Migration::start(backend, backend).await;
    migration.new.project = "moved".into();
    let Migration { old, new, .. } = &migration;
    let (dead, policy) = (old.topic("dead"), json!({"deadLetterPolicy": {"deadLetterTopic": old.topic("dead")}}));
    let subscriptions = [
        subscription("billing", json!({})),
        subscription("failing", policy),
        json!({"name": old.subscription("parked"), "topic": dead}),
    ];
    let mut project = typed_project(json!(subscriptions));
    // Dead letters skip this schema, which they do not fit.
    let empty =
        json!({"name": old.schema("empty"), "type": "AVRO", "definition": r#"{"type": "record", "name": "E", "fields": []}"#});
    project["schemas"].as_array_mut().unwrap().push(empty);
    let settings = json!({"schema": old.schema("empty"), "encoding": "JSON"});
    project["topics"].as_array_mut().unwrap().push(json!({"name": dead, "schemaSettings": settings}));
    migration.apply(old, &project).await;
    let import = async || {
        let import = migration.run(&format!("import --from {} --project shop=moved", old.address())).exits(0, "").await;
        migration.apply(new, &serde_json::from_str(&import.stdout()).unwrap()).await;
    };
    import().await;
    let start_mirror = async || {
        let mirror = migration.across("mirror --project shop=moved --both-ways");
        mirror.prints("subscribed to").await;
        mirror
    };
    let mirror = start_mirror().await;
    mirror.terminate();
    mirror.exits(0, "").await;
    old.publish(ORDERS, [message(HELLO)]).await;
    new.publish(&new.topic("orders"), [message(HELLO)]).await;
    for _ in 0..5 {
        old.nack(&old.subscription("failing"), &old.pull(&old.subscription("failing"), 1).await).await;
    }
    commit(old, "coupon").await;
    import().await;

    let _mirror = start_mirror().await;
    for side in [old, new] {
        for received in side.pull(&side.subscription("billing"), 2).await {
            assert_eq!(field_of(side, &received).await, "note", "mirrored into {}", side.project);
        }
    }
    let mirrored_letter = new.take(&new.subscription("parked")).await;
    migration.cut_over("billing --backlog --project shop=moved").await;
    migration.cut_over("parked --backlog --project shop=moved").await;
    assert_eq!(field_of(new, &new.take(&new.subscription("billing")).await).await, "note");
    for letter in [mirrored_letter, new.take(&new.subscription("parked")).await] {
        assert_eq!(field_of(new, &letter).await, "note");
        assert_eq!(letter.message.attributes["CloudPubSubDeadLetterSourceSubscriptionProject"], "moved");
    }
}

async fn the_mirror_warns_when_another_service_relabels_a_redriven_dead_letter(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let password = directory.path().join("password");
    fs::write(&password, "correct horse battery").unwrap();
    let settings = [("ADMIN_ADDRESS", OWN_ADDRESS), ("ADMIN_PASSWORD_FILE", password.to_str().unwrap())];
    let servers = [Fixture::start(backend).await, Fixture::start_with(backend, &settings).await];
    let [from, to] = servers.each_ref().map(|server| server.nodes[0].address);
    let migration = Migration { directory, ..Migration::between(other_service(from).await, to).await };
    // The proxy has no REST API.
    let Migration { old, new, .. } = &Migration::between(from, to).await;

    let dead = old.topic("dead");
    let mut project = typed_project(json!([
        subscription("billing", json!({})),
        subscription("failing", json!({"deadLetterPolicy": {"deadLetterTopic": dead}})),
        {"name": old.subscription("parked"), "topic": dead},
    ]));
    project["topics"].as_array_mut().unwrap().push(json!({"name": dead}));
    migration.import(&project).await;

    // Neither the copy of a current message nor that of its dead letter changes.
    let mirror = migration.mirror("--both-ways").await;
    new.publish(ORDERS, [message(HELLO)]).await;
    for _ in 0..5 {
        new.nack(&new.subscription("failing"), &new.pull(&new.subscription("failing"), 1).await).await;
    }
    for id in ["billing", "parked"] {
        assert_eq!(field_of(old, &old.take(&old.subscription(id)).await).await, "note");
    }
    let original = new.take(&new.subscription("billing")).await;
    migration.across("mirror --project shop --both-ways --wait").exits(0, "").await;
    mirror.terminate();
    assert!(!mirror.exits(0, "").await.output().contains("warning"));

    let mirror = migration.mirror("--both-ways").await;
    commit(old, "coupon").await;
    migration.import_again().await;
    let redrive =
        format!("redrive shop/parked --all --to source-topic --admin {} --password-file password", servers[1].admins[0]);
    migration.run(&redrive).exits(0, "").await;

    let copy = old.take(&old.subscription("billing")).await;
    assert_eq!(field_of(old, &copy).await, "coupon");
    let [before, after] = [original, copy].map(|received| received.message.attributes["googclient_schemarevisionid"].clone());
    let warning = format!("revision {SCHEMA}@{before} were copied. The source labels each copy that fits {SCHEMA}@{after}");
    mirror.prints(&warning).await;
}

async fn a_revision_without_a_match_stops_the_copy(backend: Backend) {
    let (migration, servers) = Migration::start(backend, backend).await;
    let Migration { old, new, .. } = &migration;
    let billing = old.subscription("billing");
    migration.import(&typed_project(json!([subscription("billing", json!({})), subscription("other", json!({}))]))).await;
    commit(old, "coupon").await;
    old.publish(ORDERS, [message(HELLO)]).await;
    let mirror = migration.mirror("--both-ways").await;
    let before = (inventory(old).await, inventory(new).await);
    // The backlog of another service cannot be examined, so there every revision must have a match.
    let from_another_service = Migration::between(other_service(servers[0].nodes[0].address).await, new.address()).await;
    for (migration, options) in [(&migration, "--dry-run"), (&migration, ""), (&from_another_service, "--dry-run")] {
        migration
            .across(&format!("cutover shop/billing --backlog {options}"))
            .exits(1, "has no revision with the definition of")
            .await;
    }
    assert_eq!((inventory(old).await, inventory(new).await), before);
    old.publish(ORDERS, [message(HELLO)]).await;
    mirror.prints("has no revision with the definition of").await;
    migration.import_again().await;
    let mirrored = new.take(&billing).await;
    assert_eq!(field_of(new, &mirrored).await, "coupon");

    let id = &old.take(&old.subscription("other")).await.message.attributes["googclient_schemarevisionid"];
    rest::send(old.address(), "DELETE", &format!("/v1/{SCHEMA}@{id}:deleteRevision"), &[], "").await.success();
    for options in ["--dry-run", ""] {
        migration.across(&format!("cutover shop/billing --backlog {options}")).exits(1, "was deleted at the source").await;
    }
    migration.cut_over("billing --backlog --park-file parked").await;
    assert_eq!(fs::read_to_string(migration.directory.path().join("parked")).unwrap().lines().count(), 2);
}

/// Such copies come from an earlier release, from a park file, or from a mirror that may not read schemas.
async fn a_copy_with_a_foreign_revision_is_labelled_only_if_that_is_unambiguous(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let (new, billing) = (&migration.new, migration.new.subscription("billing"));
    migration.apply(new, &typed_project(json!([subscription("billing", json!({}))]))).await;
    let attributes = json!({"googclient_schemaname": SCHEMA, "googclient_schemarevisionid": "0123abcd"});
    let body = json!({"messages": [{"data": "AgIKaGVsbG8=", "attributes": attributes}]}).to_string();
    let headers = [("x-landline-mirror", "1"), ("x-landline-subscription", billing.as_str())];
    let send = async |headers| rest::send(new.address(), "POST", &format!("/v1/{ORDERS}:publish"), headers, body.clone()).await;
    for headers in [&headers[..1], &headers] {
        send(headers).await.success();
        assert_eq!(field_of(new, &new.take(&billing).await).await, "note");
    }
    commit(new, "coupon").await;
    for headers in [&headers[..1], &headers] {
        assert!(send(headers).await.json()["error"]["message"].as_str().unwrap().contains("fits several revisions"));
    }
}

async fn copies_are_duplicates_only_of_the_same_original(backend: Backend) {
    let (migration, _servers) = Migration::start(Backend::Embedded, backend).await;
    let Migration { old, new, .. } = &migration;
    let billing = subscription("billing", json!({"enableMessageOrdering": true}));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [billing]})).await;
    let topic = json!({"name": ORDERS, "labels": {"landline-deduplicate-by": "id"}, "messageTransforms": transform("")});
    migration.apply(new, &json!({"topics": [topic]})).await;
    let keyed = |text: &str, id: &str| message(text).attribute("id", id).key("k");
    for (options, id) in [("", "1"), ("--run-transforms", "2")] {
        let mirror = migration.mirror(options).await;
        old.publish(ORDERS, [keyed("a", id), keyed("b", id)]).await;
        migration.across("mirror --project shop --wait").exits(0, "").await;
        new.publish(ORDERS, [keyed("direct", id), keyed("retry", id)]).await;
        old.publish(ORDERS, [keyed("c", id), message("end").key("k")]).await;
        assert_eq!(texts(&until(new, "billing", "end").await), ["a", "b", "direct", "c"], "{options}");
        mirror.terminate();
        mirror.exits(0, "").await;
    }

    let copy = async |id: &str| {
        let copy = json!({"data": "eA==", "attributes": {"id": "1"}, "messageId": id, "publishTime": "2030-01-01T00:00:00Z"});
        let (path, body) = (format!("/v1/{ORDERS}:publish"), json!({"messages": [copy]}).to_string());
        rest::send(new.address(), "POST", &path, &[("x-landline-mirror", "1")], body).await.success()
    };
    let first = copy("7").await;
    assert_eq!(copy("7").await, first);
    assert_ne!(copy("8").await, first);
}

/// Waits until a cutover has read the server's clock twice. It creates a subscription for each reading.
async fn clock_is_read_twice(server: &Fixture) {
    let readings = async || -> u64 {
        let metrics = rest::get(server.admins[0].parse().unwrap(), "/metrics").await.body;
        let mut lines = std::str::from_utf8(&metrics).unwrap().lines();
        let line = lines
            .find(|line| line.starts_with("landline_request_duration_seconds_count{") && line.contains("CreateSubscription"));
        line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    };
    let before = readings().await;
    eventually("the cutover reads the clock", SOON, async || readings().await >= before + 2).await;
}

async fn a_file_that_closes_during_the_wait_is_not_exported_again(backend: Backend) {
    let stores = ["source", "destination"].map(|schema| Store::new(None, schema));
    let (migration, servers) = with_stores(backend, &stores).await;
    let files = subscription("files", json!({"cloudStorageConfig": {"bucket": "lake", "maxBytes": 1000}}));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [files]})).await;
    let _mirror = migration.mirror("--both-ways").await;
    let lines = |side: usize| -> BTreeSet<String> {
        String::from_utf8(stores[side].files("").concat()).unwrap().lines().map(|line| line.trim().to_owned()).collect()
    };
    let publish = async |message: PubsubMessage| {
        migration.old.publish(ORDERS, [message]).await;
        migration.across("mirror --project shop --both-ways --wait").exits(0, "").await;
    };
    let filling = |text: &str| message(format!("{text:1000}"));
    for (options, active, next) in [("", 0, 1), ("--reverse", 1, 0)] {
        let [before, during, last, after] = ["before", "during", "last", "after"].map(|text| format!("{text}{options}"));
        publish(message(&before)).await;
        let cutover = migration.across(&format!("cutover shop/files {options}"));
        cutover.prints("to process the backlog").await;
        clock_is_read_twice(&servers[active]).await;
        publish(message(&during)).await;
        // After these, the cutover has noted a position of the mirror that is past this message.
        clock_is_read_twice(&servers[active]).await;
        clock_is_read_twice(&servers[active]).await;
        publish(filling(&last)).await;
        cutover.exits(0, "is active").await;
        publish(filling(&after)).await;
        eventually("the next side exports", SOON, async || lines(next).contains(&after)).await;
        assert!([&before, &during].iter().all(|text| lines(active).contains(*text) && !lines(next).contains(*text)));
        assert!(lines(active).contains(&last) || lines(next).contains(&last));
    }
}

async fn a_table_that_does_not_fit_stops_a_cutover_before_it_starts(_: Backend) {
    let database = Postgres::start("");
    let stores = ["source", "destination"].map(|schema| Store::new(Some(&database), schema));
    stores[0].sql("CREATE TABLE orders (id bigint, note text)");
    stores[1].sql("CREATE TABLE orders (id bigint)");
    let (migration, _servers) = with_stores(Backend::Embedded, &stores).await;
    let Migration { old, new, .. } = &migration;
    let rows = subscription("rows", json!({"bigqueryConfig": {"table": "shop.sales.orders", "useTopicSchema": true}}));
    migration.import(&typed_project(json!([rows]))).await;
    let _mirror = migration.mirror("--both-ways").await;
    for (direction, broken) in [("", 1), ("--reverse", 0)] {
        stores[broken].sql("ALTER TABLE orders DROP IF EXISTS note");
        let before = (inventory(old).await, inventory(new).await);
        for options in ["--dry-run", "", "--backlog --dry-run", "--backlog"] {
            migration
                .across(&format!("cutover shop/rows {direction} {options}"))
                .exits(1, "would not accept the bigqueryConfig")
                .await;
        }
        assert_eq!((inventory(old).await, inventory(new).await), before);
        stores[broken].sql("ALTER TABLE orders ADD note text");
        migration.cut_over(&format!("rows {direction}")).await;
        old.publish(ORDERS, [message(HELLO)]).await;
        eventually("the row is written", SOON, async || stores[broken].sql("SELECT max(note) FROM orders") == "hello").await;
    }
}

async fn a_failed_or_interrupted_cutover_leaves_the_source_pushing(backend: Backend) {
    let ((migration, _servers), sink) = (Migration::from_emulator(backend).await, Sink::start().await);
    let old = &migration.old;
    let hook = subscription("hook", json!({"pushConfig": {"pushEndpoint": sink.url("/")}}));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [hook]})).await;
    let mirror = migration.mirror("--both-ways").await;
    let fault = json!({"method": "Seek", "error": "PERMISSION_DENIED"});
    rest::json(old.address(), "POST", "/emulator/faults", fault).await.success();
    let line = "cutover shop/hook --backlog";
    migration.across(line).exits(1, "unfinished").await;
    assert_eq!(migration.delivering("hook").await, [true, false]);

    // Without the mirror, the cutover waits after it has stopped push.
    mirror.terminate();
    mirror.exits(0, "").await;
    migration.new.publish(ORDERS, [message("waiting")]).await;
    let stops_push = async |cutover: &Process| {
        cutover.prints("wait for the mirror from the destination").await;
        assert_eq!(migration.delivering("hook").await, [false, false]);
    };

    // With a handler here, the command does not inherit an ignored SIGHUP if the tests run under nohup.
    let _handler = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).unwrap();
    for interrupt in [Process::terminate, Process::hang_up] {
        let cutover = migration.across(line);
        stops_push(&cutover).await;
        interrupt(&cutover);
        cutover.exits(1, "interrupted").await;
        assert_eq!(migration.delivering("hook").await, [true, false]);
    }

    // The recovery has to retry the call that fails here, and cannot report that.
    let cutover = Process::spawn_with_closed_stderr(&mut migration.command_across(line), migration.directory.path());
    stops_push(&cutover).await;
    let fault = json!({"method": "GetSubscription", "error": "RESOURCE_EXHAUSTED"});
    rest::json(old.address(), "POST", "/emulator/faults", fault).await.success();
    cutover.hang_up();
    cutover.exits(1, "start push at the source").await;
    assert_eq!(migration.delivering("hook").await, [true, false]);

    let _mirror = migration.mirror("--both-ways").await;
    assert_eq!(sink.next().await.text(), "waiting");
    migration.cut_over("hook --backlog").await;
    assert_eq!(migration.delivering("hook").await, [false, true]);
}

async fn a_failed_cutover_does_not_push_to_a_replaced_endpoint(backend: Backend) {
    let servers = [Fixture::start(backend).await, Fixture::start_with(backend, &[("MAX_MESSAGE_BYTES", "2000")]).await];
    let migration = Migration::between(servers[0].nodes[0].address, servers[1].nodes[0].address).await;
    let (Migration { old, new, .. }, sink) = (&migration, Sink::start().await);
    sink.answer_all(500);
    let hook = subscription("hook", json!({"pushConfig": {"pushEndpoint": sink.url("/old")}}));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [hook]})).await;
    // The destination rejects this message, which stops the copy.
    old.publish(ORDERS, [message("x".repeat(3000))]).await;
    let _mirror = migration.mirror("--both-ways").await;
    let (line, name) = ("cutover shop/hook --backlog --consume", new.subscription("hook"));
    let mapped = format!("{line} --push-endpoint {}={}", sink.url("/old"), sink.url("/new"));
    migration.across(&mapped).exits(1, "start push at the destination until").await;
    assert_eq!(new.get_subscription(&name).await.unwrap().push_config.unwrap().push_endpoint, sink.url("/new"));

    // A killed cutover leaves both sides stopped.
    rest::json(new.address(), "POST", &format!("/v1/{name}:modifyPushConfig"), json!({"pushConfig": {}})).await.success();
    migration.across(line).exits(1, "push cannot start at the destination without --push-endpoint").await;
    assert_eq!(migration.delivering("hook").await, [false, false]);
}

async fn a_dry_run_fails_for_the_same_reasons_as_a_cutover(backend: Backend) {
    let (migration, _servers) = Migration::from_emulator(backend).await;
    let Migration { old, new, .. } = &migration;
    let hook = subscription("hook", json!({"pushConfig": {"pushEndpoint": "http://127.0.0.1:1/"}}));
    migration.import(&json!({"topics": [{"name": ORDERS}], "subscriptions": [hook, subscription("billing", json!({}))]})).await;
    migration.apply(new, &json!({"subscriptions": [subscription("hook", json!({"enableExactlyOnceDelivery": true}))]})).await;
    let _mirror = migration.mirror("--both-ways").await;
    let before = (inventory(old).await, inventory(new).await);
    let no_snapshots = json!({"method": "CreateSnapshot", "error": "PERMISSION_DENIED"});
    for (arguments, fault, cause) in [
        ("hook", None, "would not accept the pushConfig"),
        ("billing --backlog --park-file missing/parked", None, "--park-file missing/parked"),
        ("billing", Some(&no_snapshots), "PERMISSION_DENIED"),
        ("billing --backlog", Some(&no_snapshots), "PERMISSION_DENIED"),
    ] {
        for options in ["--dry-run", ""] {
            if let Some(fault) = fault {
                rest::json(old.address(), "POST", "/emulator/faults", fault.clone()).await.success();
            }
            migration.across(&format!("cutover shop/{arguments} {options}")).exits(1, cause).await;
            assert_eq!((inventory(old).await, inventory(new).await), before, "{arguments} {options}");
        }
    }
}

async fn a_repeated_import_keeps_the_labels_of_the_destination(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let project = |labels: Value| json!({"topics": [{"name": ORDERS, "labels": labels}]});
    let labels = async || json!(migration.new.get_topic(ORDERS).await.unwrap().labels);
    migration.import(&project(json!({"team": "a"}))).await;
    let own = json!({"team": "a", "other": "x", "landline-deduplicate-by": "id", "landline-mirror-paused": "x"});
    migration.apply(&migration.new, &project(own)).await;
    migration.import(&project(json!({"team": "b"}))).await;
    assert_eq!(labels().await, json!({"team": "b", "landline-deduplicate-by": "id", "landline-mirror-paused": "x"}));
    // Any other file sets all labels, except that of a cutover.
    migration.apply(&migration.new, &project(json!({"team": "c"}))).await;
    assert_eq!(labels().await, json!({"team": "c", "landline-mirror-paused": "x"}));
}
