//! With a signing secret, a copy of the broker is not enough to act as anyone, and a node without the secret locks nobody out.

use std::{collections::BTreeSet, fs, process::Command, time::Duration};

use landline::api::proto::pubsub::{
    DeadLetterPolicy, PushConfig,
    push_config::{AuthenticationMethod, OidcToken},
};
use reqwest::{Client, RequestBuilder, redirect::Policy};
use serde_json::Value;
use tokio::time::timeout;

use super::{Security, site::PASSWORD};
use crate::{
    fixture::{
        Backend, Fixture, OWN_ADDRESS, eventually,
        keys::GRANT,
        node::{Node, NodeSpec, binary},
        ports,
        sink::Sink,
        wait::{SOON, within},
    },
    for_durable_backends, for_every_backend, for_two_nodes,
};

for_every_backend!(
    #[before_commit(Embedded, TwoNodes)]
    a_restored_copy_without_the_secret_cannot_act_on_the_original,
    a_new_secret_waits_for_every_node_and_for_what_clients_have_cached,
);
for_every_backend!(a_replaced_secret_keeps_the_cached_push_keys);
for_two_nodes!(a_node_that_joins_without_the_secret_locks_nobody_out);
for_durable_backends!(tokens_from_a_run_without_the_secret_get_their_hour, a_lost_secret_causes_no_dead_letters);

const FILE: &str = "signing-secret.key";
const SECRET: &str = "0123456789abcdef0123456789abcdef";
const MINUTE: Duration = Duration::from_secs(60);

/// Its clock is held. Tokens expire by the machine's clock, so an earlier token also stands for one that is created later.
struct Installation {
    fixture: Fixture,
    security: Security,
}

impl Installation {
    async fn start(backend: Backend, has_secret: bool) -> Self {
        let security = Security::new();
        fs::write(security.path("password"), PASSWORD).unwrap();
        if has_secret {
            fs::write(security.path(FILE), SECRET).unwrap();
        }

        let mut settings = security.settings();
        settings.push(("ADMIN_ADDRESS", OWN_ADDRESS.to_owned()));
        settings.push(("ADMIN_PASSWORD_FILE", security.path("password").display().to_string()));
        let settings: Vec<_> = settings.iter().map(|(key, value)| (*key, value.as_str())).collect();
        Self { fixture: Fixture::start_held(backend, &settings).await, security }
    }

    async fn restart(&mut self, node: usize, has_secret: bool) {
        let path = self.security.path(FILE);
        if has_secret {
            fs::write(path, SECRET).unwrap();
        } else {
            fs::remove_file(path).unwrap();
        }
        self.restart_with_current_file(node).await;
    }

    async fn restart_with_current_file(&mut self, node: usize) {
        self.fixture.nodes[node].terminate();
        self.fixture.nodes[node].wait(SOON).expect("the node stops");
        if self.fixture.nodes.len() == 1 {
            self.fixture.lapse(Duration::from_secs(10)).await;
        }
        self.fixture.nodes[node].restart();
    }

    /// Runs a command against the first node, and returns its output.
    fn run(&self, line: &str) -> String {
        let mut command = Command::new(binary());
        command.args(line.split(' ')).args(["--admin", self.fixture.admins[0].as_str(), "--password-file", "password"]);
        let output = command.current_dir(&self.security.folder).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    /// Starts a node on a restored backup, with the same public keys, policy and password. Also returns its admin address.
    fn copy(&self, name: &str, has_secret: bool) -> (Node, String) {
        let directory = self.security.path(name);
        fs::create_dir(&directory).unwrap();
        for file in ["keys.json"].into_iter().chain(has_secret.then_some(FILE)) {
            fs::copy(self.security.path(file), directory.join(file)).unwrap();
        }

        let admin = format!("127.0.0.1:{}", ports::reserve());
        let mut settings = self.security.settings();
        settings.extend([
            ("AUTH_KEYS_FILE", directory.join("keys.json").display().to_string()),
            ("BROKER_URL", format!("embedded:{}", directory.join("data").display())),
            ("PORT", ports::reserve().to_string()),
            ("ADMIN_ADDRESS", admin.clone()),
            ("ADMIN_PASSWORD_FILE", self.security.path("password").display().to_string()),
        ]);
        let env: Vec<_> = settings.into_iter().map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value)).collect();

