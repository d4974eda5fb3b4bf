//! The short form of the fault matrix: fixed rounds under a light load, with bounds that a busy machine meets.

mod planted;

use std::time::Duration;

use super::{
    faults::{Fault, Round},
    installation::{Layout, balancer::BalancerKind, store::StoreKind},
    load::Pace,
    rule::assert_none,
    run::{Bounds, Run},
    workload::Size,
};

const PACE: Pace = Pace { interval: Duration::from_millis(2000), backlog: 12 };

/// A message that a library loses returns only after a minute, so the rounds that can cause this come first.
async fn survives(layout: Layout, languages: &[&'static str], rounds: &[&str]) {
    let size = Size { languages: languages.to_vec(), plain_topics: 1, pace: PACE };
    let known = Fault::all(layout, languages);
    let mut run = Run::start(layout, &size, Bounds::GENEROUS).await;
    for round in rounds {
        assert_none(&run.round(&Round::parse(round, &known)).await);
    }
    assert_none(&run.drain().await);
    run.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Traefik, PostgreSQL and Google's clients; run tests/crash short"]
async fn embedded_behind_traefik() {
    let layout = Layout { store: StoreKind::Embedded, balancer: BalancerKind::Traefik, node_scope: false };
    survives(layout, &["python"], &["endpoint:full+node-0:killed", "stream:frozen"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy and PostgreSQL; run tests/crash short"]
async fn embedded_behind_haproxy() {
    let layout = Layout { store: StoreKind::Embedded, balancer: BalancerKind::Haproxy, node_scope: false };
    survives(layout, &[], &["node-0:restarted", "warehouse:killed+bucket:killed"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy, Redis, PostgreSQL and Google's clients; run tests/crash short"]
async fn redis_behind_haproxy_in_node_scope() {
    let layout = Layout { store: StoreKind::Redis, balancer: BalancerKind::Haproxy, node_scope: true };
    survives(layout, &["python", "go"], &["node-0:killed", "node-1:killed", "stream:frozen"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, Redis, PostgreSQL and Google's clients; run tests/crash short"]
async fn redis_behind_nginx() {
    let layout = Layout { store: StoreKind::Redis, balancer: BalancerKind::Nginx, node_scope: false };
    survives(layout, &["go"], &["all-nodes:killed@3", "endpoint:full+primary:killed", "primary:frozen", "balancer:killed"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, PostgreSQL and Google's clients; run tests/crash short"]
async fn postgres_behind_nginx() {
    let layout = Layout { store: StoreKind::Postgres, balancer: BalancerKind::Nginx, node_scope: false };
    survives(layout, &["python"], &["node-0:killed", "primary:killed", "node-1:frozen"]).await;
}
