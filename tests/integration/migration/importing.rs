//! `import` and `apply` with the settings of real projects.

use std::fs;

use base64::{Engine, prelude::BASE64_STANDARD};
use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::harness::{Migration, ORDERS, subscription, transform};
use crate::{
    fixture::{Backend, Fixture, api::publish_request, encryption::Keys, message, rest},
    for_one_backend,
};

for_one_backend!(
    a_live_import_copies_policies_and_reports_differences,
    apply_converges_on_keys_tags_and_nested_defaults,
    apply_waits_for_quota,
    a_compiled_schema_keeps_validating_its_topic
);

const KEY: &str = "projects/shop/locations/eu/keyRings/ring/cryptoKeys/one";

/// Starts a source and a destination that both have [`KEY`] and a second key.
async fn start_with_keys(backend: Backend) -> (Migration, ([Fixture; 2], TempDir)) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys.json");
    Keys::default().with(KEY, 1, &[]).with(&KEY.replace("one", "two"), 1, &[]).write(&file);

    let settings = [("ENCRYPTION_KEYS_FILE", file.to_str().unwrap())];
    let servers = [Fixture::start_with(backend, &settings).await, Fixture::start_with(backend, &settings).await];
    (Migration::between(servers[0].nodes[0].address, servers[1].nodes[0].address).await, (servers, directory))
}

async fn a_live_import_copies_policies_and_reports_differences(backend: Backend) {
    let (migration, _servers) = start_with_keys(backend).await;
    let bindings = json!([{"role": "roles/pubsub.publisher", "members": ["group:shop@example.com"]}]);
    let hook =
        subscription("hook", json!({"enableMessageOrdering": true, "pushConfig": {"pushEndpoint": "http://127.0.0.1:9/"}}));
    let project = json!({
        "topics": [{"name": ORDERS, "kmsKeyName": KEY}], "subscriptions": [hook],
        "policies": [{"resource": ORDERS, "bindings": bindings}],
    });
    let report = migration.import(&project).await;
    let key = format!("landline encryption-keys create {KEY} --project shop`");
    for text in [key.as_str(), "members of group:shop", "standby: projects/shop/"] {
        assert!(report.contains(text), "{text}: {report}");
    }
    assert!(!report.contains("rejected:") && !report.contains("pushEndpoint"), "{report}");
    assert_eq!(rest::get(migration.new.address(), &format!("/v1/{ORDERS}:getIamPolicy")).await.success()["bindings"], bindings);
    let import = |project: &str| migration.run(&format!("import --from {} --project {project}", migration.old.address()));
    import("shop").exits(0, "use --standby").await;
    let dead = "projects/other/topics/dead";
    let billing = subscription("billing", json!({"deadLetterPolicy": {"deadLetterTopic": dead}}));
    migration.apply(&migration.old, &json!({"topics": [{"name": dead}], "subscriptions": [billing]})).await;
    import("shop").exits(0, "rejected: subscription projects/shop/subscriptions/billing").await;
    import("shpo").exits(1, "has no topics").await;

    let topics = json!([{"name": ORDERS, "messageTransforms": [{"aiInference": {"endpoint": "model"}}, transform("")[0]]}]);
    fs::write(migration.directory.path().join("topics.json"), topics.to_string()).unwrap();
    let converted = migration.run("import --topics topics.json").exits(0, "orders: an aiInference transform").await;
    assert_eq!(serde_json::from_str::<Value>(&converted.stdout()).unwrap()["topics"][0]["messageTransforms"], transform(""));
}

async fn apply_converges_on_keys_tags_and_nested_defaults(backend: Backend) {
    let (migration, _servers) = start_with_keys(backend).await;
    for (key, enforced, summary) in [(KEY.to_owned(), true, "2 created"), (KEY.replace("one", "two"), false, "1 updated")] {
        let (tags, storage) =
            (json!({"123/env": "prod"}), json!({"allowedPersistenceRegions": ["europe-west1"], "enforceInTransit": enforced}));
        let project = json!({
            "topics": [{"name": ORDERS, "kmsKeyName": key, "tags": tags, "messageStoragePolicy": storage}],
            "subscriptions": [subscription("billing", json!({"tags": tags}))],
        });
        for summary in [summary, "0 created, 0 updated"] {
            let output = migration.apply(&migration.new, &project).await;
            assert!(output.contains(summary), "{output}");
        }
        let topic = migration.new.get_topic(ORDERS).await.unwrap();
        assert_eq!((topic.kms_key_name, topic.message_storage_policy.unwrap().enforce_in_transit), (key, enforced));
    }
}

async fn apply_waits_for_quota(backend: Backend) {
    let server = Fixture::start_with(backend, &[("LIMIT_REQUESTS_PER_SECOND", "1")]).await;
    let migration = Migration::between(server.nodes[0].address, server.nodes[0].address).await;
    let topics = [ORDERS.to_owned(), format!("{ORDERS}-b"), format!("{ORDERS}-c")].map(|name| json!({"name": name}));
    fs::write(migration.directory.path().join("file"), json!({"topics": topics}).to_string()).unwrap();
    let apply = migration.run(&format!("apply -f file --endpoint {}", migration.new.address()));
    apply.prints("retrying: RESOURCE_EXHAUSTED").await;
    apply.exits(0, "applied: 3 created").await;
}

async fn a_compiled_schema_keeps_validating_its_topic(backend: Backend) {
    let (migration, _servers) = Migration::start(backend, backend).await;
    let message_type = vec![DescriptorProto { name: Some("Order".into()), ..Default::default() }];
    let file = vec![FileDescriptorProto { name: Some("order.proto".into()), message_type, ..Default::default() }];
    let compiled =
        json!({"rootMessage": "Order", "compiledBytes": BASE64_STANDARD.encode(FileDescriptorSet { file }.encode_to_vec())});
    let (schema, revisions) =
        ("projects/shop/schemas/order", json!([{"definition": "message Order {}"}, {"compiledProtoSchema": compiled}]));
    let project = json!({
        "schemas": [{"name": schema, "type": "PROTOCOL_BUFFER", "revisions": revisions}],
        "topics": [{"name": ORDERS, "schemaSettings": {"schema": schema, "encoding": "JSON"}}],
    });
    migration.import(&project).await;
    let output = migration.apply(&migration.new, &project).await;
    assert!(output.contains("0 created, 0 updated"), "{output}");
    assert_eq!(migration.new.fails(publish_request(ORDERS, [message("not JSON")])).await, tonic::Code::InvalidArgument);
}
