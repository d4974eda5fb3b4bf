//! The exact bytes that a fixed series of calls leaves in Redis. `UPDATE_GOLDEN=1` rewrites the file.

use std::{collections::BTreeMap, fmt::Write};

use super::{cluster::Cluster, server::Server, *};
use crate::broker::{
    AckOrder, ClientTag, Urgency,
    common::outages::Service,
    conformance::Shorthand,
    redis::{
        queues::cleanups::{Action, Cleanup},
        state,
    },
};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn show(bytes: &[u8]) -> String {
    if bytes.iter().all(u8::is_ascii_graphic) { String::from_utf8_lossy(bytes).into_owned() } else { format!("0x{}", hex(bytes)) }
}

fn entries(server: &Server, key: &str, kind: &str) -> Vec<String> {
    let values =
        |command: &[&str]| server.command::<Vec<Vec<u8>>>(0, command).iter().map(|value| show(value)).collect::<Vec<_>>();
    let pairs = |command: &[&str]| values(command).chunks(2).map(|pair| pair.join(" = ")).collect::<Vec<_>>();
    match kind {
        "string" => values(&["MGET", key]),
        "list" => values(&["LRANGE", key, "0", "-1"]),
        "hash" => pairs(&["HGETALL", key]),
        "zset" => {
            let members: Vec<(Vec<u8>, f64)> = server.command(0, &["ZRANGE", key, "0", "-1", "WITHSCORES"]);
            members.iter().map(|(member, score)| format!("{} = {score}", show(member))).collect()
        }
        _ => {
            let row = |row| {
                let (id, fields): (String, BTreeMap<String, Vec<u8>>) = redis::from_redis_value(row).unwrap();
                // Redis numbers a snapshot's entries by its own clock.
                format!("{} = {}", if key.contains(":sn:") { "*" } else { &id }, show(&fields["d"]))
            };
            server.command::<Vec<redis::Value>>(0, &["XRANGE", key, "-", "+"]).into_iter().map(row).collect()
        }
    }
}

async fn write_every_structure(rig: &mut Rig) {
    let (session, waiting) = (Session::new(1), Session::new(2));
    let sparse = rig.queue(1, |_| {}).await;
    rig.publish(&[&"x".repeat(2000), "kept"]).await;
    rig.ack(&sparse, &rig.lease(&sparse, &session, 2).await[..1]).await;
    rig.broker.node.maintenance.compact_queue(&sparse).await.unwrap();

    let once = rig.queue(2, |c| (c.exactly_once, c.max_delivery_attempts) = (true, Some(2))).await;
    let ordered = rig.queue(3, |c| (c.ordered, c.retry, c.retain_acked) = (true, retry(5000, 9000), true)).await;
    rig.retain_by_topic(600_000).await;
    let messages = [("a", "k"), ("b", "l"), ("c", "k"), ("d", ""), ("e", "")];
    rig.publish_filtered(&messages, vec![Target { queue: sparse.clone(), filtered: vec![1] }]).await;
    rig.pass(1000);
    let leased = rig.lease(&once, &session, 5).await;
    rig.modify(&once, &leased[1..4], 0).await;
    let leased = rig.lease(&once, &session, 2).await;
    rig.ack(&once, &leased[..1]).await;
    rig.modify(&once, &leased[1..], 0).await;
    let leased = rig.lease(&ordered, &session, 5).await;
    rig.modify(&ordered, &[leased[0].clone(), leased[3].clone()], 0).await;
    rig.broker.attach(&ordered, &waiting);
    rig.lease(&ordered, &waiting, 1).await;
    rig.snapshot(9, &once).await;
    rig.broker.seek(&sparse, SeekTarget::Time(0), None).await.unwrap();
}

fn dump(server: &Server, pattern: &str) -> String {
    let mut dump = String::new();
    let mut keys: Vec<String> = server.command(0, &["KEYS", pattern]);
    keys.sort();
    for key in keys {
        let kind: String = server.command(0, &["TYPE", &key]);
        let mut entries = entries(server, &key, &kind);
        // `sp` is the random name of the last seek.
        entries.retain(|entry| !entry.starts_with("sp = "));
        entries.sort();
        writeln!(dump, "{key} ({kind})\n  {}", entries.join("\n  ")).unwrap();
    }
    dump
}

fn compare(file: &str, dump: &str) {
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(file, dump).unwrap();
    }
    let golden = std::fs::read_to_string(file).unwrap();
    let difference = golden.lines().zip(dump.lines()).find(|(expected, actual)| expected != actual);
    assert!(golden == dump, "a layout change needs a new revision (docs/contributing/storage-formats.md): {difference:#?}");
}

