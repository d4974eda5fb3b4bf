//! `landline backup` and `landline restore`.

mod files;
mod moves;
mod partial;
mod pruning;
mod reading;
mod relocation;
mod s3;
mod sample;
mod undo;

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use landline::api::proto::pubsub::PubsubMessage;
use rand::{RngCore, SeedableRng, rngs::SmallRng};
use serde_json::json;

use self::sample::{PROJECT, call, drain};
use crate::{
    brokers::formats::recordings,
    fixture::{
        Api, Backend, Fixture, OWN_ADDRESS, Transport, eventually, message,
        message::{Build, texts},
        node::{Node, binary},
        rest,
        wait::SOON,
    },
    for_durable_backends, for_two_nodes, tests_on,
};

tests_on! {
    #[before_commit(Embedded)]
    #[ignore = "needs Redis and PostgreSQL; run tests/run"]
    [embedded Embedded, redis Redis, redis_cluster RedisCluster, postgres Postgres]
    a_backup_restores_into_every_broker
}
tests_on! {
    #[before_commit(Embedded)]
    [embedded Embedded, redis Redis, redis_cluster RedisCluster, postgres Postgres]
    format_1_survives_a_restore_and_another_backup
}
for_durable_backends!(
    #[before_commit(Embedded)]
    an_online_backup_under_load_has_every_unacknowledged_message,
    a_killed_restore_is_not_served_and_can_be_run_again,
    a_broker_with_resources_is_rejected_and_unchanged,
    a_broker_with_only_the_audit_topic_counts_as_empty,
    a_backup_keeps_a_message_whose_ack_waits_for_an_earlier_one,
);
tests_on! {
    #[before_commit()]
    [redis Redis]
    a_node_does_not_report_a_finished_restore_as_a_stopped_node
}
tests_on! { [embedded Embedded] a_backup_whose_client_disconnects_is_logged }
for_two_nodes!(
    #[before_commit()]
    a_broker_with_running_nodes_is_rejected
);

const PASSWORD: &str = "correct horse battery";

fn format_1() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/archive-1.backup")
}

/// A command with the settings of the fixture's nodes, in its directory.
fn landline(fixture: &Fixture, arguments: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command.args(arguments).envs(fixture.nodes[0].spec.env.clone()).current_dir(fixture.folder.path());
    command
}

/// Returns standard error.
#[track_caller]
fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{stderr}");
    stderr
}

#[track_caller]
fn fails(command: &mut Command, reason: &str) {
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && stderr.contains(reason), "expected {reason:?}, got {}: {stderr}", output.status);
}

fn stop(fixture: &mut Fixture) {
    for node in &mut fixture.nodes {
        node.terminate();
        node.wait(SOON).expect("the node stops");
    }
}

async fn client(fixture: &Fixture) -> Api {
    Api::connect(&[fixture.nodes[0].address], PROJECT.into(), Transport::Grpc).await
}

async fn start(fixture: &mut Fixture) -> Api {
    fixture.crash_and_restart();
    client(fixture).await
}

/// An empty broker whose nodes are stopped.
async fn empty(backend: Backend) -> Fixture {
    let mut fixture = Fixture::start(backend).await;
    stop(&mut fixture);
    fixture
}

async fn restored(backend: Backend, archive: &Path) -> Fixture {
    let fixture = empty(backend).await;
    succeeds(landline(&fixture, &["restore"]).arg(archive));
    fixture
}

fn back_up(fixture: &Fixture) -> PathBuf {
    succeeds(&mut landline(fixture, &["backup", "--out", "archive"]));
    fixture.folder.path().join("archive")
}

/// A node with an admin endpoint, and the file with its password.
async fn with_admin(backend: Backend) -> (Fixture, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, PASSWORD).unwrap();
    let settings = [("ADMIN_ADDRESS", OWN_ADDRESS), ("ADMIN_PASSWORD_FILE", file.path().to_str().unwrap())];
    (Fixture::start_with(backend, &settings).await, file)
}

fn incompressible(seed: u64, bytes: usize) -> PubsubMessage {
    let mut data = vec![0; bytes];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut data);
    message(data)
}

