//! The driver of a sink that takes many deliveries at once, such as a push endpoint.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use futures::future::OptionFuture;
use tokio::{
    sync::{Notify, Semaphore},
    task::JoinSet,
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::{
    Limits, Next, Source,
    ack_group::AckGroup,
    rotation::Turn,
    runs::{self, Run, Runs},
    term::{Extension, Term},
    write_verdicts,
};
use crate::{
    broker::LeaseMode,
    connector::{
        ConnectorConfig, ConnectorError, SubscriptionEntry,
        delivery::{
            Delivery,
            batch::{LeaseBatch, Verdict},
            consumer::{Consumer, Found, Wanted},
            pace::Pace,
            profile::{Profile, Recipient},
            subscription_state::SubscriptionState,
        },
    },
};

/// Leasing stops while the verdicts of this many deliveries wait for the broker.
const MAX_UNWRITTEN: usize = 2000;
/// See [`Starts`].
const STARTS_PER_TURN: usize = 16;
/// The leases of a failed node count against a limit on outstanding messages until they end. Under such a limit they are therefore
/// no longer than this, and are extended for as long as their deliveries take.
const CAPPED_LEASE_MS: u64 = 15_000;

pub(crate) trait Sink: Send + Sync + 'static {
    const PROFILE: &'static Profile;

    /// Whether the subscription is still delivered to this kind of sink.
    fn serves(options: &ConnectorConfig, entry: &SubscriptionEntry) -> bool;

    /// The time between the starts of deliveries.
    fn interval(_entry: &SubscriptionEntry) -> Option<Duration> {
        None
    }

    /// Called before every lease.
    fn limits(&self, entry: &SubscriptionEntry) -> Limits;

    /// Delivers one message, which is released if there is no verdict. The sink must write nothing once `term` has ended.
    /// On an ordered subscription, no two messages in flight have the same key.
    fn deliver(
        &self,
        entry: &SubscriptionEntry,
        batch: &mut LeaseBatch,
        term: &Arc<Term>,
    ) -> impl Future<Output = Vec<Verdict>> + Send;
}

/// Limits the deliveries that a node starts before it lets the earlier ones run and polls their sockets.
///
/// Starting a whole window at once would open a connection for each message even to a destination that responds at once, and each
/// step would find its message gone from the CPU's cache. A slow destination still gets its whole window.
pub(in crate::connector::delivery) struct Starts(pub(super) Semaphore);

impl Default for Starts {
    fn default() -> Self {
        Self(Semaphore::new(STARTS_PER_TURN))
    }
}

/// Dropping this cancels the deliveries.
pub(crate) struct InFlight(JoinSet<Option<Arc<Consumer>>>);

impl InFlight {
    pub async fn finish(mut self) {
        while self.0.join_next().await.is_some() {}
    }
}

/// What the driver and its delivery tasks share.
pub(super) struct Shared<S> {
    sink: S,
    pub state: Arc<SubscriptionState>,
    pub stop: CancellationToken,
    pub runs: Runs,
    delivering: AtomicUsize,
    delivered: Notify,
    acks: AckGroup,
    /// Messages of the groups whose acks wait for the broker.
    unwritten: AtomicUsize,
}

struct Driver<S> {
    source: Source,
    shared: Arc<Shared<S>>,
    /// The last one leases next. An ordering key stays with the session that has one of its messages outstanding, so on an
    /// ordered subscription the deliveries of a lease keep its consumer until all of their verdicts are written.
    idle: Vec<Consumer>,
    tasks: JoinSet<Option<Arc<Consumer>>>,
    /// The last lease probably left a backlog.
    has_backlog: bool,
    /// The latest [`Limits::deliveries`].
    window: usize,
    pace: Pace,
}

impl Delivery {
    /// Delivers a subscription to the sink that `open` makes, until it is deleted or no longer served or `stop` is cancelled.
    ///
    /// Returns the deliveries that are still in flight, so that a slow one delays no successor.
    pub(crate) async fn drive<S: Sink>(
        self: &Arc<Self>,
        name: &str,
        stop: CancellationToken,
        open: impl FnOnce(&Arc<SubscriptionState>) -> S,
    ) -> Option<InFlight> {
        let source = Source::open(self, name, stop, S::serves).await?;
        let shared = Arc::new(Shared {
            sink: open(&source.state),
            state: source.state.clone(),
            stop: source.stop.clone(),
            runs: Runs::default(),
            delivering: AtomicUsize::new(0),
            delivered: Notify::new(),
            acks: AckGroup::default(),
            unwritten: AtomicUsize::new(0),
        });
        let driver = Driver {
            source,
            shared,
            idle: Vec::new(),
            tasks: JoinSet::new(),
            has_backlog: false,
            window: 0,
            pace: Pace::new(Instant::now()),
        };
        Some(driver.run().await)
    }
}

