//! Leases that end while a node is frozen. The rig's clock jumps, as it does for a process that is resumed.

use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{
    broker::{Engine, LeaseToken, engine::room::Cost},
    connector::{
        ConnectorConfig, SubscriptionEntry,
        delivery::{
            batch::Verdict,
            consumer::Wanted,
            profile::Profile,
            sink::{Limits, SerialSink, Sink, Supply},
        },
        observer::meters::DeliveryType,
        rig::{Rig, eventually},
    },
    model::{EncodedMessage, SubscriptionName},
};

const LEASE: Duration = Duration::from_secs(30);
const PROFILE: Profile = Profile::delivering(DeliveryType::Push, Cost { copies: 1, per_message: 1 });

/// As a serial sink, it keeps messages until it has three.
struct Destination {
    /// A write waits for a permit, as it would for a connection.
    connections: Semaphore,
    seen: Mutex<Vec<LeaseToken>>,
    written: Mutex<Vec<LeaseToken>>,
}

impl Destination {
    fn new(connections: usize) -> Arc<Self> {
        Arc::new(Self { connections: Semaphore::new(connections), seen: Mutex::default(), written: Mutex::default() })
    }

    fn accepts(&self) -> Limits {
        let wanted = Wanted { messages: 10, bytes: 1 << 20, deadline_ms: LEASE.as_millis() as u64, max_inflight: 100 };
        Limits { deliveries: 1, wanted, recheck_at: None }
    }

    async fn write(&self, batch: &LeaseBatch) -> Vec<Verdict> {
        self.connections.acquire().await.unwrap().forget();
        self.written.lock().extend(batch.messages.iter().map(|leased| leased.token));
        vec![Verdict::Ack; batch.messages.len()]
    }

    async fn wait_until_seen(&self, count: usize) -> Vec<LeaseToken> {
        eventually(|| async { self.seen.lock().len() == count }).await;
        self.seen.lock().clone()
    }

    /// Checks that three messages are written once and in order, and none with a lease from `lost`.
    async fn expect_writes_without(&self, lost: &[LeaseToken]) {
        eventually(|| async { !self.written.lock().is_empty() }).await;
        sleep(LEASE).await;

        let written = self.written.lock();
        assert!(written.len() == 3 && written.is_sorted_by(|a, b| a.sequence < b.sequence), "{written:?}");
        assert!(written.iter().all(|token| !lost.contains(token)), "{written:?}");
    }
}

impl Sink for Arc<Destination> {
    const PROFILE: &'static Profile = &PROFILE;

    fn serves(_: &ConnectorConfig, _: &SubscriptionEntry) -> bool {
        true
    }

    fn limits(&self, _: &SubscriptionEntry) -> Limits {
        Limits { deliveries: 10, ..self.accepts() }
    }

    async fn deliver(&self, _: &SubscriptionEntry, batch: &mut LeaseBatch, _: &Arc<Term>) -> Vec<Verdict> {
        self.write(batch).await
    }
}

impl SerialSink for Arc<Destination> {
    const PROFILE: &'static Profile = &PROFILE;
    const OUTLASTS_LEASES: bool = true;

    fn serves(_: &ConnectorConfig, _: &SubscriptionEntry) -> bool {
        true
    }

    async fn limits(&self, _: &SubscriptionEntry, _: &mut LeaseBatch) -> Limits {
        self.accepts()
    }

    async fn deliver(&self, _: &SubscriptionEntry, batch: &mut LeaseBatch, _: Supply) -> Vec<Verdict> {
        *self.seen.lock() = batch.messages.iter().map(|leased| leased.token).collect();
        if batch.messages.len() < 3 { vec![Verdict::Keep; batch.messages.len()] } else { self.write(batch).await }
    }

    async fn close(&self) {}
}

async fn ordered_subscription(rig: &Rig) -> SubscriptionName {
    rig.subscription("sub", |subscription| {
        subscription.enable_message_ordering = true;
        subscription.enable_exactly_once_delivery = true;
    })
    .await
}

async fn publish(rig: &Rig, count: usize) {
    rig.publish_to("topic", vec![EncodedMessage::encode(b"m", [], "key"); count]).await;
}

fn drive_serially(rig: &Rig, name: &SubscriptionName, destination: &Arc<Destination>) {
    let delivery = rig.connector.delivery.clone();
    let name = name.to_string();
    let destination = destination.clone();
    tokio::spawn(async move { delivery.drive_serially(&name, CancellationToken::new(), |_| Some(destination)).await });
}

#[tokio::test(start_paused = true)]
async fn a_delivery_whose_lease_expires_before_its_turn_does_not_start() {
    let rig = Rig::new().await;
    let name = ordered_subscription(&rig).await;
    rig.publish_to("topic", ["a", "b", "c"].map(|key| EncodedMessage::encode(b"m", [], key)).into()).await;
    let starts = &rig.connector.delivery.starts.0;
    let turns = starts.acquire_many(starts.available_permits() as u32).await.unwrap();

    let destination = Destination::new(10);
    let delivery = rig.connector.delivery.clone();
    let (path, sink) = (name.to_string(), destination.clone());
    tokio::spawn(async move { delivery.drive(&path, CancellationToken::new(), |_| sink).await });
    eventually(|| async { rig.outstanding(&name).await == 3 }).await;
    rig.pass(LEASE * 2);
    eventually(|| async { rig.outstanding(&name).await == 0 }).await;
    drop(turns);

    destination.expect_writes_without(&[]).await;
    assert!(destination.written.lock().iter().all(|token| token.attempt == 2));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_waits_beyond_its_leases_is_cancelled() {
    let rig = Rig::new().await;
    let destination = Destination::new(0);
    drive_serially(&rig, &ordered_subscription(&rig).await, &destination);
    publish(&rig, 3).await;
    let expired = destination.wait_until_seen(3).await;

    rig.pass(LEASE * 2);
    destination.connections.add_permits(10);
    destination.expect_writes_without(&expired).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_write_continues_while_its_leases_are_extended() {
    let rig = Rig::new().await;
    let destination = Destination::new(0);
    drive_serially(&rig, &ordered_subscription(&rig).await, &destination);
    publish(&rig, 3).await;
    let leased = destination.wait_until_seen(3).await;

    for _ in 0..30 {
        rig.pass(LEASE / 10);
        sleep(LEASE / 10).await;
    }
    destination.connections.add_permits(10);
    destination.expect_writes_without(&[]).await;
    assert_eq!(*destination.written.lock(), leased);
}

#[tokio::test(start_paused = true)]
async fn kept_messages_are_leased_again_after_their_leases_expire() {
    let rig = Rig::new().await;
    let destination = Destination::new(10);
    drive_serially(&rig, &ordered_subscription(&rig).await, &destination);
    publish(&rig, 2).await;
    let expired = destination.wait_until_seen(2).await;

    rig.pass(LEASE * 2);
    publish(&rig, 1).await;
    destination.expect_writes_without(&expired).await;
}

#[tokio::test(start_paused = true)]
async fn kept_messages_are_leased_again_if_an_extension_reports_a_lost_lease() {
    let rig = Rig::new().await;
    let name = ordered_subscription(&rig).await;
    let destination = Destination::new(10);
    drive_serially(&rig, &name, &destination);
    publish(&rig, 2).await;
    let kept = destination.wait_until_seen(2).await;

    let queue = rig.connector.resources.subscription(&name).await.unwrap().queue.clone();
    rig.broker.release(&queue, &kept[1..]).await.unwrap();
    rig.pass(LEASE / 2);
    publish(&rig, 1).await;
    destination.expect_writes_without(&kept).await;
}