/// A standing request is not here, because no other build reads it.
#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_additions_of_revision_3_match_the_golden_file() {
    let cluster = Cluster::start(false).await;
    let mut rig = Rig::on(&cluster.url(), None).await;
    cluster.stop_sharing();
    let (healthy, _failing) = (
        rig.placed_queue(2, Placement::Spread, |_| {}).await,
        rig.placed_queue(Cluster::queue_on_first(&rig), Placement::Spread, |_| {}).await,
    );
    rig.publish_once(&[("a", Some(1)), ("b", None), ("c", Some(2))], 600_000, 10).await;
    let _: String = cluster.servers[0].command(0, &["CONFIG", "SET", "maxmemory", "1"]);
    let filtered = vec![Target { queue: healthy, filtered: vec![0] }];
    let append = rig.routed(vec![EncodedMessage::encode(b"d", [], "k"); 2], filtered).await.unwrap();
    rig.broker.append_once(append, Keys { hashes: vec![None, Some(3)], window_ms: 60_000, limit: 10 }).await.unwrap_err();
    let dump: String = cluster.servers.iter().map(|server| dump(server, "*:d[ikpux]")).collect();
    let dump = dump.replace(&hex(&rig.broker.node.executor.identity.payload_id().to_be_bytes()[..4]), "<random>");
    compare("tests/formats/redis-revision-3.txt", &dump);
}

/// Apart from their names and format, the keys of a colocated queue are those of any other.
#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_placement_of_revision_4_matches_the_golden_file() {
    let cluster = Cluster::start(false).await;
    cluster.stop_sharing();
    let clock = Arc::new(AtomicU64::new(START_MS));
    let mut rig = Rig::with_topic(quiet_node(&cluster.url(), &clock).await, clock, None).await;
    rig.queue(1, |_| {}).await;
    rig.publish(&["a"]).await;
    let patterns = ["gcp.catalog.{landline}", "gcp.catalog.*:[epq]", "gcp.topic.*:rt", "gcp.sub.*"];
    let dump: String = patterns.iter().flat_map(|pattern| cluster.servers.iter().map(|server| dump(server, pattern))).collect();
    let dump = dump.replace(&hex(&rig.broker.node.executor.identity.payload_id().to_be_bytes()[..4]), "<random>");
    compare("tests/formats/redis-revision-4-placement.txt", &dump);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn stored_bytes_match_the_golden_file() {
    compare("tests/formats/redis-revision-6.txt", &every_structure(Server::without_sharing()).await);
    compare("tests/formats/redis-revision-7.txt", &every_structure(Server::start(&[])).await);
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_additions_of_revision_8_match_the_golden_file() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |config| config.ordered = true).await;
    let session = Session::new(ClientTag::new("worker").unwrap().session(1));
    rig.broker.join_client(&queue, &session, Duration::from_secs(60)).await.unwrap();

    rig.publish_keyed(&[("a", "k")]).await;
    let superseded = rig.lease(&queue, &session, 1).await;
    rig.modify(&queue, &superseded, 0).await;
    rig.lease(&queue, &session, 1).await;
    rig.ack(&queue, &superseded).await;

    let mut dump = dump(&server, "gcp.sub.*:cl") + &dump(&server, "gcp.sub.*:rt");

    let trimmed = rig.queue(2, |config| config.retain_acked = true).await;
    rig.publish(&["b"]).await;
    rig.pull(&trimmed, 1).await;
    rig.queue(2, |config| config.retain_acked = false).await;
    writeln!(dump, "xt = {}", server.command::<String>(0, &["HGET", &keys::queue_key(&trimmed), "xt"])).unwrap();
    for action in [Action::Detach, Action::Close] {
        writeln!(dump, "{} has {}", keys::CLEANUPS, Cleanup { action, id: "v7".into(), key: "KEY".into() }.encode()).unwrap();
    }

    let last_puts = format!("{}:w", keys::queue_key(&trimmed));
    server.command::<()>(0, &["HSET", &last_puts, "0a0b0c0d", "1"]);
    rig.broker.seek(&trimmed, SeekTarget::Time(START_MS), None).await.unwrap();
    writeln!(dump, "unchanged = {}", server.command::<String>(0, &["HGET", &last_puts, "unchanged"])).unwrap();

    compare("tests/formats/redis-revision-8.txt", &dump.replace(rig.broker.node.executor.identity.hex(), "<node>"));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_additions_of_revision_9_match_the_golden_file() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |config| config.ordered = true).await;
    let session = Session::new(1);

    rig.publish_keyed(&[("a", "k"), ("b", "k")]).await;
    rig.modify(&queue, &rig.lease(&queue, &session, 2).await[..1], 0).await;
    rig.lease(&queue, &session, 1).await;
    let mut dump = dump(&server, "gcp.sub.*:ky");

    rig.broker.outages().set(Service { served_ms: START_MS, certain_until_ms: START_MS, ..Service::default() });
    for ms in [20_000, 1000] {
        rig.pass(ms);
        assert!(rig.lease(&queue, &Session::new(2), 1).await.is_empty());
    }
    writeln!(dump, "od = {}", server.command::<String>(0, &["HGET", &keys::queue_key(&queue), "od"])).unwrap();

    compare("tests/formats/redis-revision-9.txt", &dump.replace(rig.broker.node.executor.identity.hex(), "<node>"));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn the_additions_of_revision_10_match_the_golden_file() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let (queue, session) = (rig.queue(1, |c| c.ordered = true).await, Session::new(1));
    rig.publish_keyed(&[("a", "k"), ("b", "k"), ("c", "k")]).await;
    rig.lease(&queue, &session, 3).await;
    rig.pass(11_000);
    let leased = rig.lease(&queue, &session, 2).await;
    rig.broker.acknowledge(&queue, &[leased[1].token], AckOrder::ByKey, Urgency::Now).await.unwrap();

    let dump = dump(&server, "gcp.sub.*:ky") + &dump(&server, "gcp.sub.*:ch");
    let dump = dump.replace(&hex(&rig.broker.node.executor.identity.payload_id().to_be_bytes()[..4]), "<random>");
    compare("tests/formats/redis-revision-10.txt", &dump.replace(rig.broker.node.executor.identity.hex(), "<node>"));
}

