//! An outage ends no lease. The conformance suite checks the exact times.
//!
//! A held clock would tell the nodes whether they have served, so the tests in which they must find that out use the real one.

use std::time::Duration;

use landline::api::proto::pubsub::{PushConfig, SeekRequest, seek_request::Target};
use rustix::process::Signal;
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};

use crate::{
    fixture::{
        Api, Backend, Fixture, Received,
        api::{acknowledge, modify},
        eventually,
        node::Node,
        timestamp,
        wait::{GRACE, SOON},
        within,
    },
    for_durable_backends, for_one_backend, for_two_nodes, tests_on,
};

tests_on! {
    #[before_commit(Embedded, TwoNodes, PostgresTwoNodes)]
    [embedded Embedded, two_nodes TwoNodes, redis_cluster RedisCluster, postgres_two_nodes PostgresTwoNodes]
    a_stop_of_all_nodes_ends_no_lease
}
tests_on! {
    [embedded Embedded, two_nodes TwoNodes, redis_cluster RedisCluster, postgres_two_nodes PostgresTwoNodes]
    a_crash_of_all_nodes_ends_no_lease
    a_freeze_of_all_nodes_ends_no_lease
}
tests_on! {
    #[before_commit(Redis, Postgres)]
    #[in_checks(Sentinel, PostgresTwoNodes)]
    [redis Redis, sentinel Sentinel, redis_cluster RedisCluster, postgres Postgres, postgres_two_nodes PostgresTwoNodes]
    an_outage_of_the_broker_ends_no_lease
}
for_durable_backends!(
    a_crash_loop_gives_a_second_grace_only_to_an_extended_lease,
    a_slow_stop_ends_no_lease,
    a_push_gets_no_grace
);
for_two_nodes!(
    #[before_commit()]
    #[in_checks(TwoNodes, PostgresTwoNodes)]
    a_restart_beside_a_healthy_node_postpones_nothing
);
for_one_backend!(the_grace_ends_at_the_longest_extension);

/// Longer than the ack deadline of [`Jobs`].
const OUTAGE: Duration = Duration::from_secs(12);
const SHORT_EXTENSIONS: &[(&str, &str)] = &[("MIN_ACK_EXTENSION_SECONDS", "1")];

/// Outstanding messages of a subscription with exactly-once delivery, which rejects the ack IDs of leases that have ended.
struct Jobs {
    api: Api,
    subscription: String,
    held: Vec<Received>,
}

impl Jobs {
    async fn start(api: Api, count: usize, ack_deadline_seconds: i32) -> Self {
        let (topic, subscription) =
            api.pair_with(|s| (s.enable_exactly_once_delivery, s.ack_deadline_seconds) = (true, ack_deadline_seconds)).await;
        api.publish_texts(&topic, &vec!["job"; count]).await;
        let held = api.pull(&subscription, count).await;
        Self { api, subscription, held }
    }

    /// Waits until a node accepts the extension. One that finds the lease ended never does.
    async fn extend(&self, index: usize, seconds: i32) {
        let request = modify(&self.subscription, [&self.held[index]], seconds);
        eventually("the lease is extended", SOON, async || self.api.call(request.clone()).await.is_ok()).await;
    }

    async fn returned(&self) -> usize {
        self.api.pull_now(&self.subscription, 10).await.len()
    }
}

/// Waits until every node reaches the subscription again.
async fn recovered(fixture: &Fixture, jobs: &Jobs) {
    for node in 0..fixture.nodes.len() {
        let api = fixture.api_of_node(node, &jobs.api).await;
        let request = modify(&jobs.subscription, [&jobs.held[0]], 600);
        eventually("the lease is extended", SOON, async || api.call(request.clone()).await.is_ok()).await;
    }
}

/// Fails if an event comes after a new lease of 40 seconds has expired, as it would at the end of a grace.
async fn assert_without_grace(fixture: &Fixture, event: impl Future) {
    let witness = Jobs::start(fixture.api().await, 1, 40).await;
    within(SOON, "the redelivery", event).await;
    assert_eq!(witness.returned().await, 0);
}

