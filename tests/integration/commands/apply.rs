//! `landline apply` and the file at the start: one file, one planner.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use landline::api::proto::pubsub::{DeleteTopicRequest, GetSchemaRequest, SchemaView};
use serde_json::{Value, json};
use tonic::Code;

use crate::{
    delivery::controls::{PAUSED, set_labels},
    fixture::{Api, Backend, Fixture, api::publish_request, eventually, message, node::binary, wait::SOON},
    for_durable_backends, for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    an_invalid_file_changes_nothing_and_a_dry_run_reports_the_same_error,
    a_file_is_applied_once_and_changes_are_shown_field_by_field,
    a_new_topic_accepts_no_message_until_its_subscriptions_exist,
);
for_durable_backends!(
    #[before_commit(Embedded)]
    a_start_does_not_replace_a_deleted_topic_with_subscriptions
);
for_one_backend!(
    prune_rejects_a_file_without_resources_of_the_project,
    an_empty_file_gets_a_warning,
    prune_stops_at_a_policy_that_the_file_omits,
    prune_stops_at_a_resource_that_the_file_needs,
    prune_stops_at_a_topic_that_another_project_reads,
    a_pause_stays_unless_the_file_names_its_label,
    a_file_is_read_from_standard_input,
    what_the_file_does_not_have_is_deleted_only_on_demand,
    mistakes_in_the_file_are_named_with_their_place,
    a_wish_that_cannot_be_fulfilled_changes_nothing,
    the_default_ack_deadline_of_exactly_once_delivery_is_no_difference,
    the_file_at_the_start_updates_what_exists_only_where_that_is_asked_for,
    an_operators_changes_survive_a_start_and_do_not_stop_it,
    releasing_scheduled_messages_is_announced,
    a_deleted_topic_with_subscriptions_is_replaced_only_on_demand,
    prune_replaces_a_deleted_topic_only_if_it_deletes_all_its_subscriptions,
);

const FILE: &str = r#"
schemas:
  - name: projects/P/schemas/order
    type: AVRO
    revisions:
      - definition: '{"type":"record","name":"Order","fields":[{"name":"id","type":"string"}]}'
      - definition: '{"type":"record","name":"Order","fields":[{"name":"id","type":"string"},{"name":"n","type":"int","default":0}]}'
topics:
  - name: projects/P/topics/orders
    labels: { team: shop }
    schemaSettings: { schema: projects/P/schemas/order, encoding: JSON }
  - name: projects/P/topics/a%b~c+d
    messageRetentionDuration: 3600s
subscriptions:
  - name: projects/P/subscriptions/billing
    topic: projects/P/topics/orders
    ack_deadline_seconds: 30
    retainAckedMessages: false
    enableMessageOrdering: true
    expirationPolicy: {}
    retryPolicy: { minimumBackoff: 5s }
    deadLetterPolicy: { deadLetterTopic: projects/P/topics/a%b~c+d, maxDeliveryAttempts: 7 }
  - name: projects/P/subscriptions/push
    topic: projects/P/topics/orders
    pushConfig: { pushEndpoint: "http://127.0.0.1:9/x?y=z" }
policies:
  - resource: projects/P/topics/orders
    bindings:
      - role: roles/pubsub.publisher
        members: ["serviceAccount:b@shop.example", "user:a@shop.example"]
"#;

