//! The driver of a sink that takes one delivery at a time, such as an export.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, future::OptionFuture};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{
    Limits, Next, Source,
    term::{Extension, Term},
    write_verdicts,
};
use crate::{
    budget::Tier,
    connector::{
        ConnectorConfig, ConnectorError, SubscriptionEntry,
        delivery::{
            Delivery,
            batch::{LeaseBatch, Verdict},
            consumer::{Consumer, Found, Wanted},
            profile::{Profile, Recipient},
            subscription_state::SubscriptionState,
        },
    },
};

/// Kept messages give way to a waiter only after this long, so that a busy node does not write a file for each.
const MIN_KEEP: Duration = Duration::from_secs(1);

/// Gets its next delivery only when the broker has the verdicts of the last. It may [keep](Verdict::Keep) messages, which stay
/// leased and come first in the next delivery.
///
/// If one of their leases is lost, a delivery in progress is cancelled and all kept messages are released, so that none can
/// overtake the lost one.
pub(crate) trait SerialSink: Send + Sync + 'static {
    const PROFILE: &'static Profile;
    /// A delivery may take longer than its leases, which are then extended.
    const OUTLASTS_LEASES: bool = false;
    /// How long kept messages wait for more while memory is lacking.
    const MAX_MEMORY_WAIT: Duration = Duration::from_secs(30);
    /// When another subscription waits for the memory of kept messages, they are delivered as [`Supply::Blocked`]. Otherwise they
    /// are released.
    const WRITES_ON_DEMAND: bool = false;

    /// Whether the subscription is still delivered to this kind of sink.
    fn serves(options: &ConnectorConfig, entry: &SubscriptionEntry) -> bool;

    /// Called before every lease, and after the driver has released the kept messages.
    fn limits(&self, entry: &SubscriptionEntry, kept: &mut LeaseBatch) -> impl Future<Output = Limits> + Send;

    /// Returns a verdict for each message. A message without one is released.
    fn deliver(
        &self,
        entry: &SubscriptionEntry,
        batch: &mut LeaseBatch,
        supply: Supply,
    ) -> impl Future<Output = Vec<Verdict>> + Send;

    /// Called when the last delivery has ended.
    fn close(&self) -> impl Future<Output = ()> + Send;
}

/// What a sink can expect if it keeps messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Supply {
    More,
    /// No other message is available now.
    Exhausted,
    /// The kept messages must go before more can be leased.
    Blocked,
}

/// What a step added to the kept messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Intake {
    /// The sink wanted no more.
    Skipped,
    /// Messages, or a reason to lease again at once.
    Progress,
    NoMessages,
    NoMemory {
        since: Instant,
    },
}

impl Intake {
    fn supply(self, is_at_limit: bool, max_memory_wait: Duration, now: Instant) -> Supply {
        match self {
            _ if is_at_limit => Supply::Blocked,
            Self::NoMemory { since } if now >= since + max_memory_wait => Supply::Blocked,
            Self::NoMessages => Supply::Exhausted,
            Self::Skipped | Self::Progress | Self::NoMemory { .. } => Supply::More,
        }
    }

    fn next(self, has_settled_any: bool, recheck_at: Option<Instant>) -> Next {
        match self {
            _ if has_settled_any => Next::Now,
            Self::Progress => Next::Now,
            Self::Skipped => Next::Capacity(recheck_at),
            Self::NoMessages | Self::NoMemory { .. } => Next::Messages(recheck_at),
        }
    }
}

struct Driver<S> {
    source: Source,
    sink: S,
    /// Stays in the polling mode, because the sink acts on an empty lease, so that must be exact.
    consumer: Option<Consumer>,
    kept: LeaseBatch,
    kept_since: Instant,
    intake: Intake,
}

impl Delivery {
    /// Delivers a subscription to the sink that `open` makes, until it is deleted or no longer served or `stop` is cancelled.
    pub(crate) async fn drive_serially<S: SerialSink>(
        self: &Arc<Self>,
        name: &str,
        stop: CancellationToken,
        open: impl FnOnce(&Arc<SubscriptionState>) -> Option<S>,
    ) {
        let Some(source) = Source::open(self, name, stop, S::serves).await else { return };
        let Some(sink) = open(&source.state) else { return };

        let kept = LeaseBatch::new(&source.state, S::PROFILE, Vec::new(), None);
        Driver { source, sink, consumer: None, kept, kept_since: Instant::now(), intake: Intake::Skipped }.run().await;
    }
}

