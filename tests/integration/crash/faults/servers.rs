//! Faults of Redis and PostgreSQL servers.

use std::time::{Duration, Instant};

use tokio::{task::JoinSet, time::sleep};
use tokio_postgres::Client;
use tonic::Code;

use super::{
    Failure,
    clients::create_pair,
    inject::{Repair, dropping, suspend},
};
use crate::{
    crash::{
        installation::{
            process::Frozen,
            store::{Server, Store},
        },
        rule::Rule,
        run::Run,
        workload::catalog::until_done,
    },
    delivery::deduplication::{deduplicating, keyed},
    fixture::{
        api::{channel, publish_request, pull, unary},
        message,
        postgres::Postgres,
        redis::Redis,
        replicated::Failover,
    },
};

/// As many as a node has connections to PostgreSQL.
const BLOCKED_TOPICS: usize = 16;
/// More than the buffers of a connection hold.
const LARGE_MESSAGE_BYTES: usize = 7_400_000;
/// A node is let run this often, for an instant, to catch it in a read.
const FREEZE_ATTEMPTS: usize = 200;

pub async fn primary(failure: Failure, run: &mut Run) -> Repair {
    let failover = match failure {
        Failure::Killed => Some(Failover::Killed),
        Failure::Restarted => Some(Failover::Planned),
        Failure::Lagging => Some(Failover::Lagging),
        _ => None,
    };
    if let (Some(kind), Some(store)) = (failover, run.site.store.replicated()) {
        store.fail_over(kind);
        return dropping(());
    }
    let index = run.site.store.wait_for_shard(run.rounds).primary;
    match run.site.store.server(index) {
        Server::Redis(_) => redis(failure, run, index),
        Server::Postgres(_) => postgres(failure, run, |run| run.site.store.postgres(), "landline.chunks").await,
    }
}

pub fn replica(failure: Failure, run: &mut Run) -> Repair {
    let shard = run.site.store.wait_for_shard(run.rounds);
    if failure == Failure::Reconfigured {
        return raise_priority_and_fail_over(run);
    }
    match run.site.store.server(shard.replica) {
        Server::Redis(server) if failure == Failure::Killed => server.kill(),
        Server::Postgres(server) if failure == Failure::Killed => server.kill(),
        Server::Redis(server) => return suspend(server.id(), failure),
        Server::Postgres(server) => return suspend(server.id(), failure),
    }
    Box::new(move |run| run.site.store.restart(shard.replica))
}

/// The replicas cannot be promoted until just before a planned failover, as those of a standby site.
fn raise_priority_and_fail_over(run: &mut Run) -> Repair {
    let set_priorities = |run: &Run, priority| {
        let Store::Sentinel(sentinel) = &run.site.store else { unreachable!("only Sentinel has priorities") };
        sentinel.servers.iter().for_each(|server| server.set(&["replica-priority", priority]));
    };
    set_priorities(run, "0");
    Box::new(move |run| {
        set_priorities(run, "100");
        run.site.store.replicated().expect("Sentinel").fail_over(Failover::Planned);
    })
}

fn redis(failure: Failure, run: &mut Run, index: usize) -> Repair {
    let later = |repair: fn(&mut Redis)| -> Repair {
        Box::new(move |run| {
            if let Server::Redis(server) = run.site.store.server(index) {
                repair(server);
            }
        })
    };
    let Server::Redis(server) = run.site.store.server(index) else { unreachable!("the broker is Redis") };
    match failure {
        Failure::Killed => {
            server.kill();
            later(Redis::restart)
        }
        Failure::Restarted => {
            server.command(&["SHUTDOWN"]).unwrap();
            later(Redis::restart)
        }
        Failure::Dropped => {
            for kind in ["normal", "pubsub", "replica"] {
                server.command(&["CLIENT", "KILL", "TYPE", kind]).unwrap();
            }
            dropping(())
        }
        Failure::Locked => {
            server.command(&["CLIENT", "PAUSE", "600000", "WRITE"]).unwrap();
            later(|server| drop(server.command(&["CLIENT", "UNPAUSE"]).unwrap()))
        }
        Failure::Full => {
            server.set(&["maxmemory", "1"]);
            later(|server| server.set(&["maxmemory", "0"]))
        }
        _ => suspend(server.id(), failure),
    }
}

pub async fn warehouse(failure: Failure, run: &mut Run) -> Repair {
    if failure == Failure::Reconfigured {
        run.site.warehouse.sql("REVOKE INSERT ON exported FROM landline");
        return Box::new(|run| drop(run.site.warehouse.sql("GRANT INSERT ON exported TO landline")));
    }
    postgres(failure, run, |run| &mut run.site.warehouse, "exported").await
}

