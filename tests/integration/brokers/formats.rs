//! The program opens what earlier builds stored. The cases that need no process of their own are in `src/tests/formats.rs`.
//!
//! On PostgreSQL, a node takes its time from an SQL function, which the test replaces.

#[allow(dead_code, reason = "shared with the unit tests")]
mod store;

use std::{fs::File, path::Path, sync::atomic::Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};

pub use self::store::recordings;
use self::store::{ENCRYPTION_KEYS, PUSH_KEYS, Server, Store};
use crate::fixture::{
    self, Backend, Fixture, eventually,
    keys::KeyFile,
    node::{Node, NodeSpec},
    ports,
    postgres::Postgres,
    wait::{self, SOON},
};

struct OnPostgres {
    node: Mutex<Node>,
    database: Postgres,
}

impl Server for OnPostgres {
    async fn send(&self, method: &str, path: &str, body: Bytes) -> (http::StatusCode, Bytes) {
        let address = self.node.lock().address;
        let response = fixture::rest::send(address, method, path, &[("content-type", "application/json")], body).await;
        (response.status, response.body)
    }

    async fn push_keys(&self) -> Value {
        let address = self.node.lock().address;
        fixture::rest::get(address, PUSH_KEYS).await.success()
    }

    fn follow_clock(&self, now_ms: u64) {
        // A running node does not follow a step of the database's clock at once.
        set_clock(&self.database, now_ms);
        self.node.lock().restart();
    }

    async fn close(self) {}
}

/// Lets the database's clock run on from a time.
fn set_clock(database: &Postgres, now_ms: u64) {
    let real_ms = "floor(date_part('epoch', clock_timestamp()) * 1000)::bigint";
    let offset_ms = database.sql(&format!("SELECT {now_ms} - {real_ms}"));
    database.sql(&format!("CREATE OR REPLACE FUNCTION landline.now_ms() RETURNS bigint RETURN {real_ms} + ({offset_ms})"));
}

async fn on_postgres(directory: &Path) -> Store<OnPostgres> {
    Store::start(directory, async |clock| {
        let (database, dump) = (Postgres::start(""), File::open(directory.join("dump.sql")).unwrap());
        let restored = database.tool("psql", "landline").args(["-Xq", "-v", "ON_ERROR_STOP=1"]).stdin(dump).output().unwrap();
        assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
        set_clock(&database, clock.load(Ordering::Acquire));

        let keys = Some(directory.join(ENCRYPTION_KEYS)).filter(|keys| keys.exists()).unwrap_or_default();
        let env = [
            ("BROKER_URL", database.url()),
            ("ENCRYPTION_KEYS_FILE", keys.display().to_string()),
            ("PORT", ports::reserve().to_string()),
            ("ADMIN_ADDRESS", String::new()),
            // Each step of the clock is an outage. This leaves no time for a grace after it.
            ("MAX_ACK_EXTENSION_SECONDS", "1".into()),
        ];
        let env = env.map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value)).into();
        let node = Node::start(NodeSpec { wrapper: Vec::new(), env, log: directory.join("node.log") }).unwrap();
        OnPostgres { node: Mutex::new(node), database }
    })
    .await
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn delayed_messages_in_a_postgresql_dump_arrive_at_their_time() {
    for directory in recordings("postgres-delayed") {
        on_postgres(directory.path()).await.check_delayed().await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn encrypted_messages_in_a_postgresql_dump_are_decrypted() {
    for directory in recordings("postgres-encrypted") {
        on_postgres(directory.path()).await.check_encrypted().await;
    }
}

#[tokio::test]
async fn recorded_labels_for_expiry_stay_in_effect() {
    for directory in recordings("embedded-expiring") {
        let admin = std::net::SocketAddr::from(([127, 0, 0, 1], ports::reserve()));
        let env = [
            ("BROKER_URL", format!("embedded:{}", directory.path().join("data").display())),
            ("PORT", ports::reserve().to_string()),
            ("ADMIN_ADDRESS", admin.to_string()),
        ];
        let env = env.map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value)).into();
        let _node = Node::start(NodeSpec { wrapper: Vec::new(), env, log: directory.path().join("node.log") }).unwrap();
        eventually("the node is ready", SOON, async || fixture::rest::get(admin, "/readyz").await.status == 200).await;

        let diagnosis = fixture::rest::get(admin, "/api/v1/topics/shop/events/diagnosis").await.success();
        assert_eq!(diagnosis["expiry"]["after_seconds"], 600);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn postgresql_dumps_open_whole() {
    for directory in recordings("postgres") {
        let store = on_postgres(directory.path()).await;
        let database = &store.server.database;
        eventually("the outbox is empty", SOON, async || database.sql("SELECT count(*) FROM landline.outbox") == "0").await;
        assert_eq!(database.sql("SELECT attributes->>'text' FROM landline.rejected"), "rejected");
        store.delivers("outbox", "pending published").await;
        store.check().await;
    }
}

#[tokio::test]
async fn issued_keys_still_authenticate() {
    for directory in recordings("keys") {
        let path = |name: &str| directory.path().join(name).display().to_string();
        let binding = json!({"role": "roles/pubsub.viewer", "members": ["serviceAccount:app@example.com"]});
        let (keys, policy) = (path("public.json"), path("policy.json"));
        std::fs::write(&policy, json!({"projects": {"shop": [binding]}}).to_string()).unwrap();
        let settings = [("AUTH", "enforce"), ("AUTH_KEYS_FILE", &keys), ("AUTH_POLICY_FILE", &policy)];
        let server = Fixture::start_with(Backend::Embedded, &settings).await;
        let token = KeyFile::read(Path::new(&path("client.json"))).sign("https://pubsub.googleapis.com/");
        let (address, topics) = (server.nodes[0].address, "/v1/projects/shop/topics");
        assert_eq!(fixture::rest::get(address, topics).await.status, 401);
        fixture::rest::send(address, "GET", topics, &[("authorization", &format!("Bearer {token}"))], "").await.success();
    }
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn a_node_is_not_ready_while_a_record_has_a_newer_format() {
    let mut server = Fixture::start_with(Backend::Redis, &[("ADMIN_ADDRESS", fixture::OWN_ADDRESS)]).await;
    let (api, admin) = (server.api().await, server.admins[0].parse().unwrap());
    let topic = api.create_topic("orders").await;
    let set_format = |server: &Fixture, format: &str| {
        let script = r#"local body = redis.call('HGET', KEYS[1], ARGV[1]):gsub('"format":%d', '"format":' .. ARGV[2], 1)
            return redis.call('HSET', KEYS[1], ARGV[1], body)"#;
        server.redis.as_ref().unwrap().command(&["EVAL", script, "1", "gcp.catalog.{landline}:b:t", &topic, format]).unwrap();
    };
    let becomes = async |status: u16| {
        eventually("readiness changes", SOON, async || fixture::rest::get(admin, "/readyz").await.status == status).await;
    };
    becomes(200).await;
    set_format(&server, "2");
    api.get_topic(&topic).await.unwrap_err();
    becomes(503).await;
    assert!(server.nodes[0].log_tail().contains(&format!("unsupported version: record {topic} has format 2")));
    server.crash_and_restart();
    becomes(503).await;
    set_format(&server, "1");
    becomes(200).await;
}