        let backup = self.run(&format!("backup --out {name}/all.backup"));
        let restore = Command::new(binary()).arg("restore").arg(directory.join("all.backup")).envs(env.clone()).output().unwrap();
        assert!(restore.status.success(), "{backup}{restore:?}");
        (Node::start(NodeSpec { wrapper: Vec::new(), env, log: directory.join("log") }).unwrap(), admin)
    }

    async fn token(&self, node: &Node) -> String {
        let assertion = self.security.key("viewer").1.sign("https://oauth2.googleapis.com/token");
        let form = format!("grant_type={GRANT}&assertion={assertion}");
        let response = json(client().post(format!("http://{}/token", node.address)).body(form)).await;
        response["access_token"].as_str().unwrap().to_owned()
    }
}

/// Each request gets its own connection, because a connection remembers its caller.
fn client() -> Client {
    Client::builder().redirect(Policy::none()).build().unwrap()
}

async fn status(request: RequestBuilder) -> u16 {
    request.send().await.unwrap().status().as_u16()
}

async fn json(request: RequestBuilder) -> Value {
    serde_json::from_slice(&request.send().await.unwrap().bytes().await.unwrap()).unwrap()
}

async fn list_topics(node: &Node, token: &str) -> u16 {
    status(client().get(format!("http://{}/v1/projects/p1/topics", node.address)).bearer_auth(token)).await
}

/// The public keys with which receivers verify pushes.
async fn push_keys(node: &Node) -> BTreeSet<String> {
    let page = json(client().get(format!("http://{}/.well-known/jwks.json", node.address))).await;
    page["keys"].as_array().unwrap().iter().map(|key| key["n"].to_string()).collect()
}

async fn sign_in(admin: &str) -> String {
    let form = format!("name=anna&password={}&next=%2F", PASSWORD.replace(' ', "+"));
    let response = client().post(format!("http://{admin}/login")).body(form).send().await.unwrap();
    response.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap().to_owned()
}

async fn is_signed_in(admin: &str, cookie: &str) -> bool {
    status(client().get(format!("http://{admin}/")).header("cookie", cookie)).await == 200
}

async fn a_restored_copy_without_the_secret_cannot_act_on_the_original(backend: Backend) {
    let original = Installation::start(backend, true).await;
    let keys = push_keys(&original.fixture.nodes[0]).await;
    let own = original.token(&original.fixture.nodes[0]).await;

    let (copy, admin) = original.copy("without", false);
    let foreign = original.token(&copy).await;
    assert_eq!((list_topics(&copy, &foreign).await, list_topics(&copy, &own).await), (200, 200));
    assert!(copy.log_tail().contains("has had a signing secret"));

    let cookie = sign_in(&admin).await;
    assert!(is_signed_in(&admin, &cookie).await);
    assert!(!is_signed_in(&original.fixture.admins[0], &cookie).await);

    let foreign_keys = push_keys(&copy).await;
    assert!(!foreign_keys.is_empty() && foreign_keys.is_disjoint(&keys));

    // A restore with the secret continues where the original was.
    let (successor, _) = original.copy("with", true);
    for node in original.fixture.nodes.iter().chain([&successor]) {
        assert_eq!((list_topics(node, &foreign).await, list_topics(node, &own).await), (401, 200));
        assert_eq!(push_keys(node).await, keys);
    }
}

async fn a_new_secret_waits_for_every_node_and_for_what_clients_have_cached(backend: Backend) {
    let mut site = Installation::start(backend, false).await;
    let earlier = site.token(&site.fixture.nodes[0]).await;
    let archived = push_keys(&site.fixture.nodes[0]).await;

    site.restart(0, true).await;
    if let [first, second] = site.fixture.nodes.as_slice() {
        site.fixture.advance(120 * MINUTE).await;
        assert_eq!(list_topics(first, &earlier).await, 200);
        assert_eq!(list_topics(second, &site.token(first).await).await, 200);
        assert_eq!(push_keys(first).await, archived);
        assert!(site.run("diagnose").contains("signing_secrets_differ"));

        site.restart(1, true).await;
        eventually("the nodes to agree", SOON, async || !site.run("diagnose").contains("signing_secrets_differ")).await;
    }
    for node in &site.fixture.nodes {
        eventually("a second push key", SOON, async || push_keys(node).await.len() == 2).await;
    }

    for (minutes, expected) in [(59, 200), (1, 401)] {
        site.fixture.advance(minutes * MINUTE).await;
        for node in &site.fixture.nodes {
            assert_eq!(list_topics(node, &earlier).await, expected);
            assert_eq!(list_topics(node, &site.token(&site.fixture.nodes[0]).await).await, 200);
        }
    }

    // A restart makes the node read the push keys again.
    for (minutes, is_published) in [(119, true), (2, false)] {
        site.fixture.advance(minutes * MINUTE).await;
        site.restart(0, true).await;
        assert_eq!(push_keys(&site.fixture.nodes[0]).await.is_superset(&archived), is_published);
    }
}

