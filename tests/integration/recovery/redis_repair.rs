//! `landline verify` and `landline repair` on a Redis that nodes are using.

use std::process::Command;

use landline::api::proto::pubsub::CreateSnapshotRequest;

use crate::fixture::{Backend, Fixture, node::binary, redis::as_node};

/// Returns the exit code and the output of a command.
pub async fn run(url: &str, arguments: &[&str]) -> (i32, String) {
    let mut command = Command::new(binary());
    command.args(arguments).env("CONNECTORS_GCP_BROKER_URL", url);

    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

pub async fn assert_output(url: &str, arguments: &[&str], code: i32, expected: &str) {
    let (actual, output) = run(url, arguments).await;
    assert!(actual == code && output.contains(expected), "{arguments:?} exited with {actual}: {output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis; run tests/run"]
async fn a_cluster_is_verified_and_repaired_with_the_documented_permissions() {
    let fixture = Fixture::start(Backend::RedisCluster).await;
    let api = fixture.api().await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["a", "b"]).await;
    api.ok(CreateSnapshotRequest { name: api.snapshot("kept"), subscription, ..Default::default() }).await;

    let cluster = fixture.cluster.as_ref().unwrap();
    let url = &as_node(&cluster.url());
    assert_output(url, &["verify"], 0, "No problems found. Messages checked: 4.").await;

    for shard in &cluster.nodes {
        let mut leaks = (0..100).map(|number| format!("gcp.sub.{{p/\u{1b}deleted{number}}}:1:p:0000000000000001"));
        assert!(leaks.any(|key| shard.responds(&["SET", &key, "leak"], "+OK")));
    }
    assert_output(url, &["repair"], 2, "leaked    gcp.sub.{p/\\u001bdeleted").await;
    assert_output(url, &["repair", "--yes", "--quarantine", "copies"], 1, "only to the embedded broker").await;
    assert_output(url, &["repair", "--yes"], 0, "keys without an owner: 1 (4 bytes of messages)").await;
    assert!(cluster.nodes.iter().all(|shard| shard.keys("*deleted*").is_empty()));
    assert_output(url, &["verify"], 0, "Messages checked: 4.").await;

    for shard in &cluster.nodes {
        for payload in shard.keys("*:ps:*") {
            shard.command(&["DEL", &payload]).unwrap();
        }
    }
    assert_output(url, &["repair", "--yes"], 2, "messages without a payload: 2").await;
}