/// Runs `landline apply` on a text in which `P` is the client's project.
fn apply(server: &Fixture, api: &Api, text: &str, arguments: &[&str]) -> (Option<i32>, String, String) {
    let path = server.folder.path().join("resources.yaml");
    fs::write(&path, text.replace("projects/P/", &format!("projects/{}/", api.project))).unwrap();
    let output = run(&path, &server.nodes[0].address.to_string(), arguments);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace(&api.project, "P");
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

fn run(path: &Path, endpoint: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command.args(["apply", "-f", path.to_str().unwrap(), "--endpoint", endpoint]).args(arguments);
    command.output().unwrap()
}

async fn a_file_is_applied_once_and_changes_are_shown_field_by_field(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let (code, shown, _) = apply(&server, &api, FILE, &["--dry-run"]);
    assert_eq!(code, Some(2), "{shown}");
    assert!(shown.contains("+ subscription projects/P/subscriptions/billing\n"), "{shown}");
    assert!(
        shown.ends_with("6 to create, 0 to update, 0 that can't be changed, 0 to delete; 0 already as in the file\n"),
        "{shown}"
    );
    assert!(api.get_topic(&api.topic("orders")).await.is_err(), "a dry run creates nothing");

    let (code, shown, told) = apply(&server, &api, FILE, &[]);
    assert_eq!((code, told.as_str()), (Some(0), ""), "{shown}");
    let nothing = "0 to create, 0 to update, 0 that can't be changed, 0 to delete; 6 already as in the file\n";
    for (arguments, summary) in [(&["--dry-run"][..], ""), (&[], "applied: 0 created, 0 updated, 0 deleted\n")] {
        assert_eq!(apply(&server, &api, FILE, arguments), (Some(0), format!("{nothing}{summary}"), String::new()));
    }
    let request = GetSchemaRequest { name: api.schema("order"), view: SchemaView::Full as i32 };
    assert!(api.ok(request).await.definition.contains("\"n\""), "the last revision is the newest");

    let changed = FILE
        .replace("team: shop", "tier: '1'")
        .replace("seconds: 30", "seconds: 45")
        .replace("minimumBackoff: 5s", "minimumBackoff: 6s")
        .replace(", \"user:a@shop.example\"", "");
    let expected = "\
~ topic projects/P/topics/orders
    labels.tier: (none) -> \"1\"
    labels.team: \"shop\" -> (none)
~ subscription projects/P/subscriptions/billing
    ackDeadlineSeconds: 30 -> 45
    retryPolicy.minimumBackoff: \"5s\" -> \"6s\"
~ policy of projects/P/topics/orders
    roles/pubsub.publisher: [\"serviceAccount:b@shop.example\",\"user:a@shop.example\"] -> [\"serviceAccount:b@shop.example\"]
0 to create, 3 to update, 0 that can't be changed, 0 to delete; 3 already as in the file
applied: 0 created, 3 updated, 0 deleted
";
    assert_eq!(apply(&server, &api, &changed, &[]), (Some(0), expected.into(), String::new()));
    let (code, shown, _) = apply(&server, &api, &changed, &["--dry-run"]);
    assert_eq!((code, shown.as_str()), (Some(0), nothing));
    let billing = api.get_subscription(&api.subscription("billing")).await.unwrap();
    assert_eq!(billing.dead_letter_policy.unwrap().max_delivery_attempts, 7, "what is not named in a change stays");
}

async fn what_the_file_does_not_have_is_deleted_only_on_demand(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let other = server.api().await;
    let kept = other.create_topic("kept").await;
    let topic = api.create_topic("old").await;
    api.create_subscription("old", &topic).await;
    let (code, shown, _) = apply(&server, &api, FILE, &[]);
    assert!(code == Some(0) && !shown.contains("\n- "), "{shown}");
    let (code, shown, _) = apply(&server, &api, FILE, &["--prune", &api.project, "--dry-run"]);
    assert_eq!(code, Some(2));
    assert!(shown.starts_with("- subscription projects/P/subscriptions/old\n- topic projects/P/topics/old\n"), "{shown}");
    api.get_topic(&topic).await.unwrap();
    let (code, ..) = apply(&server, &api, FILE, &["--prune", &api.project]);
    assert_eq!(code, Some(0));
    assert!(api.get_topic(&topic).await.is_err() && api.get_subscription(&api.subscription("old")).await.is_err());
    api.get_subscription(&api.subscription("billing")).await.unwrap();
    api.get_topic(&kept).await.unwrap();
}

async fn mistakes_in_the_file_are_named_with_their_place(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    for (text, told) in [
        ("topics:\n  - name: projects/P/topics/abc\n    colour: red", "3:5: projects/P/topics/abc: Unknown name \"colour\""),
        ("tropics: []", "1:1: unknown key \"tropics\"; expected schemas, topics, subscriptions or policies"),
        ("topics:\n  - labels: {}", "2:5: an item of topics has no name: {\"labels\":{}}"),
        ("topics:\n  - name: orders", "2:11: name: \"orders\" is not a valid name; expected projects/PROJECT/topics/ID"),
        ("topics: [", "resources.yaml:"),
        (
            "subscriptions:\n  - name: projects/P/subscriptions/abc\n    topic: projects/P/topics/abc\n    ackDeadlineSeconds: soon",
            "4:25: projects/P/subscriptions/abc: Invalid value at 'ack_deadline_seconds' (TYPE_INT32), \"soon\"",
        ),
        ("topics:\n  - name: projects/P/topics/abc\n    labels:", "3:5: projects/P/topics/abc: labels has no value"),
        (
            "topics:\n  - name: projects/P/topics/abc\n  - name: projects/P/topics/abc",
            "3:11: projects/P/topics/abc is already defined on line 2",
        ),
        // What only the server can say.
        ("topics:\n  - name: projects/P/topics/x", "resources.yaml:2:11: projects/P/topics/x: INVALID_ARGUMENT"),
        (
            "subscriptions:\n  - name: projects/P/subscriptions/abc\n    topic: projects/P/topics/none",
            "resources.yaml:2:11: subscription projects/P/subscriptions/abc: NOT_FOUND",
        ),
    ] {
        let (code, _, error) = apply(&server, &api, text, &[]);
        assert!(code == Some(1) && error.contains(told), "{text}:\n{error}");
    }
    let nowhere = run(&server.folder.path().join("resources.yaml"), "127.0.0.1:1", &["--dry-run"]);
    assert_eq!(nowhere.status.code(), Some(1));
}

async fn a_wish_that_cannot_be_fulfilled_changes_nothing(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    assert_eq!(apply(&server, &api, FILE, &[]).0, Some(0));
    let text = FILE.replace("enableMessageOrdering: true", "filter: attributes:x").replace("team: shop", "team: other");
    let (code, shown, told) = apply(&server, &api, &text, &[]);
    assert_eq!(code, Some(1));
    let filter =
        "    filter: (none) -> \"attributes:x\" (can't be changed: delete and recreate the resource, or keep the old value)\n";
    assert!(shown.contains(&format!("! subscription projects/P/subscriptions/billing\n{filter}")), "{shown}");
    assert!(told.contains("nothing was changed"), "{told}");
    assert_eq!(apply(&server, &api, &text, &["--dry-run"]), (code, shown, told));
    assert_eq!(api.get_topic(&api.topic("orders")).await.unwrap().labels["team"], "shop");
}

async fn the_default_ack_deadline_of_exactly_once_delivery_is_no_difference(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let file = |deadline: &str| {
        let common = "topic: projects/P/topics/orders, enableExactlyOnceDelivery: true";
        format!(
            "topics: [{{name: projects/P/topics/orders}}]\nsubscriptions:\n\
             - {{name: projects/P/subscriptions/old, {common}, {deadline}}}\n- {{name: projects/P/subscriptions/new, {common}}}"
        )
    };
    assert_eq!(apply(&server, &api, &file("ackDeadlineSeconds: 10"), &[]).0, Some(0));
    assert_eq!(api.get_subscription(&api.subscription("old")).await.unwrap().ack_deadline_seconds, 10);
    for deadline in ["ackDeadlineSeconds: 10", "ackDeadlineSeconds: 0", ""] {
        let (code, shown, told) = apply(&server, &api, &file(deadline), &["--dry-run"]);
        assert_eq!(code, Some(0), "{shown}{told}");
    }
}

async fn the_file_at_the_start_updates_what_exists_only_where_that_is_asked_for(backend: Backend) {
    for (mode, seconds) in [("keep", 30), ("update", 45)] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("resources.yaml");
        let settings = [("PRELOAD_FILE", path.to_str().unwrap()), ("PRELOAD_EXISTING", mode)];
        fs::write(&path, FILE.replace("/P/", "/shop/")).unwrap();
        let mut server = Fixture::start_with(backend, &settings).await;
        let text = FILE.replace("/P/", "/shop/").replace("seconds: 30", "seconds: 45");
        fs::write(&path, text).unwrap();
        let api = Api::connect(&[server.nodes[0].address], "shop".into(), crate::fixture::Transport::Grpc).await;
        api.ok(DeleteTopicRequest { topic: api.topic("a%b~c+d") }).await;
        server.nodes[0].restart();
        let api = Api::connect(&[server.nodes[0].address], "shop".into(), crate::fixture::Transport::Grpc).await;
        let billing = api.get_subscription(&api.subscription("billing")).await.unwrap();
        assert_eq!(billing.ack_deadline_seconds, seconds, "{mode}");
        api.get_topic(&api.topic("a%b~c+d")).await.unwrap();
        let url = format!("http://{}/v1/{}:getIamPolicy", server.nodes[0].address, api.topic("orders"));
        let policy: Value = serde_json::from_str(&reqwest::get(url).await.unwrap().text().await.unwrap()).unwrap();
        assert_eq!(policy["bindings"][0]["role"], json!("roles/pubsub.publisher"));
    }
}

async fn an_invalid_file_changes_nothing_and_a_dry_run_reports_the_same_error(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    assert_eq!(apply(&server, &api, FILE, &[]).0, Some(0));
    let new = "subscriptions:\n  - name: projects/P/subscriptions/new\n    topic: projects/P/topics";
    for (invalid, cause) in [
        (format!("{new}/orders\n    ackDeadlineSeconds: 5000"), "5000"),
        (format!("{new}/first\n    filter: attributes.a == \"b\""), "filter"),
        (format!("{new}/missing"), "NOT_FOUND"),
        // Invalid only together with the push endpoint that the subscription already has.
        ("subscriptions: [{name: projects/P/subscriptions/push, enableExactlyOnceDelivery: yes}]".into(), "INVALID_ARGUMENT"),
        ("policies: [{resource: projects/P/topics/orders, bindings: [{role: roles/x, members: [allUsers]}]}]".into(), "roles/x"),
    ] {
        let text = format!("topics: [{{name: projects/P/topics/first}}]\n---\n{invalid}");
        let applied = apply(&server, &api, &text, &[]);
        assert!(applied.0 == Some(1) && applied.2.contains(cause), "{applied:?}");
        assert_eq!(apply(&server, &api, &text, &["--dry-run"]), applied);
        assert!(api.get_topic(&api.topic("first")).await.is_err(), "{invalid}");
    }

    let revision = api.ok(GetSchemaRequest { name: api.schema("order"), view: SchemaView::Full as i32 }).await.revision_id;
    let settings = format!("{{schema: projects/P/schemas/order, encoding: JSON, firstRevisionId: {revision}}}");
    let valid = format!("topics: [{{name: projects/P/topics/first, schemaSettings: {settings}}}]\n{new}/orders");
    let (code, _, error) = apply(&server, &api, &valid, &[]);
    assert_eq!((code, error.as_str()), (Some(0), ""), "a file may refer to resources that only the server has");
}

async fn prune_rejects_a_file_without_resources_of_the_project(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let topic = api.create_topic("kept").await;
    for text in ["", "# nothing\n---\n", "topics: []", "topics: [{name: projects/another/topics/orders}]"] {
        let (code, _, error) = apply(&server, &api, text, &["--prune", &api.project]);
        assert!(code == Some(1) && error.contains("has no resources of project \"P\""), "{text}: {error}");
        api.get_topic(&topic).await.unwrap();
    }
}

async fn a_file_is_read_from_standard_input(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let path = server.folder.path().join("utf-16.yaml");
    let text = format!("\u{FEFF}topics:\r\n  - name: {}\r\n", api.topic("piped"));
    fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let mut command = Command::new(binary());
    command.args(["apply", "-f", "-", "--endpoint", &api.address().to_string()]).stdin(fs::File::open(path).unwrap());
    assert!(command.output().unwrap().status.success());
    api.get_topic(&api.topic("piped")).await.unwrap();
}

#[test]
fn check_config_reads_every_file_that_serve_would() {
    let directory = tempfile::tempdir().unwrap();
    let check = |settings: &[&str]| {
        let arguments = settings.iter().flat_map(|setting| ["--set", setting]);
        let output = Command::new(binary()).current_dir(&directory).args(arguments).arg("check-config").output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for settings in [
        &["PRELOAD_FILE=missing.yaml"][..],
        &["ADMIN_PASSWORD_FILE=missing.yaml"],
        &["PUSH_CA_FILE=missing.yaml"],
        &["OTLP_CA_FILE=missing.yaml", "OTLP_ENDPOINT=https://127.0.0.1:1"],
        &["AUTH_POLICY_FILE=missing.yaml", "AUTH=enforce"],
        &["AUTH_OIDC_CA_FILE=missing.yaml", "AUTH=audit", "AUTH_OIDC_ISSUERS=https://127.0.0.1:1", "AUTH_AUDIENCES=a"],
        &["TLS_CERT_FILE=missing.yaml", "TLS_KEY_FILE=missing.yaml"],
    ] {
        let (code, error) = check(settings);
        assert!(code == Some(1) && error.contains("missing.yaml"), "{settings:?}: {error}");
    }
    for (seconds, expected) in [("seconds: 30", 0), ("seconds: 5000", 1)] {
        fs::write(directory.path().join("a.yaml"), FILE.replace("/P/", "/shop/").replace("seconds: 30", seconds)).unwrap();
        let (code, error) = check(&["PRELOAD_FILE=a.yaml"]);
        assert_eq!(code, Some(expected), "{error}");
    }
    assert!(!directory.path().join("data").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn preloaded_resources_return_after_the_broker_is_emptied() {
    let server = Fixture::start_with(Backend::TwoNodes, &[("PRELOAD", "shop,orders:billing")]).await;
    let api = Api::connect(&[server.nodes[0].address], "shop".into(), crate::fixture::Transport::Grpc).await;
    let subscription = api.subscription("billing");
    server.redis.as_ref().unwrap().command(&["FLUSHALL"]).unwrap();
    eventually("the subscription returns", SOON, async || api.get_subscription(&subscription).await.is_ok()).await;
    let topic = api.topic("orders");
    eventually("the topic is complete", SOON, async || api.get_topic(&topic).await.unwrap().labels.is_empty()).await;

    api.publish_texts(&topic, &["after"]).await;
    assert_eq!(api.take(&subscription).await.text(), "after");
}

/// A file with the topic `orders`, and a subscription for each ID with its further fields.
fn subscriptions(fields: &[(&str, &str)]) -> String {
    let line = |(id, fields): &(&str, &str)| {
        format!("- {{name: projects/P/subscriptions/{id}, topic: projects/P/topics/orders, {fields}}}\n")
    };
    format!("topics: [{{name: projects/P/topics/orders}}]\nsubscriptions:\n{}", fields.iter().map(line).collect::<String>())
}

async fn an_operators_changes_survive_a_start_and_do_not_stop_it(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("resources.yaml");
    let file = subscriptions(&[
        ("omitted", "labels: {team: shop}"),
        ("running", "labels: {team: shop, landline-paused: false}"),
        ("pushed", "pushConfig: {pushEndpoint: 'http://127.0.0.1:9/'}"),
    ]);
    fs::write(&path, file.replace("/P/", "/shop/")).unwrap();
    let mut server =
        Fixture::start_with(backend, &[("PRELOAD_FILE", path.to_str().unwrap()), ("PRELOAD_EXISTING", "update")]).await;
    let api = Api::connect(&[server.nodes[0].address], "shop".into(), crate::fixture::Transport::Grpc).await;

    let paused = ["omitted", "running"].map(|id| api.subscription(id));
    for name in &paused {
        set_labels(&api, name, &[PAUSED]).await;
    }
    // The file's push endpoint cannot be combined with this.
    let mask = ["push_config", "enable_exactly_once_delivery"];
    api.update_subscription(&api.subscription("pushed"), &mask, |s| s.enable_exactly_once_delivery = true).await.unwrap();

    server.nodes[0].restart();
    let api = server.api_of_node(0, &api).await;
    for name in &paused {
        assert_eq!(json!(api.get_subscription(name).await.unwrap().labels), json!({"team": "shop", "landline-paused": "true"}));
    }
}

async fn releasing_scheduled_messages_is_announced(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let file = |labels: &str| subscriptions(&[("mailer", &format!("labels: {{{labels}}}"))]);
    assert_eq!(apply(&server, &api, &file("landline-deliver-at: due, landline-paused: TRUE"), &[]).0, Some(0));
    assert_eq!(api.get_subscription(&api.subscription("mailer")).await.unwrap().labels[PAUSED.0], "true");

    for (labels, warns) in
        [("", true), ("team: shop", true), ("landline-deliver-at: eta", true), ("landline-deliver-at: due", false)]
    {
        let (_, _, told) = apply(&server, &api, &file(labels), &["--dry-run"]);
        assert_eq!(told.contains("releases its scheduled messages"), warns, "{labels}: {told}");
    }
}

async fn a_new_topic_accepts_no_message_until_its_subscriptions_exist(backend: Backend) {
    let file = "
topics: [{name: projects/P/topics/orders, labels: {team: shop}}]
subscriptions: [{name: projects/P/subscriptions/billing, topic: projects/P/topics/orders}]";
    // Only the server knows that this dataset is not mapped.
    let failing = file.replace("/billing,", "/billing, bigqueryConfig: {table: shop.sales.orders},");
    let fixture = Fixture::start(backend).await;

    for api in fixture.apis().await {
        let topic = api.topic("orders");
        let (_, _, error) = apply(&fixture, &api, &failing, &[]);
        assert!(error.contains("accept no message"), "{error}");
        assert_eq!(api.get_topic(&topic).await.unwrap().labels["landline-incomplete"], "apply");
        assert_eq!(api.fails(publish_request(&topic, [message("early")])).await, Code::Unavailable);

        assert_eq!(apply(&fixture, &api, file, &[]).0, Some(0));
        assert_eq!(api.get_topic(&topic).await.unwrap().labels.into_keys().collect::<Vec<_>>(), ["team"]);
        api.publish_texts(&topic, &["kept"]).await;
        assert_eq!(api.take(&api.subscription("billing")).await.message.data, "kept".as_bytes());
    }
}

/// The surviving subscription is in no file.
async fn a_deleted_topic_with_subscriptions_is_replaced_only_on_demand(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let (topic, _) = api.pair().await;
    api.delete_topic(&topic).await;

    let file = format!("topics: [{{name: {topic}}}, {{name: projects/P/topics/other}}]");
    for arguments in [&["--dry-run"][..], &[]] {
        let (code, _, error) = apply(&server, &api, &file, arguments);
        assert!(code == Some(1) && error.contains("landline undo") && !error.contains("topics/other"), "{error}");
    }
    assert_eq!(api.fails(publish_request(&topic, [message("a")])).await, Code::NotFound);

    assert_eq!(apply(&server, &api, "topics: [{name: projects/P/topics/other}]", &[]).0, Some(0));
    assert_eq!(apply(&server, &api, &file, &["--replace-deleted-topics"]).0, Some(0));
    api.publish_texts(&topic, &["a"]).await;
}

async fn prune_stops_at_a_topic_that_another_project_reads(backend: Backend) {
    let server = Fixture::start(backend).await;
    let (api, other) = (server.api().await, server.api().await);
    let (topic, own) = api.pair().await;
    let foreign = other.create_subscription("reader", &topic).await;

    let file = "topics: [{name: projects/P/topics/kept}]";
    let prune = ["--prune", api.project.as_str()];
    let (code, _, error) = apply(&server, &api, file, &prune);
    assert!(code == Some(1) && error.contains(&foreign) && !error.contains(&own), "{error}");
    assert_eq!(api.get_subscription(&own).await.unwrap().topic, topic);

    other.delete_subscription(&foreign).await;
    assert_eq!(apply(&server, &api, file, &prune).0, Some(0));
    assert_eq!(api.get_topic(&topic).await.unwrap_err().code, Code::NotFound);
}

async fn prune_replaces_a_deleted_topic_only_if_it_deletes_all_its_subscriptions(backend: Backend) {
    let server = Fixture::start(backend).await;
    let (api, other) = (server.api().await, server.api().await);
    let (topic, leftover) = api.pair().await;
    let foreign = other.create_subscription("reader", &topic).await;
    api.delete_topic(&topic).await;

    let file = format!("topics: [{{name: {topic}}}]");
    let prune = ["--prune", api.project.as_str()];
    let (code, _, error) = apply(&server, &api, &file, &prune);
    assert!(code == Some(1) && error.contains("landline undo"), "{error}");

    other.delete_subscription(&foreign).await;
    let keeping = format!("{file}\nsubscriptions: [{{name: {leftover}, topic: {topic}}}]");
    api.create_subscription("unrelated", &api.create_topic("other").await).await;
    let (code, _, error) = apply(&server, &api, &keeping, &prune);
    assert!(code == Some(1) && error.contains("landline undo"), "{error}");
    api.get_subscription(&leftover).await.unwrap();

    assert_eq!(apply(&server, &api, &file, &prune).0, Some(0));
    api.publish_texts(&topic, &["a"]).await;
    assert_eq!(api.get_subscription(&leftover).await.unwrap_err().code, Code::NotFound);
}

async fn a_start_does_not_replace_a_deleted_topic_with_subscriptions(backend: Backend) {
    const FILE: &str = "
topics: [{name: projects/shop/topics/orders}, {name: projects/shop/topics/unread}]
subscriptions:
  - {name: projects/shop/subscriptions/billing, topic: projects/shop/topics/orders}
  - {name: projects/shop/subscriptions/deleted, topic: projects/shop/topics/orders}
  - name: projects/shop/subscriptions/forwarding
    topic: projects/shop/topics/unread
    deadLetterPolicy: {deadLetterTopic: projects/shop/topics/orders}
policies:
  - {resource: projects/shop/topics/orders, bindings: [{role: roles/pubsub.viewer, members: ['user:a@shop.example']}]}
  - {resource: projects/shop/subscriptions/deleted, bindings: [{role: roles/pubsub.viewer, members: ['user:a@shop.example']}]}
";
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, FILE).unwrap();
    let mut server = Fixture::start_with(backend, &[("PRELOAD_FILE", file.path().to_str().unwrap())]).await;

    let api = server.api().await;
    let [orders, unread] = ["orders", "unread"].map(|id| format!("projects/shop/topics/{id}"));
    for id in ["deleted", "forwarding"] {
        api.delete_subscription(&format!("projects/shop/subscriptions/{id}")).await;
    }
    api.delete_topic(&orders).await;
    api.delete_topic(&unread).await;

    server.crash_and_restart();
    let api = server.api().await;
    eventually("the other topic is preloaded", SOON, async || api.get_topic(&unread).await.is_ok()).await;
    assert_eq!(api.fails(publish_request(&orders, [message("a")])).await, Code::NotFound);
    let log = server.nodes[0].log_tail();
    for part in
        ["landline undo projects/shop/topics/orders", "such as projects/shop/subscriptions/billing", "--replace-deleted-topics"]
    {
        assert!(log.contains(part), "{log}");
    }

    let forwarding = "projects/shop/subscriptions/forwarding";
    eventually("its subscription is preloaded", SOON, async || api.get_subscription(forwarding).await.is_ok()).await;
    assert_eq!(api.get_subscription(forwarding).await.unwrap().dead_letter_policy, None);
}

async fn an_empty_file_gets_a_warning(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;

    let (code, _, error) = apply(&server, &api, "", &[]);
    assert!(code == Some(0) && error.contains("has no resources"), "{error}");
}

async fn prune_stops_at_a_policy_that_the_file_omits(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let prune = ["--prune", api.project.as_str()];
    let resources = FILE.split("policies:").next().unwrap();

    for name in ["schemas/order", "topics/orders", "subscriptions/billing"] {
        let policy = |bindings: &str| format!("{resources}policies: [{{resource: projects/P/{name}, bindings: [{bindings}]}}]");
        assert_eq!(
            apply(&server, &api, &policy("{role: roles/pubsub.viewer, members: ['user:a@shop.example']}"), &prune).0,
            Some(0)
        );
        let stale = api.create_topic("stale").await;

        for arguments in [&[prune[0], prune[1], "--dry-run"][..], &prune] {
            let (code, _, error) = apply(&server, &api, resources, arguments);
            let parts = [name, "`bindings: []`", "`x-keep-unlisted-policies: true`"];
            assert!(code == Some(1) && parts.iter().all(|part| error.contains(part)), "{error}");
        }
        api.get_topic(&stale).await.unwrap();

        assert_eq!(apply(&server, &api, resources, &[]).0, Some(0));
        assert_eq!(apply(&server, &api, &format!("{resources}x-keep-unlisted-policies: true"), &prune).0, Some(0));
        assert!(apply(&server, &api, &policy(""), &prune).1.ends_with("0 created, 1 updated, 0 deleted\n"));
        assert_eq!(apply(&server, &api, resources, &prune).0, Some(0));
    }

    // A resource that is pruned takes its policy with it.
    assert_eq!(apply(&server, &api, FILE, &[]).0, Some(0));
    assert_eq!(apply(&server, &api, "topics: [{name: projects/P/topics/other}]", &prune).0, Some(0));
}

async fn prune_stops_at_a_resource_that_the_file_needs(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    assert_eq!(apply(&server, &api, FILE, &[]).0, Some(0));
    let prune = |topics: &str, billing: &str, rest: &str| {
        let subscription = format!("{{name: projects/P/subscriptions/billing, topic: projects/P/topics/orders, {billing}}}");
        let file = format!("x-keep-unlisted-policies: true\ntopics: [{topics}]\nsubscriptions: [{subscription}]\n{rest}");
        apply(&server, &api, &file, &["--prune", &api.project])
    };

    let (plain, cleared) = ("{name: projects/P/topics/orders, schemaSettings: null}", "deadLetterPolicy: null");
    let dead_letters = "needs its dead-letter topic projects/P/topics/a%b~c+d";
    let policy = "policies: [{resource: projects/P/subscriptions/push, bindings: []}]";
    for (topics, billing, rest, reference) in [
        ("", cleared, "", "subscriptions/billing needs its topic projects/P/topics/orders"),
        (plain, "deadLetterPolicy: {deadLetterTopic: projects/P/topics/a%b~c+d}", "", dead_letters),
        (plain, "deadLetterPolicy: {maxDeliveryAttempts: 9}", "", dead_letters),
        (plain, "", "", dead_letters),
        ("{name: projects/P/topics/orders}", cleared, "", "topics/orders needs its schema projects/P/schemas/order"),
        (plain, cleared, policy, "needs its resource projects/P/subscriptions/push"),
    ] {
        let (code, _, told) = prune(topics, billing, rest);
        assert!(code == Some(1) && told.contains(reference) && told.contains("nothing was changed"), "{reference}: {told}");
    }
    assert_eq!(apply(&server, &api, FILE, &["--dry-run"]).0, Some(0));

    let (code, shown, told) = prune(plain, cleared, "");
    assert!(code == Some(0) && shown.ends_with("2 updated, 3 deleted\n"), "{shown}{told}");
}

async fn a_pause_stays_unless_the_file_names_its_label(backend: Backend) {
    let server = Fixture::start(backend).await;
    let api = server.api().await;
    let file = |labels: &str| subscriptions(&[("billing", &format!("labels: {{{labels}}}"))]);
    let billing = api.subscription("billing");
    assert_eq!(apply(&server, &api, &file("team: shop"), &[]).0, Some(0));
    set_labels(&api, &billing, &[("team", "shop"), PAUSED]).await;
    assert_eq!(apply(&server, &api, &file("team: shop"), &["--dry-run"]).0, Some(0));

    let endpoint = server.nodes[0].address.to_string();
    let clear = ["subscriptions", "update", &billing, "--clear-labels", "--endpoint", &endpoint];
    assert!(Command::new(binary()).args(clear).output().unwrap().status.success());
    assert_eq!(json!(api.get_subscription(&billing).await.unwrap().labels), json!({"landline-paused": "true"}));

    for (labels, expected) in [
        ("team: sales", json!({"team": "sales", "landline-paused": "true"})),
        ("", json!({"landline-paused": "true"})),
        ("landline-paused: false", json!({"landline-paused": "false"})),
        ("", json!({})),
    ] {
        assert_eq!(apply(&server, &api, &file(labels), &[]).0, Some(0));
        assert_eq!(json!(api.get_subscription(&billing).await.unwrap().labels), expected, "{labels}");
    }
}