#[tokio::test]
#[ignore = "needs Redis; run tests/run"]
async fn nodes_read_a_queue_at_the_offsets_at_which_lua_writes_it() {
    let server = Server::start(&[]);
    let mut rig = quiet_rig(&server, None).await;
    let queue = rig.queue(1, |config| config.retain_acked = true).await;

    // Each value differs from all others in its field.
    rig.publish(&["a"; 10]).await;
    rig.pass(1000);
    let leased = rig.pull(&queue, 7).await;
    rig.ack(&queue, &leased[..4]).await;
    rig.pass(1000);
    rig.publish(&["b"; 2]).await;
    let stats = rig.broker.stats(&queue).await.unwrap();

    let read = |field, at| state::number_at(&server.command::<Vec<u8>>(0, &["HGET", &keys::queue_key(&queue), field]), at);
    assert_eq!(read("s", state::UNACKED_AT), Some(8));
    assert_eq!(read("s", state::BACKLOG_BYTES_AT), Some(stats.backlog_bytes));
    assert_eq!(read("s", state::STORED_AT), Some(12));
    assert_eq!(read("s", state::USED_AT), Some(START_MS + 1000));

    // Only an update stores the version.
    rig.queue(1, |_| {}).await;
    let record = rig.broker.get(Kind::Subscription, "s1").await.unwrap().unwrap();
    assert_eq!(read("c", state::VERSION_AT), Some(record.version));
}

async fn every_structure(server: Server) -> String {
    let mut rig = quiet_rig(&server, None).await;
    write_every_structure(&mut rig).await;
    wait_for_cleanups(&rig).await;
    let mut dump = dump(&server, "*");
    // Effects that are stored only while their change is in progress.
    let (queue, topic) = (rig.config(1).queue, rig.topic.clone());
    for effect in [
        Effect::CloseTopic(topic.clone()),
        Effect::DetachQueue(queue.clone()),
        Effect::CloseQueue(queue.clone()),
        Effect::TakeSnapshot { snapshot: 9, queue },
        Effect::DropSnapshot { snapshot: 9, topic },
    ] {
        writeln!(dump, "effect {}", show(&postcard::to_allocvec(&effect).unwrap())).unwrap();
    }
    let effect = Effect::TakeSnapshot { snapshot: 9, queue: rig.config(1).queue };
    let note = catalog::notes::Note { effect, creates: true, topic: Some(keys::topic_key(&rig.topic)) };
    writeln!(dump, "intent {}", show(&note.encode(false).unwrap())).unwrap();
    for action in [Action::Purge, Action::Tidy, Action::DropSnapshot] {
        writeln!(dump, "{} has {}", keys::CLEANUPS, Cleanup { action, id: "ID".into(), key: "KEY".into() }.encode()).unwrap();
    }

    let node = &rig.broker.node;
    let lane: Vec<u8> =
        server.command(0, &["HGET", &keys::topic_key(&rig.topic), &format!("w:{}", node.executor.identity.hex())]);
    dump.replace(&format!("  {} = ", show(&node.executor.identity.id)), "  0x<node> = ")
        .replace(node.executor.identity.hex(), "<node>")
        .replace(&hex(&node.executor.identity.payload_id().to_be_bytes()[..4]), "<random>")
        .replace(&hex(&lane[..8]), "<publish number>")
}