async fn held(backend: Backend) -> Fixture {
    Fixture::start_held(backend, SHORT_EXTENSIONS).await
}

async fn real(backend: Backend) -> Fixture {
    Fixture::start_with(backend, SHORT_EXTENSIONS).await
}

async fn assert_leases_survive(mut fixture: Fixture, outage: impl AsyncFnOnce(&mut Fixture)) {
    let expired = Jobs::start(fixture.api().await, 1, 10).await;
    expired.extend(0, 1).await;
    fixture.advance(Duration::from_secs(5)).await;

    let mut all = Vec::new();
    for api in fixture.apis().await {
        all.push(Jobs::start(api, 4, 10).await);
    }
    // An outage spares only the leases that began before its end.
    fixture.advance(Duration::from_millis(1)).await;
    outage(&mut fixture).await;

    for jobs in &all {
        recovered(&fixture, jobs).await;
    }
    // A node that is in doubt keeps leases too, but only until its next beats, and for some seconds more.
    sleep(Duration::from_secs(2)).await;
    fixture.advance(Duration::from_secs(6)).await;

    for jobs in &all {
        assert_eq!(jobs.returned().await, 0);
        jobs.api.ok(acknowledge(&jobs.subscription, [&jobs.held[1]])).await;
        jobs.api.nack(&jobs.subscription, [&jobs.held[2]]).await;
        jobs.api.take(&jobs.subscription).await;

        jobs.api.ok(SeekRequest { subscription: jobs.subscription.clone(), target: Some(Target::Time(timestamp(-3600))) }).await;
        jobs.api.pull(&jobs.subscription, 2).await;
    }
    assert_eq!(expired.returned().await, 1);
}

fn stop(node: &mut Node) {
    node.terminate();
    assert!(node.wait(SOON).is_some_and(|status| status.success()));
}

async fn a_stop_of_all_nodes_ends_no_lease(backend: Backend) {
    assert_leases_survive(held(backend).await, async |fixture: &mut Fixture| {
        fixture.nodes.iter_mut().for_each(stop);
        fixture.lapse(OUTAGE).await;
        fixture.nodes.iter_mut().for_each(Node::restart);
    })
    .await;
}

/// The deadlines pass only after the restart.
async fn a_crash_of_all_nodes_ends_no_lease(backend: Backend) {
    let fixture = if backend == Backend::Embedded { held(backend).await } else { real(backend).await };
    assert_leases_survive(fixture, async |fixture: &mut Fixture| {
        fixture.crash_and_restart();
        fixture.advance(OUTAGE).await;
    })
    .await;
}

async fn a_freeze_of_all_nodes_ends_no_lease(backend: Backend) {
    let fixture = if backend == Backend::Embedded { held(backend).await } else { real(backend).await };
    assert_leases_survive(fixture, async |fixture: &mut Fixture| {
        fixture.nodes.iter().for_each(|node| node.signal(Signal::STOP));
        fixture.lapse(OUTAGE).await;
        fixture.nodes.iter().for_each(|node| node.signal(Signal::CONT));
    })
    .await;
}

async fn an_outage_of_the_broker_ends_no_lease(backend: Backend) {
    assert_leases_survive(real(backend).await, async |fixture: &mut Fixture| {
        if let Some(postgres) = &mut fixture.postgres {
            postgres.kill();
            sleep(OUTAGE).await;
            postgres.restart();
        } else if let Some(sentinel) = &fixture.sentinel {
            let primary = sentinel.primary();
            assert!(primary.responds(&["CLIENT", "PAUSE", &OUTAGE.as_millis().to_string(), "WRITE"], "OK"));
            sleep(OUTAGE).await;
        } else {
            // The other shards of a Cluster stay up.
            let server = fixture.redis.as_mut().or(fixture.cluster.as_mut().map(|cluster| &mut cluster.nodes[0])).unwrap();
            server.kill();
            sleep(OUTAGE).await;
            server.restart();
        }
    })
    .await;
}

