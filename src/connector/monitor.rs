//! Samples backlogs and message rates for the console, the metrics, Cloud Monitoring queries and the backlog quota.
//!
//! Nodes tell each other which topics and subscriptions had traffic. Only those backlogs are read from the broker, so idle
//! subscriptions cost almost nothing.

pub(crate) mod backlogs;
mod catch_up;
mod deleted;
pub(crate) mod history;
pub(crate) mod holders;
pub(crate) mod inventory;
pub(crate) mod minutes;
pub(crate) mod quota;
mod reports;
pub(crate) mod storage;

use std::{
    collections::HashSet,
    sync::{Arc, Once},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::{
    history::{History, INTERVAL_MS},
    inventory::Inventory,
    reports::{Batch, Reports},
};
use super::{
    ConnectorConfig, ConnectorError, NodeContext, cluster::membership::Membership, delivery::Delivery, expiry::Expiry,
    observer::Observer, peers::Peers, resources::Resources, supervisor::Supervisor,
};
use crate::{broker::Engine, util::supervision::supervise};

/// The time that other nodes get to write their reports.
const REPORT_DELAY: Duration = Duration::from_millis(500);
/// An unreachable broker must not keep a node from stopping.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// After a stall or a jump of the clock, counts are spread over at most this many intervals.
const MAX_BATCH_INTERVALS: u64 = 60;

pub(crate) struct Monitor {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    resources: Arc<Resources>,
    expiry: Arc<Expiry>,
    delivery: Arc<Delivery>,
    observer: Arc<Observer>,
    peers: Arc<Peers>,
    pub inventory: Inventory,
    pub history: Arc<Mutex<History>>,
    started: Once,
    /// Cancelled once something on this node needs the samples.
    enabled: CancellationToken,
    stopped: CancellationToken,
    /// `None` unless this node reports its traffic. The sampling task holds the lock.
    reports: tokio::sync::Mutex<Option<Reports>>,
}

impl Monitor {
    pub(super) fn new(
        node: &NodeContext,
        resources: Arc<Resources>,
        expiry: Arc<Expiry>,
        delivery: Arc<Delivery>,
        observer: Arc<Observer>,
        peers: Arc<Peers>,
    ) -> Self {
        let history: Arc<Mutex<History>> = Arc::default();
        let _ = peers.samples.set(history.clone());

        Self {
            broker: node.broker.clone(),
            options: node.options.clone(),
            inventory: Inventory::new(resources.clone(), delivery.clone()),
            resources,
            expiry,
            delivery,
            observer,
            peers,
            history,
            started: Once::new(),
            enabled: CancellationToken::new(),
            stopped: CancellationToken::new(),
            reports: Default::default(),
        }
    }

    /// Makes this node keep a history. Other nodes only report their traffic.
    pub fn enable(&self) {
        self.enabled.cancel();
    }

    /// Samples until [`stop`](Self::stop), because a node has traffic while it drains. Only the first call has an effect.
    pub fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        self.started.call_once(|| {
            let monitor = self.clone();
            let membership = supervisor.membership.clone();
            supervisor.spawn_past_drain(async move {
                supervise("monitor", &monitor.stopped, || monitor.sample_periodically(&membership)).await;
            });

            if self.broker.capabilities().multiple_nodes {
                let monitor = self.clone();
                supervisor.spawn_service("history", move || monitor.clone().catch_up_periodically());
            }
        });
    }

    /// Ends the sampling, and tells the other nodes of the traffic since the last report.
    pub async fn stop(&self) {
        self.stopped.cancel();

        let report = async {
            let Some(mut reports) = self.reports.lock().await.take() else { return Ok(()) };
            let interval = self.broker.now_ms() / INTERVAL_MS + 1;
            reports.send(&self.take_counts(interval, interval)).await
        };
        if !matches!(tokio::time::timeout(LAST_REPORT_TIMEOUT, report).await, Ok(Ok(()))) {
            tracing::debug!("cannot report the last traffic to other nodes");
        }
    }

    #[tracing::instrument(name = "monitor", skip_all)]
    async fn sample_periodically(&self, membership: &Membership) {
        let broker = &self.broker;
        let started = Instant::now();
        let is_requested = self.enabled.run_until_cancelled(reports::requested(broker.as_ref())).await.is_some();
        if is_requested || started.elapsed() > Duration::from_millis(INTERVAL_MS) {
            // These counts accumulated over an unknown period.
            self.observer.traffic.take();
        }

        let mut reports = self.reports.lock().await;
        *reports = broker.capabilities().multiple_nodes.then(|| Reports::new(broker.clone()));
        let mut departures = membership.departures();
        let mut previous = broker.now_ms() / INTERVAL_MS;
        let mut missing = HashSet::new();
        loop {
            tokio::time::sleep(Duration::from_millis(INTERVAL_MS - broker.now_ms() % INTERVAL_MS)).await;
            let last = broker.now_ms() / INTERVAL_MS;
            if last == previous {
                continue;
            }
            // The emulator records its counts before its clock jumps.
            let spread = if self.options.emulator { 0 } else { MAX_BATCH_INTERVALS };
            let first = (previous + 1).clamp(last.saturating_sub(spread), last);
            previous = last;
            let batch = self.take_counts(first, last);
            if let Some(reports) = reports.as_mut()
                && let Err(error) = reports.send(&batch).await
            {
                tracing::debug!(%error, "cannot report traffic to other nodes");
            }
            if self.enabled.is_cancelled() {
                if std::mem::replace(&mut departures, membership.departures()) != departures {
                    self.inventory.recheck_idle();
                }

                let sampled = self.sample(reports.as_mut()).await;
                let sampled = sampled.inspect_err(|error| tracing::debug!(%error, "cannot sample backlogs"));
                let backlogs = self.inventory.backlogs();
                let sizes = self.inventory.sizes();
                {
                    let mut history = self.history.lock();
                    history.finish_interval(last, &backlogs, sampled.is_ok());
                    history.add_sizes(last, &sizes);
                }

                if sampled.is_ok()
                    && let Err(error) = self.forget_deleted(&mut missing).await
                {
                    tracing::debug!(%error, "cannot free the state of deleted resources");
                }
            }
        }
    }

    async fn sample(&self, reports: Option<&mut Reports>) -> Result<(), ConnectorError> {
        if let Some(reports) = reports {
            tokio::time::sleep(REPORT_DELAY).await;
            reports.receive().await?.iter().for_each(|batch| self.record(batch));
        }
        self.inventory.sync().await?;
        self.inventory.refresh_changed().await
    }

    /// Takes this node's counts, and records them if it keeps a history.
    fn take_counts(&self, first: u64, last: u64) -> Batch {
        // Locked first, so that a query never finds a count in neither place.
        let mut history = self.history.lock();
        let batch = Batch { first, last, counts: self.observer.traffic.take() };

        if self.enabled.is_cancelled() && !batch.counts.is_empty() {
            history.add_counts(first, last, &batch.counts);
            drop(history);
            self.inventory.mark_changed(&batch.counts);
        }
        batch
    }

    fn record(&self, batch: &Batch) {
        if batch.counts.is_empty() {
            return;
        }
        self.inventory.mark_changed(&batch.counts);
        self.history.lock().add_counts(batch.first, batch.last, &batch.counts);
    }
}
