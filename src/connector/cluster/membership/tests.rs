use std::sync::atomic::AtomicU64;

use super::{Function::*, *};
use crate::broker::{
    conformance::START_MS,
    embedded::{Clock, Embedded},
};

fn broker() -> (Arc<dyn Engine>, Arc<AtomicU64>) {
    let clock = Arc::new(AtomicU64::new(START_MS));
    (Embedded::memory_with_clock(Clock::Manual(clock.clone())), clock)
}

async fn join(broker: &Arc<dyn Engine>, instance: &str, function: Function) -> (Membership, Announcement) {
    let node = Membership { instance: Instance(instance.into()), ..Membership::new(broker.clone()) };
    let announcement = node.join(function).await;
    (node, announcement)
}

#[tokio::test]
async fn the_list_has_each_node_once_with_its_version_and_functions() {
    let (broker, clock) = broker();
    let node = Membership::new(broker.clone());
    let _pushing = node.join(Pushing).await;
    let exporting = node.join(Exporting).await;
    let list = async || Vec::from_iter(Nodes::read(broker.as_ref(), &[Pushing, Exporting]).await.unwrap().0);
    assert_eq!(list().await, [(node.instance.clone(), vec![Pushing, Exporting])]);
    assert!(node.instance.0.ends_with(concat!("+v", env!("CARGO_PKG_VERSION"), "+pulse")));

    // As when a role stops, and its last worker does not end.
    drop(exporting);
    node.beat().await;
    assert_eq!(list().await[0].1, [Pushing, Exporting]);
    clock.fetch_add(LIFE_MS, Relaxed);
    node.beat().await;
    assert_eq!(list().await, [(node.instance.clone(), vec![Pushing])]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_node_holds_nothing_up_when_the_clock_moves_back() {
    let (broker, clock) = broker();
    join(&broker, "0", Pushing).await;
    join(&broker, "0", Exporting).await;
    clock.fetch_sub(600_000, Relaxed);
    assert_eq!(timeout(10 * BEAT, liveness::is_any_running(broker.as_ref())).await, Ok(Ok(false)));
    assert_eq!(liveness::is_any_exporting(broker.as_ref()).await, Ok(false));

    let survivor = Membership::new(broker.clone());
    let _pushing = survivor.join(Pushing).await;
    assert!((0..100).all(|number| survivor.owns(Pushing, &format!("s{number}"))));
    timeout(10 * BEAT, survivor.run()).await.unwrap_err();
    assert_eq!(liveness::read(broker.as_ref(), &[Pushing]).await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_running_node_is_found_when_the_clock_has_just_moved_back() {
    let (broker, clock) = broker();
    let (node, _pushing) = join(&broker, "1+v1", Pushing).await;
    clock.fetch_sub(600_000, Relaxed);

    let (is_running, _) = tokio::join!(liveness::is_any_running(broker.as_ref()), timeout(10 * BEAT, node.run()));
    assert_eq!(is_running, Ok(true));
}

#[tokio::test]
async fn a_node_follows_only_a_live_node() {
    let (broker, clock) = broker();
    let (node, _pushing) = join(&broker, "2+v1", Pushing).await;
    let is_leader = async || {
        node.beat().await;
        node.leadership.is_leader()
    };

    let (only_exporting, _running) = join(&broker, "0+v1", Exporting).await;
    assert!(is_leader().await && !only_exporting.leadership.is_leader());

    join(&broker, "1+v1", Pushing).await;
    assert!(!is_leader().await);

    clock.fetch_add(LIFE_MS, Relaxed);
    assert!(is_leader().await);
}

#[tokio::test]
async fn every_subscription_has_one_owner_and_moves_when_its_node_leaves() {
    let (broker, _) = broker();
    let names: Vec<String> = (0..300).map(|number| format!("projects/p/subscriptions/s{number}")).collect();
    let mut nodes = Vec::new();
    for instance in ["1", "2+v1", "3+v1"] {
        nodes.push(join(&broker, instance, Pushing).await);
    }

    while !nodes.is_empty() {
        for (node, _) in &nodes {
            node.beat().await;
            let changes = node.watch();
            node.beat().await;
            assert!(!changes.has_changed().unwrap());
            assert!(names.iter().filter(|name| node.owns(Pushing, name)).count() >= 60);
        }
        assert!(names.iter().all(|name| nodes.iter().filter(|(node, _)| node.owns(Pushing, name)).count() == 1));

        let (node, announcement) = nodes.pop().unwrap();
        drop(announcement);
        node.leave(Pushing).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_other_nodes_get_time_to_renew_after_an_outage_or_a_jump_of_the_clock() {
    let (broker, clock) = broker();
    let (node, _pushing) = join(&broker, "1+v1", Pushing).await;
    for now_ms in [START_MS + LIFE_MS, START_MS - 600_000] {
        clock.store(now_ms, Relaxed);
        assert!(!node.is_settled());
        node.beat().await;
        assert!(!node.is_settled());

        tokio::time::advance(2 * BEAT).await;
        assert!(node.is_settled());
    }
}
