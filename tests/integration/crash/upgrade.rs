//! A rolling upgrade from a released binary and a rollback to it, under the auditor. `tests/support/steps/upgrade` runs these
//! tests.

mod early_acks;
mod encryption;

use std::{path::Path, sync::Arc, time::Duration};

use landline::api::proto::pubsub::ListTopicsRequest;

use super::{
    audit::Audit,
    load::{Load, SUBSCRIPTIONS, Target},
};
use crate::delivery::controls::{PAUSED, label, set_labels};
use crate::delivery::deduplication::deduplicating;
use crate::fixture::{
    Api, Received, Transport, eventually, message,
    message::{Build, texts},
    node::{Node, NodeSpec, binary},
    ports,
    postgres::Postgres,
    redis::{Redis, RedisCluster},
};
use crate::recovery::redis_repair::assert_output;
use crate::streams::replaced_streams::{assert_full, read, worker};

/// Removing an unused library takes up to three minutes.
const DEADLINE: Duration = Duration::from_secs(240);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn redis() {
    let directory = tempfile::tempdir().unwrap();
    let server = Redis::start(directory.path());
    upgrade_and_roll_back(&server.url(), &[server], None, directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn redis_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = RedisCluster::start(directory.path());
    upgrade_and_roll_back(&cluster.url(), &cluster.nodes, None, directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn redis_sharing() {
    let directory = tempfile::tempdir().unwrap();
    let server = Redis::start(directory.path());
    let url = server.url();
    let start = async |binary: &str| start_node(binary, &url, ports::reserve(), directory.path()).await;

    let old_node = start(&released_binary()).await;
    let old = client(&old_node).await;
    let (topic, subscription) = old.pair().await;
    old.publish_texts(&topic, &["before"]).await;
    assert!(!server.keys("*:ps:*").is_empty());

    let new_node = start(&binary()).await;
    let new = client(&new_node).await;
    new.publish_texts(&topic, &["after"]).await;
    for (reader, text) in [(&new, "before"), (&old, "after")] {
        assert_eq!(reader.pull_now(&subscription, 1).await[0].text(), text);
    }
    assert_output(&url, &["verify"], 0, "No problems found").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn postgres() {
    let (directory, server) = (tempfile::tempdir().unwrap(), Postgres::start(""));
    upgrade_and_roll_back(&server.url(), &[], Some(&server), directory.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary; run tests/support/steps/upgrade"]
async fn embedded() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("embedded:{}", directory.path().join("data").display());
    let start = async |binary: &str| start_node(binary, &url, ports::reserve(), directory.path()).await;

    let node = start(&released_binary()).await;
    let old = client(&node).await;
    let (topic, subscription) = old.pair().await;
    old.publish_texts(&topic, &["before"]).await;
    stop(node);

    let node = start(&binary()).await;
    client(&node).await.publish_texts(&topic, &["after"]).await;
    stop(node);

    let node = start(&released_binary()).await;
    assert_eq!(texts(&client(&node).await.pull(&subscription, 2).await), ["before", "after"]);
}

async fn upgrade_and_roll_back(url: &str, servers: &[Redis], database: Option<&Postgres>, directory: &Path) {
    let (released, current) = (released_binary(), binary());
    let start = async |binary: &str, port: u16| start_node(binary, url, port, directory).await;
    let mut nodes = [start(&released, ports::reserve()).await, start(&released, ports::reserve()).await];
    let api = Arc::new(Api::connect(&nodes.each_ref().map(|node| node.address), "upgrade".into(), Transport::Grpc).await);
    let (audit, target) = (Arc::new(Audit::new(&SUBSCRIPTIONS)), Arc::new(Target::create(&api).await));
    let (sparse, straggler) = leave_one_unacknowledged(&api).await;
    let probe = api.create_subscription("pausing", &api.create_topic("pausing").await).await;
    let released_node = client(&nodes[1]).await;

    for (direction, binary) in [("upgrade", &current), ("rollback", &released)] {
        let load = Load::paced(&api, &target, &audit, Duration::from_millis(setting("LANDLINE_UPGRADE_PACE_MS", 0) as u64));
        publishes_are_confirmed(&audit).await;
        for (number, node) in nodes.iter_mut().enumerate() {
            node.terminate();
            assert!(node.wait(DEADLINE).is_some_and(|status| status.success()));
            *node = start(binary, node.address.port()).await;
            if direction == "upgrade" {
                let node = client(node).await;
                node.ok(deduplicating(&node, &format!("deduplicating-{number}"))).await;
                node.update_subscription(&probe, &["labels"], |s| label(s, &[PAUSED])).await.unwrap();
                set_labels(&node, &probe, &[]).await;
                if number == 0 {
                    released_node.ok(deduplicating(&released_node, "beside-a-new-node")).await;
                    the_release_follows_transfers_and_late_acks(&node, &released_node).await;
                }
            }
            if let Some(database) = database {
                rows_are_published_once(&api, database, &format!("{direction}-{number}")).await;
            }
            publishes_are_confirmed(&audit).await;
            audit.check();
            eprintln!("{direction} of node {number}: {}", audit.progress());
        }
        load.stop().await;
        api.extend(&sparse, [&straggler], 600).await;
        if direction == "upgrade" {
            old_data_is_cleaned_up(servers).await;
        }
    }
    target.drain(&api, &audit).await;
    audit.check();
    audit.check_complete();
    api.nack(&sparse, [&straggler]).await;
    assert_eq!(api.take(&sparse).await.message, straggler.message, "the released binary reads a compacted chunk");
    eprintln!("upgraded and rolled back, nothing lost: {}", audit.progress());
}

async fn the_release_follows_transfers_and_late_acks(new: &Api, old: &Api) {
    let topic = new.create_topic("jobs").await;
    let subscription = new.create_subscription_with("jobs", &topic, |jobs| jobs.enable_message_ordering = true).await;
    new.publish(&topic, ["first", "second"].map(|text| message(text).key("key"))).await;
    let superseded = old.pull_now(&subscription, 1).await;
    old.nack(&subscription, &superseded).await;

    let job = read(new, &subscription, &mut worker(new, &subscription, "worker").await).await;
    new.publish_texts(&topic, &["other"]).await;
    let mut stream = worker(new, &subscription, "worker").await;
    assert_full(&mut stream).await;
    drop(stream);

    new.ack(&subscription, &superseded).await;
    old.extend(&subscription, [&job], 600).await;
    assert_eq!(texts(&old.pull_now(&subscription, 10).await), ["other"]);
    new.nack(&subscription, [&job]).await;
    assert_eq!(old.take(&subscription).await.text(), "second");
    new.delete_subscription(&subscription).await;
}

fn released_binary() -> String {
    std::env::var("LANDLINE_RELEASED_BINARY").expect("LANDLINE_RELEASED_BINARY")
}

fn spec(binary: &str, url: &str, port: u16, directory: &Path) -> NodeSpec {
    let env = [("BROKER_URL", url), ("PORT", &port.to_string()), ("ADMIN_ADDRESS", "")];
    let env = env.map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value.to_owned())).into();
    // Runs `binary` in place of the one that the fixture appends.
    let wrapper = ["sh", "-c", r#"exec "$0""#, binary].map(str::to_owned).into();
    NodeSpec { wrapper, env, log: directory.join(format!("node-{port}.log")) }
}

async fn start_node(binary: &str, url: &str, port: u16, directory: &Path) -> Node {
    ready(Node::start(spec(binary, url, port, directory)).unwrap()).await
}

async fn ready(node: Node) -> Node {
    let api = client(&node).await;
    let list = ListTopicsRequest { project: api.parent(), ..Default::default() };
    eventually("the node is ready", DEADLINE, async || api.call(list.clone()).await.is_ok()).await;
    node
}

async fn client(node: &Node) -> Api {
    Api::connect(&[node.address], "upgrade".into(), Transport::Grpc).await
}

fn stop(mut node: Node) {
    node.terminate();
    assert!(node.wait(DEADLINE).is_some_and(|status| status.success()));
}

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
}

async fn publishes_are_confirmed(audit: &Audit) {
    let count = setting("LANDLINE_UPGRADE_MESSAGES", 500);
    for _ in 0..count.div_ceil(100) {
        let goal = audit.confirmed() + count.min(100);
        eventually("publishes are confirmed", DEADLINE, async || audit.confirmed() >= goal).await;
    }
}

/// Both nodes compete for the rows, whichever releases they run.
async fn rows_are_published_once(api: &Api, database: &Postgres, id: &str) {
    let topic = api.create_topic(id).await;
    let subscription = api.create_subscription_with(id, &topic, |s| s.ack_deadline_seconds = 600).await;
    database.sql(&format!("SELECT landline.publish('{topic}', n::text::bytea) FROM generate_series(1, 2500) n"));
    eventually("the outbox is empty", DEADLINE, async || database.sql("SELECT count(*) FROM landline.outbox") == "0").await;
    assert_eq!(database.sql(&format!("SELECT messages FROM landline.backlog WHERE subscription = '{subscription}'")), "2500");
}

/// Returns a subscription with a sparse chunk, and the one message left in it.
async fn leave_one_unacknowledged(api: &Api) -> (String, Received) {
    let topic = api.create_topic("sparse").await;
    let subscription = api.create_subscription_with("sparse", &topic, |s| s.ack_deadline_seconds = 600).await;
    api.publish(&topic, (0..300).map(|number| message(format!("{number:04}").repeat(250)))).await;
    let mut received = api.pull(&subscription, 300).await;
    let straggler = received.remove(150);
    api.ack(&subscription, &received).await;
    (subscription, straggler)
}

/// Waits until the new nodes have removed the old library and compacted the sparse chunk, so that the rollback meets both.
async fn old_data_is_cleaned_up(servers: &[Redis]) {
    let is_clean = |server: &Redis| {
        let keys = server.command(&["KEYS", "gcp.sub.{upgrade/sparse}:*:p:*"]).unwrap();
        let size = |key: &str| server.command(&["STRLEN", key]).unwrap()[1..].trim().parse::<usize>().unwrap();
        server.command(&["FUNCTION", "LIST"]).unwrap().starts_with("*1\r")
            && keys.lines().filter(|line| line.starts_with("gcp.")).all(|key| size(key) < 3000)
    };
    eventually("the old library and the acknowledged messages are removed", DEADLINE, async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        servers.iter().all(is_clean)
    })
    .await;
}
