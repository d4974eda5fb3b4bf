//! Topics with a filtered queue for each tenant.

use futures::FutureExt;
use rand::prelude::*;

use super::{
    batches::{NO_POLLS, receive, stream},
    *,
};
use crate::broker::conformance::tenants::{Form, Tenants};

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn tenants_receive_their_own_messages_through_trimming_and_compaction() {
    let mut rig = Rig::new().await;
    let mut tenants = Tenants::create(&mut rig, 4).await;
    let mut random = StdRng::seed_from_u64(1);
    tenants.publish(&rig, &[0, 1, 0], 2000, Form::Targets).await;
    for _ in 0..150 {
        tenants.take_random_step(&mut rig, &mut random).await;
        match random.random_range(0..8) {
            0 => rig.trim().await,
            1 => rig.compact().await,
            _ => {}
        }

        let connection = rig.broker.node.database.get().await.unwrap();
        let rows = connection.query("SELECT messages FROM landline.backlog ORDER BY subscription", &[]).await.unwrap();
        let counts: Vec<_> = rows.iter().map(|row| row.get::<_, i64>(0) as usize).collect();
        assert_eq!(counts, tenants.backlogs.iter().map(Vec::len).collect::<Vec<_>>());
    }
    assert!(rig.broker.node.counters.compacted_bytes.load(Relaxed) > 0);
    tenants.consume_all(&rig).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn rows_follow_the_recipients() {
    let server = Server::start("");
    let mut rig = Rig::on(&format!("{}?schema=sparse", server.url())).await;
    let mut tenants = Tenants::create(&mut rig, 20).await;
    for tenant in 0..20 {
        tenants.publish(&rig, &vec![tenant; tenant + 1], 100, Form::Matches).await;
    }

    // The first publish makes every queue sparse.
    assert_eq!(server.sql("SELECT count(*) FROM sparse.verdicts"), "39");
    assert_eq!(server.sql("SELECT count(*) FROM sparse.scan(1, 1010, 1, 1000) WHERE length(directory) > 4"), "2");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn only_recipients_are_woken_by_notifications_and_by_polls() {
    for options in [NO_POLLS, "listen=off"] {
        let url = format!("{}&{options}", empty_schema());
        let mut publisher = Rig::on(&url).await;
        let subscriber = publisher.peer(&url).await;
        eventually("the nodes have met", async || options != NO_POLLS || publisher.broker.node.notifications.has_peers()).await;
        let mut tenants = Tenants::create(&mut publisher, 2).await;
        let [idle, busy] = [0, 1].map(|tenant| tenants.queues[tenant].clone());
        let idle_session = stream(&subscriber, &idle).await;
        let busy_session = stream(&subscriber, &busy).await;

        tenants.publish(&publisher, &[0], 1, Form::Matches).await;
        receive(&subscriber, &idle, &idle_session).await;
        assert!(subscriber.lease_as_stream(&idle, &idle_session, 1).await.is_empty());
        subscriber.backlog(&idle).await;
        idle_session.woken().now_or_never();

        for _ in 0..3 {
            tenants.publish(&publisher, &[1], 1, Form::Matches).await;
            assert_eq!(receive(&subscriber, &busy, &busy_session).await.len(), 1);
        }
        assert!(idle_session.woken().now_or_never().is_none(), "{options}");

        tenants.publish(&publisher, &[0], 1, Form::Matches).await;
        assert_eq!(receive(&subscriber, &idle, &idle_session).await.iter().map(text).collect::<Vec<_>>(), ["4"]);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn an_idle_tenant_does_not_reread_what_it_has_rejected() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let mut tenants = Tenants::create(&mut rig, 2).await;
    for head in ["20", "40"] {
        for _ in 0..20 {
            tenants.publish(&rig, &[1], 1, Form::Matches).await;
        }
        tenants.consume(&rig, 0).await;
        assert_eq!(server.sql("SELECT cursor_pos FROM landline.last_entry(1000)"), head);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_tenants_snapshot_and_expiry_involve_only_its_own_messages() {
    let mut rig = Rig::new().await;
    let mut tenants = Tenants::create(&mut rig, 2).await;
    for owners in [&[1][..], &[0], &[1], &[1, 0], &[1]] {
        tenants.publish(&rig, owners, 1, Form::Matches).await;
    }
    rig.snapshot(9, &tenants.queues[0]).await;
    let unfiltered = rig.queue(1, |_| {}).await;
    for queue in [&unfiltered, &tenants.queues[0]] {
        rig.broker.seek(queue, SeekTarget::Snapshot(9), None).await.unwrap();
        assert_eq!(rig.consume(queue).await, ["1", "4"]);
    }

    rig.pass(8 * 86_400_000);
    tenants.backlogs.iter_mut().for_each(Vec::clear);
    tenants.publish(&rig, &[0], 1, Form::Targets).await;
    tenants.publish(&rig, &[1], 1, Form::Targets).await;
    tenants.consume_all(&rig).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_snapshot_of_more_than_one_page_of_verdicts_has_only_the_tenants_messages() {
    let mut rig = Rig::new().await;
    let mut tenants = Tenants::create(&mut rig, 1).await;
    for _ in 0..2001 {
        tenants.publish(&rig, &[0, 1], 1, Form::Matches).await;
    }
    tenants.publish(&rig, &[1], 1, Form::Matches).await;
    rig.snapshot(9, &tenants.queues[0]).await;

    let unfiltered = rig.queue(1, |_| {}).await;
    rig.broker.seek(&unfiltered, SeekTarget::Snapshot(9), None).await.unwrap();

    assert_eq!(rig.consume(&unfiltered).await, tenants.backlogs[0]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_verdict_whose_chunk_was_trimmed_takes_no_later_message_out_of_a_snapshot() {
    let mut rig = Rig::new().await;
    let mut tenants = Tenants::create(&mut rig, 1).await;
    tenants.publish(&rig, &[2; 100], 1, Form::Matches).await;
    tenants.publish(&rig, &[2], 1, Form::Matches).await;

    // Trimming passes the first tenant's cursor, and stops at the second one's backlog.
    tenants.add(&mut rig).await;
    tenants.publish(&rig, &[1], 1, Form::Matches).await;
    rig.trim().await;
    rig.snapshot(9, &tenants.queues[0]).await;

    tenants.publish(&rig, &[0; 10], 1, Form::Matches).await;
    rig.broker.seek(&tenants.queues[0], SeekTarget::Snapshot(9), None).await.unwrap();
    assert_eq!(rig.consume(&tenants.queues[0]).await, tenants.backlogs[0]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_snapshot_that_a_seek_overtakes_reads_its_verdicts_again_without_the_catalog_lock() {
    let mut rig = Rig::new().await;
    let mut tenants = Tenants::create(&mut rig, 1).await;
    let queue = tenants.queues[0].clone();
    rig.snapshot(8, &queue).await;
    tenants.publish(&rig, &[0, 1, 0], 1, Form::Matches).await;
    let expected = tenants.backlogs[0].clone();
    tenants.consume(&rig, 0).await;

    let rejected = reader::rejected_backlog(&rig.broker.node, queue.incarnation).await.unwrap().map(Box::new);
    rig.broker.seek(&queue, SeekTarget::Snapshot(8), None).await.unwrap();
    let effect = Effect::TakeSnapshot { snapshot: 9, queue: queue.clone() };
    let snapshot = change(Kind::Snapshot, "snapshot9", Expect::Absent, true, effect);
    assert_eq!(rig.broker.node.call(&queue, |reply| Call::Change(snapshot, rejected, reply)).await, Err(EngineError::Stale));

    // The record was rolled back, so the name is free.
    rig.snapshot(9, &queue).await;
    let unfiltered = rig.queue(1, |_| {}).await;
    rig.broker.seek(&unfiltered, SeekTarget::Snapshot(9), None).await.unwrap();
    assert_eq!(rig.consume(&unfiltered).await, expected);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run tests/run"]
async fn a_change_waits_for_a_hold_on_the_route_but_not_forever() {
    let server = Server::start("");
    let mut rig = Rig::on(&server.url()).await;
    let released = CancellationToken::new();
    rig.broker.hold_route(&rig.topic, released.clone()).await.unwrap();

    // The new version is the time of the change.
    rig.queue(1, |_| {}).await;
    assert_eq!(server.sql("SELECT route_version >= until_ms FROM landline.topics, landline.route_holds"), "t");

    released.cancel();
    eventually("the hold is removed", async || server.sql("SELECT count(*) FROM landline.route_holds") == "0").await;
}
