//! Runs one workload, in a project of its own.
//!
//! First the subscribers work without the clock being advanced, so a hung job, a backoff or a crashed worker's lease lasts. That
//! shows what else flows meanwhile. Then the hung job finishes, and the clock advances whenever the backlog waits for it.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;

use super::{
    ledger::{Entry, starved},
    meter::{Meter, Usage},
    subscriber::{BACKOFF, Client, Subscriber},
    worker::{LAST_EXTENSION, MAX_BATCH},
    workload::{Delivery, Workload},
};
use crate::fixture::{Api, Fixture, message, message::Build};

/// Between two looks at a subscription that delivers nothing. It affects the cost of the test, and no verdict.
const PAUSE: Duration = Duration::from_millis(150);
/// A node notices an expired lease within this time.
const EXPIRY_DELAY: Duration = Duration::from_millis(250);
/// Passes on the nodes' clock and on the real one, because their timers use both.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// Runs beside the workload's subscriptions, on the same topic.
const BYSTANDER: &str = "bystander";
/// The dead-letter topic and its subscription.
const DEAD: &str = "dead";

pub struct Counts {
    /// The ledger of each subscription at the end.
    pub ledgers: Vec<Vec<Entry>>,
    /// The same before the clock was first advanced.
    pub early_ledgers: Vec<Vec<Entry>>,
    pub dead_letters: BTreeSet<usize>,
    pub is_bystander_served: bool,
    /// From the publish until the backlogs are empty.
    pub usage: Usage,
    /// While every subscription waits.
    pub idle_usage: Option<Usage>,
}

struct Trial<'a> {
    fixture: &'a Fixture,
    api: &'a Api,
    workload: &'a Workload,
    meter: Meter<'a>,
}

pub async fn run(fixture: &Fixture, workload: &Workload) -> Counts {
    let mut api = fixture.api().await;
    if workload.nodes == 1 {
        api = fixture.api_of_node(0, &api).await;
    }

    let topic = api.create_topic("jobs").await;
    let mut names = vec![api.create_subscription(BYSTANDER, &topic).await];
    if workload.has_dead_letters {
        names.push(api.create_subscription(DEAD, &api.create_topic(DEAD).await).await);
    }

    let mut subscribers = Vec::new();
    for id in (0..workload.subscriptions).map(|number| format!("jobs-{number}")) {
        names.push(api.subscription(&id));
        subscribers.push(Subscriber::create(&api, workload, id, &topic, &api.topic(DEAD)).await);
    }

    let trial = Trial { fixture, api: &api, workload, meter: Meter::start(fixture, &api.project).await };
    let counts = trial.run(&topic, subscribers).await;

    // Each subscription would add to the cost of every later scrape.
    for name in &names {
        api.delete_subscription(name).await;
    }
    counts
}

impl Trial<'_> {
    async fn run(mut self, topic: &str, mut subscribers: Vec<Subscriber<'_>>) -> Counts {
        self.publish(topic).await;

        let mut early_ledgers = Vec::new();
        for subscriber in &mut subscribers {
            self.work_while_the_clock_stands(subscriber).await;
            early_ledgers.push(subscriber.ledger.entries());
        }
        let is_bystander_served = !self.api.pull_now(&self.api.subscription(BYSTANDER), 1).await.is_empty();
        let idle_usage = if subscribers.len() > 1 { Some(self.idle().await) } else { None };

        for subscriber in &mut subscribers {
            subscriber.recover().await;
        }
        self.drain(&mut subscribers).await;

        Counts {
            ledgers: subscribers.iter().map(|subscriber| subscriber.ledger.entries()).collect(),
            early_ledgers,
            usage: self.meter.usage().await,
            dead_letters: if self.workload.has_dead_letters { self.dead_letters().await } else { BTreeSet::new() },
            is_bystander_served,
            idle_usage,
        }
    }

    /// A request has one ordering key.
    async fn publish(&self, topic: &str) {
        let numbers: Vec<_> = (0..self.workload.messages).collect();
        for of_key in numbers.chunks(self.workload.per_key.unwrap_or(MAX_BATCH)) {
            let key = self.workload.per_key.map_or(String::new(), |_| format!("key-{}", of_key[0]));
            for request in of_key.chunks(MAX_BATCH) {
                self.api.publish(topic, request.iter().map(|number| message(number.to_string()).key(&key))).await;
            }
        }
    }

    /// Ends when every message has run that nothing holds up, or when it is certain that no more will come.
    async fn work_while_the_clock_stands(&mut self, subscriber: &mut Subscriber<'_>) {
        if self.workload.delivery == Delivery::Pull {
            while subscriber.work(PAUSE).await {}
            return;
        }

        let is_behind = self.workload.behind_trouble();
        while starved(&subscriber.ledger.entries(), &is_behind).next().is_some() {
            if !subscriber.work(PAUSE).await && self.is_full_of_acks(subscriber).await {
                return;
            }
        }
    }

    /// A silent stream may only be slow. But if its limit is reached although fewer messages than that remain unacknowledged,
    /// acknowledged messages fill it.
    async fn is_full_of_acks(&mut self, subscriber: &Subscriber<'_>) -> bool {
        let (Client::Worker(worker), Some(limit)) = (&subscriber.client, self.workload.limit) else { return false };

        self.workload.messages < limit + worker.acks
            && self.meter.backlog([subscriber.id.as_str()]).await.is_some_and(|backlog| backlog.outstanding >= limit)
    }

    async fn idle(&self) -> Usage {
        let mut meter = Meter::start(self.fixture, &self.api.project).await;
        tokio::join!(self.fixture.advance(IDLE_TIME), tokio::time::sleep(IDLE_TIME));
        meter.usage().await
    }

    /// Works until the broker has no message left. The clock stands while a live subscriber holds a lease.
    async fn drain(&mut self, subscribers: &mut [Subscriber<'_>]) {
        let mut wait = Duration::ZERO;
        loop {
            if join_all(subscribers.iter_mut().map(|subscriber| subscriber.work(wait))).await.contains(&true) {
                continue;
            }
            if subscribers.iter_mut().any(Subscriber::take_crash) {
                self.fixture.advance(LAST_EXTENSION + EXPIRY_DELAY).await;
                continue;
            }

            wait = PAUSE;
            match self.meter.backlog(subscribers.iter().map(|subscriber| subscriber.id.as_str())).await {
                Some(backlog) if backlog.messages == 0 => return,
                Some(backlog) if backlog.in_backoff > 0 && backlog.outstanding == 0 => self.fixture.advance(BACKOFF).await,
                _ if self.workload.delivery == Delivery::Pull => tokio::time::sleep(PAUSE).await,
                _ => {}
            }
        }
    }

    /// A dead letter is published before it leaves its backlog, so all of them have arrived.
    async fn dead_letters(&self) -> BTreeSet<usize> {
        let (subscription, mut letters) = (self.api.subscription(DEAD), BTreeSet::new());
        loop {
            let batch = self.api.pull_now(&subscription, MAX_BATCH as i32).await;
            if batch.is_empty() {
                return letters;
            }
            letters.extend(batch.iter().map(|letter| letter.text().parse::<usize>().expect("a message's number")));
            self.api.ack(&subscription, &batch).await;
        }
    }
}
