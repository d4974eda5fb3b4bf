//! A release that cannot decrypt runs beside keys until the first message is encrypted, and never afterwards.

use std::{path::Path, process::Command};

use landline::api::proto::pubsub::Topic;
use tonic::Code;

use super::{DEADLINE, released_binary, spec, start_node};
use crate::fixture::{
    Api, Transport,
    api::publish_request,
    encryption::{KEY, Keys},
    message,
    node::{Node, binary},
    ports,
    postgres::Postgres,
    redis::Redis,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn redis() {
    let directory = tempfile::tempdir().unwrap();
    let server = Redis::start(directory.path());
    encryption_waits_for_the_upgrade(&server.url(), directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn postgres() {
    let (directory, server) = (tempfile::tempdir().unwrap(), Postgres::start(""));
    encryption_waits_for_the_upgrade(&server.url(), directory.path()).await;
}

async fn client(node: &Node) -> Api {
    Api::connect(&[node.address], "upgrade".into(), Transport::Grpc).await
}

fn stop(mut node: Node) {
    node.terminate();
    node.wait(DEADLINE).unwrap();
}

async fn encryption_waits_for_the_upgrade(url: &str, directory: &Path) {
    let released = released_binary();
    let old_node = start_node(&released, url, ports::reserve(), directory).await;
    let old = client(&old_node).await;
    let with_key =
        |id: &str| Topic { name: format!("projects/upgrade/topics/{id}"), kms_key_name: KEY.into(), ..Default::default() };
    let earlier = old.ok(with_key("earlier")).await.name;
    let subscription = old.create_subscription("billing", &earlier).await;

    let keys = directory.join("keys.json");
    let mut with_keys = spec(&binary(), url, ports::reserve(), directory);
    with_keys.env.push(("CONNECTORS_GCP_ENCRYPTION_KEYS_FILE".into(), keys.display().to_string()));
    Keys::default().write(&keys);
    let mut node = Node::start(with_keys).unwrap();
    client(&node).await.publish_texts(&earlier, &["without the key"]).await;
    assert_eq!(old.take(&subscription).await.text(), "without the key");

    Keys::one().write(&keys);
    node.restart();
    let new = client(&node).await;
    let later = new.ok(with_key("later")).await.name;
    assert_eq!(new.fails(publish_request(&later, [message("rejected")])).await, Code::FailedPrecondition);
    new.publish_texts(&earlier, &["beside the release"]).await;
    assert_eq!(old.take(&subscription).await.text(), "beside the release");

    stop(old_node);
    stop(start_node(&released, url, ports::reserve(), directory).await);
    node.restart();
    let new = client(&node).await;
    new.publish_texts(&earlier, &["encrypted"]).await;

    let rejection = Node::start(spec(&released, url, ports::reserve(), directory)).err().unwrap();
    assert!(rejection.contains("upgrade Landline"), "{rejection}");

    let archive = directory.join("encrypted.backup");
    let mut backup = Command::new(binary());
    assert!(backup.args(["backup", "--out"]).arg(&archive).env("CONNECTORS_GCP_BROKER_URL", url).status().unwrap().success());
    let mut restore = Command::new(&released);
    restore.arg("restore").arg(&archive).env("CONNECTORS_GCP_BROKER_URL", format!("embedded:{}/restored", directory.display()));
    assert!(String::from_utf8_lossy(&restore.output().unwrap().stderr).contains("upgrade Landline"));

    assert_eq!(new.take(&subscription).await.text(), "encrypted");
}