impl<S: Sink> Driver<S> {
    async fn run(mut self) -> InFlight {
        while self.source.follow().await {
            self.reap_ended();
            let step = self.step().await;
            let (waiter, at) = match self.source.next_after(step) {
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
                () = self.shared.delivered.notified(), if waits_for_capacity => {}
                () = self.source.changed(at) => {}
            }
        }
        InFlight(self.tasks)
    }

    fn reap_ended(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            self.reap(ended.ok().flatten());
        }
    }

    fn reap(&mut self, consumer: Option<Arc<Consumer>>) {
        if let Some(consumer) = consumer.and_then(Arc::into_inner) {
            self.idle.insert(self.idle.len().saturating_sub(1), consumer);
        }
    }

    /// `None` if the subscription changes or the driver must stop first.
    async fn wait_for_turn(&mut self) -> Option<Turn> {
        // Such a subscription could not make up for the wait with a larger lease.
        let is_limited = self.window <= STARTS_PER_TURN
            || self.source.entry.controls.max_outstanding.is_some()
            || S::interval(&self.source.entry).is_some();
        // A lease includes its transforms, and slow ones would hold the turn.
        if !self.has_backlog || is_limited || !self.source.entry.transforms.is_empty() {
            return Some(Turn::default());
        }

        self.idle.last_mut().into_iter().for_each(Consumer::rest);
        let turn = tokio::select! {
            turn = self.source.delivery.rotation.turn() => turn,
            () = self.source.entry.retired() => return None,
            () = self.shared.stop.cancelled() => return None,
        };
        self.reap_ended();
        Some(turn)
    }

    async fn step(&mut self) -> Result<Next, ConnectorError> {
        let Some(turn) = self.wait_for_turn().await else { return Ok(Next::Now) };
        let limits = self.shared.sink.limits(&self.source.entry);
        self.window = limits.deliveries;

        let capacity = match self.capacity(&limits, Instant::now()) {
            Ok(capacity) => capacity,
            Err(recheck_at) => return Ok(Next::Capacity(recheck_at)),
        };
        let progressed = self.start(capacity, limits.wanted, turn).await?;
        Ok(if progressed { Next::Now } else { Next::Messages(limits.recheck_at) })
    }

    /// How many deliveries may start now, or else when to ask again.
    fn capacity(&mut self, limits: &Limits, now: Instant) -> Result<usize, Option<Instant>> {
        // The broker's limit counts leases, which a seek ends while their deliveries are still in flight.
        let free = limits.deliveries.min(self.source.max_outstanding()).saturating_sub(self.shared.delivering.load(SeqCst));
        let unsettled = self.tasks.len() + self.shared.unwritten.load(SeqCst);
        if free == 0 || unsettled >= limits.deliveries + MAX_UNWRITTEN {
            return Err(limits.recheck_at);
        }

        match S::interval(&self.source.entry) {
            Some(interval) => self.pace.allowance(interval, now).map(|allowed| allowed.min(free)).map_err(Some),
            None => Ok(free),
        }
    }

    /// How many messages of an ordering key to lease at once.
    fn run_length(&self, max_inflight: u64) -> usize {
        let entry = &*self.source.entry;
        // The limits count single messages, and a transform that fails would use the attempts of unsent ones.
        let is_limited = entry.controls.max_outstanding.is_some() || S::interval(entry).is_some() || !entry.transforms.is_empty();
        // Unsent messages must not take the place of other keys' deliveries.
        let room = (max_inflight as usize / self.window).max(1);
        if is_limited { 1 } else { self.shared.runs.length(self.window).min(room) }
    }

    /// Starts up to `capacity` deliveries. Returns whether to continue at once.
    async fn start(&mut self, capacity: usize, wanted: Wanted, mut turn: Turn) -> Result<bool, ConnectorError> {
        let entry = &*self.source.entry;
        let is_ordered = entry.subscription.enable_message_ordering;
        let messages = capacity.min(turn.max_deliveries());
        let deadline_ms = if entry.controls.max_outstanding.is_some() { CAPPED_LEASE_MS } else { wanted.deadline_ms };

        let mut consumer = self.idle.pop().unwrap_or_else(|| Consumer::of_node(&self.shared.state, S::PROFILE));
        // Not `Prefetching`: another node takes over from a frozen one within seconds, and must find the messages.
        consumer.mode = LeaseMode::Streaming;
        consumer.recipient = Recipient::Endpoint;
        consumer.run_length = self.run_length(wanted.max_inflight);
        let lease = consumer.lease(&self.source.delivery, entry, Wanted { messages, deadline_ms, ..wanted });
        let found = turn.await_broker(lease).await;
        self.has_backlog = matches!(found, Ok(Found::Messages(_))) && consumer.was_filled;

        let mut holder = None;
        match found {
            Ok(Found::Messages(_)) if is_ordered => {
                consumer.rest();
                holder = Some(Arc::new(consumer));
            }
            // A new session cannot get the keys of messages that this one may have leased unawares.
            Err(_) if is_ordered => {}
            _ => self.idle.push(consumer),
        }

        match found {
            Ok(Found::Messages(batch)) => {
                let runs = runs::split(batch, is_ordered);
                self.shared.acks.expect(runs.len());
                self.spawn_in_turns(runs, holder.as_ref()).await;
                self.reap(holder);
            }
            Ok(Found::Nothing) => return Ok(false),
            Ok(Found::Screened | Found::Changed) => {}
            Ok(Found::Gone) | Err(ConnectorError::NotFound(_)) => self.source.wait_while_gone().await,
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Begins with the last run.
    async fn spawn_in_turns(&mut self, mut runs: Vec<Run>, consumer: Option<&Arc<Consumer>>) {
        let delivery = self.source.delivery.clone();
        while !runs.is_empty() {
            let count = runs.len().min(STARTS_PER_TURN);
            let _turn = delivery.starts.0.acquire_many(count as u32).await;
            for run in runs.drain(runs.len() - count..).rev() {
                self.spawn(run, consumer.cloned());
            }
            tokio::task::yield_now().await;
            self.reap_ended();
        }
    }

    fn spawn(&mut self, Run { key, mut batch }: Run, consumer: Option<Arc<Consumer>>) {
        let shared = self.shared.clone();
        let entry = self.source.entry.clone();
        shared.delivering.fetch_add(1, SeqCst);
        if let Some(interval) = S::interval(&entry).filter(|_| !entry.is_retired()) {
            self.pace.count_start(interval);
        }

        // Under an ordering key or a low limit on outstanding messages, the next delivery waits for this one's ack.
        let max_inflight = entry.controls.max_inflight(self.source.delivery.node.options.max_inflight_per_subscription);
        let can_ack_later = consumer.is_none() && max_inflight > MAX_UNWRITTEN as u64;

        let delivery = async move {
            let verdicts = match key {
                // Boxed, because it would enlarge the task of every delivery.
                Some(key) => Box::pin(shared.deliver_run(&entry, key, &mut batch)).await,
                None => shared.deliver(&entry, &mut batch).await,
            };
            shared.delivering.fetch_sub(1, SeqCst);
            shared.delivered.notify_one();

            if can_ack_later && batch.messages.len() == 1 && matches!(verdicts[..], [Verdict::Ack]) {
                shared.ack_in_group(batch).await;
            } else {
                shared.acks.skip();
                write_verdicts(&shared.state, &shared.stop, &mut batch, verdicts).await;
            }
            consumer
        };
        self.tasks.spawn(crate::util::task::boxed(delivery.in_current_span()));
    }
}

impl<S: Sink> Shared<S> {
    pub(super) async fn deliver(&self, entry: &SubscriptionEntry, batch: &mut LeaseBatch) -> Vec<Verdict> {
        let term = Arc::new(Term::of(&self.state, batch));
        // After a change, the delivery could go to the previous destination.
        if entry.is_retired() || term.has_ended() {
            return Vec::new();
        }

        let is_capped = entry.controls.max_outstanding.is_some();
        let extending = is_capped.then(|| Box::pin(term.keep_extending(Extension::of(batch, CAPPED_LEASE_MS))));
        // Boxed, so that the task is small and its largest part is freed before it waits for the broker.
        let delivering = Box::pin(self.sink.deliver(entry, batch, &term));
        tokio::select! {
            verdicts = delivering => verdicts,
            Some(never) = OptionFuture::from(extending) => match never {},
        }
    }

    async fn ack_in_group(&self, batch: LeaseBatch) {
        let Some(mut group) = self.acks.join(batch).await else { return };
        let count = group.messages.len();

        self.unwritten.fetch_add(count, SeqCst);
        write_verdicts(&self.state, &self.stop, &mut group, (0..count).map(|_| Verdict::Ack).collect()).await;
        self.unwritten.fetch_sub(count, SeqCst);
    }
}
