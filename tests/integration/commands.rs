//! `landline topics`, `subscriptions` and `snapshots`, and the flags and settings of everyday commands.

mod apply;
mod bench;
mod browsers;
pub mod emulator;
mod encryption_keys;
mod gcloud;
mod init;
mod inspect;
mod preloading;
mod startup;
mod startup_settings;

use std::{
    fs,
    process::{Command, Stdio},
};

use serde_json::{Value, json};

use crate::{
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS,
        message::texts,
        node::{Node, NodeSpec, binary},
        ports, rest,
    },
    for_every_backend, for_one_backend,
};

for_every_backend!(
    #[before_commit(Embedded)]
    messages_are_published_pulled_acked_and_replayed
);
for_one_backend!(
    flags_set_and_clear_fields,
    policies_are_read_and_changed,
    files_and_lines_are_published,
    lines_that_are_not_stored_are_reported,
    mistakes_are_named_and_change_nothing,
    commands_that_open_no_port_do_not_need_auth,
    peek_and_tail_need_no_password_only_on_a_local_open_node,
    admin_commands_follow_the_environment,
);
for_one_backend!(
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    the_gcloud_script_forwards_commands_and_keeps_its_properties
);
for_one_backend!(
    #[ignore = "needs Linux and script; run tests/run"]
    pulled_text_is_safe_and_is_acked_only_after_it_is_printed
);

struct Shell {
    server: Fixture,
    api: Api,
}

impl Shell {
    async fn start(backend: Backend) -> Self {
        let server = Fixture::start(backend).await;
        Self { api: server.api().await, server }
    }

    /// Runs a Bash script with `landline` and the image's `gcloud` on its path. Returns the exit code and both outputs.
    fn run(&self, script: &str) -> (i32, String, String) {
        let directory = self.server.folder.path();
        if !directory.join("landline").exists() {
            std::os::unix::fs::symlink(fs::canonicalize(binary()).unwrap(), directory.join("landline")).unwrap();
        }
        let path = format!("{}:{}/deploy/emulator:/usr/bin:/bin", directory.display(), env!("CARGO_MANIFEST_DIR"));
        let mut command = Command::new("bash");
        command.args(["-ec", script]).current_dir(directory).stdin(Stdio::null()).env_clear().env("PATH", path);
        command.env("CLOUDSDK_CONFIG", directory).env("CLOUDSDK_CORE_PROJECT", &self.api.project);
        let output = command.env("PUBSUB_EMULATOR_HOST", self.api.address().to_string()).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap().replace(&format!("projects/{}/", self.api.project), "projects/P/");
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    }

    fn ok(&self, script: &str) -> String {
        let (code, stdout, stderr) = self.run(script);
        assert_eq!(code, 0, "{script}: {stderr}");
        stdout
    }

    fn json(&self, script: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{script} --format=json"))).unwrap()
    }

    async fn pair(&self) -> String {
        let topic = self.api.create_topic("orders").await;
        self.api.create_subscription_with("billing", &topic, |s| s.ack_deadline_seconds = 600).await
    }
}

