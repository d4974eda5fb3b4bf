//! Nodes agree on the cluster secret and the push signing keys after their broker has lost its data.

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    fixture::{
        Backend, Fixture,
        api::acknowledge,
        eventually,
        keys::{GRANT, KeyFile},
        node::Node,
        wait::SOON,
    },
    for_two_nodes, tests_on,
};

for_two_nodes!(ack_ids_work_on_both_nodes_after_a_new_secret, tokens_and_push_keys_outlast_a_new_secret);
tests_on! { [two_nodes TwoNodes] a_running_node_writes_its_secrets_back }

/// The second node starts on the empty broker before the first notices the loss.
async fn replace_secrets(fixture: &mut Fixture) {
    fixture.nodes[1].kill();
    fixture.nodes[0].signal(Signal::STOP);
    if let Some(redis) = &mut fixture.redis {
        redis.restart_empty();
    }
    if let Some(postgres) = &mut fixture.postgres {
        postgres.kill();
        postgres.restart();
        postgres.sql("DROP SCHEMA landline CASCADE");
    }

    fixture.nodes[1].restart();
    eventually("a new push key", SOON, async || push_keys(&fixture.nodes[1]).await.len() == 1).await;

    fixture.nodes[0].signal(Signal::CONT);
    eventually("the first node to follow", SOON, async || fixture.nodes[0].log_tail().contains("new cluster secret")).await;
}

async fn json(request: reqwest::RequestBuilder) -> Value {
    serde_json::from_slice(&request.send().await.unwrap().bytes().await.unwrap()).unwrap_or_default()
}

async fn push_keys(node: &Node) -> Vec<Value> {
    let page = json(reqwest::Client::new().get(format!("http://{}/.well-known/jwks.json", node.address))).await;
    page["keys"].as_array().cloned().unwrap_or_default()
}

async fn access_token(node: &Node, key: &KeyFile) -> String {
    let form = format!("grant_type={GRANT}&assertion={}", key.sign("https://oauth2.googleapis.com/token"));
    let response = json(reqwest::Client::new().post(format!("http://{}/token", node.address)).body(form)).await;
    response["access_token"].as_str().unwrap().to_owned()
}

async fn accepts(node: &Node, token: &str) -> bool {
    let request = reqwest::Client::new().get(format!("http://{}/v1/projects/shop/topics", node.address));
    request.bearer_auth(token).send().await.unwrap().status().is_success()
}

async fn ack_ids_work_on_both_nodes_after_a_new_secret(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let before = fixture.api().await;
    let topic = before.create_topic("orders").await;
    let subscription = before.create_subscription("billing", &topic).await;
    before.publish_texts(&topic, &["lost"]).await;
    let lost = before.pull(&subscription, 1).await;

    replace_secrets(&mut fixture).await;
    let old = fixture.api_of_node(0, &before).await;
    let new = fixture.api_of_node(1, &before).await;
    new.create_topic("orders").await;
    new.create_subscription("billing", &topic).await;

    for (pulling, acking) in [(&old, &new), (&new, &old)] {
        pulling.publish_texts(&topic, &["m"]).await;
        acking.ack(&subscription, &pulling.pull(&subscription, 1).await).await;

        // A rejected ID would fail the other acks of its request.
        let is_ignored = async || acking.call(acknowledge(&subscription, &lost)).await.is_ok();
        eventually("the ID of a lost message to be ignored", SOON, is_ignored).await;
    }
}

async fn tokens_and_push_keys_outlast_a_new_secret(backend: Backend) {
    let directory = tempfile::tempdir().unwrap();
    let registry = directory.path().join("keys.json");
    let key = KeyFile::new("app@shop.example", "shop");
    key.register(&registry);

    let settings =
        [("AUTH", "enforce"), ("AUTH_KEYS_FILE", registry.to_str().unwrap()), ("AUTH_ADMINS", "serviceAccount:app@shop.example")];
    let mut fixture = Fixture::start_with(backend, &settings).await;
    let earlier_token = access_token(&fixture.nodes[0], &key).await;
    let earlier_key = push_keys(&fixture.nodes[0]).await.remove(0);

    replace_secrets(&mut fixture).await;
    for (node, other) in fixture.nodes.iter().zip(fixture.nodes.iter().rev()) {
        eventually("the earlier token to be accepted", SOON, async || accepts(node, &earlier_token).await).await;
        assert!(accepts(node, &access_token(other, &key).await).await);

        eventually("both push keys", SOON, async || push_keys(node).await.len() == 2).await;
        assert_eq!(push_keys(node).await[0], earlier_key);
    }
}

async fn a_running_node_writes_its_secrets_back(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let keys = push_keys(&fixture.nodes[0]).await;
    assert_eq!(keys.len(), 1);
    fixture.nodes[1].kill();

    let redis = fixture.redis.as_ref().unwrap();
    redis.command(&["FLUSHALL"]).unwrap();
    let is_stored = |name: &str| redis.responds(&["HEXISTS", "gcp.catalog.{landline}:b:y", name], ":1");
    eventually("both records", SOON, async || is_stored("secret") && is_stored("push-keys")).await;

    fixture.nodes[1].restart();
    assert_eq!(push_keys(&fixture.nodes[1]).await, keys);

    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["m"]).await;
    let received = fixture.api_of_node(0, &api).await.pull(&subscription, 1).await;
    fixture.api_of_node(1, &api).await.ack(&subscription, &received).await;
    assert!(!fixture.nodes[0].log_tail().contains("new cluster secret"));
}
