//! Subscriptions compete for a node's memory on paused time, and [`properties`] checks what they went through.

mod owners;
mod properties;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use self::{
    owners::{Asking, Behavior, Owner, PUSH, Reading, WANTED},
    properties::{Breach, Counts, History, SHORT_TURN, Sample},
};
use super::{Consumer, Found, Wanted};
use crate::{
    broker::embedded::Embedded,
    budget::{Fault, MemoryPool, Pools, Tier},
    connector::{
        Connector, ConnectorConfig,
        delivery::profile::Recipient,
        draft::{SubscriptionDraft, TopicDraft},
    },
    model::{EncodedMessage, SubscriptionName},
};

const CAPACITY: usize = 8 << 20;
const LENGTH: Duration = Duration::from_secs(150);
/// The number of subscriptions for each seed.
const OWNERS: [usize; 12] = [1, 4, 8, 12, 40, 12, 2, 4, 8, 12, 40, 200];
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const LONGEST_READ: Duration = Duration::from_secs(60);

struct World {
    node: Arc<Connector>,
    longest_response: Duration,
    history: Mutex<History>,
}

impl World {
    async fn start(fault: Option<Fault>, longest_response: Duration) -> Arc<Self> {
        let mut pools = Pools::default();
        pools.deliveries = MemoryPool::with_fault(CAPACITY, fault);
        let parts = crate::connector::NodeParts { pools: Arc::new(pools), ..Default::default() };
        let node = Connector::start(Embedded::memory(), ConnectorConfig::default(), parts).await.unwrap();
        Arc::new(Self { node, longest_response, history: Mutex::default() })
    }
}

fn choose<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}

/// A subscription and its consumer.
#[derive(Clone, Copy)]
struct Member {
    project: usize,
    behavior: Behavior,
    messages: usize,
    size: usize,
    /// How long the consumer stays.
    stay: Duration,
}

struct Scenario {
    members: Vec<Member>,
    longest_response: Duration,
    fault: Option<Fault>,
    random: StdRng,
}

impl Member {
    fn random(random: &mut StdRng, project: usize, is_reader: bool) -> Self {
        if is_reader {
            let reading = choose(random, &[Reading::Quick, Reading::Quick, Reading::Quick, Reading::Slow, Reading::Stalled]);
            let asking = choose(random, &[Asking::Steadily, Asking::Steadily, Asking::WithCancellations, Asking::ByPolls]);
            let size = choose(random, &[10, 200_000, 500_000, 500_000, 1_000_000, 3_000_000]);
            let stay = choose(random, &[LENGTH, LENGTH, LENGTH / 5]);
            return Self { stay, ..Self::new(project, Behavior::Reader(reading, asking), 1, size) };
        }

        let (behavior, size) = match random.random_range(0..10) {
            0 => (Behavior::Export, choose(random, &[10, 100_000])),
            1 => (Behavior::Quick(Recipient::Destination), choose(random, &[10, 100_000])),
            2 => (Behavior::Quick(Recipient::Endpoint), choose(random, &[10, 20_000])),
            _ => (Behavior::Endpoint(Recipient::Endpoint), choose(random, &[10, 10, 10, 20_000])),
        };
        Self::new(project, behavior, random.random_range(1..=30), size)
    }

    fn new(project: usize, behavior: Behavior, messages: usize, size: usize) -> Self {
        Self { project, behavior, messages, size, stay: LENGTH }
    }
}

impl Scenario {
    /// A few readers, which keeps their bound tight, and any number of endpoints and exports.
    fn random(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let owners = OWNERS[seed as usize % OWNERS.len()];
        let readers = random.random_range(3..=8);
        let projects = random.random_range(1..=3);
        let longest_response = Duration::from_secs(choose(&mut random, &[6, 12, 600]));

        let member = |number| {
            let project = random.random_range(0..projects);
            Member::random(&mut random, project, number < readers)
        };
        let members = (0..owners).map(member).collect();
        Self { members, longest_response, fault: None, random }
    }

    fn of(members: impl IntoIterator<Item = Member>, fault: Option<Fault>) -> Self {
        let members = members.into_iter().collect();
        Self { members, longest_response: Duration::from_secs(600), fault, random: StdRng::seed_from_u64(0) }
    }

    /// A healthy reader of large messages beside `count` rivals, each in a project of its own.
    fn against(count: usize, behavior: Behavior, messages: usize, size: usize, fault: Option<Fault>) -> Self {
        let reader = Member::new(0, Behavior::Reader(Reading::Quick, Asking::Steadily), 1, 3_000_000);
        let rivals = (1..=count).map(|project| Member::new(project, behavior, messages, size));
        Self::of(rivals.chain([reader]), fault)
    }