async fn messages_are_published_pulled_acked_and_replayed(backend: Backend) {
    let shell = Shell::start(backend).await;
    shell.ok("landline topics create orders
              landline subscriptions create billing --topic orders --ack-deadline 10m
              landline snapshots create start --subscription billing");
    let topic = shell.api.topic("orders");
    let published =
        shell.json(&format!("landline topics publish {topic} --message=hello --attribute=k=v,k2=v2 --ordering-key=a"));
    let pulled = &shell.json("landline subscriptions pull billing")[0];
    let message = &pulled["message"];
    assert_eq!(message["messageId"], published["messageIds"][0]);
    assert_eq!(message["attributes"], json!({"k": "v", "k2": "v2"}));
    assert_eq!([&message["data"], &message["orderingKey"]], ["aGVsbG8=", "a"]);
    shell.ok(&format!(
        "landline subscriptions modify-message-ack-deadline billing --ack-deadline=0 --ack-ids={}
         id=$(landline subscriptions pull billing --format='value(ackId)')
         landline subscriptions ack billing --ack-ids $id
         landline subscriptions modify-message-ack-deadline billing --ack-deadline=0 --ack-ids $id",
        pulled["ackId"]
    ));
    assert_eq!(shell.json("landline subscriptions pull billing --return-immediately"), json!([]));

    let sought = shell.ok("landline subscriptions seek billing --snapshot start");
    assert_eq!(sought, "snapshotId: projects/P/snapshots/start\nsubscriptionId: projects/P/subscriptions/billing\n");
    assert_eq!(shell.ok("landline subscriptions pull billing --format='value(message.data)'"), "hello\n");
    shell.ok("landline subscriptions seek billing --time +PT1M; landline snapshots delete start");
    assert_eq!(shell.ok("landline subscriptions pull billing --return-immediately; landline snapshots list"), "");
}

async fn flags_set_and_clear_fields(backend: Backend) {
    let shell = Shell::start(backend).await;
    shell.ok("landline topics create orders dead --labels=a=1,b=2 --message-retention-duration=1h");
    let topic = shell.ok(
        "landline topics update orders --update-labels=c=3 --remove-labels=a --clear-message-retention-duration --format=yaml",
    );
    assert_eq!(topic, "labels:\n  b: '2'\n  c: '3'\nname: projects/P/topics/orders\nstate: ACTIVE\n");
    assert_eq!(
        shell.ok("landline topics list --page-size=1 --sort-by=~name --format='value(name.basename())'"),
        "orders\ndead\n"
    );

    let created = &shell.json(
        "landline subscriptions create billing --topic=orders --expiration-period=never --retain-acked-messages \
         --dead-letter-topic=dead --max-delivery-attempts=7 --min-retry-delay=5 --max-retry-delay=1m \
         --message-filter=attributes:a --push-endpoint=http://127.0.0.1:9/ --push-no-wrapper --push-no-wrapper-write-metadata",
    )[0];
    assert_eq!(created["expirationPolicy"], json!({}));
    assert_eq!(created["deadLetterPolicy"], json!({"deadLetterTopic": "projects/P/topics/dead", "maxDeliveryAttempts": 7}));
    assert_eq!(created["retryPolicy"], json!({"minimumBackoff": "5s", "maximumBackoff": "60s"}));
    assert_eq!(created["pushConfig"]["noWrapper"], json!({"writeMetadata": true}));
    assert_eq!(created["retainAckedMessages"], true);

    let updated = shell.json(
        "landline subscriptions update billing --no-retain-acked-messages --clear-retry-policy --clear-push-no-wrapper-config",
    );
    assert!(
        [&updated["retainAckedMessages"], &updated["retryPolicy"], &updated["pushConfig"]["noWrapper"]]
            .iter()
            .all(|v| v.is_null())
    );
    assert_eq!([&updated["filter"], &updated["pushConfig"]["pushEndpoint"]], ["attributes:a", "http://127.0.0.1:9/"]);
    assert_eq!(updated["deadLetterPolicy"], created["deadLetterPolicy"]);
    shell.ok("landline subscriptions modify-push-config billing --push-endpoint=");
    assert_eq!(shell.ok("landline subscriptions describe billing --format='value(pushConfig.pushEndpoint)'"), "\n");
    assert_eq!(shell.json("landline topics list-subscriptions orders"), json!(["projects/P/subscriptions/billing"]));
}

async fn policies_are_read_and_changed(backend: Backend) {
    let shell = Shell::start(backend).await;
    shell.pair().await;
    let binding = |verb: &str, user: &str| {
        format!("landline topics {verb}-iam-policy-binding orders --role=roles/pubsub.viewer --member=user:{user}@shop.example")
    };
    shell.ok(&format!("{}; landline topics get-iam-policy orders >old.yaml", binding("add", "a")));
    assert_eq!(shell.json(&binding("add", "b"))["bindings"][0]["members"], json!(["user:a@shop.example", "user:b@shop.example"]));
    assert_eq!(shell.json(&binding("remove", "a"))["bindings"][0]["members"], json!(["user:b@shop.example"]));
    assert!(shell.run(&binding("remove", "a")).2.contains(" not found! There is no unconditional binding"));
    assert!(shell.run("landline topics set-iam-policy orders /dev/null").2.contains("the file is empty"));
    assert!(shell.run("landline topics set-iam-policy orders old.yaml").2.contains("ABORTED"));
    let policy = shell.json("grep -v etag old.yaml | landline topics set-iam-policy orders -");
    assert_eq!(policy["bindings"][0]["members"], json!(["user:a@shop.example"]));
}

async fn files_and_lines_are_published(backend: Backend) {
    let shell = Shell::start(backend).await;
    let subscription = shell.pair().await;
    shell.ok(r"printf '\xff\r\n\0' >bytes; landline topics publish orders --file bytes");
    assert_eq!(shell.api.take(&subscription).await.message.data[..], b"\xff\r\n\0"[..]);
    // Too large for a JSON request.
    shell.ok("landline topics create large; head -c 9000000 /dev/zero | landline topics publish large --file -");

    let published = shell.json("seq 1001 | landline topics publish orders --lines --attribute a=b");
    assert_eq!(published["messageIds"].as_array().unwrap().len(), 1001);
    let received = shell.api.pull(&subscription, 1001).await;
    let mut numbers: Vec<u32> = texts(&received).iter().map(|text| text.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(1..=1001) && received.iter().all(|one| one.message.attributes["a"] == "b"));
}

async fn lines_that_are_not_stored_are_reported(backend: Backend) {
    let shell = Shell::start(backend).await;
    shell.ok(r#"landline schemas create order --type avro --definition '{"type":"record","name":"O","fields":[{"name":"id","type":"int"}]}'
         landline topics create orders --schema order --message-encoding json --labels landline-deduplicate-by=key
         landline subscriptions create billing --topic orders"#);
    let publish =
        |lines: &str, flags: &str| shell.run(&format!("printf '{lines}' | landline topics publish orders --lines {flags}"));
    let (code, _, stderr) = publish(r#"{"id":1}\r\n\r\n{"id":2}\r\n{"id":"x"}\r\n{"id":3}\r\n"#, "");
    assert!(code == 1 && stderr.starts_with("landline: line 4: ") && stderr.contains("after publishing 2 messages"), "{stderr}");
    let stderr = publish(r#"{"id":4}\n{"id":5}\n{"id":6}\n"#, "--attribute key=a").2;
    assert!(stderr.contains("at most 1 message") && stderr.contains("discarded as duplicates: 2"), "{stderr}");
    assert!(publish(r#"{"id":7}"#, "--attribute key=a").2.contains("none if the key is a duplicate"));
    assert!(publish(r#"{"id":8}"#, "--attribute other=a").2.starts_with("Published 1 message to"));
    let stored = shell.ok("landline subscriptions pull billing --limit 9 --format 'value(message.data)' | tr -dc 0-9");
    assert_eq!(stored, "1248");
}

async fn mistakes_are_named_and_change_nothing(backend: Backend) {
    let shell = Shell::start(backend).await;
    shell.pair().await;
    for (command, code, cause) in [
        ("topics delete 'orders?x'", 1, "not a valid ID"),
        ("topics delete orders projects/p/subscriptions/billing", 1, "projects/PROJECT/topics/ID"),
        ("topics delete orders --project=", 1, "pass --project"),
        ("topics create orders", 1, "ALREADY_EXISTS"),
        ("topics publish orders", 1, "the message is empty"),
        ("topics publish orders --file /dev/zero", 1, "message limit"),
        ("topics publish orders --attribute=a=1,2", 2, "KEY=VALUE"),
        ("topics update orders", 1, "no setting to update"),
        ("topics list --format=table", 2, "json, yaml"),
        ("subscriptions create audit --topic=orders --max-delivery-attempts=5", 2, "--dead-letter-topic"),
        ("subscriptions update billing --clear-retry-policy --min-retry-delay=1", 2, "cannot be used with"),
        ("subscriptions seek billing --time=soon", 2, "relative time"),
    ] {
        let (actual, _, stderr) = shell.run(&format!("landline {command}"));
        assert!(actual == code && stderr.contains(cause), "{command}: {actual}: {stderr}");
    }
    let (code, _, stderr) = shell.run("landline topics delete missing orders");
    assert!(
        code == 1 && stderr.contains("NOT_FOUND") && stderr.contains("Deleted topic [projects/P/topics/orders]."),
        "{stderr}"
    );
}

async fn pulled_text_is_safe_and_is_acked_only_after_it_is_printed(backend: Backend) {
    let shell = Shell::start(backend).await;
    shell.pair().await;
    let publish =
        "t=$'a\\e[2J\u{9b}\u{202e}'; landline topics publish orders --message=$t --attribute=$t=$t --ordering-key=$t >/dev/null";
    let pull = "landline subscriptions pull billing --auto-ack";
    let piped = ["", "--format=json", "--format=yaml"].map(|format| format!("{pull} {format}"));
    // `script` runs the command on a terminal.
    let on_terminal = ["value", "csv", "table"]
        .map(|name| format!("script -qec \"{pull} --format='{name}(message.data,message.attributes)'\" /dev/null"));
    for command in piped.iter().chain(&on_terminal) {
        let output = shell.ok(&format!("{publish}; {command}"));
        assert!(output.contains(r"a\u001b[2J\u009b\u202e") && output.is_ascii() && !output.contains('\u{1b}'), "{output:?}");
    }
    let text = "{\n\t\"a\": \"\\n\u{1b}\u{202e}\"\r\n}\n";
    shell.api.publish_texts(&shell.api.topic("orders"), &[text]).await;
    assert_eq!(shell.ok(&format!("{pull} --format='value(message.data)'")), format!("{text}\n"));
    assert_eq!(shell.run(&format!("{publish}; landline subscriptions pull billing --auto-ack >/dev/full")).0, 1);
    for format in ["value(message.data,ackStatus)", "value[terminator=\"\"](message.data)"] {
        let pull = format!("landline subscriptions pull billing --auto-ack --format='{format}' >/dev/full");
        assert_eq!(shell.run(&format!("landline subscriptions seek billing --time=-P1D >/dev/null; {pull}")).0, 1, "{format}");
    }
    let wrong_field = "landline subscriptions pull billing --auto-ack --format='value(data)'";
    assert_eq!(shell.run(&format!("landline subscriptions seek billing --time=-P1D >/dev/null; {wrong_field}")).0, 1);
    // The seek makes every unacknowledged message available again.
    let replayed =
        shell.json("landline subscriptions seek billing --time=-P1D >/dev/null; landline subscriptions pull billing --limit=9");
    assert_eq!(replayed.as_array().unwrap().len(), 1);
}

async fn the_gcloud_script_forwards_commands_and_keeps_its_properties(backend: Backend) {
    let shell = Shell::start(backend).await;
    let output = shell.ok("gcloud config set api_endpoint_overrides/pubsub http://$PUBSUB_EMULATOR_HOST/
         unset CLOUDSDK_CORE_PROJECT PUBSUB_EMULATOR_HOST
         gcloud -q config set project shop
         gcloud --impersonate-service-account ci@shop.example beta pubsub topics create beta --verbosity=debug
         gcloud --project other pubsub subscriptions create --topic beta --topic-project shop billing --billing-project x
         gcloud pubsub topics publish beta --message '--quiet please' --format none
         gcloud --format='value(message.data.decode(base64))' pubsub subscriptions pull other/billing");
    assert_eq!(output, "--quiet please\n");
    assert_eq!(shell.run("gcloud storage ls").0, 2);
    // The port is taken, so the start fails after it has saved the address.
    let output = shell.ok("gcloud beta emulators pubsub start --host-port $PUBSUB_EMULATOR_HOST --billing-project=x || true
         unset CLOUDSDK_CORE_PROJECT PUBSUB_EMULATOR_HOST
         $(gcloud beta emulators pubsub env-init); echo $PUBSUB_EMULATOR_HOST; gcloud config get-value project");
    assert_eq!(output, format!("{}\nshop\n", shell.api.address()));
}

async fn commands_that_open_no_port_do_not_need_auth(backend: Backend) {
    let shell = Shell::start(backend).await;
    let image = "export CONNECTORS_GCP_BIND=0.0.0.0 CONNECTORS_GCP_BROKER_URL=embedded:other";
    let health = shell.ok(&format!("{image}; landline healthcheck --address $PUBSUB_EMULATOR_HOST"));
    assert!(health.ends_with("SERVING\n"), "{health}");
    assert!(shell.run(&format!("{image}; landline restore missing.backup")).2.contains("missing.backup"));
    assert!(shell.run(&format!("{image}; landline check-config")).2.contains("AUTH must be given"));
}

async fn peek_and_tail_need_no_password_only_on_a_local_open_node(backend: Backend) {
    let server = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let shell = Shell { api: server.api().await, server };
    let (name, admin) = (shell.pair().await, &shell.server.admins[0]);
    shell.api.publish_texts(&shell.api.topic("orders"), &["hello"]).await;
    assert!(shell.ok(&format!("landline peek {name} --admin {admin}")).contains("data: hello"));

    let base = format!("/api/v1/subscriptions/{}/billing", shell.api.project);
    let get = async |route: &str, header: &str, value: &str| {
        reqwest::Client::new().get(format!("http://{admin}{base}/{route}")).header(header, value).send().await.unwrap().status()
    };
    for route in ["messages", "tail"] {
        assert_eq!(get(route, "accept", "*/*").await, 200);
        assert_eq!(get(route, "host", "other.example").await, 421);
        assert_eq!(get(route, "origin", "http://other.example").await, 403);
        for header in
            ["x-forwarded-for", "x-forwarded-proto", "x-forwarded-host", "forwarded", "via", "x-real-ip", "cf-connecting-ip"]
        {
            assert_eq!(get(route, header, "1").await, 403, "{header}");
        }
    }
    for (method, path) in [("GET", "/api/v1/backup"), ("POST", &format!("{base}/redrive"))] {
        assert_eq!(rest::send(admin.parse().unwrap(), method, path, &[], "").await.status, 403, "{path}");
    }
}

async fn admin_commands_follow_the_environment(backend: Backend) {
    let server = Fixture::start_with(backend, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    let shell = Shell { api: server.api().await, server };
    shell.pair().await;
    assert!(shell.ok("landline wait billing; landline diagnose billing").contains("projects/P/subscriptions/billing"));
    shell.api.publish_texts(&shell.api.topic("orders"), &["hello"]).await;
    let (code, stdout, stderr) =
        shell.run("p=$CLOUDSDK_CORE_PROJECT; CLOUDSDK_CORE_PROJECT=other landline --project $p peek billing");
    assert!(code == 0 && stdout.contains("data: hello") && stderr.is_empty(), "{stdout}{stderr}");

    let server = Fixture::start_with(backend, &[("ADMIN_ADDRESS", "")]).await;
    let without_admin = Shell { api: server.api().await, server };
    assert!(without_admin.run("landline diagnose").2.contains("has no admin endpoint"));
}

#[test]
fn serve_takes_a_port_and_a_broker() {
    let (directory, port) = (tempfile::tempdir().unwrap(), ports::reserve());
    let data = directory.path().join("data");
    let script = format!("exec {} serve --port {port} --broker embedded:{}", binary(), data.display());
    let env = [("PORT", "0"), ("BROKER_URL", "memory:"), ("ADMIN_ADDRESS", "")];
    let spec = NodeSpec {
        wrapper: vec!["bash".into(), "-c".into(), script],
        env: env.map(|(name, value)| (format!("CONNECTORS_GCP_{name}"), value.into())).into(),
        log: directory.path().join("log"),
    };
    assert_eq!(Node::start(spec).unwrap().address.port(), port);
    assert!(data.is_dir());
}