async fn postgres(failure: Failure, run: &mut Run, find: fn(&mut Run) -> &mut Postgres, table: &str) -> Repair {
    let server = find(run);
    match failure {
        Failure::Killed => server.kill(),
        Failure::Restarted => server.shut_down(),
        Failure::Dropped => {
            server.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'landline'");
            return dropping(());
        }
        Failure::Locked => return dropping(hold_lock(server, &format!("LOCK {table}")).await),
        // Managed services make a database read-only when its disk is nearly full.
        Failure::Full => {
            server.set("default_transaction_read_only", "on");
            return Box::new(move |run| find(run).set("default_transaction_read_only", "off"));
        }
        _ => return suspend(server.id(), failure),
    }
    Box::new(move |run| find(run).restart())
}

/// The lock is held until the session is dropped.
async fn hold_lock(server: &Postgres, statement: &str) -> Client {
    let session = server.connect("postgres").await;
    session.batch_execute(&format!("BEGIN; {statement}")).await.unwrap();
    session
}

/// Locks the deduplication keys, as `VACUUM FULL` does, while many topics need them.
pub async fn lock_table(run: &mut Run) -> Repair {
    let mut publishers = JoinSet::<()>::new();
    for number in 0..BLOCKED_TOPICS {
        let api = run.workload.scratch.clone();
        let topic = deduplicating(&api, &format!("blocked-{number}"));
        until_done(&api, topic.clone(), Code::AlreadyExists).await;
        // One client for each node, whichever the load balancer prefers.
        for machine in &run.site.machines {
            let channel = channel(machine.link.address);
            let name = topic.name.clone();
            publishers.spawn(async move {
                for key in 0.. {
                    let request = publish_request(&name, [keyed("blocked", &key.to_string())]);
                    let _ = unary(channel.clone(), request, None).await;
                    sleep(Duration::from_secs(1)).await;
                }
            });
        }
    }
    let session = hold_lock(run.site.store.postgres(), "LOCK landline.publish_keys").await;
    dropping((session, publishers))
}

/// Locks the row that records how much of a topic was cleaned up, and gives the cleanup work to do.
pub async fn lock_row(run: &mut Run) -> Repair {
    let api = run.workload.scratch.clone();
    let (topic, subscription) = create_pair(&api, "locked").await;
    let row = "SELECT FROM landline.floors f JOIN landline.topics t ON t.id = f.topic WHERE name LIKE '%/locked' FOR UPDATE OF f";
    let session = hold_lock(run.site.store.postgres(), row).await;
    api.publish(&topic, [message(vec![b'x'; 2_000_000])]).await;
    api.take(&subscription).await;
    dropping(session)
}

/// Freezes the first node while PostgreSQL sends it a message. Its session must end, because the locks that it holds keep every
/// node from reusing space.
pub async fn freeze_reader(run: &mut Run) -> Repair {
    let (topic, subscription) = create_pair(&run.workload.scratch, "reader").await;
    let session = run.site.store.postgres().connect("postgres").await;
    let query = "SELECT FROM pg_stat_activity WHERE usename = 'landline' AND wait_event = 'ClientWrite'";
    let is_blocked = async || !session.query(query, &[]).await.unwrap().is_empty();

    let node = &run.site.nodes[0];
    let machines = &run.site.machines;
    let publish = publish_request(&topic, [message(rand::random_iter().take(LARGE_MESSAGE_BYTES).collect::<Vec<u8>>())]);
    let start_read = async || {
        // Through the other node, so that the first one does not have the message in its cache.
        while unary(channel(machines[1].link.address), publish.clone(), None).await.is_err() {
            sleep(Duration::from_millis(200)).await;
        }

        let frozen = Frozen::new(node.id());
        let mut reader = JoinSet::new();
        reader.spawn(unary(channel(machines[0].link.address), pull(&subscription, 1), None));
        (frozen, reader)
    };

    let (mut frozen, mut reader) = start_read().await;
    let mut is_caught = false;
    for _ in 0..FREEZE_ATTEMPTS {
        if reader.try_join_next().is_some() {
            drop(frozen);
            (frozen, reader) = start_read().await;
        }

        drop(frozen);
        std::thread::sleep(Duration::from_micros(500));
        frozen = Frozen::new(node.id());
        sleep(Duration::from_millis(100)).await;
        is_caught = is_blocked().await;
        if is_caught {
            break;
        }
    }
    assert!(is_caught, "cannot freeze the node during a read");

    let deadline = Instant::now() + run.bounds.recovery;
    while is_blocked().await {
        if Instant::now() > deadline {
            run.breaches.push(Rule::Isolation.breach("a frozen node's session still holds its locks".to_owned()));
            break;
        }
        sleep(Duration::from_millis(500)).await;
    }
    dropping((frozen, reader))
}
