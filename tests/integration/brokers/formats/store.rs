//! The checks of an opened recording, for the unit tests and the integration tests.

use std::{
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::wait::{SOON, eventually};

pub const EVERYTHING: &str = "a1 a2 a3 b1 b2 c1";
/// The file in a recording with encrypted messages.
pub const ENCRYPTION_KEYS: &str = "encryption-keys.yaml";
pub const PUSH_KEYS: &str = "/.well-known/jwks.json";

/// Unpacks the archive of this name from every recording that has one.
pub fn recordings(store: &str) -> Vec<TempDir> {
    let directories = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats").read_dir().unwrap();
    let archives = directories.map(|entry| entry.unwrap().path().join(format!("{store}.tar.gz"))).filter(|path| path.exists());
    let unpacked = archives.map(|archive| {
        let name = archive.parent().unwrap().file_name().unwrap();
        let directory = tempfile::Builder::new().prefix(name).tempdir().unwrap();
        assert!(Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(directory.path()).status().unwrap().success());
        directory
    });
    let unpacked: Vec<_> = unpacked.collect();
    assert!(!unpacked.is_empty(), "no recording of {store}");
    unpacked
}

/// Whether `actual` has everything in `expected`. Later versions may add fields to a response.
pub fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, value)| includes(&actual[name], value)),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| includes(a, b)),
        _ => actual == expected,
    }
}

pub fn text(received: &Value) -> &str {
    received["message"]["attributes"]["text"].as_str().unwrap()
}

/// What serves a recording.
pub trait Server: Sized {
    /// Makes a REST request with a JSON body.
    async fn send(&self, method: &str, path: &str, body: Bytes) -> (StatusCode, Bytes);

    /// The document at [`PUSH_KEYS`].
    async fn push_keys(&self) -> Value;

    /// Called when the test has moved the clock.
    fn follow_clock(&self, now_ms: u64);

    async fn close(self);
}

/// An opened recording.
pub struct Store<S> {
    pub expected: Value,
    pub server: S,
    clock: Arc<AtomicU64>,
}

impl<S: Server> Store<S> {
    /// Reads `expected.json`, and starts a server with a clock at the time of the recording.
    pub async fn start(directory: &Path, start: impl AsyncFnOnce(Arc<AtomicU64>) -> S) -> Self {
        eprintln!("opening {}", directory.display());
        let expected: Value = serde_json::from_slice(&std::fs::read(directory.join("expected.json")).unwrap()).unwrap();
        let clock = Arc::new(AtomicU64::new(expected["now_ms"].as_u64().unwrap()));
        Self { expected, server: start(clock.clone()).await, clock }
    }

    pub async fn close(self) {
        self.server.close().await;
    }

