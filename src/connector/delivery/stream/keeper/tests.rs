//! Real streams on a broker in memory, with model clients and simulated time.

mod doubt;
mod worker;

use std::{collections::BTreeMap, time::Duration};

use futures::FutureExt;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::time::Instant;

use self::worker::{Library, Worker};
use crate::{
    broker::LeaseToken,
    connector::{ConnectorConfig, delivery::stream::unread::Unread, rig::Rig},
    model::{DeadLetterPolicy, SubscriptionName},
    rules::client_library::ClientLibrary,
};

const STEP: Duration = Duration::from_millis(250);
const HOUR: Duration = Duration::from_secs(3600);

struct World {
    rig: Rig,
    subscription: SubscriptionName,
}

impl World {
    async fn new(jobs: usize, adjust: impl FnOnce(&mut ConnectorConfig)) -> Self {
        let rig = Rig::with(adjust).await;
        let policy = DeadLetterPolicy { dead_letter_topic: None, max_delivery_attempts: 100 };
        let subscription = rig.subscription("jobs", |subscription| subscription.dead_letter_policy = Some(policy)).await;

        for job in 0..jobs {
            rig.publish(&[&job.to_string()]).await;
        }
        Self { rig, subscription }
    }

    async fn worker(&self, name: &str, library: Library) -> Worker {
        Worker::start(&self.rig, &self.subscription, name, library).await
    }

    async fn step(&self) {
        tokio::time::sleep(STEP).await;
        self.rig.pass(STEP);

        // The broker's own timer runs in real time, so only a call makes it notice an expiry.
        self.rig.backlog(&self.subscription).await;
    }

    /// Lets workers run jobs of this duration.
    async fn run<const N: usize>(&self, seconds: u32, mut workers: [&mut Worker; N], duration: Duration) {
        let end = Instant::now() + Duration::from_secs(seconds.into());
        while Instant::now() < end {
            self.step().await;
            for worker in &mut workers {
                worker.step(|| duration).await;
            }
        }
    }

    /// The delivery attempts of the messages that are available now.
    async fn available(&self) -> Vec<u32> {
        self.rig.pull(&self.subscription, 1000).await.iter().map(|message| message.delivery_attempt).collect()
    }

    async fn unread(&self) -> i64 {
        let entry = self.rig.connector.resources.subscription(&self.subscription).await.unwrap();
        self.rig.connector.delivery.state(&entry.queue).meter.unread.load(std::sync::atomic::Ordering::Relaxed)
    }
}

/// A library that is sent more than it reads, because it announces no limit.
fn overfilled(reader: ClientLibrary) -> Library {
    Library { announced_limit: 0, ..Library::new(reader, 1) }
}

/// A worker that runs a long job, while `unread` others wait in its buffers.
async fn busy_worker(world: &World, library: Library, unread: usize) -> Worker {
    // Streams that are already waiting take turns.
    let mut worker = world.worker("busy", library).await;
    world.step().await;

    world.rig.publish(&["long"]).await;
    world.run(1, [&mut worker], HOUR).await;

    world.rig.publish(&vec!["waiting"; unread]).await;
    world.run(1, [&mut worker], HOUR).await;
    assert_eq!(worker.runs.len(), 1);
    worker
}

fn random_library(random: &mut StdRng) -> Library {
    let reader = *[
        ClientLibrary::NodeJs,
        ClientLibrary::Python,
        ClientLibrary::Go,
        ClientLibrary::Rust,
        ClientLibrary::Ruby,
        ClientLibrary::CSharp,
    ]
    .choose(random)
    .unwrap();
    let mut library = Library::new(reader, *[1, 3, 5, 10].choose(random).unwrap());
    if reader == ClientLibrary::Rust {
        library.receipt_delay = Some(Duration::from_millis(random.random_range(0..3000)));
    }
    if random.random_bool(0.3) {
        library.announced_limit *= 3;
    }
    library
}

