//! Delivery to a destination that the node writes to, such as a push endpoint or a Redis stream.
//!
//! A sink says how much it accepts and what became of each message. A driver does the rest: it leases within the memory budget,
//! keeps ordering keys in order, and writes the verdicts. A [`Sink`] gets concurrent deliveries, and a [`SerialSink`] one at a
//! time. This file has what their drivers share.

mod ack_group;
mod concurrent;
mod rotation;
mod runs;
mod serial;
mod term;

use std::{sync::Arc, time::Duration};

use futures::future::OptionFuture;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

pub(crate) use self::{
    concurrent::Sink,
    serial::{SerialSink, Supply},
    term::Term,
};
pub(super) use self::{concurrent::Starts, rotation::Rotation};
use super::{
    Delivery,
    batch::{LeaseBatch, Verdict},
    consumer::Wanted,
    subscription_state::SubscriptionState,
};
use crate::{
    broker::{EngineError, Outcome},
    connector::{ConnectorConfig, ConnectorError, SubscriptionEntry},
    model::SubscriptionName,
    util::retry::Backoff,
};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
const GONE_DELAY: Duration = Duration::from_millis(250);
/// A lost ack causes a duplicate, so even a worker that is stopping retries for about as long as a failover takes.
const MIN_ACK_RETRY: Duration = Duration::from_secs(10);

/// What a destination accepts now.
pub(crate) struct Limits {
    /// Concurrent deliveries; 0 pauses.
    pub deliveries: usize,
    /// The size of one delivery. A concurrent sink always gets one message. With 0 messages, a serial sink gets only those that it
    /// has kept.
    pub wanted: Wanted,
    /// When to ask again if nothing else happens.
    pub recheck_at: Option<Instant>,
}

/// When a driver continues.
enum Next {
    Now,
    /// When there are messages, or at this time.
    Messages(Option<Instant>),
    /// When a delivery ends, or at this time.
    Capacity(Option<Instant>),
}

/// Whether a subscription is delivered to a kind of sink.
type Serves = fn(&ConnectorConfig, &SubscriptionEntry) -> bool;

/// The subscription that a driver follows.
struct Source {
    delivery: Arc<Delivery>,
    entry: Arc<SubscriptionEntry>,
    state: Arc<SubscriptionState>,
    stop: CancellationToken,
    serves: Serves,
    clock: watch::Receiver<()>,
    backoff: Backoff,
}

impl Source {
    async fn open(delivery: &Arc<Delivery>, name: &str, stop: CancellationToken, serves: Serves) -> Option<Self> {
        let name = SubscriptionName::parse(name).ok()?;
        // The cache follows the same events as the supervisor, and may be behind it.
        delivery.resources.catalog.forget_subscription(name.as_str());
        let entry = served(delivery, &name, &stop, serves).await?;

        let state = delivery.state(&entry.queue);
        Some(Self { delivery: delivery.clone(), entry, state, stop, serves, clock: delivery.clock_moves(), backoff: BACKOFF })
    }

    /// Brings the entry up to date. Returns false when there is nothing more to deliver.
    async fn follow(&mut self) -> bool {
        if self.entry.is_retired() {
            match served(&self.delivery, &self.entry.subscription.name, &self.stop, self.serves).await {
                Some(current) if current.queue == self.entry.queue => self.entry = current,
                _ => return false,
            }
        }
        !self.stop.is_cancelled()
    }

    fn max_outstanding(&self) -> usize {
        self.entry.controls.max_outstanding.map_or(usize::MAX, |limit| limit as usize)
    }

    /// Turns a failed step into a backoff.
    fn next_after(&mut self, step: Result<Next, ConnectorError>) -> Next {
        match step {
            Ok(next @ Next::Capacity(_)) => next,
            Ok(next) => {
                self.backoff = BACKOFF;
                next
            }
            Err(error) => {
                if self.state.warnings.is_due() {
                    tracing::warn!(cause = error.internal(), "cannot lease messages: {error}");
                }
                Next::Capacity(Some(Instant::now() + self.backoff.next_delay()))
            }
        }
    }

    /// A missing queue usually means that the subscription was deleted, which the next look-up notices.
    async fn wait_while_gone(&self) {
        self.stop.run_until_cancelled(sleep(GONE_DELAY)).await;
    }

    /// Resolves at the given time, or when the subscription changes, the emulator's clock moves or the driver must stop.
    async fn changed(&mut self, at: Option<Instant>) {
        tokio::select! {
            Some(()) = OptionFuture::from(at.map(sleep_until)) => {}
            Ok(()) = self.clock.changed(), if self.delivery.node.options.emulator => {}
            () = self.entry.retired() => {}
            () = self.stop.cancelled() => {}
        }
    }
}

async fn served(
    delivery: &Delivery,
    name: &SubscriptionName,
    stop: &CancellationToken,
    serves: Serves,
) -> Option<Arc<SubscriptionEntry>> {
    let mut backoff = BACKOFF;
    loop {
        match stop.run_until_cancelled(delivery.resources.subscription(name)).await? {
            Ok(entry) => return serves(&delivery.node.options, &entry).then_some(entry),
            Err(ConnectorError::NotFound(_)) => return None,
            Err(_) => _ = backoff.wait_unless(stop).await,
        }
    }
}

/// Counts and writes the verdicts of a delivery. Acks are retried while the broker is unavailable.
async fn write_verdicts(state: &SubscriptionState, stop: &CancellationToken, batch: &mut LeaseBatch, verdicts: Vec<Verdict>) {
    // Messages that the sink took with `LeaseBatch::send` are counted already.
    let attempted =
        batch.messages.iter().zip(&verdicts).filter(|(_, verdict)| matches!(verdict, Verdict::Ack | Verdict::Nack(_)));
    let sizes: Vec<_> = attempted.map(|(leased, _)| leased.message.len()).filter(|size| *size > 0).collect();
    state.count_sent(batch.profile, sizes.len(), sizes.iter().sum());

    let mut decided = batch.decide(verdicts);
    let mut acks = std::mem::take(&mut decided.verdicts.acks);
    let mut backoff = BACKOFF;
    let began = Instant::now();
    while !acks.is_empty() {
        let may_retry = || !stop.is_cancelled() || began.elapsed() < MIN_ACK_RETRY;
        match state.acks.run(acks.clone()).await {
            Ok(outcomes) => {
                state.count_acks(&outcomes);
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

#[cfg(test)]
mod tests;
