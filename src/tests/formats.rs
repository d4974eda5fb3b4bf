//! Stores written by earlier builds open whole. `tests/formats/record.py` wrote the archives and describes their contents.
//!
//! The clock must be set to the time of the recording, so the embedded and Redis brokers run in this process. The cases that start
//! the program are in `tests/integration/brokers/formats.rs`.

#[path = "../../tests/integration/brokers/formats/store.rs"]
mod store;

use std::{path::Path, process::Command, sync::Arc};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use tonic::service::Routes;
use tower::ServiceExt;

use self::store::{ENCRYPTION_KEYS, EVERYTHING, PUSH_KEYS, Server, Store, includes, recordings, text};
use super::wait::{self, SOON, eventually};
use crate::{
    Node,
    api::{grpc, rest},
    auth::Guard,
    broker::{
        AckOrder, Backoff, Change, DeadlineChange, Effect, Engine, Expect, Kind, Session, Urgency,
        conformance::{
            Shorthand, lease_request, ports,
            redis_process::{Redis, START_DEADLINE},
        },
        embedded::{
            Clock, Durability, Embedded,
            log::{LogOptions, Volume},
        },
        engine::verification::Mode,
        redis,
    },
    connector::{Connector, NodeParts, record, resources::catalog::queue_ref},
    model::{self, encryption::EncryptionKeys},
    recovery::relocate,
    sinks::push::Issuer,
};

struct InProcess {
    connector: Arc<Connector>,
    rest: rest::Rest<Routes>,
}

impl InProcess {
    async fn start(broker: Arc<dyn Engine>, directory: &Path) -> Self {
        let keys = std::fs::read_to_string(directory.join(ENCRYPTION_KEYS));
        let encryption_keys = keys.map(|text| EncryptionKeys::parse(&text).unwrap()).unwrap_or_default();
        let parts = NodeParts { encryption_keys, ..Default::default() };
        let connector = Connector::start(broker, Default::default(), parts).await.unwrap();

        let gate = grpc::Gate::new(Guard::off(connector.clone()).unwrap());
        let routes = Routes::new(grpc::publisher(connector.clone(), gate.clone()))
            .add_service(grpc::subscriber(connector.clone(), gate.clone()))
            .add_service(grpc::schemas(connector.clone(), gate.clone()))
            .add_service(grpc::iam(connector.clone(), gate));
        Self { connector, rest: rest::service(routes).unwrap() }
    }

    fn broker(&self) -> &dyn Engine {
        self.connector.engine().as_ref()
    }
}

impl Server for InProcess {
    async fn send(&self, method: &str, path: &str, body: Bytes) -> (http::StatusCode, Bytes) {
        let request = http::Request::builder().method(method).uri(path).header("content-type", "application/json");
        let (head, body) = self.rest.clone().oneshot(request.body(Full::new(body)).unwrap()).await.unwrap().into_parts();
        (head.status, body.collect().await.unwrap().to_bytes())
    }

    async fn push_keys(&self) -> Value {
        serde_json::from_str(&Issuer::new(self.connector.clone(), String::new()).document(PUSH_KEYS).await.unwrap().body).unwrap()
    }

    fn follow_clock(&self, _: u64) {}

    async fn close(self) {
        self.connector.drain().await;
        self.broker().close().await;
        let broker = Arc::downgrade(self.connector.engine());
        drop(self);
        eventually("the store is released", SOON, async || broker.strong_count() == 0).await;
    }
}

async fn open(directory: &Path, redis_url: Option<&str>) -> Store<InProcess> {
    Store::start(directory, async |clock| {
        let broker: Arc<dyn Engine> = match redis_url {
            Some(url) => {
                let options = redis::Options { set_clock: Some(clock), ..Default::default() };
                redis::Redis::start_if_durable(url.into(), options).await.unwrap()
            }
            None => {
                let options = LogOptions::on_disk(directory.join("data").as_path(), Durability::None);
                Embedded::start_on(&Volume::os(), options, Clock::Manual(clock)).unwrap()
            }
        };
        InProcess::start(broker, directory).await
    })
    .await
}

#[tokio::test]
async fn data_directories_open_whole() {
    for directory in ["embedded-stopped", "embedded-killed", "embedded-restarted"].into_iter().flat_map(recordings) {
        open(directory.path(), None).await.check().await;
    }
}