async fn run_backlog(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let libraries: Vec<_> = (0..random.random_range(1..=2)).map(|_| random_library(&mut random)).collect();
    let jobs = 3 * libraries.iter().map(|library| library.limit).sum::<usize>();
    let close_seconds = *[17, 40, 1800].choose(&mut random).unwrap();
    let context = format!("seed {seed}: {libraries:?}, closed after {close_seconds} s");

    let world = World::new(0, |options| options.stream_close_seconds = close_seconds).await;
    let mut workers = Vec::new();
    for (number, library) in libraries.iter().enumerate() {
        workers.push(world.worker(&format!("worker {number}"), *library).await);
    }

    let started = Instant::now();
    let mut published = 0;
    while published < jobs || world.rig.backlog(&world.subscription).await > 0 || !workers.iter().all(Worker::is_idle) {
        assert!(started.elapsed() < Duration::from_secs(600), "the backlog has stalled; {context}");
        for _ in 0..random.random_range(0..4).min(jobs - published) {
            world.rig.publish(&[&published.to_string()]).await;
            published += 1;
        }

        world.step().await;
        for worker in &mut workers {
            worker.step(|| Duration::from_secs(random.random_range(4..40))).await;
        }
    }

    let mut attempts: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (job, attempt) in workers.iter().flat_map(|worker| &worker.runs) {
        attempts.entry(job).or_default().push(*attempt);
    }
    assert!(attempts.len() == jobs && attempts.values().all(|attempts| *attempts == [1]), "{attempts:?}; {context}");
}