impl<S: SerialSink> Driver<S> {
    async fn run(mut self) {
        let memory = self.source.state.memory.in_tier(Tier::Long);
        let mut version = self.source.entry.version;
        let mut is_reclaimed = false;
        while self.source.follow().await {
            if version != self.source.entry.version {
                version = self.source.entry.version;
                // They passed the previous transforms.
                self.release_kept().await;
            }

            let step = self.step(std::mem::take(&mut is_reclaimed)).await;
            let (waiter, at) = match self.source.next_after(step) {
                Next::Now => {
                    tokio::task::consume_budget().await;
                    continue;
                }
                Next::Messages(at) => (self.consumer.as_mut(), at),
                Next::Capacity(at) => {
                    self.consumer.iter_mut().for_each(Consumer::rest);
                    (None, at)
                }
            };
            tokio::select! {
                Some(()) = OptionFuture::from(waiter.map(Consumer::ready)) => {}
                () = self.source.changed(at) => {}
                () = sleep_until(self.kept_since + MIN_KEEP).then(|()| memory.reclaimed()), if !self.kept.is_empty() => is_reclaimed = true,
            }
        }

        self.consumer = None;
        self.kept.release();
        self.sink.close().await;
    }

    async fn step(&mut self, is_reclaimed: bool) -> Result<Next, ConnectorError> {
        let Limits { deliveries, wanted, mut recheck_at } = self.sink.limits(&self.source.entry, &mut self.kept).await;
        if !self.kept.is_empty() {
            if !self.keep_leased(wanted.deadline_ms).await? {
                self.release_kept().await;
                return Ok(Next::Now);
            }
            let extend_at = Instant::now() + Duration::from_millis(wanted.deadline_ms / 3);
            recheck_at = recheck_at.into_iter().chain([extend_at]).min();
        }

        if is_reclaimed && !self.kept.is_empty() {
            if S::WRITES_ON_DEMAND {
                self.deliver(Supply::Blocked, wanted.deadline_ms).await;
            }
            self.release_kept().await;
            return Ok(Next::Now);
        }

        let max_outstanding = self.source.max_outstanding();
        if deliveries.min(max_outstanding) == 0 {
            return Ok(Next::Capacity(recheck_at));
        }

        self.intake = if wanted.messages > 0 { self.lease(wanted).await? } else { Intake::Skipped };
        let count = self.kept.messages.len();
        if count > 0 {
            let supply = self.intake.supply(count >= max_outstanding, S::MAX_MEMORY_WAIT, Instant::now());
            self.deliver(supply, wanted.deadline_ms).await;
        }
        Ok(self.intake.next(self.kept.messages.len() < count, recheck_at))
    }

    /// Extends the leases of the kept messages once a third of their time has passed. Returns false if one is lost.
    async fn keep_leased(&mut self, deadline_ms: u64) -> Result<bool, ConnectorError> {
        let term = Term::of(&self.source.state, &self.kept);
        if (1..deadline_ms / 3 * 2).contains(&term.remaining_ms()) {
            term.extend(&Extension::of(&self.kept, deadline_ms)).await?;
            term.apply_to(&mut self.kept);
        }
        Ok(!term.has_ended())
    }

    async fn lease(&mut self, wanted: Wanted) -> Result<Intake, ConnectorError> {
        let Source { delivery, entry, state, .. } = &self.source;
        let consumer = self.consumer.get_or_insert_with(|| Consumer::of_node(state, S::PROFILE));
        consumer.recipient = Recipient::Destination;

        match consumer.lease(delivery, entry, wanted).await {
            Ok(Found::Messages(batch)) => {
                if self.kept.is_empty() {
                    self.kept_since = Instant::now();
                }
                self.kept.append(batch);
            }
            Ok(Found::Screened | Found::Changed) => {}
            Ok(Found::Nothing) if consumer.lacks_memory() => {
                let was_lacking = matches!(self.intake, Intake::NoMemory { .. });
                return Ok(if was_lacking { self.intake } else { Intake::NoMemory { since: Instant::now() } });
            }
            Ok(Found::Nothing) => return Ok(Intake::NoMessages),
            Ok(Found::Gone) | Err(ConnectorError::NotFound(_)) => self.source.wait_while_gone().await,
            Err(error) => {
                if entry.subscription.enable_message_ordering {
                    // A new session cannot get the keys of messages that this one may have leased unawares.
                    self.consumer = None;
                }
                return Err(error);
            }
        }
        Ok(Intake::Progress)
    }

    async fn deliver(&mut self, supply: Supply, deadline_ms: u64) {
        let Source { entry, state, stop, .. } = &self.source;
        let term = Term::of(state, &self.kept);
        let extending = S::OUTLASTS_LEASES.then(|| term.keep_extending(Extension::of(&self.kept, deadline_ms)));

        let verdicts = tokio::select! {
            verdicts = term.limit(self.sink.deliver(entry, &mut self.kept, supply)) => verdicts,
            Some(never) = OptionFuture::from(extending) => match never {},
        };
        term.apply_to(&mut self.kept);
        write_verdicts(state, stop, &mut self.kept, verdicts.unwrap_or_default()).await;
    }

    async fn release_kept(&mut self) {
        self.kept.decide([]).write().await;
    }
}
