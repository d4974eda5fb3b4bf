//! Removes the messages of destroyed key versions from the backlogs, and counts and audits them.
//!
//! The leader searches all backlogs once for each version. A consumer drops the messages that it reaches first, and those that a
//! seek, an undo or a restore brings back later.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::Delivery;
use crate::{
    audit::{Actor, Record, method},
    broker::{
        EngineError, Kind, Listing, PeekRequest, QueueRef, SeqSet,
        engine::{
            pages::Pages,
            room::{Cost, Fetched, Room},
        },
    },
    connector::{
        ConnectorError, catalog::queue_ref, cluster::membership::Leadership, encryption::key_id_of, record,
        retry_budget::RetryBudget,
    },
    model::{Subscription, SubscriptionName, encryption::KeyId, meter::add},
};

/// The messages that a subscription loses within this time share an audit record.
const AUDIT_INTERVAL: Duration = Duration::from_secs(2);
/// A search that has failed for one subscription reads all backlogs again.
const RETRY_DELAY: Duration = Duration::from_secs(60);

const PAGE_MESSAGES: usize = 1000;
const PAGE_BYTES: u64 = 4 << 20;
const OWNER: &str = "operators/erasure";
const COST: Cost = Cost { copies: 1, per_message: 256 };
const MEMORY_WAIT: Duration = Duration::from_secs(10);

/// The erased messages of each subscription that have no audit record yet.
#[derive(Default)]
pub(super) struct Unaudited(Mutex<BTreeMap<SubscriptionName, u64>>);

impl Delivery {
    /// Runs until the node drains, and is idle while no version is destroyed.
    pub(super) async fn erase_destroyed(&self, leadership: Leadership) {
        let encryption = &self.node.encryption;
        let work = async {
            let mut not_before = Instant::now();
            loop {
                encryption.any_destroyed().await;
                let versions = encryption.unswept();
                if !versions.is_empty()
                    && leadership.is_leader()
                    && Instant::now() >= not_before
                    && let Err(error) = self.sweep(versions).await
                {
                    tracing::warn!(%error, cause = error.internal(), "cannot remove all messages of a destroyed key version yet");
                    not_before = Instant::now() + RETRY_DELAY;
                }

                sleep(AUDIT_INTERVAL).await;
                self.audit_erasures();
            }
        };

        let _: Option<()> = self.draining.run_until_cancelled(work).await;
        self.audit_erasures();
    }

    async fn sweep(&self, versions: BTreeSet<KeyId>) -> Result<(), ConnectorError> {
        let mut result = Ok(());
        let mut records = Pages::new(self.node.broker.as_ref(), Kind::Subscription, "projects/");
        while let Some(found) = records.next_record().await? {
            result = result.and(match record::decode::<Subscription>(&found) {
                Ok(subscription) if subscription.detached => Ok(()),
                Ok(subscription) => self.sweep_backlog(&subscription, &versions).await,
                Err(error) => Err(error),
            });
            self.audit_erasures();
        }

        result?;
        self.node.encryption.record_sweep(versions).await
    }

    async fn sweep_backlog(&self, subscription: &Subscription, versions: &BTreeSet<KeyId>) -> Result<(), ConnectorError> {
        let mut retries = RetryBudget::default();
        let mut next = Some(0);
        while let Some(from) = next {
            next = match self.sweep_page(subscription, versions, from).await {
                Ok(next) => next,
                Err(EngineError::Gone) => None,
                Err(EngineError::Stale) => retries.spend().await.map(|()| Some(0))?,
                Err(error) => return Err(error.into()),
            };
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Returns where to continue. Fails as stale after a seek, which can give the offsets to other messages.
    async fn sweep_page(
        &self,
        subscription: &Subscription,
        versions: &BTreeSet<KeyId>,
        from: u64,
    ) -> Result<Option<u64>, EngineError> {
        let queue = queue_ref(subscription);
        let barrier = self.seek_barrier(&queue).await?;

        let request = PeekRequest { queue: queue.clone(), from, max_messages: PAGE_MESSAGES, max_bytes: PAGE_BYTES };
        let room = Room::new(self.node.pools.deliveries.account(OWNER).permit(), COST, MEMORY_WAIT);
        let Fetched { value: page, memory } = self.node.broker.peek(request, room).await?;
        let _memory = memory.map_err(|_| EngineError::Unavailable("the node has no memory to spare".into()))?;

        let mut erased = SeqSet::default();
        for peeked in page.messages.iter().filter(|peeked| key_id_of(&peeked.message).is_some_and(|id| versions.contains(&id))) {
            erased.insert(peeked.sequence);
        }
        if erased.is_empty() {
            return Ok(page.next);
        }
        if self.seek_barrier(&queue).await? != barrier {
            return Err(EngineError::Stale);
        }

        let count = erased.len();
        self.node.broker.discard(&queue, erased).await?;
        self.count_erased(&subscription.name, count);
        self.observer.traffic.mark_changed(queue.incarnation);
        Ok(page.next)
    }

    async fn seek_barrier(&self, queue: &QueueRef) -> Result<Option<u64>, EngineError> {
        Ok(self.node.broker.schedule_stats(queue, Listing::Nothing).await?.seek_barrier)
    }

    pub(super) fn count_erased(&self, subscription: &SubscriptionName, count: u64) {
        add(&self.node.encryption.counters.erased_messages, count);
        *self.unaudited.0.lock().entry(subscription.clone()).or_default() += count;
    }

    fn audit_erasures(&self) {
        let erased = std::mem::take(&mut *self.unaudited.0.lock());
        for (subscription, count) in erased {
            let record = Record::new(Actor::system("encryption"), method::ERASE_MESSAGES, subscription.as_str());
            let outcome = format!("{count} messages erased, because their key version was destroyed");
            self.node.audit_log.record(&record.with_outcome(Code::Ok, &outcome));
        }
    }
}
