//! Checks the store's format, and changes it to the one with shared payloads.

use std::sync::atomic::Ordering;

use redis::cmd;

use super::Catalog;
use crate::broker::{
    EngineError,
    redis::{
        calls,
        format::{Format, unsupported},
        keys::{CATALOG, index, queue_of},
    },
};

impl Catalog {
    /// Fails while the catalog, or the key that a function last rejected, has a format that this build cannot use.
    pub async fn check_format(&self) -> Result<(), EngineError> {
        let unsupported_key = &self.executor.shards.unsupported_key;
        let rejected = unsupported_key.lock().clone();
        if let Some(key) = rejected {
            self.format_of(&key).await?;
            unsupported_key.lock().take_if(|latest| *latest == key);
        }

        let format = self.format().await?;
        let needed = match (format.colocates, self.executor.shards.is_cluster()) {
            (true, false) => "a Cluster",
            // On one server, a queue shares payloads with a topic in any hash slot.
            // Another node may have converted the store, and published, since the first read.
            (false, true) if format.shares && self.has_queued_messages().await? && !self.format().await?.colocates => {
                "a server without Cluster mode"
            }
            _ => return Ok(()),
        };
        Err(EngineError::UnsupportedVersion(format!(
            "Redis key {CATALOG} has format {}, which needs {needed}; move the data with backup and restore",
            format.number()
        )))
    }

    /// Gives the catalog a Cluster's format if a node has created it through a URL for one server. No publish can have succeeded
    /// that way, so the queues are like those of a spread topic. [`check_format`](Self::check_format) must have passed.
    pub async fn convert_to_cluster(&self) -> Result<(), EngineError> {
        let is_standalone = matches!(self.format_of(CATALOG).await?, Some(Format { shares: true, colocates: false }));
        if !is_standalone || !self.executor.shards.is_cluster() {
            return Ok(());
        }

        let format = Format { shares: true, colocates: true };
        self.executor.write(CATALOG, calls::EnableSharing { format: Some(format.number()) }).await?;
        tracing::info!("converted the store, which was created without a Cluster URL");
        Ok(())
    }

    async fn has_queued_messages(&self) -> Result<bool, EngineError> {
        for queue in self.registered().await?.iter().filter(|key| queue_of(key).is_some()) {
            if self.executor.query::<u64>(queue, cmd("XLEN").arg(index(queue))).await? > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn format_of(&self, key: &str) -> Result<Option<Format>, EngineError> {
        let stored: Option<String> = self.field(key, "v").await?;
        stored.map(|stored| Format::parse(stored.as_bytes()).ok_or_else(|| unsupported(key, &stored))).transpose()
    }

    /// The format that the catalog has, or gets with its first record.
    pub async fn format(&self) -> Result<Format, EngineError> {
        if let Some(format) = self.format_of(CATALOG).await? {
            self.shares.store(format.shares, Ordering::Relaxed);
            return Ok(format);
        }

        Ok(self.initial_format())
    }

    pub(super) fn initial_format(&self) -> Format {
        let shares = self.shares.load(Ordering::Relaxed);
        Format { shares, colocates: shares && self.executor.shards.is_cluster() }
    }

    /// Makes later publishes share their payloads. Running it again completes an interrupted run.
    pub async fn enable_sharing(&self) -> Result<(), EngineError> {
        if self.format_of(CATALOG).await?.is_none() {
            return Err(EngineError::Unavailable("the database has no Landline data; check BROKER_URL".into()));
        }

        self.require_no_older_nodes().await?;

        // New resources follow the catalog. Those that are being created are completed, so that they are listed.
        let format = Format { shares: true, colocates: self.executor.shards.is_cluster() };
        self.executor.write(CATALOG, calls::EnableSharing { format: Some(format.number()) }).await?;
        self.executor.learn_time().await?;
        self.complete_interrupted(0).await?;

        // A topic shares at once, so its queues must already reject earlier releases.
        let mut resources = self.registered().await?;
        resources.sort_by_cached_key(|key| queue_of(key).is_none());
        for key in &resources {
            self.executor.write(key, calls::EnableSharing { format: None }).await?;
        }
        Ok(())
    }
}