#[tokio::test]
async fn data_directories_stay_whole_after_this_version_wrote_to_them() {
    for directory in ["embedded-stopped", "embedded-killed"].into_iter().flat_map(recordings) {
        let store = open(directory.path(), None).await;
        store.call("PUT", "topics/temporary", json!({})).await.unwrap();
        store.call("DELETE", "topics/temporary", Value::Null).await.unwrap();
        store.close().await;
        open(directory.path(), None).await.check().await;
    }
}

#[tokio::test]
async fn packed_backlogs_open_whole() {
    let texts = |first| (first..10_500).map(|n| format!("n{n:05}")).collect::<Vec<_>>().join(" ");
    for directory in recordings("embedded-packed") {
        let store = open(directory.path(), None).await;
        store.delivers("ordered", "").await;
        store.ack("ordered", "n00000").await.unwrap();
        store.delivers("ordered", &texts(1)).await;
        store.delivers("backoff", "other").await;
        store.pass(201);
        store.delivers("backoff", &texts(0)).await;
        store.close().await;
    }
}

#[tokio::test]
async fn delayed_messages_in_a_data_directory_arrive_at_their_time() {
    for directory in recordings("embedded-delayed") {
        open(directory.path(), None).await.check_delayed().await;
    }
    for directory in recordings("embedded-rescheduled") {
        open(directory.path(), None).await.check_rescheduled().await;
    }
}

/// Redis loads a dump only while its append-only file is off.
async fn redis_from_dump(directory: &Path) -> Redis {
    let server = Redis::launch(directory, &["--appendfsync", "always", "--dir", directory.to_str().unwrap()]);
    assert_eq!(server.command(&["CONFIG", "SET", "appendonly", "yes"]).unwrap().trim(), "+OK");

    let idle = "aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0";
    let is_idle = async || server.command(&["INFO", "persistence"]).unwrap().contains(idle);
    eventually("the append-only file is written", START_DEADLINE, is_idle).await;
    server
}

/// Starts a Cluster of three primaries, each with its dump.
async fn cluster_from_dumps(directory: &Path) -> [Redis; 3] {
    let shards = [(); 3].map(|()| {
        let bus = ports::reserve().to_string();
        let cluster = ["--cluster-enabled", "yes", "--cluster-port", &bus, "--enable-debug-command", "local"];
        Redis::launch(directory, &[&cluster[..], &["--appendonly", "yes", "--appendfsync", "always"]].concat())
    });
    let addresses = shards.each_ref().map(|shard| shard.address().to_string());
    let created = Command::new("redis-cli").args(["--cluster", "create"]).args(addresses).arg("--cluster-yes").output().unwrap();
    assert!(created.status.success(), "{created:?}");

    for (number, shard) in shards.iter().enumerate() {
        let has_formed = async || shard.command(&["CLUSTER", "INFO"]).unwrap().contains("cluster_state:ok");
        eventually("the Cluster forms", START_DEADLINE, has_formed).await;
        std::fs::copy(directory.join(format!("shard-{number}.rdb")), shard.directory.join("dump.rdb")).unwrap();
        assert_eq!(shard.command(&["DEBUG", "RELOAD", "NOSAVE"]).unwrap().trim(), "+OK");
    }
    shards
}