async fn a_node_that_joins_without_the_secret_locks_nobody_out(backend: Backend) {
    let mut site = Installation::start(backend, true).await;
    let cached_token = site.token(&site.fixture.nodes[0]).await;
    let cached_keys = push_keys(&site.fixture.nodes[0]).await;

    site.restart(1, false).await;
    let (with, without) = (&site.fixture.nodes[0], &site.fixture.nodes[1]);
    assert_eq!(list_topics(without, &cached_token).await, 200);

    let token = site.token(without).await;
    eventually("its token to be accepted", SOON, async || list_topics(with, &token).await == 200).await;
    eventually("it to have the push key", SOON, async || push_keys(without).await.is_superset(&cached_keys)).await;
}

async fn tokens_from_a_run_without_the_secret_get_their_hour(backend: Backend) {
    let mut site = Installation::start(backend, true).await;
    site.restart(0, false).await;
    let token = site.token(&site.fixture.nodes[0]).await;

    site.restart(0, true).await;
    assert_eq!(list_topics(&site.fixture.nodes[0], &token).await, 200);
    site.fixture.advance(60 * MINUTE).await;
    assert_eq!(list_topics(&site.fixture.nodes[0], &token).await, 401);

    site.restart(0, true).await;
    assert_eq!(list_topics(&site.fixture.nodes[0], &token).await, 401, "a restart begins no new hour");
}

async fn a_replaced_secret_keeps_the_cached_push_keys(backend: Backend) {
    let mut site = Installation::start(backend, true).await;
    let cached = push_keys(&site.fixture.nodes[0]).await;

    fs::write(site.security.path(FILE), format!("{}\n{SECRET}\n", SECRET.to_uppercase())).unwrap();
    for node in 0..site.fixture.nodes.len() {
        site.restart_with_current_file(node).await;
        assert!(push_keys(&site.fixture.nodes[node]).await.is_superset(&cached));

        let (copy, _) = site.copy(&format!("copy-{node}"), false);
        assert!(push_keys(&copy).await.is_disjoint(&cached), "a backup has the earlier keys in plain text");
    }
    for node in &site.fixture.nodes {
        eventually("a second push key", SOON, async || push_keys(node).await.len() == 2).await;
        assert!(push_keys(node).await.is_superset(&cached));
    }
}

/// Ends the backoff before the next push, but no lease. Returns the push's delivery attempt.
async fn next_attempt(fixture: &Fixture, sink: &Sink) -> u64 {
    for _ in 0..50 {
        if let Ok(pushed) = timeout(Duration::from_millis(500), sink.next()).await {
            return pushed.json()["deliveryAttempt"].as_u64().unwrap();
        }
        fixture.advance(Duration::from_secs(10)).await;
    }
    sink.next().await.json()["deliveryAttempt"].as_u64().unwrap()
}

async fn a_lost_secret_causes_no_dead_letters(backend: Backend) {
    let (file, sink) = (tempfile::NamedTempFile::new().unwrap(), Sink::start().await);
    fs::write(&file, SECRET).unwrap();
    let mut fixture = Fixture::start_held(backend, &[("SIGNING_SECRET_FILE", file.path().to_str().unwrap())]).await;
    let cached = push_keys(&fixture.nodes[0]).await;

    for node in &mut fixture.nodes {
        node.terminate();
        node.wait(SOON).expect("the node stops");
    }
    fixture.lapse(Duration::from_secs(10)).await;
    fs::write(&file, SECRET.to_uppercase()).unwrap();
    fixture.nodes.iter_mut().for_each(Node::restart);
    assert!(push_keys(&fixture.nodes[0]).await.is_disjoint(&cached));

    let api = fixture.api().await;
    let dead_letter_topic = api.create_topic("dead").await;
    let token = OidcToken { service_account_email: "push@p1.example".into(), ..Default::default() };
    let authentication_method = Some(AuthenticationMethod::OidcToken(token));
    let (topic, _) = api
        .pair_with(|subscription| {
            subscription.ack_deadline_seconds = 600;
            subscription.dead_letter_policy = Some(DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 });
            subscription.push_config =
                Some(PushConfig { push_endpoint: sink.url("/"), authentication_method, ..Default::default() });
        })
        .await;

    sink.answer_all(401);
    api.publish_texts(&topic, &["a"]).await;
    for _ in 0..3 {
        assert_eq!(next_attempt(&fixture, &sink).await, 1);
    }

    fixture.advance(60 * MINUTE).await;
    within(SOON, "failures to count again", async { while next_attempt(&fixture, &sink).await < 3 {} }).await;
}
