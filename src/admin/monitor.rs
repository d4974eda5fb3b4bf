//! Samples backlogs and message rates for the console.
//!
//! Nodes tell each other which topics and subscriptions had traffic. Only those backlogs are read from the broker, so idle
//! subscriptions cost almost nothing.

pub(super) mod history;
pub(super) mod inventory;
mod reports;
pub(super) mod survey;

use std::{collections::HashSet, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::{
    history::{History, INTERVAL_MS},
    inventory::Inventory,
    reports::{Batch, Reports},
    survey::Surveys,
};
use crate::connector::{Connector, Error};

/// The time that other nodes get to write their reports.
const REPORT_DELAY: Duration = Duration::from_millis(500);
/// After a stall or a jump of the clock, counts are spread over at most this many intervals.
const MAX_BATCH_INTERVALS: u64 = 60;

#[derive(Default)]
pub(super) struct Monitor {
    pub inventory: Inventory,
    pub history: Mutex<History>,
    surveys: Surveys,
    /// Cancelled once this node serves an admin port.
    enabled: CancellationToken,
}

impl Monitor {
    /// Makes this node keep a history. Other nodes only report their traffic.
    pub fn enable(&self) {
        self.enabled.cancel();
    }

    /// Samples until the node drains.
    #[tracing::instrument(name = "monitor", skip_all)]
    pub async fn run(self: Arc<Self>, connector: Arc<Connector>) {
        tokio::select! {
            () = connector.stopping() => {}
            () = self.sample_periodically(&connector) => {}
        }
    }

    async fn sample_periodically(&self, connector: &Connector) {
        let broker = connector.engine();
        if self.enabled.run_until_cancelled(reports::requested(broker.as_ref())).await.is_some() {
            // These counts accumulated over an unknown period.
            connector.observer.traffic.take();
        }
        let mut reports = broker.capabilities().multiple_nodes.then(|| Reports::new(broker.clone()));
        let mut previous = broker.now_ms() / INTERVAL_MS;
        loop {
            tokio::time::sleep(Duration::from_millis(INTERVAL_MS - broker.now_ms() % INTERVAL_MS)).await;
            let last = broker.now_ms() / INTERVAL_MS;
            if last == previous {
                continue;
            }
            let first = (previous + 1).clamp(last.saturating_sub(MAX_BATCH_INTERVALS), last);
            previous = last;
            let batch = Batch { first, last, counts: connector.observer.traffic.take() };
            if let Some(reports) = &mut reports
                && let Err(error) = reports.send(&batch).await
            {
                tracing::debug!(%error, "cannot report traffic to other nodes");
            }
            if self.enabled.is_cancelled() {
                self.record(&batch);
                let sampled = self.sample(connector, reports.as_mut()).await;
                let sampled = sampled.inspect_err(|error| tracing::debug!(%error, "cannot sample backlogs"));
                let backlogs = self.inventory.backlogs();
                self.history.lock().finish_interval(last, &backlogs, sampled.is_ok());
            }
        }
    }

    async fn sample(&self, connector: &Connector, reports: Option<&mut Reports>) -> Result<(), Error> {
        if let Some(reports) = reports {
            tokio::time::sleep(REPORT_DELAY).await;
            reports.receive().await?.iter().for_each(|batch| self.record(batch));
        }
        self.inventory.sync(connector).await?;
        self.inventory.refresh_changed(connector).await
    }

    fn record(&self, batch: &Batch) {
        if batch.counts.is_empty() {
            return;
        }
        let active: HashSet<u64> = batch.counts.iter().map(|(incarnation, _)| *incarnation).collect();
        self.inventory.mark_changed(&active);
        self.history.lock().add_counts(batch.first, batch.last, &batch.counts);
    }
}
