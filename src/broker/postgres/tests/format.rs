//! Formats 1 and 2 as they were released: dumps with every kind of journal operation, which every later release must open.
//!
//! `UPDATE_FIXTURES=1` writes a fixture that does not exist yet. An existing one is never rewritten.

use std::path::Path;

use super::*;
use crate::broker::{AckOrder, Renewal, UnreadAction, Urgency, conformance::Shorthand};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/postgres-1.sql");
const FIXTURE_2: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/postgres-2.sql");
/// The checksums of the migrations that the fixture was written with.
const MIGRATIONS: [u32; 2] = [0x80c0_06e8, 0x1c3c_e0ae];
const TABLES: [&str; 8] = ["records", "changes", "topics", "floors", "chunks", "queues", "exclusions", "snapshots"];
/// The ack that the fixture's consumer has not sent yet.
const OPEN_LEASE: LeaseToken = LeaseToken { transaction: 2_782_541_827, sequence: 3, lease: 7, attempt: 1 };
const HOLD: Duration = Duration::from_secs(20);

/// Leaves a message in every state, and returns the token of the one in flight.
async fn fill(rig: &mut Rig) -> LeaseToken {
    rig.retain_by_topic(3_600_000).await;
    let settings = |config: &mut crate::broker::QueueConfig| {
        (config.ordered, config.exactly_once, config.retain_acked) = (true, true, true);
        (config.retry, config.max_delivery_attempts) = (retry(1000, 1000), Some(2));
    };
    rig.queue(1, |config| config.ordered = true).await;
    let (queue, session) = (rig.queue(1, settings).await, Session::new(7));
    rig.broker.seek(&queue, SeekTarget::Time(0), None).await.unwrap();
    rig.publish(&["acked", "dead"]).await;
    let leased = rig.lease(&queue, &session, 2).await;
    rig.broker.release(&queue, &[leased[0].token]).await.unwrap();
    rig.ack(&queue, &rig.lease(&queue, &session, 1).await).await;
    let nack = |leased: &Leased| DeadlineChange {
        token: leased.token,
        deadline_ms: 0,
        backoff: crate::broker::Backoff::None,
        max_life_ms: 0,
        order: AckOrder::Any,
    };
    rig.broker.modify_deadlines(&queue, &[nack(&leased[1])], Urgency::Now).await.unwrap();
    for revive in [true, false] {
        rig.modify(&queue, &rig.lease(&queue, &session, 1).await, 0).await;
        let dead = rig.broker.dead_letters(&queue, 1, HOLD).await.unwrap();
        if revive {
            rig.broker.settle_dead_letters(&queue, &[dead[0].token], false).await.unwrap();
        }
    }
    let filtered = vec![Target { queue: queue.clone(), filtered: vec![2] }];
    rig.publish_filtered(&[("delayed", ""), ("leased", "k"), ("filtered", ""), ("behind its key", "k")], filtered).await;
    let leased = rig.lease(&queue, &session, 2).await;
    rig.modify(&queue, &leased[..1], 0).await;
    // The fixture's deadline is a whole minute after the lease began. A client's extension would move it by a millisecond.
    let renewal = UnreadAction::Renew(Renewal { deadline_ms: 60_000, max_life_ms: 0 });
    rig.broker.change_unread(&queue, &[leased[1].token], renewal).await.unwrap();
    rig.publish(&["not loaded"]).await;
    rig.snapshot(9, &queue).await;
    leased[1].token
}

/// Adds a checkpoint to the last entry, so that the fixture has one that is not empty.
async fn add_checkpoint(rig: &Rig) {
    let connection = rig.broker.node.database.get().await.unwrap();
    let update = journal::read(&connection, 1, journal::Revision::default(), 0, 0, false).await.unwrap();
    let mut replica = replica::Replica::restore(&update.checkpoint.unwrap()).unwrap();
    update.entries.iter().for_each(|entry| replica.replay(entry).unwrap());
    let sql = "UPDATE landline.journal SET checkpoint = $1 WHERE version = $2";
    connection.query(sql, &[&replica.checkpoint().unwrap(), &update.revision.version.cast_signed()]).await.unwrap();
}