async fn a_backup_restores_into_every_broker(backend: Backend) {
    let mut source = Fixture::start(backend).await;
    if let Some(redis) = &source.redis {
        // IDs that are far ahead of the targets' clocks.
        redis.command(&["HSET", "gcp.catalog.{landline}", "m", "8000000000000000"]).unwrap();
    }
    let api = client(&source).await;
    let (expected, keys) = (sample::create(&api).await, sample::push_keys(&api).await);
    stop(&mut source);
    let archive = back_up(&source);
    for target in [Backend::Embedded, Backend::Redis, Backend::Postgres] {
        eprintln!("restoring into {target:?}");
        let mut target = restored(target, &archive).await;
        let api = start(&mut target).await;
        assert_eq!(sample::push_keys(&api).await, keys);
        sample::check(&api, &expected).await;
    }
}

/// No node runs on the first broker, so the dead letters are still waiting when it is backed up.
async fn format_1_survives_a_restore_and_another_backup(backend: Backend) {
    let first = restored(backend, &format_1()).await;
    let mut second = restored(backend, &back_up(&first)).await;
    drop(first);
    has_the_contents_of_format_1(&mut second).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archives_of_earlier_releases_restore_whole() {
    for recording in recordings("backup") {
        has_the_contents_of_format_1(&mut restored(Backend::Embedded, &recording.path().join("archive")).await).await;
    }
}

async fn has_the_contents_of_format_1(fixture: &mut Fixture) {
    let api = start(fixture).await;
    sample::check(&api, &serde_json::from_slice(&fs::read(format_1().with_extension("json")).unwrap()).unwrap()).await;
    for letter in drain(&api, "parked", 2).await {
        assert_eq!(letter.message.attributes["CloudPubSubDeadLetterSourceDeliveryCount"], "5");
    }
    drain(&api, "failing", 0).await;
}

async fn an_online_backup_under_load_has_every_unacknowledged_message(backend: Backend) {
    let (source, _password) = with_admin(backend).await;
    let api = client(&source).await;
    let (topic, busy) = api.pair_with(|subscription| subscription.ack_deadline_seconds = 600).await;
    api.create_subscription("sought", &topic).await;
    call(&api, "PUT", "snapshots/start", json!({"subscription": busy})).await;
    let poison = sample::at_last_attempt(&api).await;
    // More than all buffers between the broker and this test hold, so the backup is under way throughout the load.
    let mut confirmed = BTreeSet::new();
    for seed in 0..28 {
        confirmed
            .extend(api.publish(&topic, vec![message("small"); 50].into_iter().chain([incompressible(seed, 1 << 20)])).await);
    }
    let acked_before = api.take(&busy).await.message.message_id;
    let mut required = &confirmed - &BTreeSet::from([acked_before.clone()]);

    let mut backup = landline(&source, &["backup", "--out", "-", "--admin", &source.admins[0]]);
    let mut backup = backup.stdout(Stdio::piped()).spawn().unwrap();
    let (mut pipe, mut archive, mut round) = (backup.stdout.take().unwrap(), Vec::new(), 0);
    while Read::by_ref(&mut pipe).take(3 << 20).read_to_end(&mut archive).unwrap() > 0 {
        if round == 0 {
            call(&api, "POST", "subscriptions/sought:seek", json!({"snapshot": api.snapshot("start")})).await;
            api.nack(&api.subscription("failing"), &poison).await;
            api.pull(&api.subscription("parked"), poison.len()).await;
        }
        api.publish_texts(&topic, &["during"]).await;
        // The first round overtakes the backup.
        let mut received = Vec::new();
        for _ in 0..if round == 0 { 50 } else { 1 } {
            received.extend(api.pull(&busy, 24).await);
        }
        let acked: Vec<_> = received.iter().enumerate().filter(|(at, _)| at % 70 != 0).map(|(_, message)| message).collect();
        for message in &acked {
            required.remove(message.id());
        }
        api.ack(&busy, acked).await;
        api.nack(&busy, &received[..1]).await;
        round += 1;
    }
    assert!(backup.wait().unwrap().success());

    let path = source.folder.path().join("archive");
    fs::write(&path, archive).unwrap();
    let mut target = restored(backend, &path).await;
    let api = start(&mut target).await;
    // A restore of this size starts the first rewrite of Redis's append-only file, which a starting node waits for.
    eventually("the node serves", SOON, async || api.get_topic(&topic).await.is_ok()).await;
    let backlog = async |id: &str| {
        let mut ids = BTreeSet::new();
        while let received @ [_, ..] = &api.pull_now(&api.subscription(id), 1000).await[..] {
            assert!(received.iter().all(|message| ids.insert(message.id().to_owned())), "a duplicate in {id}");
            api.ack(&api.subscription(id), received).await;
        }
        ids
    };
    let found = backlog("billing").await;
    assert!(required.len() > 10 && found.is_superset(&required), "missing: {:?}", &required - &found);
    assert!(!found.contains(&acked_before));
    assert_eq!(backlog("sought").await, confirmed);
    assert!(backlog("failing").await.len() + backlog("parked").await.len() >= poison.len());
}

async fn a_killed_restore_is_not_served_and_can_be_run_again(backend: Backend) {
    const TOPICS: u64 = 8;
    let mut source = Fixture::start(Backend::Embedded).await;
    let api = client(&source).await;
    for n in 0..TOPICS {
        let topic = api.create_topic(&format!("topic-{n}")).await;
        let subscription = api.create_subscription(&format!("sub-{n}"), &topic).await;
        api.publish(&topic, [incompressible(n, 100_000)]).await;
        call(&api, "PUT", &format!("snapshots/snap-{n}"), json!({"subscription": subscription})).await;
        if n % 2 == 0 {
            api.delete_topic(&topic).await;
        }
    }
    stop(&mut source);
    let (path, mut target) = (back_up(&source), empty(backend).await);
    let archive = fs::read(&path).unwrap();

    // The restore reads only a few frames ahead, so it has written several topics by the time the pipe has taken this.
    let mut restore = landline(&target, &["restore", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    restore.stdin.as_mut().unwrap().write_all(&archive[..archive.len() - 1]).unwrap();
    restore.kill().unwrap();
    restore.wait().unwrap();

    const REASON: &str = "a restore is in progress or was interrupted";
    fails(&mut landline(&target, &["backup", "--out", "archive"]), REASON);
    let waiting = match Node::start(target.nodes[0].spec.clone()) {
        Ok(node) => {
            eventually("the node logs the cause", SOON, async || node.log_tail().contains(REASON)).await;
            assert_eq!(rest::get(node.address, &format!("/v1/projects/{PROJECT}/topics")).await.status, 503);
            Some(node)
        }
        Err(log) => {
            assert!(backend == Backend::Embedded && log.contains(REASON), "{log}");
            None
        }
    };

    let cut = source.folder.path().join("cut");
    fs::write(&cut, &archive[..archive.len() / 3]).unwrap();
    fails(landline(&target, &["restore", "-"]).stdin(fs::File::open(cut).unwrap()), "the restore is incomplete");
    succeeds(landline(&target, &["restore", "-"]).stdin(fs::File::open(path).unwrap()));

    let api = if waiting.is_some() { client(&target).await } else { start(&mut target).await };
    eventually("the node serves", SOON, async || api.get_topic(&api.topic("topic-1")).await.is_ok()).await;
    for (collection, count) in [("topics", TOPICS / 2), ("subscriptions", TOPICS), ("snapshots", TOPICS)] {
        assert_eq!(sample::get(&api, collection).await[collection].as_array().unwrap().len() as u64, count);
    }
    if let Some(redis) = &target.redis {
        // Each subscription shares its message with its snapshot.
        assert_eq!(redis.keys("*:ps:*").len() as u64, TOPICS);
        assert_eq!(redis.keys("*:p:*"), [""; 0]);
    }
    for n in 0..TOPICS {
        assert!(drain(&api, &format!("sub-{n}"), 1).await[0].message.data == incompressible(n, 100_000).data);
    }
}

async fn a_broker_with_only_the_audit_topic_counts_as_empty(backend: Backend) {
    let mut fixture = Fixture::start_with(backend, &[("AUDIT_TOPIC", "projects/audits/topics/audit")]).await;
    stop(&mut fixture);
    succeeds(landline(&fixture, &["restore"]).arg(format_1()));

    start(&mut fixture).await;
    stop(&mut fixture);
    fails(landline(&fixture, &["restore"]).arg(format_1()), "is not empty");
}

async fn a_broker_with_resources_is_rejected_and_unchanged(backend: Backend) {
    let mut target = Fixture::start(backend).await;
    let api = client(&target).await;
    let (topic, subscription) = api.pair().await;
    api.publish_texts(&topic, &["mine"]).await;
    stop(&mut target);
    fails(landline(&target, &["restore"]).arg(format_1()), &format!("the broker is not empty: it has {topic}"));
    assert_eq!(start(&mut target).await.take(&subscription).await.text(), "mine");
}

async fn a_backup_keeps_a_message_whose_ack_waits_for_an_earlier_one(backend: Backend) {
    let mut source = Fixture::start(backend).await;
    let api = client(&source).await;
    let (topic, subscription) = api.pair_with(|s| s.enable_message_ordering = true).await;
    api.publish(&topic, ["gone", "slow", "quick"].map(|text| message(text).key("k"))).await;
    let received = api.pull(&subscription, 3).await;
    api.ack(&subscription, &received[2..]).await;
    api.ack(&subscription, &received[..1]).await;
    stop(&mut source);

    let mut target = restored(Backend::Embedded, &back_up(&source)).await;
    let api = start(&mut target).await;
    assert_eq!(texts(&api.pull(&subscription, 2).await), ["slow", "quick"]);
}

async fn a_broker_with_running_nodes_is_rejected(backend: Backend) {
    let target = Fixture::start(backend).await;
    fails(landline(&target, &["restore"]).arg(format_1()), "a node is running on this broker");
    assert_eq!(sample::get(&client(&target).await, "topics").await, json!({}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_online_backup_needs_the_admin_password() {
    let (protected, _password) = with_admin(Backend::Embedded).await;
    let open = Fixture::start_with(Backend::Embedded, &[("ADMIN_ADDRESS", OWN_ADDRESS)]).await;
    for (fixture, status) in [(&protected, 401), (&open, 403)] {
        assert_eq!(rest::get(fixture.admins[0].parse().unwrap(), "/api/v1/backup").await.status, status);
        fails(&mut landline(&open, &["backup", "--out", "archive", "--admin", &fixture.admins[0]]), "password");
    }
    fails(&mut landline(&open, &["backup", "--out", "archive"]), "use --admin to back up a running node");
    assert!(!open.folder.path().join("archive").exists());
}

#[test]
fn the_broker_and_unprefixed_variables_are_named() {
    let directory = tempfile::tempdir().unwrap();
    let run = |arguments: &[&str]| {
        let variables = [("BROKER_URL", "postgres://app:hunter2@127.0.0.1:1/app"), ("PORT", "1")];
        succeeds(Command::new(binary()).args(arguments).envs(variables).current_dir(directory.path()))
    };
    let report = run(&["restore", format_1().to_str().unwrap(), "--set", "BROKER_URL=embedded:./data"]);
    assert!(report.contains("into embedded:./data"), "{report}");
    let report = run(&["backup", "--out", "archive"]);
    assert!(report.contains("use CONNECTORS_GCP_BROKER_URL") && report.contains("from embedded:./data"), "{report}");
    assert!(!report.contains("hunter2") && !report.contains("PORT"), "{report}");
    let report = run(&["backup", "--out", "archive", "--set", "BROKER_URL=embedded:./data"]);
    assert!(report.contains("from embedded:./data") && !report.contains("BROKER_URL"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn rows_waiting_in_the_outbox_are_reported() {
    let mut source = Fixture::start(Backend::Postgres).await;
    let (topic, _) = client(&source).await.pair().await;
    stop(&mut source);
    let warns = || succeeds(&mut landline(&source, &["backup", "--out", "archive"])).contains("landline.outbox");
    assert!(!warns());
    source.postgres.as_ref().unwrap().sql(&format!("SELECT landline.publish('{topic}', 'waiting')"));
    assert!(warns());
}

async fn a_node_does_not_report_a_finished_restore_as_a_stopped_node(backend: Backend) {
    let mut fixture = restored(backend, &format_1()).await;
    let nodes = |fixture: &Fixture| {
        let count = "return redis.call('SCARD', redis.call('KEYS', '*:nodes')[1] or '')";
        fixture.redis.as_ref().unwrap().command(&["EVAL", count, "0"]).unwrap()
    };

    start(&mut fixture).await;
    eventually("only the node is registered", SOON, async || nodes(&fixture) == ":1\r\n").await;
    let log = fixture.nodes[0].log_tail();
    assert!(!log.contains("a node has stopped"), "{log}");
}

async fn a_backup_whose_client_disconnects_is_logged(backend: Backend) {
    let (fixture, _password) = with_admin(backend).await;
    let api = client(&fixture).await;
    let (topic, _) = api.pair().await;
    // More than the buffers between the broker and this test hold.
    for seed in 0..28 {
        api.publish(&topic, [incompressible(seed, 1 << 20)]).await;
    }

    let mut command = landline(&fixture, &["backup", "--out", "-", "--admin", &fixture.admins[0]]);
    let mut backup = command.stdout(Stdio::piped()).spawn().unwrap();
    backup.stdout.as_mut().unwrap().read_exact(&mut [0; 1000]).unwrap();
    backup.kill().unwrap();
    backup.wait().unwrap();

    eventually("the warning", SOON, async || fixture.nodes[0].log_tail().contains("before its archive was complete")).await;
}
