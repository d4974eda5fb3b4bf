//! Failovers under the auditor, on two nodes with default settings.
//!
//! Each store fails over once in each way. `LANDLINE_FAILOVERS` sets another count, as `tests/support/steps/failovers` does.
//! Before each failover, the nodes' clocks step.

use std::{path::Path, sync::Arc, time::Duration};

use landline::api::proto::pubsub::ListTopicsRequest;
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Handle;

use super::{
    audit::Audit,
    load::{Load, SUBSCRIPTIONS, Target},
    retries::Retries,
    stragglers::Stragglers,
};
use crate::delivery::clock::{set_clock, with_clock};
use crate::fixture::{
    Api, Transport, eventually,
    node::{Node, NodeSpec},
    ports::{self, Host},
    postgres::{self, PgBouncer, Postgres},
    redis::{RedisCluster, Sentinel},
    replicated::{Failover, Replicated},
};

const KINDS: [Failover; 3] = [Failover::Planned, Failover::Killed, Failover::Lagging];
/// About 25 messages per second: enough for every failover to interrupt publishes and acks.
const PACE: Duration = Duration::from_millis(200);
/// Offsets of the nodes' clocks, in seconds. The largest are beyond any retention period.
const CLOCK_STEPS: [i64; 5] = [40 * 86_400, -3600, 30, -40 * 86_400, 0];
const RECOVERY_DEADLINE: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis and libfaketime; run tests/run"]
async fn sentinel() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = Sentinel::start(directory.path());
    audit_failovers(&store.url(), &mut store, &[Failover::Frozen, Failover::Returned, Failover::Twice], directory.path()).await;
}

mod weekly {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs Redis and libfaketime; run tests/run"]
    async fn redis_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let mut store = RedisCluster::with_replicas(directory.path());
        audit_failovers(&store.url(), &mut store, &[Failover::Returned, Failover::Twice], directory.path()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs PostgreSQL and libfaketime; run tests/run"]
    async fn postgresql() {
        audit_postgresql(false).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs PostgreSQL, PgBouncer and libfaketime; run tests/run"]
    async fn pgbouncer() {
        audit_postgresql(true).await;
    }
}

async fn audit_postgresql(pooled: bool) {
    let directory = tempfile::tempdir().unwrap();
    let mut store = SynchronousPair::start(&[Host::LOCAL; 2], pooled);
    let ports = store.pooler.as_ref().map_or(vec![store.primary.port, store.standby.port], |pooler| vec![pooler.port]);
    audit_failovers(&postgres::url(&ports), &mut store, &[], directory.path()).await;
    eprintln!("gaps left by compaction: {}", store.primary.sql("SELECT count(*) FROM landline.gaps"));
}

pub struct SynchronousPair {
    pub primary: Postgres,
    pub standby: Postgres,
    pooler: Option<PgBouncer>,
}

impl SynchronousPair {
    pub fn start(hosts: &[Host], pooled: bool) -> Self {
        // That is a standby's default name. Other readers of the WAL do not match it.
        let primary = Postgres::start_on(hosts[0], "synchronous_standby_names = 'walreceiver'\nwal_keep_size = 32MB");
        Self { standby: primary.standby_on(hosts[1]), pooler: pooled.then(|| primary.pgbouncer()), primary }
    }
}

impl Replicated for SynchronousPair {
    fn fail_over(&mut self, kind: Failover) {
        match kind {
            Failover::Planned => self.primary.shut_down(),
            Failover::Killed => {}
            Failover::Lagging => {
                let sender = Pid::from_raw(self.primary.sql("SELECT pid FROM pg_stat_replication").parse().unwrap()).unwrap();
                kill_process(sender, Signal::STOP).unwrap();
                std::thread::sleep(3 * PACE);
                // Commits that are cancelled now are reported as successful, and the standby never gets them.
                self.primary.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
                std::thread::sleep(PACE);
                kill_process(sender, Signal::KILL).unwrap();
            }
            _ => unreachable!("{kind:?} on PostgreSQL"),
        }
        self.primary.kill();
        self.standby.promote();
        std::mem::swap(&mut self.primary, &mut self.standby);
        self.pooler.iter().for_each(|pooler| pooler.point_at(&self.primary));
        self.standby.follow(&self.primary);
    }
}

/// No confirmed publish or lease is lost, no confirmed exactly-once ack is undone, keys stay in order, and service resumes each time.
async fn audit_failovers(url: &str, store: &mut impl Replicated, more_kinds: &[Failover], directory: &Path) {
    let kinds = [&KINDS, more_kinds].concat();
    let count = std::env::var("LANDLINE_FAILOVERS").map_or(kinds.len(), |count| count.parse().expect("a number of failovers"));
    let folders = ["first", "second"].map(|name| directory.join(name));
    let nodes = [start_node(url, &folders[0]).await, start_node(url, &folders[1]).await];
    let api = Arc::new(Api::connect(&nodes.each_ref().map(|node| node.address), "failovers".into(), Transport::Grpc).await);
    let (audit, target) = (Arc::new(Audit::new(&SUBSCRIPTIONS)), Arc::new(Target::create(&api).await));
    let retries = Retries::start(&api, PACE).await;
    let mut stragglers = Stragglers::create(&api).await;
    for (number, kind) in (1..=count).zip(kinds.into_iter().cycle()) {
        let load = Load::paced(&api, &target, &audit, PACE);
        stragglers.add(&api).await;
        for (index, folder) in folders.iter().enumerate() {
            set_clock(&folder.join("clock"), CLOCK_STEPS[(number + 2 * index) % CLOCK_STEPS.len()]);
        }
        publishes_are_confirmed(&audit).await;
        let publishes = || Handle::current().block_on(publishes_are_confirmed(&audit));
        tokio::task::block_in_place(|| store.fail_over_under_load(kind, &publishes));
        publishes_are_confirmed(&audit).await;
        load.stop().await;
        audit.check();
        retries.check();
        eprintln!("failover {number}: {kind:?}, {}", audit.progress());
    }
    tokio::join!(target.drain(&api, &audit), retries.finish(), stragglers.finish(&api));
    audit.check();
    audit.check_complete();
    eprintln!("{count} failovers, nothing lost: {}", audit.progress());
}

async fn start_node(url: &str, directory: &Path) -> Node {
    std::fs::create_dir(directory).unwrap();
    let port = ports::reserve().to_string();
    let env = [("BROKER_URL", url), ("PORT", &port), ("ADMIN_ADDRESS", "")];
    let env = env.map(|(key, value)| (format!("CONNECTORS_GCP_{key}"), value.to_owned())).into();
    let node =
        Node::start(NodeSpec { wrapper: with_clock(directory), env, log: directory.join(format!("node-{port}.log")) }).unwrap();
    let api = Api::connect(&[node.address], "failovers".into(), Transport::Grpc).await;
    let list = ListTopicsRequest { project: api.parent(), ..Default::default() };
    eventually("the node is ready", RECOVERY_DEADLINE, async || api.call(list.clone()).await.is_ok()).await;
    node
}

async fn publishes_are_confirmed(audit: &Audit) {
    let goal = audit.confirmed() + 20;
    eventually("publishes are confirmed", RECOVERY_DEADLINE, async || audit.confirmed() >= goal).await;
}
