//! `landline move`.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::chown,
    process::{Command, Stdio},
};

use super::{
    back_up, client, empty, fails, landline,
    sample::{self, PROJECT, drain},
    start, stop, succeeds,
};
use crate::{
    fixture::{Backend, Fixture, eventually, message, node::Node, rest, wait::SOON},
    for_durable_backends,
};

for_durable_backends!(
    #[before_commit(Embedded)]
    only_one_of_the_two_brokers_is_ever_served,
    a_node_serves_only_the_move_of_its_own_directory,
);

const MOVE_FROM: &str = "CONNECTORS_GCP_MOVE_FROM";

fn move_to(target: &Fixture, source: &Fixture) -> Command {
    let mut command = landline(target, &["move"]);
    command.env(MOVE_FROM, source.data());
    command
}

/// A node waits for an external broker. On the embedded broker it exits, because its lock would keep the move out.
async fn assert_waits(target: &Fixture, backend: Backend, cause: &str) {
    match Node::start(target.nodes[0].spec.clone()) {
        Ok(node) => {
            eventually("the node logs the cause", SOON, async || node.log_tail().contains(cause)).await;
            assert_eq!(rest::get(node.address, &format!("/v1/projects/{PROJECT}/topics")).await.status, 503);
        }
        Err(log) => assert!(backend == Backend::Embedded && log.contains(cause), "{log}"),
    }
}

async fn a_node_serves_only_the_move_of_its_own_directory(backend: Backend) {
    const REHEARSAL: &str = "the result of another move";
    let mut source = Fixture::start(Backend::Embedded).await;
    let topic = client(&source).await.create_topic("orders").await;
    stop(&mut source);

    let copy = source.folder.path().join("copy");
    succeeds(Command::new("cp").arg("-R").arg(source.data()).arg(&copy));
    fs::write(copy.join("keys.json"), "").unwrap();
    let mut target = empty(backend).await;
    let report = succeeds(landline(&target, &["move"]).env(MOVE_FROM, "copy").current_dir(source.folder.path()));
    assert!(report.contains("does not carry leases") && report.contains("copy/keys.json"), "{report}");

    // The second directory is one that the node cannot see, as on Kubernetes.
    for directory in [source.data(), source.folder.path().join("elsewhere")] {
        target.nodes[0].spec.env.push((MOVE_FROM.to_owned(), directory.display().to_string()));
        assert_waits(&target, backend, &format!("{}: the broker has {REHEARSAL}", directory.display())).await;
        target.nodes[0].spec.env.pop();
    }

    target.nodes[0].spec.env.push((MOVE_FROM.to_owned(), copy.display().to_string()));
    start(&mut target).await.get_topic(&topic).await.unwrap();
    fs::remove_dir_all(&copy).unwrap();
    start(&mut target).await.get_topic(&topic).await.unwrap();

    // Another host may have an unused store at the same path.
    let unused = empty(Backend::Embedded).await;
    succeeds(Command::new("cp").arg("-R").arg(unused.data()).arg(&copy));
    start(&mut target).await.get_topic(&topic).await.unwrap();
}

async fn only_one_of_the_two_brokers_is_ever_served(backend: Backend) {
    const WAITING: &str = "waiting for `landline move`";
    let mut source = Fixture::start(Backend::Embedded).await;
    let old = client(&source).await;
    let expected = sample::create(&old).await;

    let mut target = empty(backend).await;
    target.nodes[0].spec.env.extend([(MOVE_FROM.to_owned(), source.data().display().to_string())]);
    assert_waits(&target, backend, WAITING).await;

    let mut moving = move_to(&target, &source).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(moving.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("Waiting for the old node to stop")));
    let topic = old.create_topic("late").await;
    old.create_subscription("late", &topic).await;
    old.publish(&topic, [message("confirmed after the move began")]).await;

    source.nodes[0].kill();
    let output: Vec<_> = lines.collect();
    assert!(moving.wait().unwrap().success(), "{output:?}");

    let log = Node::start(source.nodes[0].spec.clone()).err().expect("the old node does not start");
    assert!(log.contains("has moved this directory's data"), "{log}");
    fails(&mut landline(&source, &["backup", "--out", "archive"]), "has moved this directory's data");
    assert!(succeeds(&mut move_to(&target, &source)).contains("already moved"));

    let new = start(&mut target).await;
    assert_eq!(drain(&new, "late", 1).await.len(), 1);
    new.delete_subscription(&new.subscription("late")).await;
    new.delete_topic(&topic).await;
    sample::check(&new, &expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_move_leaves_the_source_usable_and_a_moved_directory_needs_force() {
    let mut source = Fixture::start(Backend::Embedded).await;
    let topic = client(&source).await.create_topic("orders").await;
    stop(&mut source);

    let mut used = Fixture::start(Backend::Embedded).await;
    client(&used).await.create_topic("other").await;
    stop(&mut used);

    fails(&mut landline(&used, &["move"]), "MOVE_FROM is not set");
    fails(&mut move_to(&source, &source), "names the same directory");
    fails(landline(&used, &["move"]).env(MOVE_FROM, tempfile::tempdir().unwrap().path()), "contains no data");
    fails(&mut move_to(&used, &source), "the broker is not empty");
    start(&mut source).await.get_topic(&topic).await.unwrap();
    stop(&mut source);

    let (first, mut second) = (empty(Backend::Embedded).await, empty(Backend::Embedded).await);
    succeeds(&mut move_to(&first, &source));
    fails(&mut move_to(&second, &source), "already moved to another broker");
    fails(move_to(&used, &source).arg("--force"), "the broker is not empty");
    assert!(Node::start(source.nodes[0].spec.clone()).is_err());

    succeeds(move_to(&second, &source).arg("--force"));
    start(&mut second).await.get_topic(&topic).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_writes_to_the_data_of_another_user() {
    const NOBODY: u32 = 65534;
    let (source, target) = (empty(Backend::Embedded).await, empty(Backend::Embedded).await);
    let archive = back_up(&target);

    let paths = || fs::read_dir(source.data()).unwrap().map(|entry| entry.unwrap().path());
    if paths().any(|path| chown(path, Some(NOBODY), None).is_err()) {
        return eprintln!("skipped: only root can give files to another user");
    }
    let files = || BTreeMap::from_iter(paths().map(|path| (path.clone(), fs::metadata(path).unwrap().modified().unwrap())));
    let before = files();

    let reason = format!("belongs to the user with ID {NOBODY}");
    fails(&mut move_to(&target, &source), &reason);
    fails(&mut move_to(&source, &target), &reason);
    fails(landline(&source, &["restore"]).arg(archive), &reason);
    fails(&mut landline(&source, &["repair", "--yes"]), &reason);
    assert_eq!(files(), before);
}
