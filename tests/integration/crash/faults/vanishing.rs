//! Machines that lose power. Their peers receive neither a FIN nor a reset, so connections stay open on the other side.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use landline::api::proto::pubsub::{Subscription, Topic};
use tokio::{sync::Notify, task::JoinSet, time::sleep};
use tonic::Code;

use super::{inject::Repair, partitions::replace_primary};
use crate::{
    crash::{
        installation::{
            network::{Filter, shell},
            store::StoreKind,
        },
        rule::Rule,
        run::Run,
        workload::catalog::until_done,
    },
    fixture::{
        Received,
        api::{acknowledge, publish_request, pull, unary},
        message,
        message::Build,
        wait::within,
    },
};

/// The leases of this many ordering keys do not fit in one packet.
const KEYS: usize = 200;
/// Neither does a topic with this many labels.
const LABELS: usize = 60;
const CATCH_ATTEMPTS: usize = 10;
const POLL: Duration = Duration::from_millis(500);

pub fn node(number: usize, run: &mut Run) -> Repair {
    let filters = run.site.network.unplug(run.site.machines[number].host);
    run.site.nodes[number].kill();
    Box::new(move |run| {
        drop(filters);
        run.site.nodes[number].restart();
    })
}

pub fn primary(run: &mut Run) -> Repair {
    let shard = run.site.store.wait_for_shard(run.rounds);
    let filters = power_off(shard.primary, run);
    let rejoin = replace_primary(shard, run);
    Box::new(move |run| {
        drop(filters);
        if run.site.layout.store != StoreKind::Standby {
            run.site.store.restart(shard.primary);
        }
        rejoin(run);
    })
}

pub fn replica(run: &mut Run) -> Repair {
    let shard = run.site.store.wait_for_shard(run.rounds);
    let filters = power_off(shard.replica, run);
    Box::new(move |run| {
        drop(filters);
        run.site.store.restart(shard.replica);
    })
}

fn power_off(server: usize, run: &mut Run) -> Vec<Filter> {
    let filters = run.site.network.isolate(&[run.site.store.host(server)]);
    run.site.store.kill(server);
    filters
}

/// The first node vanishes while it holds a lock and has sent a part of a statement. PostgreSQL's timeouts for statements and
/// idle transactions do not cover that state. All of the node's sessions must end nevertheless.
pub async fn writer(run: &mut Run) -> Repair {
    let host = run.site.machines[0].host;
    let database = run.site.store.postgres().host;
    let session = run.site.store.postgres().connect("postgres").await;
    let count_sessions = async |condition: &str| {
        let query = format!("SELECT FROM pg_stat_activity WHERE client_addr = '{}' AND {condition}", host.ip);
        session.query(&query, &[]).await.unwrap().len()
    };
    let is_stuck = "state = 'active' AND wait_event = 'ClientRead' AND now() - state_change > '0.1 s' \
                    AND pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory')";
    // The lock that marks every transaction is shared. That of a subscription is exclusive.
    let holds_lock = "pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND granted)";

    // A virtual interface otherwise passes up to 64 KiB as one packet.
    shell(host, "ip link set eth0 gso_max_segs 1");
    let api = run.site.node_client("scratch", 0).await;
    let (mut clients, delivered) = share_subscription(run).await;
    let recovery = run.bounds.recovery;
    let next_delivery = || within(recovery, "a delivery from the first node", delivered.notified());
    let mut caught = None;
    for attempt in 0..CATCH_ATTEMPTS {
        // The node must first recover from a missed attempt, or its retransmissions would trigger the next filter.
        next_delivery().await;
        sleep(POLL).await;
        next_delivery().await;

        // A lease is written by a prepared statement, and a session that has received a part of one is still idle. A new
        // topic's statement is parsed first, which makes its session active.
        let labels = (0..LABELS).map(|number| (format!("label-{number}"), rand::random::<u128>().to_string())).collect();
        let topic = Topic { name: api.topic(&format!("large-{attempt}")), labels, ..Default::default() };
        let filter = Filter::after_full_packet(host, database);
        let create = unary(api.channel(), topic, None);
        clients.spawn(async { drop(create.await) });

        sleep(POLL).await;
        if count_sessions(is_stuck).await > 0 && count_sessions(holds_lock).await > 0 {
            caught = Some(filter);
            break;
        }
    }
    assert!(caught.is_some(), "cannot cut off the node in the middle of a statement");

    let repair = node(0, run);
    drop((caught, clients));
    shell(host, "ip link set eth0 gso_max_segs 65535");

    let deadline = Instant::now() + run.bounds.recovery;
    while let sessions @ 1.. = count_sessions("true").await {
        if Instant::now() > deadline {
            let locking = count_sessions(is_stuck).await;
            run.breaches.push(Rule::Isolation.breach(format!("a vanished node keeps {sessions} sessions, {locking} with locks")));
            break;
        }
        sleep(POLL).await;
    }
    repair
}

/// Both nodes deliver large batches of one subscription, so each has to take its lock. Signals the first node's deliveries.
async fn share_subscription(run: &Run) -> (JoinSet<()>, Arc<Notify>) {
    let publisher = Arc::new(run.site.node_client("scratch", 1).await);
    let topic = publisher.topic("shared");
    let name = publisher.subscription("shared");
    let subscription =
        Subscription { name: name.clone(), topic: topic.clone(), enable_message_ordering: true, ..Default::default() };
    until_done(&publisher, Topic { name: topic.clone(), ..Default::default() }, Code::AlreadyExists).await;
    until_done(&publisher, subscription, Code::AlreadyExists).await;

    let mut clients = JoinSet::new();
    let delivered = Arc::new(Notify::new());
    for node in 0..run.site.nodes.len() {
        let api = run.site.node_client("scratch", node).await;
        let publisher = publisher.clone();
        let topic = topic.clone();
        let name = name.clone();
        let delivered = delivered.clone();
        clients.spawn(async move {
            loop {
                let messages = (0..KEYS).map(|_| message("shared").key(&rand::random::<u64>().to_string()));
                let _ = publisher.call(publish_request(&topic, messages)).await;
                if let Ok(response) = api.call(pull(&name, KEYS as i32)).await {
                    let received: Vec<_> = response.received_messages.into_iter().map(Received::decode).collect();
                    let _ = api.call(acknowledge(&name, &received)).await;
                    if node == 0 && !received.is_empty() {
                        delivered.notify_waiters();
                    }
                }
                sleep(POLL / 5).await;
            }
        });
    }
    (clients, delivered)
}