/// A subscription whose endpoint never responds.
async fn hung_push(fixture: &Fixture, ack_deadline_seconds: i32) -> TcpListener {
    let endpoint = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = PushConfig { push_endpoint: format!("http://{}/", endpoint.local_addr().unwrap()), ..Default::default() };

    let api = fixture.api().await;
    let (topic, _) = api.pair_with(|s| (s.push_config, s.ack_deadline_seconds) = (Some(config), ack_deadline_seconds)).await;
    api.publish_texts(&topic, &["pushed"]).await;
    endpoint
}

/// The node waits for a push, and the deadlines pass while it accepts no connection.
async fn a_slow_stop_ends_no_lease(backend: Backend) {
    assert_leases_survive(real(backend).await, async |fixture: &mut Fixture| {
        let endpoint = hung_push(fixture, 15).await;
        let _request = within(SOON, "the push", endpoint.accept()).await.unwrap();
        stop(&mut fixture.nodes[0]);
        fixture.nodes[0].restart();
    })
    .await;
}

async fn a_push_gets_no_grace(backend: Backend) {
    let mut fixture = Fixture::start_held(backend, &[]).await;
    let endpoint = hung_push(&fixture, 10).await;
    let _request = within(SOON, "the push", endpoint.accept()).await.unwrap();

    fixture.nodes[0].kill();
    fixture.lapse(2 * OUTAGE).await;
    fixture.nodes[0].restart();

    // A node on Redis needs time to pass after its start. The clock stops before a grace would end.
    for _ in 0..GRACE.as_secs() / 2 {
        if timeout(Duration::from_secs(1), endpoint.accept()).await.is_ok_and(|accepted| accepted.is_ok()) {
            return;
        }
        fixture.advance(Duration::from_secs(1)).await;
    }
    within(SOON, "the next push", endpoint.accept()).await.unwrap();
}

async fn a_crash_loop_gives_a_second_grace_only_to_an_extended_lease(backend: Backend) {
    let mut fixture = Fixture::start_held(backend, SHORT_EXTENSIONS).await;
    let started = fixture.now();
    let elapsed = |fixture: &Fixture| fixture.now().duration_since(started).unwrap();
    let dead = Jobs::start(fixture.api().await, 1, 10).await;
    let alive = Jobs::start(fixture.api().await, 1, 10).await;

    loop {
        assert!(elapsed(&fixture) < 2 * GRACE, "the message of the dead worker did not return");
        alive.extend(0, 4).await;
        fixture.nodes[0].kill();
        fixture.lapse(Duration::from_secs(6)).await;
        fixture.nodes[0].restart();

        if fixture.api_of_node(0, &dead.api).await.pull_now(&dead.subscription, 1).await.len() == 1 {
            break;
        }
    }
    assert!(elapsed(&fixture) >= GRACE, "the message of the dead worker returned early");
    alive.extend(0, 600).await;
}

async fn a_restart_beside_a_healthy_node_postpones_nothing(backend: Backend) {
    let mut fixture = Fixture::start(backend).await;
    let jobs = Jobs::start(fixture.api().await, 1, 20).await;

    stop(&mut fixture.nodes[1]);
    sleep(Duration::from_secs(5)).await;
    fixture.nodes[1].restart();
    fixture.nodes[1].restart();

    let restarted = fixture.api_of_node(1, &jobs.api).await;
    assert_without_grace(&fixture, async { while restarted.pull_once(&jobs.subscription, 1).await.is_empty() {} }).await;
}

async fn the_grace_ends_at_the_longest_extension(backend: Backend) {
    let mut fixture = Fixture::start_held(backend, &[("MAX_ACK_EXTENSION_SECONDS", "20")]).await;
    let jobs = Jobs::start(fixture.api().await, 1, 10).await;

    fixture.advance(Duration::from_secs(1)).await;
    fixture.crash_and_restart();
    let api = fixture.api_of_node(0, &jobs.api).await;
    fixture.wait_out(19, async || api.delivers(&jobs.subscription).await).await;
    api.pull(&jobs.subscription, 1).await;
}