async fn needs_no_repair(url: &str) {
    assert_eq!(redis::verify(url.into(), Default::default(), Mode::Repair).await.unwrap().problems, []);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn delayed_messages_in_a_redis_dump_arrive_at_their_time() {
    for directory in recordings("redis-delayed") {
        let server = redis_from_dump(directory.path()).await;
        open(directory.path(), Some(&server.url())).await.check_delayed().await;
    }
    for directory in recordings("redis-rescheduled") {
        let server = redis_from_dump(directory.path()).await;
        open(directory.path(), Some(&server.url())).await.check_rescheduled().await;
    }
}

#[tokio::test]
async fn encrypted_messages_in_a_data_directory_are_decrypted() {
    for directory in recordings("embedded-encrypted") {
        let store = open(directory.path(), None).await;
        assert_eq!(read_record(store.server.broker(), Kind::System, "secret").await.0["format"], 2);
        store.check_encrypted().await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn encrypted_messages_in_a_redis_dump_are_decrypted() {
    for directory in recordings("redis-encrypted") {
        let server = redis_from_dump(directory.path()).await;
        needs_no_repair(&server.url()).await;
        open(directory.path(), Some(&server.url())).await.check_encrypted().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_directory_stays_sealed_and_its_target_has_the_messages() {
    for directory in recordings("embedded-sealed") {
        let source: Arc<dyn Engine> = Embedded::open(&directory.path().join("source"), Durability::None).unwrap();
        let error = Connector::start(source.clone(), Default::default(), Default::default()).await.err();
        assert!(format!("{error:?}").contains("has moved this directory"), "{error:?}");

        let target = open(directory.path(), None).await;
        assert!(
            relocate(source, directory.path(), target.server.broker(), false).await.unwrap().is_none(),
            "the move is complete"
        );
        target.delivers("backlog", "a1 a2").await;
    }
}

#[tokio::test]
async fn recorded_recipients_receive_their_messages() {
    for directory in recordings("embedded-tenants") {
        let store = open(directory.path(), None).await;
        for (subscription, texts) in [("all", "t1 t2"), ("tenant0", ""), ("tenant1", "t1"), ("tenant2", "t2")] {
            store.delivers(subscription, texts).await;
        }
        store.close().await;
    }
}

#[tokio::test]
async fn restored_messages_reach_only_their_recipients() {
    for directory in recordings("embedded-restored") {
        let store = open(directory.path(), None).await;
        store.post("other", "seek", json!({"time": "2020-01-01T00:00:00Z"})).await.unwrap();
        for (subscription, texts) in [("first", "a1 a2"), ("second", "a1 a2"), ("other", "")] {
            store.delivers(subscription, texts).await;
        }
        store.close().await;
    }
}

#[tokio::test]
async fn restored_messages_follow_their_snapshot() {
    for directory in recordings("embedded-moved") {
        let store = open(directory.path(), None).await;
        store.delivers("moved", "a1 a2").await;

        store.post("other", "seek", json!({"snapshot": "projects/shop/snapshots/moving"})).await.unwrap();
        store.delivers("other", "a1 a2").await;
        store.close().await;
    }
}

#[tokio::test]
async fn recorded_deduplication_keys_hold_until_their_window_ends() {
    for directory in recordings("embedded-deduplication") {
        let store = open(directory.path(), None).await;
        let publish = async |keys: std::ops::Range<u32>| {
            let messages: Vec<_> = keys.map(|key| json!({"attributes": {"text": key.to_string()}})).collect();
            store.call("POST", "topics/orders:publish", json!({"messages": messages})).await.unwrap()["messageIds"].take()
        };
        assert_eq!(publish(0..604).await, store.expected["message_ids"]);
        store.delivers("backlog", "602 603").await;
        store.pass(600);
        publish(0..1).await;
        store.delivers("backlog", "0").await;
        store.close().await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn redis_dumps_open_whole() {
    for directory in recordings("redis") {
        let server = redis_from_dump(directory.path()).await;
        needs_no_repair(&server.url()).await;
        open(directory.path(), Some(&server.url())).await.check().await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn redis_cluster_dumps_open_whole() {
    for directory in recordings("redis-cluster") {
        let shards = cluster_from_dumps(directory.path()).await;
        for pattern in ["gcp.sub.{shop/orders}:shop/backlog:*", "gcp.sub.{shop/spread}:*"] {
            let has_key = |shard: &Redis| shard.command(&["KEYS", pattern]).unwrap().contains("gcp.sub.");
            assert!(shards.iter().any(has_key), "{pattern}");
        }

        let url = format!("redis+cluster://{}", shards[0].address());
        needs_no_repair(&url).await;
        let store = open(directory.path(), Some(&url)).await;
        store.delivers("spread", EVERYTHING).await;
        store.check().await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_redis_dump_remembers_the_last_delivery_of_a_key() {
    for directory in recordings("redis-overtaken") {
        let server = redis_from_dump(directory.path()).await;
        needs_no_repair(&server.url()).await;
        let store = open(directory.path(), Some(&server.url())).await;

        // a1 was delivered again after a2, so this late ack must not let the key end on a1.
        store.ack("ordered", "a2").await.unwrap();
        store.delivers("ordered", "a2").await;
        store.close().await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_redis_dump_remembers_how_long_leases_were_kept_in_doubt() {
    for directory in recordings("redis-in-doubt") {
        let server = redis_from_dump(directory.path()).await;
        needs_no_repair(&server.url()).await;

        // Nobody tells this engine of outages, so it stays in doubt.
        let store = Store::start(directory.path(), async |clock| {
            let options = redis::Options { set_clock: Some(clock), expects_service: true, ..Default::default() };
            let broker = redis::Redis::start_if_durable(server.url().as_str().into(), options).await.unwrap();
            InProcess::start(broker, directory.path()).await
        })
        .await;

        // The recording has used up 20 of the 30 seconds.
        for _ in 0..3 {
            store.delivers("leased", "").await;
            store.pass(4);
        }
        store.delivers("leased", "a1").await;
        store.close().await;
    }
}

async fn read_record(broker: &dyn Engine, kind: Kind, name: &str) -> (Value, u64) {
    let record = broker.get(kind, name).await.unwrap().unwrap();
    (serde_json::from_slice(&record.body).unwrap(), record.version)
}

/// Rewrites a record as a later release might, and returns it.
async fn edit_record(broker: &dyn Engine, kind: Kind, name: &str, edit: impl FnOnce(&mut Value)) -> Value {
    let (mut record, version) = read_record(broker, kind, name).await;
    edit(&mut record);
    let (expect, body) = (Expect::Version(version), Some(record.to_string().into()));
    broker.change(Change::new(kind, name.into(), expect, body, Effect::None)).await.unwrap();
    record
}

#[tokio::test]
async fn an_update_keeps_the_fields_of_later_releases() {
    let directory = recordings("embedded-stopped").remove(0);
    let store = open(directory.path(), None).await;
    let broker = store.server.broker();
    let relabel = |resource: &str| json!({resource: {"labels": {"new": "label"}}, "updateMask": "labels"});
    let revision = &store.expected["resources"]["schemas/avro:listRevisions?view=FULL"]["schemas"][0]["revisionId"];
    for (kind, method, path, body, changed) in [
        (Kind::Topic, "PATCH", "topics/idle", relabel("topic"), "labels"),
        (Kind::Subscription, "PATCH", "subscriptions/push", relabel("subscription"), "labels"),
        (Kind::Snapshot, "PATCH", "snapshots/before", relabel("snapshot"), "labels"),
        (Kind::Schema, "POST", "schemas/avro:rollback", json!({"revisionId": revision}), "revisions"),
        (Kind::Policy, "POST", "topics/orders:setIamPolicy", json!({"policy": {}}), "policy"),
    ] {
        let name = format!("projects/shop/{}", path.split(':').next().unwrap());
        let before = edit_record(broker, kind, &name, |record| record["resource"]["later"] = json!([u64::MAX])).await;
        store.call(method, path, body).await.unwrap();
        let (after, _) = read_record(broker, kind, &name).await;
        assert_ne!(after["resource"][changed], before["resource"][changed], "{path}");
        assert_eq!(after["resource"]["later"], json!([u64::MAX]), "{path}");
    }
}

/// An earlier release can read what this one writes only if no field was renamed, removed or given another type.
#[tokio::test]
async fn records_are_written_as_they_were_recorded() {
    async fn check<T: serde::Serialize + serde::de::DeserializeOwned>(store: &Store<InProcess>, kind: Kind) {
        let records = store.server.broker().list(kind, "", "", 100).await.unwrap();
        assert!(!records.is_empty());
        for stored in records {
            let written = record::encode(&record::decode::<T>(&stored).unwrap()).unwrap();
            let [written, mut recorded] = [written, stored.body].map(|json| serde_json::from_slice::<Value>(&json).unwrap());
            // The public type lacks this field. `snapshot-sources.json` is its fixture.
            recorded["resource"].as_object_mut().unwrap().remove("sources");
            assert!(includes(&written, &recorded), "{written}\nrecorded {recorded}");
        }
    }
    for directory in recordings("embedded-stopped") {
        let store = open(directory.path(), None).await;
        check::<model::Topic>(&store, Kind::Topic).await;
        check::<model::Subscription>(&store, Kind::Subscription).await;
        check::<model::Snapshot>(&store, Kind::Snapshot).await;
        check::<model::Schema>(&store, Kind::Schema).await;
    }
}

/// Only a node can undo, and its clock is the real one. The deadlines are therefore moved first.
async fn check_undo(directory: &Path, redis_url: Option<&str>) {
    let store = open(directory, redis_url).await;
    for record in store.server.broker().list(Kind::Snapshot, "undo/", "", 10).await.unwrap() {
        let mut body: Value = serde_json::from_slice(&record.body).unwrap();
        body["resource"]["expire_time_ms"] = (1u64 << 45).into();
        let expect = Expect::Version(record.version);
        let change = Change::new(Kind::Snapshot, record.name, expect, Some(body.to_string().into()), Effect::None);
        store.server.broker().change(change).await.unwrap();
    }
    store.close().await;

    let password = directory.join("password");
    std::fs::write(&password, "correct horse battery").unwrap();
    let url = redis_url.map_or_else(|| format!("embedded:{}", directory.join("data").display()), str::to_owned);
    let (url, password) = (format!("BROKER_URL={url}"), format!("ADMIN_PASSWORD_FILE={}", password.display()));
    let node = Node::start([&url, &password, "PORT=0", "ADMIN_ADDRESS=127.0.0.1:0"]).await.unwrap();
    let client = reqwest::Client::new();
    let post = async |url: String, body: Value| -> Value {
        let request = client.post(url).bearer_auth("correct horse battery").header("content-type", "application/json");
        serde_json::from_slice(&request.body(body.to_string()).send().await.unwrap().bytes().await.unwrap()).unwrap()
    };
    let admin = format!("http://{}", node.admin_address.unwrap());
    let is_ready = async || client.get(format!("{admin}/readyz")).send().await.unwrap().status().is_success();
    eventually("the node is ready", SOON, is_ready).await;

    for (id, restored) in [("deleted", 2), ("purged", 3)] {
        let outcome = post(format!("{admin}/api/v1/undo"), json!({"name": format!("projects/shop/subscriptions/{id}")})).await;
        assert!(outcome["state"] == "undone" && outcome["messages"] == restored, "{outcome}");
    }
    let pull = format!("http://{}/v1/projects/shop/subscriptions/deleted:pull", node.address);
    let pulled = post(pull, json!({"maxMessages": 2})).await;
    assert_eq!(pulled["receivedMessages"].as_array().unwrap().iter().map(text).collect::<Vec<_>>(), ["a1", "a2"]);
}

#[tokio::test]
async fn changes_in_a_data_directory_can_be_undone() {
    for directory in recordings("embedded-undo") {
        check_undo(directory.path(), None).await;
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn changes_in_a_redis_dump_can_be_undone() {
    for directory in recordings("redis-undo") {
        let server = redis_from_dump(directory.path()).await;
        check_undo(directory.path(), Some(&server.url())).await;
    }
}

/// A step of `record_fixture` in `tests/integration/recovery/backup/sample.rs`. Makes dead letters that nobody forwards, and extends every
/// retention period by a century.
#[tokio::test]
#[ignore = "changes the data directory in FREEZE_DIRECTORY"]
async fn record_fixture_freezes_its_store() {
    let broker = Embedded::open(Path::new(&std::env::var("FREEZE_DIRECTORY").unwrap()), Durability::Fsync).unwrap();
    let failing = broker.get(Kind::Subscription, "projects/shop/subscriptions/failing").await.unwrap().unwrap();
    let (queue, session) = (queue_ref(&record::decode(&failing).unwrap()), Session::new(1));
    for _ in 0..5 {
        for leased in broker.leased(lease_request(&queue, &session, 2)).await.unwrap() {
            let nack = DeadlineChange {
                token: leased.token,
                deadline_ms: 0,
                backoff: Backoff::None,
                max_life_ms: 0,
                order: AckOrder::Any,
            };
            broker.modify_deadlines(&queue, &[nack], Urgency::Now).await.unwrap();
        }
    }
    assert_eq!(broker.stats(&queue).await.unwrap().dead_letters, 2);

    for (kind, field) in
        [(Kind::Topic, "message_retention_ms"), (Kind::Subscription, "message_retention_ms"), (Kind::Snapshot, "expire_time_ms")]
    {
        for found in broker.list(kind, "", "", 100).await.unwrap() {
            let mut resource: Value = record::decode(&found).unwrap();
            resource[field] = resource[field].as_u64().map(|ms| ms + 36_500 * 86_400_000).into();
            let (expect, body) = (Expect::Version(found.version), record::encode(&resource).ok());
            broker.change(Change::new(kind, found.name, expect, body, Effect::None)).await.unwrap();
        }
    }
    broker.close().await;
}
