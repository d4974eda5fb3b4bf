//! Delivery to a destination that the node writes to, such as a push endpoint or a Redis stream.
//!
//! A [`Sink`] says how much it accepts and what became of each message. The driver here does the rest: it follows the
//! subscription, leases within the memory budget, keeps ordering keys in order, writes the verdicts and counts them.

mod ack_group;
mod rotation;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures::future::{OptionFuture, join_all};
use tokio::{
    sync::{Notify, Semaphore},
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

pub(super) use self::rotation::Rotation;
use self::{ack_group::AckGroup, rotation::Turn};
use super::{
    Delivery,
    batch::{LeaseBatch, Verdict},
    channel::Channel,
    consumer::{Consumer, Found, Wanted},
    pace::Pace,
    profile::Profile,
};
use crate::{
    broker::{EngineError, LeaseMode, Outcome},
    connector::{Error, Options, SubscriptionEntry},
    model::SubscriptionName,
    retry::Backoff,
};

/// Leasing stops while the verdicts of this many deliveries wait for the broker.
const MAX_UNWRITTEN: usize = 2000;
/// Concurrent lease calls of an ordered subscription. Remote brokers combine them into one.
const MAX_ORDERED_LEASES: usize = 256;
/// See [`Starts`].
const STARTS_PER_TURN: usize = 16;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
const GONE_DELAY: Duration = Duration::from_millis(250);
/// A lost ack causes a duplicate, so even a worker that is stopping retries for about as long as a failover takes.
const MIN_ACK_RETRY: Duration = Duration::from_secs(10);
/// The leases of a failed node count against a limit on outstanding messages until they end. Under such a limit they are therefore
/// no longer than this, and are extended for as long as their deliveries take.
const CAPPED_LEASE_MS: u64 = 15_000;

pub(crate) trait Sink: Send + Sync + 'static {
    const PROFILE: &'static Profile;
    /// A serial sink gets its next delivery only when the broker has the verdicts of the last. It may
    /// [keep](Verdict::Keep) messages, which stay leased and come first in the next delivery.
    const SERIAL: bool = false;
    /// A delivery of a serial sink may take longer than its leases, which are then extended.
    const OUTLASTS_LEASES: bool = false;
    /// How long kept messages wait for more while memory is lacking.
    const MAX_MEMORY_WAIT: Duration = Duration::from_secs(30);

    /// Whether the subscription is still delivered to this kind of sink.
    fn serves(options: &Options, entry: &SubscriptionEntry) -> bool;

    /// The time between the starts of deliveries. A serial sink has no such limit.
    fn interval(_entry: &SubscriptionEntry) -> Option<Duration> {
        None
    }

    /// What the destination accepts now. Called before every lease.
    fn limits(&self, entry: &SubscriptionEntry, kept: &mut LeaseBatch) -> impl Future<Output = Limits> + Send;

    /// Returns a verdict for each message. A message without one is released.
    fn deliver(
        &self,
        entry: &SubscriptionEntry,
        batch: &mut LeaseBatch,
        supply: Supply,
    ) -> impl Future<Output = Vec<Verdict>> + Send;

    /// Called when the last delivery of a serial sink has ended.
    fn close(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

pub(crate) struct Limits {
    /// Concurrent deliveries; 0 pauses.
    pub deliveries: usize,
    /// The size of one delivery. With 0 messages, only the kept ones are delivered.
    pub wanted: Wanted,
    /// When to ask again if nothing else happens.
    pub recheck_at: Option<Instant>,
}

/// What a sink can expect if it keeps messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Supply {
    More,
    /// No other message is available now.
    Exhausted,
    /// The kept messages must go before more can be leased.
    Blocked,
}

/// Limits the deliveries that a node starts before it lets the earlier ones run and polls their sockets.
///
/// Starting a whole window at once would open a connection for each message even to a destination that responds at once, and each
/// step would find its message gone from the CPU's cache. A slow destination still gets its whole window.
pub(super) struct Starts(Semaphore);

impl Default for Starts {
    fn default() -> Self {
        Self(Semaphore::new(STARTS_PER_TURN))
    }
}

/// Dropping this cancels the deliveries.
#[cfg_attr(not(feature = "push"), allow(dead_code))]
pub(crate) struct InFlight(JoinSet<Option<Consumer>>);

#[cfg(feature = "push")]
impl InFlight {
    pub async fn finish(mut self) {
        while self.0.join_next().await.is_some() {}
    }
}

/// What the driver and its delivery tasks share.
struct Shared<S> {
    sink: S,
    channel: Arc<Channel>,
    stop: CancellationToken,
    delivering: AtomicUsize,
    delivered: Notify,
    acks: AckGroup,
    /// Messages of the groups whose acks wait for the broker.
    unwritten: AtomicUsize,
}

/// When the driver continues.
enum Next {
    Now,
    /// When there are messages, or at this time.
    Messages(Option<Instant>),
    /// When a delivery ends, or at this time.
    Capacity(Option<Instant>),
}

struct Driver<S> {
    delivery: Arc<Delivery>,
    entry: Arc<SubscriptionEntry>,
    shared: Arc<Shared<S>>,
    /// The last one leases next. An ordering key stays with the session that has one of its messages outstanding, so on an
    /// ordered subscription each delivery keeps a consumer to itself until its verdicts are written.
    idle: Vec<Consumer>,
    tasks: JoinSet<Option<Consumer>>,
    /// An estimate of how many ordering keys have a message ready.
    ready_keys: usize,
    /// The last lease probably left a backlog of unordered messages.
    has_backlog: bool,
    /// The latest [`Limits::deliveries`].
    window: usize,
    kept: LeaseBatch,
    lacking_since: Option<Instant>,
    backoff: Backoff,
    pace: Pace,
}

impl Delivery {
    /// Delivers a subscription to the sink that `open` makes, until it is deleted or no longer served or `stop` is cancelled.
    ///
    /// Returns the deliveries that are still in flight, so that a slow one delays no successor. A serial sink has none.
    pub(crate) async fn drive<S: Sink>(
        self: &Arc<Self>,
        name: &str,
        stop: CancellationToken,
        open: impl FnOnce(&Arc<Channel>) -> Option<S>,
    ) -> Option<InFlight> {
        let name = SubscriptionName::parse(name).ok()?;
        // The cache follows the same events as the supervisor, and may be behind it.
        self.resources.forget_subscription(&name);
        let entry = self.served::<S>(&name, &stop).await?;
        let channel = self.channel(&entry.queue);
        let sink = open(&channel)?;
        let kept = LeaseBatch::new(&channel, S::PROFILE, Vec::new(), None);
        let shared = Arc::new(Shared {
            sink,
            channel,
            stop,
            delivering: AtomicUsize::new(0),
            delivered: Notify::new(),
            acks: AckGroup::default(),
            unwritten: AtomicUsize::new(0),
        });
        let driver = Driver {
            delivery: self.clone(),
            entry,
            shared,
            idle: Vec::new(),
            tasks: JoinSet::new(),
            ready_keys: 0,
            has_backlog: false,
            window: 0,
            kept,
            lacking_since: None,
            backoff: BACKOFF,
            pace: Pace::new(Instant::now()),
        };
        Some(driver.run().await)
    }

    async fn served<S: Sink>(&self, name: &SubscriptionName, stop: &CancellationToken) -> Option<Arc<SubscriptionEntry>> {
        let mut backoff = BACKOFF;
        loop {
            match stop.run_until_cancelled(self.resources.subscription(name)).await? {
                Ok(entry) => return S::serves(&self.options, &entry).then_some(entry),
                Err(Error::NotFound(_)) => return None,
                Err(_) => _ = backoff.wait_unless(stop).await,
            }
        }
    }
}

impl<S: Sink> Driver<S> {
    async fn run(mut self) -> InFlight {
        let shared = self.shared.clone();
        let mut clock = self.delivery.clock_moves();
        while !shared.stop.is_cancelled() && self.follow_subscription().await {
            self.reap_ended();
            let next = self.step().await.unwrap_or_else(|error| {
                if shared.channel.warnings.is_due() {
                    tracing::warn!(cause = error.internal(), "cannot lease messages: {error}");
                }
                Next::Capacity(Some(Instant::now() + self.backoff.next_delay()))
            });
            let (waiter, at) = match next {
                Next::Now => {
                    tokio::task::consume_budget().await;
                    continue;
                }
                Next::Messages(at) => (self.idle.last_mut(), at),
                Next::Capacity(at) => {
                    self.idle.last_mut().into_iter().for_each(Consumer::rest);
                    (None, at)
                }
            };
            let waits_for_capacity = waiter.is_none();
            tokio::select! {
                Some(()) = OptionFuture::from(waiter.map(Consumer::ready)) => {}
                Some(ended) = self.tasks.join_next() => self.reap(ended.ok().flatten()),
                () = shared.delivered.notified(), if waits_for_capacity => {}
                Some(()) = OptionFuture::from(at.map(sleep_until)) => {}
                Ok(()) = clock.changed(), if self.delivery.options.emulator => {}
                () = self.entry.retired() => {}
                () = shared.stop.cancelled() => {}
            }
        }
        self.idle.clear();
        self.kept.release();
        shared.sink.close().await;
        InFlight(self.tasks)
    }

    /// Returns false when there is nothing more to deliver.
    async fn follow_subscription(&mut self) -> bool {
        if self.entry.is_retired() {
            let current = self.delivery.served::<S>(&self.entry.subscription.name, &self.shared.stop).await;
            let Some(current) = current.filter(|current| current.queue == self.entry.queue) else { return false };
            if current.version != self.entry.version {
                // They passed the previous transforms.
                self.kept.decide([]).write().await;
            }
            self.entry = current;
        }
        true
    }

    fn reap_ended(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            self.reap(ended.ok().flatten());
        }
    }

    fn reap(&mut self, consumer: Option<Consumer>) {
        if let Some(consumer) = consumer {
            self.ready_keys += 1;
            self.idle.insert(self.idle.len().saturating_sub(1), consumer);
        }
    }

    fn max_outstanding(&self) -> usize {
        self.entry.controls.max_outstanding.map_or(usize::MAX, |limit| limit as usize)
    }

    /// `None` if the subscription changes or the driver must stop first.
    async fn wait_for_turn(&mut self) -> Option<Turn> {
        // Such a subscription could not make up for the wait with a larger lease.
        let is_limited =
            self.window <= STARTS_PER_TURN || self.entry.controls.max_outstanding.is_some() || S::interval(&self.entry).is_some();
        // A lease includes its transforms, and slow ones would hold the turn.
        if !self.has_backlog || is_limited || !self.entry.transforms.is_empty() {
            return Some(Turn::default());
        }

        self.idle.last_mut().into_iter().for_each(Consumer::rest);
        let turn = tokio::select! {
            turn = self.delivery.rotation.turn() => turn,
            () = self.entry.retired() => return None,
            () = self.shared.stop.cancelled() => return None,
        };
        self.reap_ended();
        Some(turn)
    }

    async fn step(&mut self) -> Result<Next, Error> {
        let Some(turn) = self.wait_for_turn().await else { return Ok(Next::Now) };
        let Limits { deliveries, wanted, mut recheck_at } = self.shared.sink.limits(&self.entry, &mut self.kept).await;
        self.window = deliveries;

        if let Some(deadline_at_ms) = self.kept.deadline_at_ms() {
            let interval_ms = wanted.deadline_ms / 3;
            if deadline_at_ms < self.delivery.broker.now_ms() + 2 * interval_ms {
                self.kept.extend(wanted.deadline_ms).await?;
            }
            recheck_at = recheck_at.into_iter().chain([Instant::now() + Duration::from_millis(interval_ms)]).min();
        }
        // The broker's limit counts leases, which a seek ends while their deliveries are still in flight.
        let mut capacity = deliveries.min(self.max_outstanding()).saturating_sub(self.shared.delivering.load(SeqCst));
        if capacity == 0 || self.tasks.len() + self.shared.unwritten.load(SeqCst) >= deliveries + MAX_UNWRITTEN {
            return Ok(Next::Capacity(recheck_at));
        }
        match S::interval(&self.entry).map(|interval| self.pace.allowance(interval, Instant::now())) {
            Some(Ok(allowed)) => capacity = capacity.min(allowed),
            Some(Err(next_at)) => return Ok(Next::Capacity(Some(next_at))),
            None => {}
        }
        let progressed =
            if S::SERIAL { self.deliver_serially(wanted).await? } else { self.start(capacity, wanted, turn).await? };
        self.backoff = BACKOFF;
        Ok(if progressed { Next::Now } else { Next::Messages(recheck_at) })
    }

    /// Leases with `count` consumers at once. Those that get nothing are idle again, and the last of them waits for messages.
    /// Also returns whether to lease again at once.
    async fn lease(&mut self, count: usize, wanted: Wanted) -> Result<(Vec<(Consumer, LeaseBatch)>, bool), Error> {
        let delivery = &*self.delivery;
        let entry = &*self.entry;
        let calls = (0..count).map(|_| {
            let mut consumer = self.idle.pop().unwrap_or_else(|| Consumer::new(&self.shared.channel, S::PROFILE));
            // A serial sink acts on an empty lease, so that must be exact.
            if !S::SERIAL {
                // Not `Prefetching`: another node takes over from a frozen one within seconds, and must find the messages.
                consumer.mode = LeaseMode::Streaming;
            }
            async move {
                let found = consumer.lease(delivery, entry, wanted).await;
                (consumer, found)
            }
        });
        let mut leased = Vec::new();
        let mut empty = Vec::new();
        let mut again = false;
        let mut failure = None;
        for (consumer, found) in join_all(calls).await {
            match found {
                Ok(Found::Messages(batch)) => {
                    leased.push((consumer, batch));
                    continue;
                }
                Ok(Found::Nothing) => {}
                Ok(Found::Screened | Found::Changed) => again = true,
                Ok(Found::Gone) => failure = Some(Error::not_found(&entry.subscription.name)),
                Err(error) => {
                    failure = Some(error);
                    if entry.subscription.enable_message_ordering {
                        // A new session cannot get the keys of messages that this one may have leased unawares.
                        continue;
                    }
                }
            }
            empty.push(consumer);
        }
        // Only one consumer is listened to, so the broker must not wake the others.
        empty.sort_by_key(Consumer::lacks_memory);
        empty.iter_mut().rev().skip(1).for_each(Consumer::rest);
        self.idle.append(&mut empty);
        match failure {
            // Usually the subscription was deleted, which the next look-up notices.
            Some(Error::NotFound(_)) => {
                self.shared.stop.run_until_cancelled(tokio::time::sleep(GONE_DELAY)).await;
                Ok((leased, true))
            }
            Some(error) if leased.is_empty() => Err(error),
            // The consumer that was to wait for messages may be among those that failed.
            Some(_) => Ok((leased, true)),
            None => Ok((leased, again)),
        }
    }

    /// Starts up to `capacity` deliveries. Returns whether to continue at once.
    async fn start(&mut self, capacity: usize, wanted: Wanted, mut turn: Turn) -> Result<bool, Error> {
        let is_ordered = self.entry.subscription.enable_message_ordering;
        let count = if is_ordered { std::mem::take(&mut self.ready_keys).clamp(1, capacity.min(MAX_ORDERED_LEASES)) } else { 1 };
        let messages = if is_ordered { wanted.messages } else { wanted.messages * capacity.min(turn.max_deliveries()) };
        let deadline_ms = if self.entry.controls.max_outstanding.is_some() { CAPPED_LEASE_MS } else { wanted.deadline_ms };

        self.has_backlog = false;
        let (leased, again) = turn.await_broker(self.lease(count, Wanted { messages, deadline_ms, ..wanted })).await?;
        let progressed = again || !leased.is_empty();
        if leased.len() == count {
            self.ready_keys += 2 * count;
        }
        let mut deliveries = Vec::new();
        for (mut consumer, mut batch) in leased {
            if is_ordered {
                consumer.rest();
                deliveries.push((batch, Some(consumer)));
                continue;
            }
            self.has_backlog = consumer.was_filled;
            self.idle.push(consumer);
            let starts = (0..batch.messages.len()).step_by(wanted.messages);
            deliveries.extend(starts.rev().map(|start| (batch.split_off(start), None)));
        }
        self.shared.acks.expect(deliveries.len());
        self.spawn_in_turns(deliveries).await;
        Ok(progressed)
    }

    /// Begins with the last delivery.
    async fn spawn_in_turns(&mut self, mut deliveries: Vec<(LeaseBatch, Option<Consumer>)>) {
        let delivery = self.delivery.clone();
        while !deliveries.is_empty() {
            let count = deliveries.len().min(STARTS_PER_TURN);
            let _turn = delivery.starts.0.acquire_many(count as u32).await;
            for (batch, consumer) in deliveries.drain(deliveries.len() - count..).rev() {
                self.spawn(batch, consumer);
            }
            tokio::task::yield_now().await;
            self.reap_ended();
        }
    }

    fn spawn(&mut self, mut batch: LeaseBatch, consumer: Option<Consumer>) {
        let shared = self.shared.clone();
        let entry = self.entry.clone();
        shared.delivering.fetch_add(1, SeqCst);
        if let Some(interval) = S::interval(&entry).filter(|_| !entry.is_retired()) {
            self.pace.count_start(interval);
        }

        // Under an ordering key or a low limit on outstanding messages, the next delivery waits for this one's ack.
        let max_inflight = entry.controls.max_inflight(self.delivery.options.max_inflight_per_subscription);
        let can_ack_later = consumer.is_none() && max_inflight > MAX_UNWRITTEN as u64;

        let delivery = async move {
            // After a change, the delivery could go to the previous destination.
            let verdicts = if entry.is_retired() {
                Vec::new()
            } else {
                let leases = entry.controls.max_outstanding.map(|_| Box::pin(batch.keep_leased(CAPPED_LEASE_MS)));
                // Boxed, so that the task is small and its largest part is freed before it waits for the broker.
                let delivering = Box::pin(shared.sink.deliver(&entry, &mut batch, Supply::More));
                tokio::select! {
                    verdicts = delivering => verdicts,
                    Some(never) = OptionFuture::from(leases) => match never {},
                }
            };
            shared.delivering.fetch_sub(1, SeqCst);
            shared.delivered.notify_one();

            if can_ack_later && batch.messages.len() == 1 && matches!(verdicts[..], [Verdict::Ack]) {
                shared.ack_in_group(batch).await;
            } else {
                shared.acks.skip();
                shared.write(&mut batch, verdicts).await;
            }
            consumer
        };
        self.tasks.spawn(crate::task::boxed(delivery.in_current_span()));
    }

    /// Returns whether to continue at once.
    async fn deliver_serially(&mut self, wanted: Wanted) -> Result<bool, Error> {
        let (leased, again) = self.lease(wanted.messages.min(1), wanted).await?;
        let is_lacking = wanted.messages > 0 && leased.is_empty() && self.idle.last().is_some_and(Consumer::lacks_memory);
        self.lacking_since = is_lacking.then(|| self.lacking_since.unwrap_or_else(Instant::now));
        let progressed = again || !leased.is_empty();
        for (consumer, batch) in leased {
            self.idle.push(consumer);
            self.kept.append(batch);
        }
        let count = self.kept.messages.len();
        let supply = match self.lacking_since {
            _ if count >= self.max_outstanding() => Supply::Blocked,
            Some(since) if since.elapsed() >= S::MAX_MEMORY_WAIT => Supply::Blocked,
            None if wanted.messages > 0 && !progressed => Supply::Exhausted,
            _ => Supply::More,
        };
        if count > 0 {
            let leases = OptionFuture::from(S::OUTLASTS_LEASES.then(|| self.kept.keep_leased(wanted.deadline_ms)));
            let verdicts = tokio::select! {
                verdicts = self.shared.sink.deliver(&self.entry, &mut self.kept, supply) => verdicts,
                Some(never) = leases => match never {},
            };
            self.shared.write(&mut self.kept, verdicts).await;
        }
        Ok(progressed || self.kept.messages.len() < count)
    }
}