/// The rows as INSERT statements, with fixed values in place of the random and clock-based ones.
fn dump(server: &Server, more_tables: &[&str]) -> String {
    server.sql("UPDATE landline.journal SET stamp = version; UPDATE landline.topics SET route_version = 1");
    let table = |table| {
        let insert = format!(
            "format('INSERT INTO landline.{table} SELECT (json_populate_record(NULL::landline.{table}, $$%s$$)).*;', to_json(t))"
        );
        // Revision 9 renamed this table, and added a column.
        let exclusions = "(SELECT queue, end_pos, end_messages, end_bytes, bitmap FROM landline.verdicts)";
        let rows = format!("landline.{table}").replace("landline.exclusions", exclusions);
        server.sql(&format!("SELECT {insert} FROM {rows} t ORDER BY t")) + "\n"
    };
    TABLES.iter().chain(more_tables).chain(&["journal"]).map(table).collect()
}

#[test]
fn released_migrations_are_unchanged() {
    let checksums = migrations::MIGRATIONS.map(|migration| crc32c::crc32c(migration.as_bytes()));
    assert_eq!(checksums[..MIGRATIONS.len()], MIGRATIONS, "add a migration instead");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn the_same_calls_write_the_same_bytes() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let token = fill(&mut rig).await;
    add_checkpoint(&rig).await;
    rig.broker.close().await;
    if std::env::var_os("UPDATE_FIXTURES").is_some() && !Path::new(FIXTURE).exists() {
        std::fs::write(FIXTURE, dump(&server, &[])).unwrap();
    }
    assert_eq!(dump(&server, &[]), std::fs::read_to_string(FIXTURE).unwrap(), "a changed layout needs a new format and fixture");
    assert_eq!(token, OPEN_LEASE);
}

