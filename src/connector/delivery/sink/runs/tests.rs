use std::{ops::Range, sync::Arc};

use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{
    broker::{Backoff, Engine, SeekTarget, engine::room::Cost},
    connector::{
        ConnectorConfig,
        delivery::{
            consumer::Wanted,
            profile::Profile,
            sink::{Limits, Term},
        },
        observer::meters::DeliveryType,
        rig::{Rig, eventually},
    },
    model::{EncodedMessage, SubscriptionName},
};

const FAST: Duration = Duration::from_millis(10);
const SLOW: Duration = Duration::from_secs(60);

/// The messages have one key, and their number as data.
#[derive(Default)]
struct Destination {
    window: Option<usize>,
    slow: Range<u8>,
    /// The first attempt of this message fails.
    failing: Option<u8>,
    /// Each delivery's number, attempt and lease.
    received: Mutex<Vec<(u8, u32, u64)>>,
    in_flight: AtomicUsize,
    overlaps: AtomicUsize,
}

impl Destination {
    fn numbers_and_attempts(&self) -> Vec<(u8, u32)> {
        self.received.lock().iter().map(|&(number, attempt, _)| (number, attempt)).collect()
    }

    fn run_lengths(&self) -> Vec<usize> {
        self.received.lock().chunk_by(|a, b| a.2 == b.2).map(<[_]>::len).collect()
    }
}

impl Sink for Arc<Destination> {
    const PROFILE: &'static Profile = &Profile::delivering(DeliveryType::Push, Cost { copies: 1, per_message: 1 });

    fn serves(_: &ConnectorConfig, _: &SubscriptionEntry) -> bool {
        true
    }

    fn limits(&self, _: &SubscriptionEntry) -> Limits {
        let wanted = Wanted { messages: 1, bytes: 1 << 20, deadline_ms: 600_000, max_inflight: 20_000 };
        Limits { deliveries: self.window.unwrap_or(100), wanted, recheck_at: None }
    }

    async fn deliver(&self, _: &SubscriptionEntry, batch: &mut LeaseBatch, _: &Arc<Term>) -> Vec<Verdict> {
        let (sent, _) = batch.send();
        let [leased] = &sent[..] else { panic!("{} messages in one delivery", sent.len()) };
        let number = EncodedMessage::scan_system(leased.message.clone()).unwrap().data()[0];
        self.received.lock().push((number, leased.token.attempt, leased.token.lease));

        self.overlaps.fetch_add(self.in_flight.fetch_add(1, Relaxed), Relaxed);
        sleep(if self.slow.contains(&number) { SLOW } else { FAST }).await;
        self.in_flight.fetch_sub(1, Relaxed);

        let fails = self.failing == Some(number) && leased.token.attempt == 1;
        vec![if fails { Verdict::Nack(Backoff::None) } else { Verdict::Ack }]
    }
}

async fn deliver(count: u8, destination: Destination) -> (Rig, SubscriptionName, Arc<Destination>) {
    let rig = Rig::new().await;
    let name = rig.subscription("sub", |subscription| subscription.enable_message_ordering = true).await;
    rig.publish_to("topic", (0..count).map(|number| EncodedMessage::encode(&[number], [], "key")).collect()).await;

    let destination = Arc::new(destination);
    let (delivery, path, sink) = (rig.connector.delivery.clone(), name.to_string(), destination.clone());
    tokio::spawn(async move { delivery.drive(&path, CancellationToken::new(), |_| sink).await });
    (rig, name, destination)
}

fn first_attempts(numbers: Range<u8>) -> Vec<(u8, u32)> {
    numbers.map(|number| (number, 1)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_fast_destination_gets_a_key_in_runs() {
    let (rig, name, destination) = deliver(25, Destination::default()).await;
    eventually(|| async { rig.backlog(&name).await == 0 }).await;

    assert_eq!(destination.numbers_and_attempts(), first_attempts(0..25));
    assert_eq!(destination.run_lengths(), [1, MAX_LENGTH, MAX_LENGTH, 4]);
    assert_eq!(destination.overlaps.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_run_leaves_most_of_a_small_window_to_other_keys() {
    for (window, lengths) in [(4, &[1; 5][..]), (8, &[1, 2, 2])] {
        let (rig, name, destination) = deliver(5, Destination { window: Some(window), ..Destination::default() }).await;
        eventually(|| async { rig.backlog(&name).await == 0 }).await;
        assert_eq!(destination.run_lengths(), lengths);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_ends_its_run_and_uses_only_its_own_attempt() {
    let (rig, name, destination) = deliver(12, Destination { failing: Some(4), ..Destination::default() }).await;
    eventually(|| async { rig.backlog(&name).await == 0 }).await;

    assert_eq!(destination.numbers_and_attempts(), [first_attempts(0..5), vec![(4, 2)], first_attempts(5..12)].concat());
    assert_eq!(destination.run_lengths(), [1, 4, 8]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_delivery_keeps_only_its_own_lease_and_ends_the_runs() {
    let (rig, name, destination) = deliver(12, Destination { slow: 4..7, ..Destination::default() }).await;
    eventually(|| async { destination.received.lock().len() == 5 }).await;
    assert_eq!(rig.backlog(&name).await, 8, "each ack precedes the next delivery");
    sleep(MAX_TIME * 2).await;
    assert_eq!((rig.backlog(&name).await, rig.outstanding(&name).await), (8, 1));

    sleep(SLOW * 3).await;
    eventually(|| async { rig.backlog(&name).await == 0 }).await;
    assert_eq!(destination.numbers_and_attempts(), first_attempts(0..12));
    assert_eq!(destination.run_lengths(), [1, 4, 1, 1, 1, 4]);
    assert_eq!(destination.overlaps.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn no_purged_message_follows_a_newer_one_of_its_key() {
    let (rig, name, destination) = deliver(20, Destination::default()).await;
    eventually(|| async { destination.received.lock().len() == 3 }).await;

    let queue = rig.connector.resources.subscription(&name).await.unwrap().queue.clone();
    rig.broker.seek(&queue, SeekTarget::Time(rig.broker.now_ms() + 1), None).await.unwrap();
    rig.pass(Duration::from_secs(1));
    rig.publish_to("topic", vec![EncodedMessage::encode(&[100], [], "key")]).await;
    sleep(SLOW).await;

    assert_eq!(destination.numbers_and_attempts(), [first_attempts(0..3), vec![(100, 1)]].concat());
}