#[tokio::test(start_paused = true)]
async fn clients_that_pause_run_each_job_once_at_its_first_attempt() {
    for seed in 0..u64::from(crate::broker::conformance::seed_count(6, 36)) {
        run_backlog(seed).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_without_receipts_sees_plain_expiry() {
    for reader in [ClientLibrary::Other, ClientLibrary::Python, ClientLibrary::PythonOrGenerated, ClientLibrary::CSharp] {
        let world = World::new(0, |_| {}).await;
        let library = Library { receipt_delay: None, announced_limit: 2, ..Library::new(reader, 100) };
        let mut worker = world.worker("plain", library).await;
        for job in ["first", "second"] {
            world.rig.publish(&[job]).await;
            world.run(1, [&mut worker], HOUR).await;
        }

        world.run(24, [&mut worker], HOUR).await;
        assert_eq!(Vec::from_iter(worker.runs.iter().map(|(_, attempt)| *attempt)), [1, 1, 2, 2, 3, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn python_gets_nothing_while_it_would_not_read_unless_it_sends_no_receipts() {
    for (receipt_delay, outstanding) in [(Some(Duration::ZERO), 9), (None, 10)] {
        let world = World::new(20, |_| {}).await;
        let mut worker = world.worker("python", Library { receipt_delay, ..Library::new(ClientLibrary::Python, 10) }).await;
        let mut durations = [Duration::ZERO].into_iter();
        for _ in 0..16 {
            world.step().await;
            worker.step(|| durations.next().unwrap_or(HOUR)).await;
        }
        assert_eq!(world.rig.outstanding(&world.subscription).await, outstanding);
    }
}

#[tokio::test(start_paused = true)]
async fn node_js_gets_nothing_on_its_busy_streams_once_one_has_unread_messages() {
    let world = World::new(0, |_| {}).await;
    let mut worker = busy_worker(&world, Library { streams: 2, ..overfilled(ClientLibrary::NodeJs) }, 1).await;
    world.run(10, [&mut worker], HOUR).await;

    world.rig.publish(&["for another worker"]).await;
    world.run(1, [&mut worker], HOUR).await;
    assert_eq!(world.available().await, [1]);
}

#[tokio::test(start_paused = true)]
async fn unread_messages_go_to_an_idle_worker_within_five_minutes() {
    let five_streams = Library { streams: 5, ..overfilled(ClientLibrary::NodeJs) };
    for library in [five_streams, overfilled(ClientLibrary::Go)] {
        let world = World::new(0, |_| {}).await;
        let mut busy = busy_worker(&world, library, 20).await;
        let mut idle = world.worker("idle", Library::new(ClientLibrary::Go, 10)).await;

        world.run(200, [&mut busy, &mut idle], Duration::ZERO).await;
        assert_eq!((world.unread().await, idle.runs.len()), (20, 0));

        world.run(98, [&mut busy, &mut idle], Duration::ZERO).await;
        assert_eq!(idle.runs, vec![("waiting".to_owned(), 1); 20]);
        assert_eq!(world.unread().await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn unread_messages_stay_with_their_stream_while_no_other_worker_is_idle() {
    let world = World::new(0, |_| {}).await;
    let mut worker = busy_worker(&world, Library { streams: 5, ..overfilled(ClientLibrary::NodeJs) }, 1).await;

    world.run(330, [&mut worker], HOUR).await;
    assert_eq!((world.unread().await, worker.opened_streams), (1, 5));
}

#[tokio::test(start_paused = true)]
async fn node_js_gets_new_leases_before_their_longest_life_is_over() {
    let world = World::new(0, |options| options.max_ack_extension_seconds = 40).await;
    let mut worker = world.worker("node", overfilled(ClientLibrary::NodeJs)).await;
    for job in ["first", "second", "third", "fourth"] {
        world.rig.publish(&[job]).await;
        world.run(1, [&mut worker], Duration::from_secs(15)).await;
    }

    world.run(120, [&mut worker], Duration::from_secs(15)).await;
    assert_eq!(Vec::from_iter(worker.runs.iter().map(|(_, attempt)| *attempt)), [1; 4]);
}

#[tokio::test(start_paused = true)]
async fn a_message_that_is_unread_when_its_client_leaves_is_spared_one_attempt() {
    let world = World::new(0, |_| {}).await;
    let mut first = busy_worker(&world, overfilled(ClientLibrary::Go), 1).await;
    world.run(20, [&mut first], HOUR).await;
    drop(first);
    world.run(5, [], HOUR).await;

    // The next worker crashes on it, behind a proxy.
    let mut second = world.worker("next", Library { receipt_delay: Some(HOUR), ..Library::new(ClientLibrary::Go, 1) }).await;
    world.run(1, [&mut second], HOUR).await;
    assert_eq!(second.runs, [("waiting".to_owned(), 1)]);
    drop(second);
    world.run(20, [], HOUR).await;
    assert_eq!(world.available().await, [2, 2]);

    let world = World::new(0, |_| {}).await;
    let mut worker = busy_worker(&world, overfilled(ClientLibrary::Go), 1).await;
    world.run(20, [&mut worker], HOUR).await;
    worker.crash();
    world.run(6, [], HOUR).await;
    assert!(world.available().await.contains(&1));
}

#[tokio::test(start_paused = true)]
async fn a_job_that_crashes_its_worker_before_the_receipt_uses_its_attempts() {
    // Behind a proxy, a crash looks like a cancelled stream.
    for (is_proxied, expected) in [(false, [1, 2, 3]), (true, [1, 1, 2])] {
        let world = World::new(1, |_| {}).await;
        for attempt in expected {
            let library = Library { receipt_delay: Some(HOUR), ..Library::new(ClientLibrary::NodeJs, 1) };
            let mut worker = world.worker("node", library).await;
            world.run(1, [&mut worker], HOUR).await;
            assert_eq!(worker.runs, [("0".to_owned(), attempt)]);

            if is_proxied {
                drop(worker)
            } else {
                worker.crash()
            }
            world.run(12, [], HOUR).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_extends_only_long_jobs_keeps_a_short_one_until_its_deadline() {
    for reader in [ClientLibrary::Other, ClientLibrary::Python, ClientLibrary::PythonOrGenerated, ClientLibrary::CSharp] {
        let world = World::new(1, |_| {}).await;
        let library = Library { receipt_delay: Some(Duration::from_secs(9)), ..Library::new(reader, 10) };
        let mut worker = world.worker("lazy", library).await;
        world.run(12, [&mut worker], HOUR).await;

        world.rig.publish(&["short"]).await;
        world.run(1, [&mut worker], Duration::from_secs(8)).await;
        worker.resubscribe();
        world.run(30, [&mut worker], HOUR).await;
        assert_eq!(worker.runs.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn python_can_fill_its_limit_after_a_close() {
    let world = World::new(8, |options| options.stream_close_seconds = 20).await;
    let mut worker = world.worker("python", Library::new(ClientLibrary::Python, 10)).await;
    world.run(25, [&mut worker], HOUR).await;

    world.rig.publish(&["ninth", "tenth"]).await;
    world.run(1, [&mut worker], HOUR).await;
    assert_eq!((worker.opened_streams, worker.runs.len()), (2, 10));
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_opened_before_a_receipt_keeps_its_unread_messages_after_its_close() {
    let world = World::new(4, |options| options.stream_close_seconds = 20).await;
    let library = Library { receipt_delay: Some(Duration::from_secs(2)), ..Library::new(ClientLibrary::Python, 2) };
    let mut worker = world.worker("python", library).await;
    let duration = Duration::from_secs(40);

    world.run(1, [&mut worker], duration).await;
    worker.resubscribe();
    world.run(15, [&mut worker], duration).await;
    assert_eq!(world.unread().await, 2);

    // The node has closed the second stream, and the worker will still read it.
    world.run(19, [&mut worker], duration).await;
    assert_eq!((world.unread().await, world.available().await), (2, Vec::new()));

    world.run(100, [&mut worker], duration).await;
    assert_eq!(worker.runs, ["0", "1", "2", "3"].map(|job| (job.to_owned(), 1)));
}

#[tokio::test(start_paused = true)]
async fn a_closed_stream_keeps_its_unread_messages_while_its_client_is_between_jobs() {
    const JOBS: usize = 400;

    // The client holds no read message from an ack until the next receipt: briefly but often, or for several checks.
    for (receipt_delay, duration) in [(STEP, 2 * STEP), (Duration::from_secs(2), Duration::from_secs(5))] {
        let world = World::new(0, |options| options.stream_close_seconds = 5).await;
        let library = Library { receipt_delay: Some(receipt_delay), ..overfilled(ClientLibrary::Python) };
        let mut worker = world.worker("python", library).await;

        // Each job gets a response of its own.
        for job in 0..JOBS {
            world.rig.publish(&[&job.to_string()]).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        world.run(4, [&mut worker], Duration::from_secs(5)).await;

        for _ in 0..150 {
            world.run(1, [&mut worker], duration).await;
            assert_eq!(world.available().await, Vec::<u32>::new(), "jobs of {duration:?}");
        }
        assert!(worker.opened_streams == 1 && (2..JOBS).contains(&worker.runs.len()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_leaves_node_js_the_job_that_blocks_its_event_loop() {
    let world = World::new(1, |_| {}).await;
    let _blocked = world.worker("node", Library::new(ClientLibrary::NodeJs, 1)).await;
    world.run(1, [], HOUR).await;

    let connector = world.rig.connector.clone();
    let drain = tokio::spawn(async move { connector.drain().await });
    world.run(8, [], HOUR).await;
    assert!(drain.is_finished());
    assert_eq!(world.rig.outstanding(&world.subscription).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_drain_releases_what_node_js_drops_and_leaves_the_rest_to_expire() {
    for (reader, available) in
        [(ClientLibrary::NodeJs, vec![1; 3]), (ClientLibrary::Python, vec![2; 3]), (ClientLibrary::Go, vec![2; 3])]
    {
        let world = World::new(0, |_| {}).await;
        let mut worker = busy_worker(&world, overfilled(reader), 3).await;
        let other = world.rig.node("n2", |_| {}).await;

        let connector = world.rig.connector.clone();
        let drain = tokio::spawn(async move { connector.drain().await });
        world.run(60, [&mut worker], HOUR).await;
        assert!(drain.is_finished());

        let pulled = other.pull(&world.subscription, 10, Duration::ZERO).await.unwrap().messages;
        assert_eq!(Vec::from_iter(pulled.iter().map(|message| message.delivery_attempt)), available);
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_releases_what_a_client_dropped_when_it_opened_its_next_stream() {
    let world = World::new(0, |options| options.stream_close_seconds = 20).await;
    let other = world.rig.node("n2", |_| {}).await;
    let mut worker = busy_worker(&world, overfilled(ClientLibrary::Go), 3).await;
    while worker.has_open_stream() {
        world.step().await;
        worker.step(|| HOUR).await;
    }

    worker.resubscribe();
    world.run(3, [&mut worker], HOUR).await;
    assert_eq!((worker.opened_streams, world.unread().await), (2, 3));

    // This closes the next stream before the messages of the first are released.
    let connector = world.rig.connector.clone();
    let drain = tokio::spawn(async move { connector.drain().await });
    world.run(8, [&mut worker], HOUR).await;
    assert!(drain.is_finished());

    let pulled = other.pull(&world.subscription, 10, Duration::ZERO).await.unwrap().messages;
    assert_eq!(Vec::from_iter(pulled.iter().map(|message| message.delivery_attempt)), [1; 3]);
}

#[test]
fn a_client_that_keeps_up_causes_no_check() {
    let mut unread = Unread::new(ClientLibrary::Python);
    let mut now = Instant::now();
    for lease in 0..1000 {
        let token = |sequence| LeaseToken { transaction: 0, sequence, lease, attempt: 1 };
        unread.record((0..10).map(token).collect(), 0, false, now + Duration::from_secs(10), now);
        now += Duration::from_millis(100);

        unread.forget_finished(45);
        assert!(!unread.needs_check(now) && unread.tokens().len() <= 50);
    }

    assert!(unread.needs_check(now + Duration::from_secs(1)));
    unread.forget_finished(0);
    assert!(unread.is_empty());
}