impl<S: Sink> Shared<S> {
    async fn ack_in_group(&self, batch: LeaseBatch) {
        let Some(mut group) = self.acks.join(batch).await else { return };
        let count = group.messages.len();

        self.unwritten.fetch_add(count, SeqCst);
        self.write(&mut group, (0..count).map(|_| Verdict::Ack).collect()).await;
        self.unwritten.fetch_sub(count, SeqCst);
    }

    async fn write(&self, batch: &mut LeaseBatch, verdicts: Vec<Verdict>) {
        let channel = &self.channel;
        // Messages that the sink took with `LeaseBatch::send` are counted already.
        let attempted =
            batch.messages.iter().zip(&verdicts).filter(|(_, verdict)| matches!(verdict, Verdict::Ack | Verdict::Nack(_)));
        let sizes: Vec<_> = attempted.map(|(leased, _)| leased.message.len()).filter(|size| *size > 0).collect();
        channel.count_sent(S::PROFILE, sizes.len(), sizes.iter().sum());

        let mut decided = batch.decide(verdicts);
        let mut acks = std::mem::take(&mut decided.verdicts.acks);
        let mut backoff = BACKOFF;
        let began = Instant::now();
        while !acks.is_empty() {
            let may_retry = || !self.stop.is_cancelled() || began.elapsed() < MIN_ACK_RETRY;
            match channel.acks.run(acks.clone()).await {
                Ok(outcomes) => {
                    channel.count_acks(&outcomes);
                    let mut outcomes = outcomes.into_iter();
                    acks.retain(|_| outcomes.next() == Some(Outcome::Retry) && may_retry());
                }
                Err(EngineError::Unavailable(_)) if may_retry() => {}
                Err(_) => decided.verdicts.acks = std::mem::take(&mut acks),
            }
            if !acks.is_empty() {
                backoff.wait().await;
            }
        }
        decided.write().await;
    }
}

#[cfg(test)]
mod tests;
