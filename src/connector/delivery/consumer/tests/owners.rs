//! The consumers of the simulation. They release every message that they get, so their backlogs never end.

use std::{future::pending, sync::Arc, time::Duration};

use rand::{Rng, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{
    LONGEST_READ, World,
    properties::{MIN_DISPLACING_WAIT, Wait},
};
use crate::{
    broker::engine::room::Cost,
    budget::{CHUNK_BYTES, Chunks, Revoked, Tier, Transfer},
    connector::{
        ConnectorConfig, SubscriptionEntry,
        delivery::{
            batch::{LeaseBatch, Verdict},
            consumer::{self, Consumer, Found, Wanted},
            profile::{Profile, Recipient},
            sink::{Limits, SerialSink, Supply},
        },
        observer::meters::DeliveryType,
    },
    model::SubscriptionName,
};

const STREAM: Profile = Profile::delivering(DeliveryType::StreamingPull, Cost { copies: 2, per_message: 512 });
pub const PUSH: Profile = Profile::delivering(DeliveryType::Push, Cost { copies: 3, per_message: 32 << 10 });
pub const WANTED: Wanted = Wanted { messages: 100, bytes: 10 << 20, deadline_ms: 3_600_000, max_inflight: 1000 };

#[derive(Clone, Copy)]
pub enum Behavior {
    Reader(Reading, Asking),
    /// The consumer declares this recipient, which should be the endpoint.
    Endpoint(Recipient),
    /// A healthy endpoint or destination, which gets one batch at a time and responds within a second.
    Quick(Recipient),
    /// Keeps its messages in an open file for as long as it may.
    Export,
}

#[derive(Clone, Copy)]
pub enum Reading {
    Quick,
    Slow,
    Stalled,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Asking {
    Steadily,
    /// Like a stream that is interrupted by acks.
    WithCancellations,
    /// Like Pull requests that wait for a second at most.
    ByPolls,
}

pub struct Owner {
    world: Arc<World>,
    entry: Arc<SubscriptionEntry>,
    number: usize,
    project: usize,
    random: StdRng,
    /// The index of the current wait.
    wait: Option<usize>,
    is_healthy: bool,
}

impl Drop for Owner {
    fn drop(&mut self) {
        if let Some(index) = self.wait {
            let wait = &mut self.world.history.lock().waits[index];
            wait.ended = Some(Instant::now());
            wait.is_intermittent = true;
        }
    }
}

impl Owner {
    pub async fn new(world: &Arc<World>, name: &str, number: usize, project: usize, random: StdRng) -> Self {
        let entry = world.node.resources.subscription(&SubscriptionName::parse(name).unwrap()).await.unwrap();
        Self { world: world.clone(), entry, number, project, random, wait: None, is_healthy: false }
    }

    pub async fn run(mut self, behavior: Behavior) {
        sleep(self.up_to(Duration::from_secs(10))).await;
        self.is_healthy = matches!(behavior, Behavior::Quick(_));
        match behavior {
            Behavior::Quick(recipient) => self.respond_quickly(recipient).await,
            Behavior::Reader(reading, asking) => self.read(reading, asking).await,
            Behavior::Endpoint(recipient) => self.respond(recipient).await,
            Behavior::Export => {
                let name = self.entry.subscription.name.as_str();
                self.world.history.lock().exports.push(name.to_owned());
                self.world.node.delivery.drive_serially(name, CancellationToken::new(), |_| Some(OpenFile)).await;
            }
        }
    }

    fn up_to(&mut self, longest: Duration) -> Duration {
        longest.mul_f64(self.random.random_range(0.1..1.0))
    }

    fn consumer(&self, profile: &'static Profile) -> Consumer {
        Consumer::new(&self.world.node.delivery.state(&self.entry.queue), profile)
    }

    /// Leases once, and records when a wait for memory begins or ends.
    async fn lease(&mut self, consumer: &mut Consumer, tier: Tier, is_intermittent: bool, held: usize) -> Option<LeaseBatch> {
        let found = consumer.lease(&self.world.node.delivery, &self.entry, WANTED).await.unwrap();
        let waits = &mut self.world.history.lock().waits;
        let Found::Messages(batch) = found else {
            if let consumer::Wait::Memory { size: need, .. } = consumer.wait
                && self.wait.is_none()
            {
                let Self { number: owner, project, is_healthy, .. } = *self;
                let began = Instant::now();
                self.wait = Some(waits.len());
                waits.push(Wait {
                    owner,
                    project,
                    tier,
                    need,
                    is_healthy,
                    takes_turns: true,
                    is_intermittent,
                    began,
                    ended: None,
                });
            }
            return None;
        };

        if let Some(index) = self.wait.take() {
            waits[index].ended = Some(Instant::now());
            waits[index].takes_turns = held < batch.messages.len();
        }
        Some(batch)
    }

    async fn ask(&mut self, asking: Asking, tier: Tier) -> LeaseBatch {
        let mut consumer = self.consumer(&STREAM);
        let mut poll_ends = Instant::now() + Duration::from_secs(1);
        loop {
            if let Some(batch) = self.lease(&mut consumer, tier, asking == Asking::ByPolls, 0).await {
                return batch;
            }
            match asking {
                Asking::Steadily => consumer.ready().await,
                Asking::WithCancellations => {
                    if timeout(self.up_to(Duration::from_millis(500)), consumer.ready()).await.is_err() {
                        consumer.rest();
                    }
                }
                Asking::ByPolls => {
                    if timeout_at(poll_ends, consumer.ready()).await.is_err() {
                        consumer = self.consumer(&STREAM);
                        sleep(self.up_to(Duration::from_secs(3))).await;
                        poll_ends = Instant::now() + Duration::from_secs(1);
                    }
                }
            }
        }
    }

    async fn read(&mut self, reading: Reading, asking: Asking) {
        let memory = self.world.node.delivery.state(&self.entry.queue).memory.clone();
        loop {
            let tier = if memory.is_slow() { Tier::Slow } else { Tier::Short };
            let mut batch = self.ask(asking, tier).await;
            let (messages, permit) = batch.send();
            let size = messages[0].message.len();
            let mut transfer = Transfer::new(Chunks::copy_of(&messages[0].message), Some(permit), ());
            let cut_off = transfer.revoked();

            let chunks = size.div_ceil(CHUNK_BYTES) as u32;
            let length = match reading {
                Reading::Quick => self.up_to(Duration::from_millis(1500)),
                Reading::Slow | Reading::Stalled => self.up_to(LONGEST_READ).min(Duration::from_secs(8) * chunks),
            };
            let read = async {
                while transfer.next_chunk().is_ok_and(|chunk| chunk.is_some()) {
                    match reading {
                        Reading::Stalled if chunks > 1 => pending().await,
                        _ => sleep(length / chunks).await,
                    }
                }
            };
            tokio::select! {
                biased;
                revoked = cut_off => {
                    // A transfer that has stopped may be abandoned for any waiter.
                    let has_stopped = matches!(reading, Reading::Stalled) || length / chunks >= MIN_DISPLACING_WAIT;
                    if revoked == Revoked::ForWaiter && !has_stopped {
                        self.record_abandonment();
                    }
                }
                () = read => {}
            }
            drop(transfer);
            batch.decide([]).write().await;
        }
    }

    fn record_abandonment(&self) {
        let history = &mut *self.world.history.lock();
        let waiters = self.world.node.pools().deliveries.usage(usize::MAX).waiters;
        if !waiters.iter().any(|(name, _)| history.exports.contains(name)) {
            history.abandonments.push(Instant::now());
        }
    }

    async fn respond_quickly(&mut self, recipient: Recipient) {
        let is_push = recipient == Recipient::Endpoint;
        let mut consumer = self.consumer(if is_push { &PUSH } else { &STREAM });
        consumer.recipient = recipient;
        loop {
            let Some(mut batch) = self.lease(&mut consumer, recipient.tier(false, 0), false, 0).await else {
                consumer.ready().await;
                continue;
            };
            sleep(self.up_to(Duration::from_secs(1))).await;
            batch.decide([]).write().await;
            drop(batch);

            // Others can take the memory meanwhile.
            sleep(self.up_to(Duration::from_secs(2))).await;
        }
    }

    async fn respond(&mut self, recipient: Recipient) {
        let mut consumer = self.consumer(&PUSH);
        consumer.recipient = recipient;
        let mut requests = JoinSet::new();
        loop {
            while requests.try_join_next().is_some() {}
            let Some(mut batch) = self.lease(&mut consumer, Tier::Response, false, requests.len()).await else {
                consumer.ready().await;
                continue;
            };
            for at in (0..batch.messages.len()).rev() {
                let mut request = batch.split_off(at);
                let response_time = self.up_to(self.world.longest_response);
                // The body of a tiny message is larger than its estimate.
                let (_, mut permit) = request.send();
                permit.resize(permit.size() + 200);
                requests.spawn(async move {
                    sleep(response_time).await;
                    drop(permit);
                    request.decide([]).write().await;
                });
            }
        }
    }
}

struct OpenFile;

impl SerialSink for OpenFile {
    const PROFILE: &'static Profile = &STREAM;
    const MAX_MEMORY_WAIT: Duration = Duration::ZERO;
    const WRITES_ON_DEMAND: bool = true;

    fn serves(_: &ConnectorConfig, _: &SubscriptionEntry) -> bool {
        true
    }

    async fn limits(&self, _: &SubscriptionEntry, _: &mut LeaseBatch) -> Limits {
        Limits { deliveries: 1, wanted: WANTED, recheck_at: None }
    }

    async fn deliver(&self, _: &SubscriptionEntry, batch: &mut LeaseBatch, supply: Supply) -> Vec<Verdict> {
        if supply != Supply::Blocked {
            return vec![Verdict::Keep; batch.messages.len()];
        }
        sleep(Duration::from_secs(2)).await;
        Vec::new()
    }

    async fn close(&self) {}
}
