//! The short form of the fault matrix: fixed rounds under a light load, with bounds that a busy machine meets.

mod planted;

use std::time::Duration;

use super::{
    faults::{Fault, Round},
    installation::{Layout, balancer::BalancerKind, network::has_namespaces, store::StoreKind},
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

/// A replicated broker, encryption, TLS and `AUTH=enforce`, as in docs/operating/production.md.
fn production(store: StoreKind) -> Layout {
    Layout { store, balancer: BalancerKind::Haproxy, node_scope: false, secured: true, encrypted: true }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Traefik, PostgreSQL and Google's clients; run tests/support/steps/crash short"]
async fn embedded_behind_traefik() {
    let layout = Layout {
        store: StoreKind::Embedded,
        balancer: BalancerKind::Traefik,
        node_scope: false,
        secured: false,
        encrypted: true,
    };
    let rounds = [
        "endpoint:full+node-0:killed",
        "stream:frozen+keys:missing",
        "node-0:restarted",
        "undo:killed",
        "other-endpoints:frozen",
    ];
    survives(layout, &["python"], &rounds).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, Redis, PostgreSQL and Google's clients; run tests/support/steps/crash short"]
async fn redis_behind_nginx() {
    let layout =
        Layout { store: StoreKind::Redis, balancer: BalancerKind::Nginx, node_scope: false, secured: false, encrypted: false };
    let rounds = [
        "all-nodes:killed@3",
        "endpoint:full+primary:killed",
        "primary:frozen",
        "balancer:killed",
        "undo:killed",
        "installation:restored",
    ];
    survives(layout, &["go"], &rounds).await;
}

/// The acks of the pushes that were in flight arrive after their leases have expired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy and PostgreSQL; run tests/support/steps/crash short"]
async fn postgres_with_an_outage_longer_than_a_lease() {
    let layout = Layout {
        store: StoreKind::Postgres,
        balancer: BalancerKind::Haproxy,
        node_scope: false,
        secured: false,
        encrypted: true,
    };
    survives(layout, &[], &["endpoint:slow+primary:killed@17", "undo:killed", "keys:rotated+node-1:killed@3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy, Redis and PostgreSQL; run tests/support/steps/crash short"]
async fn sentinel_in_production() {
    let round = if has_namespaces() { "zone:cut@10" } else { "primary:lagging" };
    survives(production(StoreKind::Sentinel), &[], &[round, "keys:rotated@3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy, Redis, PostgreSQL and Google's clients; run tests/support/steps/crash short"]
async fn redis_cluster_in_production_and_node_scope() {
    let round = if has_namespaces() { "node-0:vanished" } else { "node-0:killed" };
    survives(Layout { node_scope: true, ..production(StoreKind::Cluster) }, &["go"], &[round]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy, PostgreSQL and Google's clients; run tests/support/steps/crash short"]
async fn postgres_standby_in_production() {
    survives(production(StoreKind::Standby), &["python"], &["node-0:killed", "primary:demoted"]).await;
}