    fn run(self) -> Result<Counts, Breach> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(simulate(self))
    }
}

async fn create(node: &Connector, project: usize, number: usize, messages: Vec<bytes::Bytes>) -> String {
    let draft = TopicDraft { name: format!("projects/p{project}/topics/topic{number}"), ..Default::default() };
    let topic = node.create_topic(draft).await.unwrap().topic.name;
    let name = format!("projects/p{project}/subscriptions/sub{number}");
    node.create_subscription(SubscriptionDraft { name: name.clone(), topic: topic.to_string(), ..Default::default() })
        .await
        .unwrap();
    node.publish(&topic, messages).await.unwrap();
    name
}

async fn simulate(Scenario { members, longest_response, fault, mut random }: Scenario) -> Result<Counts, Breach> {
    let world = World::start(fault, longest_response).await;
    // One message may exceed its tier.
    let max_used = CAPACITY + 2 * members.iter().map(|member| member.size).max().unwrap();
    let is_endpoint = |member: &&Member| matches!(member.behavior, Behavior::Endpoint(_) | Behavior::Quick(Recipient::Endpoint));
    let endpoints = members.iter().filter(is_endpoint).count();

    let mut tasks = JoinSet::new();
    for (number, Member { project, behavior, messages, size, stay }) in members.into_iter().enumerate() {
        let message = EncodedMessage::encode(&vec![0; size], [], "").wire().clone();
        let name = create(&world.node, project, number, vec![message; messages]).await;
        let owner = Owner::new(&world, &name, number, project, StdRng::seed_from_u64(random.random())).await;
        tasks.spawn(timeout(stay, owner.run(behavior)));
    }

    let end = Instant::now() + LENGTH;
    while Instant::now() < end {
        sleep(SAMPLE_INTERVAL).await;
        let used = world.node.pools().deliveries.usage(0).used;
        assert!(used <= max_used, "{used} bytes are in use");
        world.history.lock().samples.push(Sample { at: Instant::now(), used });
    }
    while let Some(ended) = tasks.try_join_next() {
        assert!(ended.unwrap().is_err(), "an owner has ended early");
    }

    world.history.lock().check(endpoints, longest_response)
}

/// `PROPTEST_CASES` sets the number of seeds.
#[test]
fn every_wait_for_memory_ends_within_its_bound() {
    let usual = crate::broker::conformance::seed_count(3, OWNERS.len() as u32);
    let seeds = std::env::var("PROPTEST_CASES").map_or(usual.into(), |cases| cases.parse().unwrap());
    let mut total = Counts::default();
    for seed in 0..seeds {
        let counts = Scenario::random(seed).run().unwrap_or_else(|breach| panic!("seed {seed}: {breach:?}"));
        total.waits += counts.waits;
        total.healthy_waits += counts.healthy_waits;
        total.abandoned += counts.abandoned;
    }

    println!("{seeds} seeds: {total:?}");
    assert!(seeds < OWNERS.len() as u64 || (total.waits > 1000 && total.healthy_waits > 100), "{total:?}");
}

#[test]
fn nobody_waits_while_memory_is_free() {
    // Stalled readers and an export displace the slow readers, and then leave.
    let run = |fault| {
        let reader = |project, reading, size| Member::new(project, Behavior::Reader(reading, Asking::Steadily), 1, size);
        let slow = (0..4).map(|project| reader(project, Reading::Slow, 400_000));
        let large = (4..7).map(|project| Member { stay: LENGTH / 5, ..reader(project, Reading::Stalled, 2_500_000) });
        let writer = Member { stay: LENGTH / 5, ..Member::new(7, Behavior::Quick(Recipient::Destination), 1, 3_000_000) };
        Scenario::of(slow.chain(large).chain([writer]), fault).run()
    };

    let outcomes = [None, Some(Fault::NoLending)].map(run);
    println!("{outcomes:#?}");
    assert!(matches!(outcomes, [Ok(_), Err(Breach::WaitWithFreeMemory(_))]));
}

#[test]
fn no_transfer_is_abandoned_before_a_turn_requires_it() {
    let run = |seed, fault| {
        let slow = (0..8).map(|project| Member::new(project, Behavior::Reader(Reading::Slow, Asking::Steadily), 1, 1_500_000));
        Scenario { random: StdRng::seed_from_u64(seed), ..Scenario::of(slow, fault) }.run()
    };

    let finds_fault = |seed: &u64| matches!(run(*seed, Some(Fault::AbandonsAtOnce)), Err(Breach::NeedlessAbandonment(_)));
    let seed = (0..10).find(finds_fault).expect("the planted fault is not found");
    println!("seed {seed}: {:?}", run(seed, None).unwrap());
}