/// A node on the fixture, after `edit` has been applied to it.
async fn open_fixture(server: &Server, edit: &str) -> (Rig, QueueRef) {
    let schema = migrations::MIGRATIONS[..MIGRATIONS.len()].concat();
    let (table, rows) = (migrations::CREATE_TABLE, std::fs::read_to_string(FIXTURE).unwrap());
    let sql = format!("CREATE SCHEMA landline; {table}; INSERT INTO landline.migrations VALUES (1), (2); {schema}{rows}{edit}");
    server.connect("landline").await.batch_execute(&sql).await.unwrap();
    let (clock, topic) = (Arc::new(AtomicU64::new(START_MS)), TopicRef { channel: "p/topic".into(), incarnation: 1 });
    let rig = Rig { broker: open(&server.url(), &clock).await, clock, topic, versions: HashMap::new() };
    let queue = rig.config(1).queue;
    (rig, queue)
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn format_1_opens_whole_from_its_entries_and_from_its_checkpoint() {
    for edit in ["", "UPDATE landline.journal SET checkpoint_version = version WHERE checkpoint IS NOT NULL"] {
        let server = Server::start("");
        let (rig, queue) = open_fixture(&server, edit).await;
        assert_eq!(rig.backlog(&queue).await, 5);
        assert_eq!(rig.consume(&queue).await, ["not loaded"]);
        assert!(rig.broker.dead_letters(&queue, 5, HOLD).await.unwrap().is_empty());
        rig.pass(30_000);
        assert_eq!(rig.consume(&queue).await, ["delayed"]);
        assert_eq!(rig.broker.dead_letters(&queue, 5, HOLD).await.unwrap()[0].attempts, 3);
        assert_eq!(rig.broker.acknowledge(&queue, &[OPEN_LEASE], AckOrder::Any, Urgency::Now).await.unwrap(), [Outcome::Done]);
        assert_eq!(rig.consume(&queue).await, ["behind its key"]);
        let all = ["acked", "dead", "delayed", "leased", "behind its key", "not loaded"];
        for (target, expected) in [(SeekTarget::Snapshot(9), &all[1..]), (SeekTarget::Time(0), &all[..])] {
            rig.broker.seek(&queue, target, None).await.unwrap();
            assert_eq!(rig.consume(&queue).await, expected);
        }
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_entry_of_a_later_format_is_an_unsupported_version() {
    let server = Server::start("");
    let (rig, queue) = open_fixture(&server, "UPDATE landline.journal SET entry = set_byte(entry, 0, 200)").await;
    assert!(matches!(rig.broker.stats(&queue).await, Err(EngineError::UnsupportedVersion(_))));
}

/// Leaves a gap, spilled messages with and without a key, messages that have returned, and a key for duplicate detection.
async fn fill_format_2(rig: &mut Rig) {
    rig.broker.node.spill_threshold.store(4, Relaxed);
    let settings = |config: &mut crate::broker::QueueConfig| {
        (config.ordered, config.retry, config.retention_ms) = (true, retry(60_000, 60_000), 600_000);
    };
    let queue = rig.queue(1, settings).await;
    rig.publish_keyed(&[("expires", "old"); 6]).await;
    rig.modify(&queue, &rig.pull(&queue, 1).await, 600_000).await;
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.pass(590_000);
    rig.publish_keyed(&[("k0", "k"), ("k1", "k"), ("k2", "k"), ("k3", "k"), ("retry", ""), (&"acked".repeat(600), "")]).await;
    let leased = rig.pull(&queue, 6).await;
    rig.ack(&queue, &leased[5..]).await;
    rig.modify(&queue, &leased[..5], 0).await;
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.publish_keyed(&[("k4", "k")]).await;
    assert!(rig.pull(&queue, 1).await.is_empty());
    rig.pass(20_000);
    rig.ack(&queue, &leased[..1]).await;
    rig.ack(&queue, &leased[2..3]).await;
    rig.compact().await;
    rig.publish_once(&[("once", Some(1))], 3_600_000, 10).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn format_2_opens_whole_from_its_entries_and_from_its_checkpoint() {
    if std::env::var_os("UPDATE_FIXTURES").is_some() && !Path::new(FIXTURE_2).exists() {
        let server = Server::start("");
        let mut rig = Rig::on(&server.url()).await;
        fill_format_2(&mut rig).await;
        add_checkpoint(&rig).await;
        rig.broker.close().await;
        std::fs::write(FIXTURE_2, dump(&server, &["gaps", "compactions", "publish_keys", "key_batches"])).unwrap();
    }
    for edit in ["", "UPDATE landline.journal SET checkpoint_version = version WHERE checkpoint IS NOT NULL"] {
        let (server, clock) = (Server::start(""), Arc::new(AtomicU64::new(START_MS + 610_000)));
        let broker = open(&server.url(), &clock).await;
        server.connect("landline").await.batch_execute(&(std::fs::read_to_string(FIXTURE_2).unwrap() + edit)).await.unwrap();
        assert_eq!(server.sql("SELECT count(*) FROM landline.gaps WHERE start_pos = 11"), "1");
        let rig = Rig { broker, clock, topic: TopicRef { channel: "p/topic".into(), incarnation: 1 }, versions: HashMap::new() };
        let queue = rig.config(1).queue;
        assert_eq!(rig.publish_once(&[("again", Some(1))], 3_600_000, 10).await.duplicates, [0]);
        assert_eq!(rig.backlog(&queue).await, 5);
        rig.pass(60_000);
        let mut received = rig.consume(&queue).await;
        received.sort_by_key(|text| text.as_bytes()[0]);
        assert_eq!(received, ["k1", "k3", "k4", "once", "retry"]);
    }
}
