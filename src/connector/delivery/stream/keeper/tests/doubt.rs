//! The cases in which a node cannot see what a client does.

use super::*;
use crate::connector::{
    delivery::seek::{SeekBy, SeekTo},
    draft::Span,
};

const SECOND: Duration = Duration::from_secs(1);

fn attempts(worker: &Worker) -> Vec<u32> {
    worker.runs.iter().map(|(_, attempt)| *attempt).collect()
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_a_hung_node_js_go_to_a_live_worker_after_a_missed_heartbeat() {
    let world = World::new(0, |_| {}).await;
    let mut hung = world.worker("hung", Library { is_proxied: true, ..Library::new(ClientLibrary::NodeJs, 5) }).await;
    world.step().await;
    for job in 0..5 {
        world.rig.publish(&[&job.to_string()]).await;
    }

    world.run(55, [], HOUR).await;
    let mut live = world.worker("live", Library::new(ClientLibrary::Go, 10)).await;
    world.run(1, [&mut live], Duration::ZERO).await;
    assert_eq!(attempts(&live), [2; 5]);

    // Its next request ends the suspension.
    drop(live);
    world.run(1, [&mut hung], Duration::ZERO).await;
    world.rig.publish(&["later"]).await;
    world.run(1, [&mut hung], Duration::ZERO).await;
    assert!(hung.runs.contains(&("later".to_owned(), 1)));
}

#[tokio::test(start_paused = true)]
async fn jobs_that_follow_a_purge_run_once() {
    for reader in [ClientLibrary::Python, ClientLibrary::NodeJs, ClientLibrary::Ruby] {
        let world = World::new(3, |_| {}).await;
        let mut worker = world.worker("busy", Library { streams: 1, ..Library::new(reader, 3) }).await;
        world.run(3, [&mut worker], 150 * SECOND).await;

        let delivery = &world.rig.connector.delivery;
        let now = SeekTo::Time(Span::from_ms(delivery.node.broker.now_ms()));
        delivery.seek(&world.subscription, Some(now), SeekBy::PublishTime).await.unwrap();
        world.step().await;
        world.rig.publish(&["later"; 3]).await;

        world.run(170, [&mut worker], SECOND).await;
        assert_eq!(attempts(&worker), [1; 6], "{reader:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_expire_after_go_has_stopped_extending_them() {
    let world = World::new(2, |_| {}).await;
    let mut worker = world.worker("go", Library::new(ClientLibrary::Go, 2)).await;
    world.run(3, [&mut worker], HOUR).await;

    // Its handlers hang, and its heartbeats go on.
    for _ in 0..240 {
        world.step().await;
        worker.send_heartbeat(Instant::now());
        assert_eq!(world.unread().await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_is_not_recalled_from_a_client_that_would_read_it_later() {
    for reader in [ClientLibrary::Python, ClientLibrary::CSharp, ClientLibrary::Ruby, ClientLibrary::Java, ClientLibrary::Rust] {
        let world = World::new(0, |options| options.stream_close_seconds = 400).await;
        let mut busy = busy_worker(&world, overfilled(reader), 3).await;
        let mut idle = world.worker("idle", Library::new(ClientLibrary::Go, 10)).await;

        world.run(500, [&mut busy, &mut idle], Duration::ZERO).await;
        assert_eq!((world.unread().await, idle.runs.len()), (3, 0), "{reader:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn exactly_once_delivery_allows_a_recall_after_one_deadline() {
    let world = World::new(0, |_| {}).await;
    world.rig.update(&world.subscription, |subscription| subscription.enable_exactly_once_delivery = true).await;
    let mut busy = busy_worker(&world, overfilled(ClientLibrary::Python), 3).await;
    let mut idle = world.worker("idle", Library::new(ClientLibrary::Go, 10)).await;

    world.run(25, [&mut busy, &mut idle], Duration::ZERO).await;
    assert_eq!(attempts(&idle), [1; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_keeps_reopening_its_stream_uses_no_attempt() {
    let world = World::new(0, |_| {}).await;
    let mut worker = busy_worker(&world, overfilled(ClientLibrary::Go), 3).await;
    for _ in 0..6 {
        worker.resubscribe();
        world.run(30, [&mut worker], HOUR).await;
    }

    // Only this departure uses an attempt, for the long job and the three others.
    drop(worker);
    world.run(20, [], HOUR).await;
    assert_eq!(world.available().await, [2; 4]);
}

#[tokio::test(start_paused = true)]
async fn old_python_keeps_only_the_messages_that_it_leaves_near_its_limit() {
    for (running, unread) in [(4, 1), (3, 0)] {
        let world = World::new(running, |_| {}).await;
        let mut worker =
            world.worker("old", Library { announced_limit: 5, ..Library::new(ClientLibrary::PythonOrGenerated, running) }).await;
        world.run(1, [&mut worker], HOUR).await;

        world.rig.publish(&["unread"]).await;
        world.run(8, [&mut worker], HOUR).await;
        assert_eq!(world.unread().await, unread);
    }
}

#[tokio::test(start_paused = true)]
async fn behind_a_proxy_node_js_keeps_the_messages_that_can_hide_a_close() {
    for (size, available) in [(100, vec![1]), (100_000, Vec::new())] {
        let world = World::new(0, |options| options.stream_close_seconds = 20).await;
        let mut worker = world.worker("node", Library { is_proxied: true, ..overfilled(ClientLibrary::NodeJs) }).await;
        world.rig.publish(&["long"]).await;
        world.run(1, [&mut worker], HOUR).await;
        world.rig.publish(&[&"x".repeat(size)]).await;

        // The worker does not see the close, and its job goes on.
        for _ in 0..240 {
            world.step().await;
            worker.close_ended_requests();
            worker.extend(Instant::now()).await;
        }
        assert_eq!(world.available().await, available, "{size} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn behind_a_proxy_a_closed_stream_without_a_job_keeps_a_large_message_for_four_minutes() {
    let world = World::new(0, |options| options.stream_close_seconds = 20).await;
    let library = Library { is_proxied: true, ..Library::new(ClientLibrary::NodeJs, 1) };
    let mut worker = world.worker("node", library).await;
    world.rig.publish(&["long"]).await;
    world.run(1, [&mut worker], HOUR).await;

    // Its next stream reaches another node, which takes nothing over. Neither stream reopens here.
    world.rig.publish(&[&"x".repeat(40_000)]).await;
    let other = world.rig.node("n2", |options| options.stream_close_seconds = 20).await;
    let next = Worker::start_on(&other.delivery, &world.subscription, "node", library).await;
    for (seconds, available) in [(230, Vec::new()), (20, vec![1])] {
        for _ in 0..4 * seconds {
            world.step().await;
            worker.close_ended_requests();
            next.close_ended_requests();
            worker.extend(Instant::now()).await;
        }
        assert_eq!(world.available().await, available);
    }
}

#[tokio::test(start_paused = true)]
async fn behind_a_proxy_a_message_that_can_hide_a_close_is_not_recalled() {
    let world = World::new(0, |_| {}).await;
    let mut busy = world.worker("busy", Library { is_proxied: true, ..overfilled(ClientLibrary::NodeJs) }).await;
    for job in ["long", &"x".repeat(100_000)] {
        world.rig.publish(&[job]).await;
        world.run(1, [&mut busy], HOUR).await;
    }

    let mut idle = world.worker("idle", Library::new(ClientLibrary::Go, 10)).await;
    world.run(330, [&mut busy, &mut idle], Duration::ZERO).await;
    assert_eq!((world.unread().await, busy.opened_streams), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn the_label_ends_the_renewals_of_a_closed_stream() {
    let world = World::new(0, |options| options.stream_close_seconds = 20).await;
    let mut worker = busy_worker(&world, overfilled(ClientLibrary::Python), 3).await;
    world.run(40, [&mut worker], HOUR).await;
    assert_eq!((worker.has_open_stream(), world.unread().await), (false, 3));

    let labels = [("landline-unread".into(), "expire".into())];
    world.rig.update(&world.subscription, |subscription| subscription.labels = labels.into()).await;
    world.run(13, [&mut worker], HOUR).await;
    assert_eq!((world.unread().await, world.available().await), (0, vec![2; 3]));
}

#[tokio::test(start_paused = true)]
async fn the_label_turns_off_the_release_after_a_client_leaves() {
    let world = World::new(0, |_| {}).await;
    let labels = [("landline-unread".into(), "expire".into())];
    world.rig.update(&world.subscription, |subscription| subscription.labels = labels.into()).await;
    drop(busy_worker(&world, overfilled(ClientLibrary::Go), 1).await);

    world.run(6, [], HOUR).await;
    assert_eq!(world.available().await, Vec::<u32>::new());
    world.run(6, [], HOUR).await;
    assert_eq!(world.available().await, [2, 2]);
}
