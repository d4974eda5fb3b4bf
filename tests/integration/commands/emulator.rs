//! `landline emulator` and the entry point of its image.

use std::{
    fs,
    process::Command,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use landline::api::proto::pubsub::{self, publisher_client::PublisherClient};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::{Code, codec::CompressionEncoding};

use crate::fixture::{
    Api, Backend, Fixture, Transport,
    api::publish_request,
    code, eventually,
    message::{Build, message, texts},
    node::{Node, NodeSpec, binary},
    ports, rest, seconds,
    sink::Sink,
    stream, timestamp,
    wait::SOON,
};

const IMAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/emulator");

pub struct Emulator {
    node: Node,
    _directory: TempDir,
}

impl Emulator {
    pub fn start() -> Self {
        Self::run("--port 0", &[])
    }

    /// Runs the image's entry point with the arguments of `docker run IMAGE ...`.
    fn run(arguments: &str, variables: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(fs::canonicalize(binary()).unwrap(), directory.path().join("landline")).unwrap();
        let path = format!("{}:{IMAGE}:{}", directory.path().display(), std::env::var("PATH").unwrap());
        let env = [&[("PATH", path.as_str()), ("CONNECTORS_GCP_ADMIN_ADDRESS", "")], variables].concat();
        let spec = NodeSpec {
            wrapper: vec!["bash".into(), "-c".into(), format!("exec entrypoint {arguments}")],
            env: env.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
            log: directory.path().join("log"),
        };
        Self { node: Node::start(spec).unwrap(), _directory: directory }
    }

    async fn api(&self) -> Api {
        Api::connect(&[self.node.address], "shop".into(), Transport::Grpc).await
    }

    pub async fn apis(&self) -> [Api; 2] {
        [self.api().await, Api::connect(&[self.node.address], "shop2".into(), Transport::Rest).await]
    }

    pub async fn post(&self, path: &str, body: Value) -> rest::Answer {
        rest::json(self.node.address, "POST", path, body).await
    }

    pub async fn get(&self, path: &str) -> Value {
        rest::get(self.node.address, path).await.success()
    }

    pub async fn advance(&self, by: &str) {
        self.post("/emulator/clock", json!({ "advance": by })).await.success();
    }

    async fn fault(&self, rule: Value) {
        self.post("/emulator/faults", rule).await.success();
    }

    async fn shut_down(mut self) {
        assert_eq!(self.post("/shutdown", json!({})).await.body, "Shutting down...\n");
        assert!(self.node.wait(SOON).unwrap().success());
    }
}

async fn wait_for_ready_line(node: &Node) {
    let line = format!("Server started, listening on {}", node.address.port());
    eventually("the ready line", SOON, async || node.log_tail().contains(&line)).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn the_entry_point_runs_the_command_lines_of_testcontainers() {
    for (user, line) in [
        ("Java", "/bin/sh -c 'gcloud beta emulators pubsub start --host-port HOST:PORT'"),
        ("Node.js and Go", "/bin/sh -c 'gcloud beta emulators pubsub start --host-port HOST:PORT --project=test-project'"),
        ("Python", "gcloud beta emulators pubsub start --project=test-project --host-port=HOST:PORT"),
        ("Compose", "gcloud -q --project beta beta emulators pubsub start --data-dir /proc/x --host-port=:PORT --verbosity=info"),
        ("global flags", "gcloud --account a beta emulators pubsub start --trace-token t --format=json --host-port=:PORT"),
        ("flags", "--host=HOST --port=PORT"),
        ("no arguments", ""),
    ] {
        let port = ports::reserve().to_string();
        let variables = [("CONNECTORS_GCP_LOG", "off"), ("CONNECTORS_GCP_PORT", if line.is_empty() { &port } else { "0" })];
        let emulator = Emulator::run(&line.replace("HOST", "127.0.0.1").replace("PORT", &port), &variables);
        assert_eq!(emulator.node.address.port().to_string(), port, "{user}");
        wait_for_ready_line(&emulator.node).await;
        emulator.api().await.pair().await;
        emulator.shut_down().await;
    }
}

#[test]
fn invalid_arguments_are_named() {
    for (argument, named) in [
        ("--host-port=localhost:http", "port number"),
        ("--host-port=8087", "is not a host"),
        ("--set=BROKER_URL=redis://127.0.0.1:1", "--data-dir"),
        ("--set=AUTH=audit", "AUTH"),
    ] {
        let output = Command::new(binary()).args(["emulator", argument]).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{argument}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(named), "{output:?}");
    }
}

#[tokio::test]
async fn the_clock_makes_scheduled_messages_due() {
    use crate::delivery::controls::{DELAYED, HOUR_MS, due_in, label};
    let admin = std::net::SocketAddr::from(([127, 0, 0, 1], ports::reserve()));
    let emulator = Emulator::run(&format!("--port 0 --set ADMIN_ADDRESS={admin}"), &[]);
    let api = emulator.api().await;
    let (topic, subscription) = api
        .pair_with(|s| {
            label(s, &[DELAYED]);
            s.message_retention_duration = Some(seconds(86_400));
        })
        .await;
    assert!(api.update_subscription(&subscription, &["labels"], |s| label(s, &[("landline-paused", "yes")])).await.is_err());
    api.publish(&topic, [due_in(2 * HOUR_MS, "due"), due_in(400 * 24 * HOUR_MS, "too late")]).await;
    // The warning lasts 15 minutes from when the node reads the message, which it can do at any time after the publish.
    let warns = async || {
        let diagnosis = rest::get(admin, "/api/v1/subscriptions/shop/billing/diagnosis").await.json();
        diagnosis["findings"][0]["cause"] == "delivery_time_beyond_retention"
    };
    eventually("the warning for the scheduled message", SOON, warns).await;

    emulator.advance("1h").await;
    assert!(api.pull_now(&subscription, 10).await.is_empty());
    emulator.advance("1h").await;
    assert_eq!(api.take(&subscription).await.text(), "due");
    emulator.advance("365d").await;
    assert!(api.pull_now(&subscription, 10).await.is_empty());

    emulator.advance("34h").await;
    let metrics = String::from_utf8(rest::get(admin, "/metrics").await.body.to_vec()).unwrap();
    // It has been due for 12 of 24 hours.
    assert!(metrics.contains("retention_used_ratio{project_id=\"shop\",subscription_id=\"billing\"} 0.5"), "{metrics}");
    assert_eq!(api.take(&subscription).await.text(), "too late");
    let diagnosis = rest::get(admin, "/api/v1/subscriptions/shop/billing/diagnosis").await.json();
    assert_eq!(diagnosis["findings"][0]["cause"], "delivery_time_beyond_retention", "{diagnosis}");
    let metrics = String::from_utf8(rest::get(admin, "/metrics").await.body.to_vec()).unwrap();
    assert!(metrics.contains("times_beyond_retention_total{project_id=\"shop\",subscription_id=\"billing\"} 1\n"));
}

#[tokio::test]
async fn only_data_dir_keeps_data() {
    let directory = tempfile::tempdir().unwrap();
    let (arguments, url) =
        (format!("--port 0 --data-dir {:?}", directory.path()), format!("embedded:{}", directory.path().display()));
    let first = Emulator::run(&arguments, &[]);
    let (topic, subscription) = first.api().await.pair().await;
    first.advance("1d").await;
    first.api().await.publish_texts(&topic, &["kept"]).await;
    first.shut_down().await;

    let isolated = Emulator::run("--port 0", &[("CONNECTORS_GCP_BROKER_URL", &url)]);
    assert_eq!(code(&isolated.api().await.get_topic(&topic).await), Code::NotFound);
    let second = Emulator::run(&arguments, &[]);
    assert_eq!(second.api().await.take(&subscription).await.text(), "kept");
}

#[tokio::test]
async fn the_variables_of_emulator_images_create_push_subscriptions() {
    let sink = Sink::start().await;
    let endpoint = sink.url("/hook").replace("http://127.0.0.1:", "localhost#");
    let variables = [
        ("PUBSUB_PROJECT1", &*format!("shop,orders:billing+{endpoint}")),
        ("PUBSUB_PROJECT2", "shop,idle:bar+app|81/in:host+app:slow~300:both~5+app/in:url+https://app:82/in:pull+:by-name"),
        ("PUBSUB_PROJECT3", "no-topics"),
        ("PUBSUB_PUSHENDPOINT_by-name", "http://app:83/"),
    ];
    let emulator = Emulator::run("--port 0", &variables);
    let api = emulator.api().await;
    for (id, endpoint, deadline) in [
        ("bar", "http://app:81/in", 10),
        ("host", "http://app", 10),
        ("slow", "", 300),
        ("both", "http://app/in", 5),
        ("url", "https://app:82/in", 10),
        ("pull", "", 10),
        ("by-name", "http://app:83/", 10),
    ] {
        let found = api.get_subscription(&api.subscription(id)).await.unwrap();
        assert_eq!((found.push_config.unwrap().push_endpoint.as_str(), found.ack_deadline_seconds), (endpoint, deadline));
    }
    api.publish_texts(&api.topic("orders"), &["pushed"]).await;
    let pushed = sink.next().await;
    assert_eq!((pushed.target.as_str(), pushed.text().as_str()), ("/hook", "pushed"));
}

#[tokio::test]
async fn serve_has_the_ready_line_and_the_push_form_but_no_control_routes() {
    let fixture = Fixture::start_with(Backend::Embedded, &[("PRELOAD", "shop,orders:billing+app#81:one+two~30")]).await;
    let (node, api) = (&fixture.nodes[0], fixture.api().await);
    wait_for_ready_line(node).await;
    for path in ["/reset", "/shutdown", "/emulator/clock", "/emulator/faults"] {
        assert_eq!(rest::json(node.address, "POST", path, json!({})).await.error_status(), "NOT_FOUND");
    }
    for (id, endpoint) in [("billing", "http://app:81"), ("one+two~30", "")] {
        let found = api.get_subscription(&format!("projects/shop/subscriptions/{id}")).await.unwrap();
        assert_eq!(found.push_config.unwrap().push_endpoint, endpoint);
    }
}

#[tokio::test]
async fn reset_restores_the_state_at_startup() {
    let emulator = Emulator::run("--port 0", &[("PUBSUB_PROJECT1", "shop,orders:billing")]);
    let [api, other] = emulator.apis().await;
    let (topic, subscription) = (api.topic("orders"), api.subscription("billing"));
    let snapshot = pubsub::CreateSnapshotRequest {
        name: other.snapshot("before"),
        subscription: other.pair().await.1,
        ..Default::default()
    };
    other.ok(snapshot).await;
    let schema = json!({ "type": "PROTOCOL_BUFFER", "definition": "syntax = 'proto3'; message Event {}" });
    emulator.post("/v1/projects/shop2/schemas?schemaId=event", schema).await.success();
    emulator.advance("1d").await;
    api.publish_texts(&topic, &["old"]).await;
    emulator.fault(json!({ "method": "Publish", "error": "INTERNAL" })).await;

    assert_eq!(emulator.post("/reset", json!({})).await.body, "Resetting...\n");
    for list in ["topics", "subscriptions", "snapshots", "schemas"] {
        assert_eq!(emulator.get(&format!("/v1/projects/shop2/{list}")).await, json!({}));
    }
    api.publish_texts(&topic, &["new"]).await;
    let received = api.take(&subscription).await;
    assert_eq!(received.text(), "new");
    assert!(received.message.publish_time.unwrap().seconds <= timestamp(1).seconds);
}

#[tokio::test]
async fn deduplication_keys_follow_the_clock_and_end_with_a_reset() {
    use crate::delivery::deduplication::{deduplicating, keyed};
    let emulator = Emulator::start();
    let [api, _] = emulator.apis().await;
    let topic = api.ok(deduplicating(&api, "orders")).await.name;
    let publish = async || api.publish(&topic, [keyed("m", "1")]).await;
    let first = publish().await;
    assert_eq!(publish().await, first);
    emulator.advance("1d").await;
    let second = publish().await;
    assert_ne!(second, first);
    assert_eq!(emulator.post("/reset", json!({})).await.status, 200);
    api.ok(deduplicating(&api, "orders")).await;
    assert_ne!(publish().await, second);
}

#[tokio::test]
async fn short_deadlines_and_export_settings_are_accepted() {
    let emulator = Emulator::start();
    for api in emulator.apis().await {
        let export = pubsub::BigQueryConfig { table: "shop.sales.orders".into(), ..Default::default() };
        let (topic, subscription) = api.pair_with(|s| (s.ack_deadline_seconds, s.bigquery_config) = (1, Some(export))).await;
        assert_eq!(api.get_subscription(&subscription).await.unwrap().ack_deadline_seconds, 1);
        assert!(
            emulator.node.log_tail().lines().any(|line| line.contains("nothing is exported") && line.contains(&subscription))
        );
        api.publish_texts(&topic, &["one"]).await;
        api.extend(&subscription, &api.pull(&subscription, 1).await, 1).await;
        let mut stream = api.stream_with(&subscription, |request| request.stream_ack_deadline_seconds = 1).await;
        assert_eq!(texts(&stream.messages(2).await), ["one", "one"]);
    }
}

#[tokio::test]
async fn any_project_id_works_and_its_data_opens_in_serve() {
    let directory = tempfile::tempdir().unwrap();
    let emulator =
        Emulator::run(&format!("--port 0 --data-dir {:?}", directory.path()), &[("PUBSUB_PROJECT1", "two words,preloaded")]);
    for (project, transport) in
        [("two words", Transport::Rest), ("${PROJECT}", Transport::Grpc), ("<caf\u{e9}@\"\\#>", Transport::Grpc)]
    {
        let api = Api::connect(&[emulator.node.address], project.into(), transport).await;
        let (topic, subscription) = api.pair().await;
        api.publish_texts(&topic, &["one"]).await;
        assert_eq!(api.take(&subscription).await.text(), "one");
        api.assert_drained(&topic, &subscription).await;
    }
    emulator.get("/v1/projects/two%20words/topics/preloaded").await;
    assert_eq!(rest::json(emulator.node.address, "PUT", "/v1/projects/a%1Bb/topics/orders", json!({})).await.status, 400);
    let (topic, subscription) = emulator.api().await.pair().await;
    emulator.shut_down().await;

    let fixture =
        Fixture::start_with(Backend::Embedded, &[("BROKER_URL", &format!("embedded:{}", directory.path().display()))]).await;
    let api = fixture.api().await;
    api.publish_texts(&topic, &["served"]).await;
    assert_eq!(api.take(&subscription).await.text(), "served");
    assert_eq!(rest::get(api.address(), "/v1/projects/two%20words/topics").await.status, 400);
}

#[tokio::test]
async fn what_only_googles_emulator_accepts_is_accepted_with_a_warning() {
    let (emulator, fixture, sink) = (Emulator::start(), Fixture::start(Backend::Embedded).await, Sink::start().await);
    let nodes = [(emulator.node.address, 200), (fixture.nodes[0].address, 400)];
    let (topic, subscription) = emulator.api().await.pair().await;
    Api::connect(&[nodes[1].0], "shop".into(), Transport::Grpc).await.pair().await;
    let (labels, endpoint) = (json!({ "Env": "a.b" }), sink.url("/"));
    let publish = |message: Value| json!({ "messages": [message] });
    let transformed =
        json!({ "messageTransforms": [{ "javascriptUdf": { "functionName": "f", "code": "function f(m) { return m }" } }] });
    for (address, _) in nodes {
        rest::json(address, "PUT", "/v1/projects/shop/topics/dead", transformed.clone()).await.success();
    }
    for (path, body) in [
        (
            "topics/ingested",
            json!({ "ingestionDataSourceSettings": { "cloudStorage": { "bucket": "uploads", "textFormat": {} } } }),
        ),
        ("topics/labelled", json!({ "labels": labels })),
        ("topics/encrypted", json!({ "kmsKeyName": "key" })),
        ("topics/located", json!({ "messageStoragePolicy": {} })),
        ("snapshots/labelled", json!({ "subscription": subscription, "labels": labels })),
        ("subscriptions/labelled", json!({ "topic": topic, "labels": labels })),
        ("subscriptions/dead", json!({ "topic": topic, "deadLetterPolicy": { "deadLetterTopic": "projects/shop/topics/dead" } })),
        ("subscriptions/brief", json!({ "topic": topic, "expirationPolicy": { "ttl": "60s" } })),
        ("subscriptions/token", json!({ "topic": topic, "pushConfig": { "pushEndpoint": endpoint, "oidcToken": {} } })),
        (
            "subscriptions/once",
            json!({ "topic": topic, "pushConfig": { "pushEndpoint": endpoint }, "enableExactlyOnceDelivery": true }),
        ),
        (
            "topics/orders:publish",
            publish(json!({ "attributes": { "goog": "x".repeat(2000) }, "orderingKey": "k".repeat(2000) })),
        ),
    ] {
        for (address, status) in nodes {
            let verb = if path.contains(':') { "POST" } else { "PUT" };
            assert_eq!(
                rest::json(address, verb, &format!("/v1/projects/shop/{path}"), body.clone()).await.status,
                status,
                "{path}"
            );
        }
    }
    for _ in ["token", "once"] {
        assert_eq!(sink.next().await.json()["message"]["attributes"]["goog"], "x".repeat(2000));
    }
    assert_eq!(emulator.get("/v1/projects/shop/topics/labelled").await["labels"], labels);
    assert!(emulator.node.log_tail().contains("accepted only by the emulator"));
    emulator.advance("1h").await;
    assert_eq!(emulator.get("/v1/projects/shop/subscriptions/brief").await["expirationPolicy"]["ttl"], "60s");
}

#[tokio::test]
async fn pages_on_localhost_may_call_the_api() {
    let emulator = Emulator::start();
    let local =
        ["http://localhost:4200", "https://localhost", "http://127.0.0.1:3000", "http://[::1]:3000", "http://ui.localhost"];
    for origin in local.into_iter().chain(["https://example.com", "http://localhost.example.com", "null"]) {
        for (verb, path) in
            [("GET", "/v1/projects/shop/topics"), ("OPTIONS", "/v1/projects/shop/topics/orders"), ("POST", "/reset")]
        {
            let headers = [("origin", origin), ("access-control-request-method", "PUT")];
            let response = rest::send(emulator.node.address, verb, path, &headers, "").await;
            let allowed = response.headers.get("access-control-allow-origin").map(|value| value.to_str().unwrap());
            let status = if verb == "POST" && !local.contains(&origin) { 403 } else { 200 };
            assert_eq!((response.status.as_u16(), allowed), (status, local.contains(&origin).then_some(origin)), "{verb}");
        }
    }
    let topic = emulator.api().await.create_topic("orders").await;
    for path in ["/reset", "/shutdown", "/emulator/clock", "/emulator/faults"] {
        assert_eq!(rest::send(emulator.node.address, "POST", path, &[("origin", "https://example.com")], "").await.status, 403);
    }
    emulator.get(&format!("/v1/{topic}")).await;
}

#[tokio::test]
async fn the_admin_port_shows_messages_without_a_password() {
    let admin = format!("127.0.0.1:{}", ports::reserve());
    let emulator = Emulator::run("--port 0", &[("CONNECTORS_GCP_ADMIN_ADDRESS", &admin)]);
    let api = emulator.api().await;
    api.publish_texts(&api.pair().await.0, &["visible"]).await;
    let page = rest::get(admin.parse().unwrap(), "/api/v1/subscriptions/shop/billing/messages").await.success();
    assert_eq!(page["messages"][0]["text"], "visible");
}

#[tokio::test]
async fn advancing_the_clock_passes_deadlines_backoff_retention_and_expiration() {
    let emulator = Emulator::start();
    let api = emulator.api().await;
    let retry = pubsub::RetryPolicy { minimum_backoff: Some(seconds(600)), maximum_backoff: Some(seconds(600)) };
    let (topic, subscription) = api.pair_with(|s| (s.ack_deadline_seconds, s.retry_policy) = (600, Some(retry))).await;
    api.publish_texts(&topic, &["one"]).await;
    api.pull(&subscription, 1).await;
    emulator.advance("601s").await;
    assert!(api.pull_now(&subscription, 1).await.is_empty());
    emulator.advance("10m").await;
    assert_eq!(texts(&api.pull_now(&subscription, 1).await), ["one"]);
    assert_eq!(emulator.get("/emulator/clock").await["offset"], "1201s");

    // One step passes both the deadline and the backoff that follows it, and wakes a waiting stream.
    let streamed = api.create_subscription_with("streamed", &topic, |s| s.retry_policy = Some(retry)).await;
    let mut stream = api.stream_with(&streamed, |request| request.stream_ack_deadline_seconds = 600).await;
    api.publish_texts(&topic, &["two"]).await;
    stream.message().await;
    emulator.advance("21m").await;
    assert_eq!(stream.message().await.text(), "two");

    emulator.advance("8d").await;
    api.assert_drained(&topic, &subscription).await;
    emulator.advance("32d").await;
    assert_eq!(code(&api.get_subscription(&subscription).await), Code::NotFound);
}

#[tokio::test]
async fn an_empty_request_keeps_the_ack_deadline_of_its_stream() {
    let emulator = Emulator::start();
    let api = emulator.api().await;
    let (topic, subscription) = api.pair().await;
    let configure = |first: &mut pubsub::StreamingPullRequest| {
        first.stream_ack_deadline_seconds = 600;
        first.protocol_version = 1;
    };
    let mut stream = api.stream_with(&subscription, configure).await;
    stream.send(Default::default());
    stream.response(SOON).await.expect("the response to the empty request");

    api.publish_texts(&topic, &["held"]).await;
    stream.message().await;
    stream.half_close();
    assert_eq!(stream.end_code().await, Code::Ok);

    emulator.advance("5m").await;
    assert!(api.pull_now(&subscription, 1).await.is_empty());
    emulator.advance("6m").await;
    assert_eq!(api.pull(&subscription, 1).await[0].text(), "held");
}

/// The emulator accepts the name of any key.
#[test]
fn gclouds_flags_give_an_encryption_key_in_parts() {
    let emulator = Emulator::start();
    let key_after = |arguments: &str| {
        let arguments = format!("topics {arguments} --endpoint {} --format value(kmsKeyName)", emulator.node.address);
        let arguments = arguments.replace("KEY", "--topic-encryption-key");
        let output = Command::new(binary()).args(arguments.split(' ')).env_remove("CLOUDSDK_CORE_PROJECT").output().unwrap();
        String::from_utf8(if output.status.success() { output.stdout } else { output.stderr }).unwrap()
    };

    let created = key_after("create shop/orders KEY=one KEY-keyring=queues KEY-location=eu KEY-project=vault");
    assert_eq!(created, "projects/vault/locations/eu/keyRings/queues/cryptoKeys/one\n");
    let updated = key_after("update shop/orders KEY=two KEY-keyring=queues KEY-location=eu");
    assert_eq!(updated, "projects/shop/locations/eu/keyRings/queues/cryptoKeys/two\n");
    assert_eq!(key_after(&format!("update shop/orders KEY={} KEY-location=us", created.trim())), created);

    assert!(key_after("update shop/orders KEY=two KEY-keyring=queues").contains("--topic-encryption-key-location is required"));
    assert!(key_after("create shop/plain KEY-keyring=queues").contains("--topic-encryption-key <NAME>"));
}

#[tokio::test]
async fn a_push_has_empty_data_as_in_googles_emulator() {
    let (emulator, sink) = (Emulator::start(), Sink::start().await);
    let api = emulator.api().await;
    let config = pubsub::PushConfig { push_endpoint: sink.url("/"), ..Default::default() };
    let (topic, _) = api.pair_with(|s| s.push_config = Some(config)).await;

    api.publish(&topic, [message("").attribute("only", "this")]).await;
    assert_eq!(sink.next().await.json()["message"]["data"], "");
}

#[tokio::test]
async fn push_follows_the_clock_but_its_tokens_do_not() {
    let (emulator, sink) = (Emulator::start(), Sink::start().await);
    let api = emulator.api().await;
    let topic = api.create_topic("orders").await;
    let push = json!({ "pushEndpoint": sink.url("/"), "oidcToken": { "serviceAccountEmail": "push@example.com" } });
    let body = json!({ "topic": topic, "pushConfig": push, "retryPolicy": { "minimumBackoff": "600s" } });
    rest::json(emulator.node.address, "PUT", "/v1/projects/shop/subscriptions/billing", body).await.success();
    sink.answer_all(500);
    emulator.advance("1d").await;
    api.publish_texts(&topic, &["one"]).await;
    let pushed = sink.next().await;
    let claims = BASE64_URL_SAFE_NO_PAD.decode(pushed.header("authorization").unwrap().split('.').nth(1).unwrap()).unwrap();
    assert!(serde_json::from_slice::<Value>(&claims).unwrap()["iat"].as_i64().unwrap() <= timestamp(1).seconds);
    eventually("retries without the push backoff", SOON, async || {
        emulator.advance("10m").await;
        sink.count() >= 15
    })
    .await;
}

#[tokio::test]
async fn rules_fail_and_delay_the_next_calls_on_a_resource() {
    let emulator = Emulator::start();
    for api in emulator.apis().await {
        let (topic, subscription) = api.pair().await;
        emulator.fault(json!({ "method": "Publish", "resource": topic, "error": "UNAVAILABLE", "count": 2 })).await;
        emulator.fault(json!({ "method": "Publish", "resource": topic, "delay": "300ms" })).await;
        api.publish(&api.create_topic("orders2").await, [message(vec![b'x'; 200_000])]).await;
        assert_eq!(api.fails(publish_request(&topic, [message("lost")])).await, Code::Unavailable);
        assert_eq!(emulator.get("/emulator/faults").await["faults"][0]["count"], 1);
        let mut compressing = PublisherClient::new(api.channel()).send_compressed(CompressionEncoding::Gzip);
        assert_eq!(compressing.publish(publish_request(&topic, [message("lost")])).await.unwrap_err().code(), Code::Unavailable);
        let began = Instant::now();
        api.publish_texts(&topic, &["late"]).await;
        assert!(began.elapsed() >= Duration::from_millis(300));

        emulator.fault(json!({ "method": "UpdateSubscription", "resource": subscription, "error": "ABORTED" })).await;
        assert_eq!(code(&api.update_subscription(&subscription, &["labels"], |_| {}).await), Code::Aborted);
        emulator.fault(json!({ "method": "StreamingPull", "resource": api.parent(), "error": "PERMISSION_DENIED" })).await;
        emulator.fault(json!({ "method": "StreamingPull", "delay": "1ms", "count": 9 })).await;
        assert_eq!(api.refused_stream(stream::first(&subscription)).await, Code::PermissionDenied);
        assert_eq!(api.stream(&subscription).await.message().await.text(), "late");
        let cleared = rest::send(emulator.node.address, "DELETE", "/emulator/faults", &[], "").await;
        assert_eq!(cleared.success(), json!({ "faults": [] }));
    }
}

#[tokio::test]
async fn a_rule_delivers_acknowledged_messages_once_more() {
    let (emulator, sink) = (Emulator::start(), Sink::start().await);
    for api in emulator.apis().await {
        let (topic, subscription) = api.pair().await;
        let config = pubsub::PushConfig { push_endpoint: sink.url("/"), ..Default::default() };
        let push = api.create_subscription_with("push", &topic, |s| s.push_config = Some(config)).await;
        for resource in [&subscription, &push] {
            emulator.fault(json!({ "resource": resource, "duplicate": true, "count": 2 })).await;
        }
        for text in ["one", "two"] {
            let id = api.publish_texts(&topic, &[text]).await.remove(0);
            for _ in 0..2 {
                assert_eq!(api.take(&subscription).await.id(), id);
                assert_eq!(sink.next().await.text(), text);
            }
        }
        api.assert_drained(&topic, &subscription).await;
        assert_eq!(sink.next().await.text(), "fence");
    }
}

#[tokio::test]
async fn later_messages_of_an_ordering_key_follow_a_redelivery_or_a_duplicate() {
    let emulator = Emulator::start();
    let api = emulator.api().await;
    let (topic, subscription) = api.pair_with(|s| (s.enable_message_ordering, s.ack_deadline_seconds) = (true, 600)).await;
    api.publish(&topic, ["one", "two"].map(|text| message(text).key("key"))).await;
    let received = api.pull(&subscription, 2).await;
    api.ack(&subscription, &received[1..]).await;
    api.nack(&subscription, &received[..1]).await;
    for expected in ["one", "two"] {
        assert_eq!(api.take(&subscription).await.text(), expected);
    }

    api.publish(&topic, ["three", "four"].map(|text| message(text).key("key"))).await;
    emulator.fault(json!({ "duplicate": true })).await;
    api.ack(&subscription, &api.pull(&subscription, 2).await).await;
    for expected in ["three", "four"] {
        assert_eq!(api.take(&subscription).await.text(), expected);
    }
    api.assert_drained(&topic, &subscription).await;
}

#[tokio::test]
async fn invalid_control_requests_change_nothing() {
    let emulator = Emulator::start();
    let (topic, exactly_once) = emulator.api().await.pair_with(|s| s.enable_exactly_once_delivery = true).await;
    for (route, body, named) in [
        ("clock", json!({ "advance": "-5s" }), "not a duration"),
        ("clock", json!({ "advance": "101y" }), "100 years"),
        ("clock", json!({ "seconds": 5 }), "seconds"),
        ("faults", json!({ "method": "Publish" }), "an error or a delay"),
        ("faults", json!({ "method": "Send", "error": "INTERNAL" }), "Publish"),
        ("faults", json!({ "method": "Pull", "error": "OK" }), "error code"),
        ("faults", json!({ "method": "Pull", "delay": "1h" }), "600s"),
        ("faults", json!({ "method": "Pull", "delay": "1s", "resource": "billing" }), "full name"),
        ("faults", json!({ "method": "Pull", "delay": "1s", "resource": topic }), "name of a subscription"),
        ("faults", json!({ "method": "Publish", "delay": "1s", "resource": exactly_once }), "name of a topic"),
        ("faults", json!({ "duplicate": true, "count": 0 }), "count"),
        ("faults", json!({ "duplicate": true, "resource": topic }), "subscription"),
        ("faults", json!({ "duplicate": true, "resource": exactly_once }), "exactly-once"),
    ] {
        let response = emulator.post(&format!("/emulator/{route}"), body).await;
        assert_eq!(response.status, 400);
        assert!(response.json()["error"]["message"].as_str().unwrap().contains(named), "{response:?}");
    }
    assert_eq!(emulator.get("/emulator/clock").await["offset"], "0s");
    assert_eq!(emulator.get("/emulator/faults").await["faults"], json!([]));
}
