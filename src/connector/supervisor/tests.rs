use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use super::*;
use crate::{
    broker::{Kind, Record},
    connector::rig::{Rig, eventually},
};

/// Panics on its first two starts, and then runs until it is stopped.
async fn flaky(starts: Arc<AtomicUsize>, stop: CancellationToken) {
    assert!(starts.fetch_add(1, SeqCst) >= 2, "an intended panic");
    stop.cancelled().await;
}

#[tokio::test]
async fn a_service_is_restarted_after_a_panic_and_ends_with_the_drain() {
    let rig = Rig::new().await;
    let starts = Arc::new(AtomicUsize::new(0));
    let counter = starts.clone();
    rig.connector.supervisor.spawn_service("test", move || flaky(counter.clone(), CancellationToken::new()));
    eventually(|| async { starts.load(SeqCst) == 3 }).await;
    rig.connector.drain().await;
    assert_eq!(Arc::strong_count(&starts), 1);
}

struct Flaky;

impl Role for Flaky {
    type Owner = AtomicUsize;

    const NAME: &'static str = "test";
    const PLACEMENT: Placement = Placement::EveryNode;
    const SCAN_INTERVAL: Duration = Duration::from_secs(600);

    async fn select(&self, _: &AtomicUsize, _: Kind, records: Vec<Record>) -> Vec<String> {
        records.into_iter().map(|record| record.name).collect()
    }

    async fn work(self: Arc<Self>, starts: Arc<AtomicUsize>, _: String, stop: CancellationToken) {
        flaky(starts, stop).await;
    }
}

#[tokio::test]
async fn a_worker_is_restarted_after_a_panic_without_waiting_for_a_scan() {
    let rig = Rig::new().await;
    rig.subscription("sub", |_| {}).await;
    let starts = Arc::new(AtomicUsize::new(0));
    rig.connector.supervisor.spawn_role(&starts, Flaky);
    eventually(|| async { starts.load(SeqCst) == 3 }).await;
    rig.connector.drain().await;
    assert_eq!(Arc::strong_count(&starts), 1);
}