    pub async fn call(&self, method: &str, path: &str, body: Value) -> Result<Value, Value> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let (status, body) = self.server.send(method, &format!("/v1/projects/shop/{path}"), body).await;
        let body = serde_json::from_slice(&body).unwrap();
        if status.is_success() { Ok(body) } else { Err(body) }
    }

    pub fn pass(&self, seconds: u64) {
        self.server.follow_clock(self.clock.fetch_add(seconds * 1000, Ordering::AcqRel) + seconds * 1000);
    }

    pub async fn post(&self, subscription: &str, verb: &str, body: Value) -> Result<Value, Value> {
        self.call("POST", &format!("subscriptions/{subscription}:{verb}"), body).await
    }

    /// Acks with an ack ID that the recorded build issued.
    pub async fn ack(&self, subscription: &str, text: &str) -> Result<Value, Value> {
        let ack_id = self.expected["ack_ids"][format!("{subscription}/{text}")].as_str().unwrap();
        self.post(subscription, "acknowledge", json!({"ackIds": [ack_id]})).await
    }

    /// Pulls and acks until nothing is available.
    async fn drain(&self, subscription: &str) -> Vec<Value> {
        let mut all = Vec::new();
        loop {
            let pulled = self.post(subscription, "pull", json!({"maxMessages": 1000, "returnImmediately": true})).await.unwrap();
            let Some(received) = pulled["receivedMessages"].as_array() else { return all };
            let ack_ids: Vec<_> = received.iter().map(|received| &received["ackId"]).collect();
            self.post(subscription, "acknowledge", json!({"ackIds": ack_ids})).await.unwrap();
            all.extend(received.iter().cloned());
        }
    }

    /// Exactly these messages are available, with their original ID, publish time and content.
    pub async fn delivers(&self, subscription: &str, texts: &str) -> Vec<Value> {
        let mut received = self.drain(subscription).await;
        // A pull gives up after a time if it finds only messages to defer, as it does when an upgrade has woken all of them.
        let until = std::time::Instant::now() + SOON;
        while subscription == "delayed" && received.len() < texts.split_whitespace().count() && std::time::Instant::now() < until
        {
            received.extend(self.drain(subscription).await);
        }
        let mut found: Vec<_> = received.iter().map(text).collect();
        if subscription != "ordered" {
            found.sort_unstable();
        }
        assert_eq!(found.join(" "), texts, "{subscription}");
        for received in received.iter().filter(|_| subscription != "dead") {
            if let Some(published) = self.expected["messages"].get(text(received)) {
                assert_eq!(&received["message"], published, "{subscription}");
            }
        }
        received
    }

    /// The recording has destroyed the key of the message `version1`.
    pub async fn check_encrypted(&self) {
        self.delivers("backlog", "plain version2 version3").await;
    }

    pub async fn check_delayed(&self) {
        let names = |letter: char, first: usize, end: usize, step: usize| {
            (first..end).step_by(step).map(|n| format!("{letter}{n:04}")).collect::<Vec<_>>().join(" ")
        };
        self.delivers("delayed", "").await;
        self.pass(101);
        self.delivers("delayed", &names('n', 0, 6000, 2)).await;
        self.pass(100);
        self.delivers("delayed", &[names('k', 0, 6000, 500), names('l', 0, 6000, 500), names('n', 1, 6000, 2)].join(" ")).await;
    }

    pub async fn check_rescheduled(&self) {
        self.delivers("replayed", "").await;

        // The retention period has passed since the publish, but not since the label was removed.
        self.pass(540);
        self.delivers("released", "later").await;

        self.pass(3000);
        self.delivers("replayed", "later").await;
    }

    async fn check_resources(&self) {
        for (path, expected) in self.expected["resources"].as_object().unwrap() {
            let mut expected = expected.clone();
            // Older recordings list a revision under the plain name of its schema.
            if path.contains(":listRevisions") {
                for revision in expected["schemas"].as_array_mut().unwrap() {
                    let schema = revision["name"].as_str().unwrap().split('@').next().unwrap();
                    revision["name"] = format!("{schema}@{}", revision["revisionId"].as_str().unwrap()).into();
                }
            }

            let actual = self.call("GET", path, Value::Null).await.unwrap();
            assert!(includes(&actual, &expected), "{path}: {actual:#}\nexpected {expected:#}");
        }
        for path in ["topics/avro:publish", "topics/proto:publish"] {
            // {"id":1} and [1]
            self.call("POST", path, json!({"messages": [{"data": "eyJpZCI6MX0="}]})).await.unwrap();
            self.call("POST", path, json!({"messages": [{"data": "WzFd"}]})).await.unwrap_err();
        }
        let jwks = self.server.push_keys().await;
        assert!(includes(&jwks, &self.expected["jwks"]), "{jwks}");
    }

    async fn check_backlogs(&self) {
        self.delivers("backlog", EVERYTHING).await;
        self.delivers("filtered", "b1 b2").await;
        self.delivers("purged", "a3 c1").await;
        self.delivers("orphan", "o1").await;
        self.delivers("bulk", &(1000..1100).map(|n| format!("n{n}")).collect::<Vec<_>>().join(" ")).await;
        self.delivers("ordered", "b1 b2").await;
        self.ack("ordered", "a1").await.unwrap();
        self.delivers("ordered", "a2 a3").await;
    }

    async fn check_leases(&self) {
        self.delivers("leased", "a3 c1").await;
        self.ack("leased", "b1").await.unwrap();
        self.delivers("once", "").await;
        self.ack("once", "superseded").await.unwrap_err();
        self.ack("once", "a2").await.expect("a retried ack");
        self.ack("once", "b1").await.unwrap();
        self.delivers("backoff", "a2 a3 b2 c1").await;
        assert_eq!(self.delivers("failing", "a2").await[0]["deliveryAttempt"], 3);
        let dead = self.delivers("dead", "a1").await;
        assert_eq!(dead[0]["message"]["attributes"]["CloudPubSubDeadLetterSourceDeliveryCount"], "5");

        self.pass(201);
        self.delivers("backoff", "a1 b1").await;
        self.delivers("leased", "").await;
        self.pass(100);
        self.delivers("leased", "a2").await;
        self.delivers("once", "b2").await;
        self.delivers("bulk", "n0000 n0400 n0800").await;
        self.delivers("failing", "").await;
        eventually("the last attempt is dead-lettered", SOON, async || self.drain("dead").await.iter().map(text).eq(["b1"]))
            .await;
        self.pass(300);
        self.delivers("leased", "b2").await;
    }

    async fn check_seeks(&self) {
        self.delivers("retained", "c1").await;
        self.call("PUT", "subscriptions/late", json!({"topic": "projects/shop/topics/history"})).await.unwrap();
        for (subscription, texts) in [("retained", EVERYTHING), ("late", "h1 h2")] {
            self.post(subscription, "seek", json!({"time": "2020-01-01T00:00:00Z"})).await.unwrap();
            self.delivers(subscription, texts).await;
        }
        self.delivers("replayed", "").await;
        let message = json!({"attributes": {"text": "new"}});
        self.call("POST", "topics/orders:publish", json!({"messages": [message]})).await.unwrap();
        self.post("replayed", "seek", json!({"snapshot": "projects/shop/snapshots/before"})).await.unwrap();
        self.delivers("replayed", "a2 a3 b1 c1 new").await;
    }

    pub async fn check(self) {
        self.check_resources().await;
        self.check_backlogs().await;
        self.check_leases().await;
        self.check_seeks().await;
        self.close().await;
    }
}