#[test]
fn a_healthy_subscription_does_not_wait_for_hung_endpoints() {
    // The healthy subscriptions are in the project of the hung endpoints and in another.
    let run = |hung, healthy, size, fault| {
        let hung = (0..12).map(|_| Member::new(0, Behavior::Endpoint(hung), 30, 10));
        let healthy = [0, 1].map(|project| Member::new(project, Behavior::Quick(healthy), 1, size));
        Scenario::of(hung.chain(healthy), fault).run()
    };

    let outcomes = [
        run(Recipient::Endpoint, Recipient::Destination, 1_000_000, None),
        run(Recipient::Endpoint, Recipient::Endpoint, 20_000, None),
        // The pushes share the tier of the exports.
        run(Recipient::Destination, Recipient::Destination, 1_000_000, None),
        run(Recipient::Endpoint, Recipient::Endpoint, 20_000, Some(Fault::GreedySlice)),
    ];
    println!("{outcomes:#?}");
    assert!(matches!(outcomes, [Ok(_), Ok(_), Err(Breach::WaitForAckDeadline(_)), Err(Breach::WaitForAckDeadline(_))]));
}

#[test]
fn planted_faults_exceed_the_bound() {
    let readers =
        |count, reading, size, fault| Scenario::against(count, Behavior::Reader(reading, Asking::Steadily), 1, size, fault);
    let quick = |fault| readers(20, Reading::Quick, 1_000_000, fault);
    let stalled = |fault| readers(3, Reading::Stalled, 5_000_000, fault);
    let hung = |recipient| Scenario::against(3, Behavior::Endpoint(recipient), 30, 20_000, None);

    let sound = [quick(None), stalled(None), hung(Recipient::Endpoint)].map(Scenario::run);
    assert!(sound.iter().all(Result::is_ok), "{sound:#?}");

    let planted = [
        quick(Some(Fault::NoReservation)),
        quick(Some(Fault::SmallestFirst)),
        stalled(Some(Fault::NoGivingWay)),
        // Long holdings in the short tier.
        hung(Recipient::Client),
    ]
    .map(Scenario::run);
    println!("{planted:#?}");
    assert!(planted.iter().all(Result::is_err));
}

#[tokio::test(start_paused = true)]
async fn a_large_push_is_not_leased_until_it_can_await_its_response() {
    let world = World::start(None, Duration::ZERO).await;
    let message = EncodedMessage::encode(&vec![0; 400_000], [], "").wire().clone();
    let name = create(&world.node, 0, 0, vec![message; 2]).await;
    let entry = world.node.resources.subscription(&SubscriptionName::parse(&name).unwrap()).await.unwrap();
    let mut consumer = Consumer::new(&world.node.delivery.state(&entry.queue), &PUSH);
    consumer.recipient = Recipient::Endpoint;
    let lease = async |consumer: &mut Consumer| {
        let found = consumer.lease(&world.node.delivery, &entry, Wanted { messages: 1, ..WANTED }).await.unwrap();
        matches!(found, Found::Messages(_))
    };
    assert!(lease(&mut consumer).await);

    let hold = |number| {
        let name = format!("projects/other{number}/subscriptions/s");
        let mut permit = world.node.pools().deliveries.account(&name).in_tier(Tier::Response).permit();
        permit.try_resize(32 << 10).then_some(permit)
    };
    let held: Vec<_> = (0..).map_while(hold).collect();
    assert!(!lease(&mut consumer).await);
    assert!(timeout(LENGTH, consumer.ready()).await.is_err());

    drop(held);
    timeout(SHORT_TURN, consumer.ready()).await.unwrap();
    assert!(lease(&mut consumer).await);
}

#[tokio::test(start_paused = true)]
async fn an_open_file_keeps_its_memory_until_another_subscription_waits() {
    let world = World::start(None, Duration::ZERO).await;
    let message = EncodedMessage::encode(&vec![0; 1_000_000], [], "").wire().clone();
    let name = create(&world.node, 0, 0, vec![message]).await;
    tokio::spawn(Owner::new(&world, &name, 0, 0, StdRng::seed_from_u64(0)).await.run(Behavior::Export));
    sleep(LENGTH).await;

    let pool = &world.node.pools().deliveries;
    assert!(pool.usage(0).used >= 2_000_000);
    let waiter = pool.account("projects/other/subscriptions/large").in_tier(Tier::Long);
    timeout(LENGTH, waiter.acquire(CAPACITY)).await.expect("the file is written");
}
