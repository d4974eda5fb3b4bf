//! The engine's background loops.

mod channel;
mod compaction;
pub mod rounds;

use std::{sync::Arc, time::Duration};

use tokio::sync::{Notify, mpsc};

use self::channel::Channel;
use super::{
    catalog::{Catalog, changes::STALE_INTENT_SECONDS},
    connection::Happened,
    executor::Executor,
    leasing::Leasing,
    publishing::Publishing,
    queues::Queues,
    seeking::Seeking,
};
use crate::{broker::Event, util::retry::Backoff};

const REPAIR_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

pub struct Maintenance {
    pub executor: Arc<Executor>,
    pub queues: Arc<Queues>,
    pub seeking: Arc<Seeking>,
    pub catalog: Arc<Catalog>,
    pub leasing: Arc<Leasing>,
    pub publishing: Arc<Publishing>,
    pub channel: Channel,
    /// A connection to a shard of a Cluster has been opened.
    pub shard_connected: Notify,
}

impl Maintenance {
    /// Starts every loop. Each runs until the engine is closed, and starts again after a panic.
    pub fn start(self: &Arc<Self>, happened: mpsc::UnboundedReceiver<Happened>) {
        let shards = &self.executor.shards;
        shards.supervise("Redis timers", self.queues.clone(), Queues::run_timers);
        shards.supervise("Redis claim timeouts", self.leasing.clone(), Leasing::run_claim_timeouts);
        shards.supervise("Redis library removal", self.catalog.clone(), Catalog::run_library_removal);
        shards.supervise("Redis notifications", self.clone(), Self::run_channel);
        shards.supervise("Redis rounds", self.clone(), Self::run_rounds);
        shards.supervise("Redis compaction", self.clone(), Self::run_compaction);
        shards.supervise("Redis change completion", self.clone(), Self::run_completions);
        shards.supervise("Redis cleanups", self.clone(), Self::run_cleanups);
        shards.supervise("Redis publish completion", self.clone(), Self::run_publish_completions);
        shards.supervise("Redis route repair", self.clone(), Self::run_route_repairs);

        let happened = Arc::new(tokio::sync::Mutex::new(happened));
        shards.supervise("Redis recovery", (self.clone(), happened), |(maintenance, happened)| async move {
            maintenance.run_recovery(&mut *happened.lock().await).await;
        });
    }

    /// Makes up for notifications that may have been lost.
    fn resynchronize(&self) {
        let _ = self.queues.events.send(Event::Reset);
        self.leasing.resynchronize();
    }

    #[tracing::instrument(name = "redis_recovery", skip_all)]
    async fn run_recovery(self: &Arc<Self>, happened: &mut mpsc::UnboundedReceiver<Happened>) {
        while let Some(event) = happened.recv().await {
            match event {
                Happened::Lost => {}
                // Notifications now come from the new primary.
                Happened::Moved => self.channel.reopen(),
                Happened::Restored => self.reconnected(),
            }
        }
    }

    fn reconnected(self: &Arc<Self>) {
        if self.executor.shards.is_cluster() {
            self.shard_connected.notify_one();
        }
        self.resynchronize();

        // Changes that the outage has interrupted are completed at once, before clients rely on the earlier state.
        let maintenance = self.clone();
        crate::util::task::spawn(async move {
            let _ = maintenance.catalog.check_id().await;
            maintenance.complete_interrupted(0).await;
        });
    }

    /// A snapshot can take minutes, so this is not part of the rounds.
    async fn run_completions(self: Arc<Self>) {
        loop {
            self.complete_interrupted(STALE_INTENT_SECONDS).await;
            tokio::time::sleep(Duration::from_secs(STALE_INTENT_SECONDS)).await;
        }
    }

    async fn complete_interrupted(&self, min_age_seconds: u64) {
        if let Err(error) = self.catalog.complete_interrupted(min_age_seconds).await {
            tracing::debug!(%error, "interrupted changes will be completed later");
        }
    }

    /// Each cleanup runs in its own task, so an unreachable shard does not delay the others.
    async fn run_cleanups(self: Arc<Self>) {
        loop {
            if let Err(error) = self.queues.adopt_abandoned_cleanups(STALE_INTENT_SECONDS * 1000).await {
                tracing::debug!(%error, "interrupted cleanups will be resumed later");
            }
            tokio::time::sleep(rounds::ROUND).await;
        }
    }

    async fn run_publish_completions(self: Arc<Self>) {
        loop {
            tokio::time::sleep(rounds::ROUND).await;
            self.publishing.finish_interrupted().await;
        }
    }

    async fn run_route_repairs(self: Arc<Self>) {
        loop {
            self.shard_connected.notified().await;

            let mut backoff = REPAIR_BACKOFF;
            while let Err(error) = self.catalog.repair_routes().await {
                tracing::debug!(%error, "cannot check the subscriptions of every topic");
                tokio::select! {
                    () = backoff.wait() => {}
                    () = self.shard_connected.notified() => backoff = REPAIR_BACKOFF,
                }
            }
        }
    }
}
