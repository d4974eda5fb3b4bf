//! What the commands say about the broker, the nodes and their files.

use landline::api::proto::pubsub::Topic;
use rustix::process::Signal;

use super::*;
use crate::{
    fixture::{api::publish_request, certificates::Authority, eventually, message, ports},
    for_one_backend, for_two_nodes, tests_on,
};

for_two_nodes!(
    #[before_commit()]
    a_full_broker_is_named_by_every_node,
    a_broker_that_is_down_is_named,
    a_read_only_broker_is_named,
    missing_replicas_are_named,
    a_frozen_node_is_named,
);
for_each_broker!(
    #[before_commit(Embedded)]
    a_file_that_fails_to_reload_on_one_node_is_reported_until_it_is_valid
);
tests_on! {
    #[before_commit()]
    [redis Redis]
    a_file_that_is_read_on_demand_is_reported_too
}
for_one_backend!(
    an_expired_certificate_is_named,
    an_incomplete_topic_is_named_without_a_subscription,
    a_setting_with_the_product_prefix_causes_a_warning
);

impl Site {
    /// Waits until the command exits with this code, and prints each of `parts`.
    async fn expect_output(&self, arguments: &[&str], code: i32, parts: &[&str]) {
        let began = std::time::Instant::now();
        loop {
            let outcome = self.run(arguments).await;
            if outcome.code == code && parts.iter().all(|part| outcome.stdout.contains(part)) {
                return;
            }

            let Outcome { code: actual, stdout, stderr } = outcome;
            assert!(began.elapsed() < SOON, "expected {code} and {parts:?}, got {actual}: {stdout}{stderr}");
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    }

    /// The same for both forms of `diagnose`.
    async fn expect_diagnoses(&self, subscription: &str, code: i32, parts: &[&str]) {
        self.expect_output(&["diagnose"], code, parts).await;
        self.expect_output(&["diagnose", subscription], code, parts).await;
    }

    fn restart_with(&mut self, node: usize, setting: &str, value: &str) {
        let node = &mut self.fixture.nodes[node];
        node.spec.env.push((format!("CONNECTORS_GCP_{setting}"), value.into()));
        node.kill();
        node.restart();
    }

    fn on_redis(&self, command: &[&str]) {
        if let Some(redis) = &self.fixture.redis {
            assert!(redis.command(command).unwrap().starts_with("+OK"));
        }
    }

    fn on_postgres(&self, setting: &str, value: &str) {
        if let Some(postgres) = &self.fixture.postgres {
            postgres.set(setting, value);
        }
    }

    async fn has_reload_failed(&self, node: usize, kind: &str) -> bool {
        let metrics = rest::get(self.fixture.admins[node].parse().unwrap(), "/metrics").await.body;
        str::from_utf8(&metrics).unwrap().contains(&format!("landline_file_reload_failed{{file=\"{kind}\"}} 1"))
    }
}

async fn a_full_broker_is_named_by_every_node(backend: Backend) {
    let mut site = Site::start(backend).await;
    let topic = site.api.create_topic("unread").await;
    site.api.create_subscription("largest", &topic).await;
    let (_, idle) = site.api.pair().await;

    site.on_redis(&["CONFIG", "SET", "maxmemory", "8mb"]);
    if let Some(url) = site.fixture.postgres.as_ref().map(|postgres| postgres.url()) {
        site.restart_with(1, "BROKER_URL", &format!("{url}?max_size=8MB"));
    }

    // Only the second node rejects a publish, and the first is asked.
    let api = site.fixture.api_of_node(1, &site.api).await;
    eventually("the broker is full", SOON, async || {
        let data: Vec<u8> = (0..500_000).map(|_| rand::random()).collect();
        api.call(publish_request(&topic, [message(data)])).await.is_err_and(|error| error.code == tonic::Code::ResourceExhausted)
    })
    .await;

    site.expect_diagnoses(&idle, 2, &["ERROR broker_full", "subscriptions/largest.", "Remedy: Consume or purge"]).await;
    site.expect_page("/", &["The broker is out of space"]).await;
}

async fn a_broker_that_is_down_is_named(backend: Backend) {
    let mut site = Site::start(backend).await;
    let (_, subscription) = site.api.pair().await;
    let expected = ["ERROR broker_unavailable", "Connection refused", "Remedy: Start the broker", "is unknown"];

    site.fixture.redis.iter_mut().for_each(|redis| redis.kill());
    site.fixture.postgres.iter_mut().for_each(|postgres| postgres.kill());
    site.expect_diagnoses(&subscription, 2, &expected).await;

    // This node has never opened the broker.
    site.fixture.nodes[0].kill();
    site.fixture.nodes[0].restart();
    site.expect_diagnoses(&subscription, 2, &expected).await;

    site.fixture.redis.iter_mut().for_each(|redis| redis.restart());
    site.fixture.postgres.iter_mut().for_each(|postgres| postgres.restart());
    site.expect_diagnoses(&subscription, 0, &["No problems found."]).await;
}

async fn a_read_only_broker_is_named(backend: Backend) {
    let site = Site::start(backend).await;
    let (_, subscription) = site.api.pair().await;

    site.on_redis(&["REPLICAOF", "127.0.0.1", &ports::reserve().to_string()]);
    site.on_postgres("default_transaction_read_only", "on");
    site.expect_diagnoses(&subscription, 2, &["ERROR broker_read_only", "Remedy: Complete the failover"]).await;

    site.on_redis(&["REPLICAOF", "NO", "ONE"]);
    site.on_postgres("default_transaction_read_only", "off");
    site.expect_diagnoses(&subscription, 0, &["No problems found."]).await;
}

async fn missing_replicas_are_named(backend: Backend) {
    let site = Site::start(backend).await;
    let (_, subscription) = site.api.pair().await;

    site.on_redis(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    site.on_postgres("synchronous_standby_names", "lost");
    site.expect_diagnoses(&subscription, 2, &["ERROR broker_lacks_replicas", "Remedy: Start the missing"]).await;

    site.on_redis(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    site.on_postgres("synchronous_standby_names", "");
    site.expect_diagnoses(&subscription, 0, &["No problems found."]).await;
}

async fn a_frozen_node_is_named(backend: Backend) {
    let site = Site::start(backend).await;
    let (_, subscription) = site.api.pair().await;
    site.expect(&subscription, &[], &[]).await;

    site.fixture.nodes[1].signal(Signal::STOP);
    let outcome = site.run(&["diagnose"]).await;
    assert_mentions(&outcome.stdout, &["ERROR node_unresponsive"]);
    assert_eq!(outcome.code, 2);

    site.fixture.nodes[1].signal(Signal::CONT);
    site.expect_output(&["diagnose"], 0, &["No problems found."]).await;
}

async fn a_file_that_fails_to_reload_on_one_node_is_reported_until_it_is_valid(backend: Backend) {
    let mut site = Site::start(backend).await;
    let (_, subscription) = site.api.pair().await;
    let last = site.fixture.nodes.len() - 1;
    let directory = site.fixture.folder.path().to_owned();

    let certificate = Authority::new().issue(&directory, "localhost");
    let files = [
        ("policy", "AUTH_POLICY_FILE", directory.join("policy.yaml"), "projects: {}", "policy.yaml: line 2"),
        ("exports", "EXPORTS_FILE", directory.join("exports.yaml"), "buckets: {}", "exports.yaml:2"),
        ("encryption_keys", "ENCRYPTION_KEYS_FILE", directory.join("keys.yaml"), "{keys: {}, format: 1}", "keys.yaml:2"),
        ("tls", "TLS_CERT_FILE", certificate.certificate.clone(), &fs::read_to_string(&certificate.certificate).unwrap(), "PEM"),
    ];
    for (_, setting, path, valid, _) in &files {
        fs::write(path, valid).unwrap();
        site.fixture.nodes[last].spec.env.push((format!("CONNECTORS_GCP_{setting}"), path.display().to_string()));
    }
    site.restart_with(last, "TLS_KEY_FILE", certificate.key.to_str().unwrap());
    site.expect(&subscription, &[], &[]).await;

    for (kind, _, path, valid, error) in &files {
        fs::write(path, "\nmistake: 1\n").unwrap();
        site.expect_diagnoses(&subscription, 2, &["ERROR file_not_reloaded", "  - Node ", error]).await;
        site.expect_page("/", &[&format!("The {kind} file cannot be reloaded"), error]).await;
        assert!(site.has_reload_failed(last, kind).await);

        fs::remove_file(path).unwrap();
        site.expect_output(&["diagnose"], 2, &["ERROR file_not_reloaded", "No such file"]).await;

        fs::write(path, valid).unwrap();
        site.expect_output(&["diagnose"], 0, &["No problems found."]).await;
        assert!(!site.has_reload_failed(last, kind).await);
    }
}

async fn a_file_that_is_read_on_demand_is_reported_too(backend: Backend) {
    let mut site = Site::start(backend).await;
    let url = site.fixture.redis.as_ref().unwrap().url();
    let file = site.fixture.folder.path().join("broker-url");
    fs::write(&file, &url).unwrap();
    site.fixture.nodes[0].spec.env.retain(|(name, _)| name != "CONNECTORS_GCP_BROKER_URL");
    site.restart_with(0, "BROKER_URL_FILE", file.to_str().unwrap());

    fs::write(&file, "").unwrap();
    site.expect_output(&["diagnose"], 2, &["The broker_url file", "broker-url: the file is empty"]).await;

    fs::write(&file, &url).unwrap();
    assert!(!site.has_reload_failed(0, "broker_url").await);
}

async fn an_expired_certificate_is_named(backend: Backend) {
    let mut site = Site::start(backend).await;
    let expired = Authority::new().issue_for_years(site.fixture.folder.path(), "localhost", 2001..2002);
    site.fixture.nodes[0].spec.env.push(("CONNECTORS_GCP_TLS_KEY_FILE".into(), expired.key.display().to_string()));
    site.restart_with(0, "TLS_CERT_FILE", expired.certificate.to_str().unwrap());
    site.expect_output(&["diagnose"], 2, &["ERROR certificate_expired", "valid until 2002-"]).await;

    let check = site.command(&["healthcheck"]).envs(site.fixture.nodes[0].spec.env.clone()).output().await.unwrap();
    assert!(check.status.success(), "{check:?}");
    assert_mentions(str::from_utf8(&check.stderr).unwrap(), &["warning: clients cannot connect", "expired at 2002-"]);
}

async fn an_incomplete_topic_is_named_without_a_subscription(backend: Backend) {
    let site = Site::start(backend).await;
    let name = site.api.topic("restored");
    let labels = [("landline-incomplete".to_owned(), "undo".to_owned())].into();
    site.api.ok(Topic { name: name.clone(), labels, ..Default::default() }).await;

    site.expect_output(&["diagnose"], 2, &[&name, "ERROR topic_incomplete"]).await;
}

async fn a_setting_with_the_product_prefix_causes_a_warning(backend: Backend) {
    let site = Site::start(backend).await;
    let check = async |name: &str, value: &str| {
        let output = site.command(&["check-config", "--set=BROKER_URL=memory:"]).env(name, value).output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };

    for key in ["BROKER_URL", "AUTH", "PORT"] {
        let warning = check(&format!("LANDLINE_{key}"), "private").await;
        assert_mentions(&warning, &[&format!("LANDLINE_{key} is ignored; use CONNECTORS_GCP_{key}")]);
        assert!(!warning.contains("private"), "{warning}");
    }

    for (name, value) in [
        ("LANDLINE_PORT", "tcp://192.0.2.10:8085"),
        ("LANDLINE_SERVICE_HOST", "192.0.2.10"),
        ("LANDLINE_OTLP_HEADERS_FILE", ""),
        ("LANDLINE_TEAM", "billing"),
    ] {
        assert!(!check(name, value).await.contains(name), "{name}");
    }
}
