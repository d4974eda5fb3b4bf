//! The release and this tree agree on the versions of a key, and read each other's encrypted messages and archives.

use std::{path::Path, process::Command};

use landline::api::proto::pubsub::Topic;

use super::{client, ready, released_binary, spec, stop};
use crate::fixture::{
    encryption::{KEY, Keys},
    message::texts,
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
    both_releases_encrypt(&server.url(), directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn postgres() {
    let (directory, server) = (tempfile::tempdir().unwrap(), Postgres::start(""));
    both_releases_encrypt(&server.url(), directory.path()).await;
}

async fn both_releases_encrypt(url: &str, directory: &Path) {
    let (released, current) = (released_binary(), binary());
    let start = async |binary: &str, url: &str, keys: &Keys| {
        let port = ports::reserve();
        let file = directory.join(format!("keys-{port}.json"));
        keys.write(&file);

        let mut with_keys = spec(binary, url, port, directory);
        with_keys.env.push(("CONNECTORS_GCP_ENCRYPTION_KEYS_FILE".into(), file.display().to_string()));
        ready(Node::start(with_keys).unwrap()).await
    };
    let (first, rotated) = (Keys::one(), Keys::default().with(KEY, 2, &[]));

    let (old_node, new_node) = (start(&released, url, &first).await, start(&current, url, &rotated).await);
    let (old, new) = (client(&old_node).await, client(&new_node).await);
    let topic = Topic { name: "projects/upgrade/topics/cards".into(), kms_key_name: KEY.into(), ..Default::default() };
    let topic = old.ok(topic).await.name;
    let subscription = old.create_subscription("billing", &topic).await;

    // The release encrypts the store's first message only if it knows that the other node can decrypt. It lacks the second version.
    for (writer, reader, text) in [(&old, &new, "from the release"), (&new, &old, "to the release")] {
        writer.publish_texts(&topic, &[text]).await;
        let received = reader.pull(&subscription, 1).await;
        assert_eq!(texts(&received), [text]);
        reader.ack(&subscription, &received).await;
    }

    stop(old_node);
    new.publish_texts(&topic, &["after the upgrade"]).await;
    stop(new_node);

    let (archive, copy) = (directory.join("encrypted.backup"), format!("embedded:{}/restored", directory.display()));
    for (binary, arguments, url) in [(&current, &["backup", "--out"][..], url), (&released, &["restore"][..], copy.as_str())] {
        let output = Command::new(binary).args(arguments).arg(&archive).env("CONNECTORS_GCP_BROKER_URL", url).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    for url in [url, copy.as_str()] {
        let rolled_back = start(&released, url, &rotated).await;
        assert_eq!(client(&rolled_back).await.take(&subscription).await.text(), "after the upgrade");
    }
}
