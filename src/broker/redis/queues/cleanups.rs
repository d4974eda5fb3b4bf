//! Frees the data that deletions, seeks and snapshots leave behind, even if their node fails.
//!
//! Each such operation has a *cleanup record* in the catalog before it leaves anything. Its node renews the record, runs the cleanup
//! when the operation ends, and then removes the record. Any node runs a cleanup whose record is no longer renewed, so a cleanup
//! must be safe to repeat and to run concurrently.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Queues;
use crate::broker::{
    EngineError, Urgency,
    redis::{calls, codec::foreign_data, executor::Writer, keys, keys::CATALOG},
};

/// How often a node renews its cleanup records and snapshot locks. Other nodes take over after five times as long.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Removes a deleted queue, or what a topic no longer retains.
    Purge,
    /// Removes what a queue no longer needs. It first ends the pin named by the ID, which undoes an unfinished seek.
    Tidy,
    /// Removes the snapshot named by the ID, and what its topic kept only for it.
    DropSnapshot,
    /// Detaches a queue whose shard was unreachable, and then tidies it. The ID is `v` and the version of the record.
    Detach,
    /// Closes such a queue, and then purges it.
    Close,
}

impl Action {
    fn name(self) -> &'static str {
        match self {
            Self::Purge => "purge",
            Self::Tidy => "tidy",
            Self::DropSnapshot => "drop-snapshot",
            Self::Detach => "detach",
            Self::Close => "close",
        }
    }
}

pub struct Cleanup {
    pub action: Action,
    /// Unique to the operation, so that no other removes its record.
    pub id: String,
    /// The key of the queue or topic.
    pub key: String,
}

impl Cleanup {
    pub fn encode(&self) -> String {
        format!("{} {} {}", self.action.name(), self.id, self.key)
    }

    /// Returns `None` for an action of a later release.
    pub fn decode(record: &str) -> Option<Self> {
        let (name, rest) = record.split_once(' ')?;
        let (id, key) = rest.split_once(' ')?;
        let actions = [Action::Purge, Action::Tidy, Action::DropSnapshot, Action::Detach, Action::Close];
        let action = actions.into_iter().find(|action| action.name() == name)?;
        Some(Self { action, id: id.to_owned(), key: key.to_owned() })
    }
}

/// Keeps a record renewed. Dropping it starts the cleanup in the background.
pub struct CleanupGuard {
    start: DropGuard,
    task: JoinHandle<Result<(), EngineError>>,
}

impl CleanupGuard {
    /// Starts the cleanup and waits for it. After an error the record remains, and a node tries again later.
    pub async fn run(self) -> Result<(), EngineError> {
        drop(self.start);
        self.task.await.map_err(|_| EngineError::Unavailable("the cleanup was interrupted".into()))?
    }
}

impl Queues {
    pub async fn record_cleanup(self: &Arc<Self>, cleanup: Cleanup) -> Result<CleanupGuard, EngineError> {
        self.executor.run(CATALOG, calls::RecordCleanup { record: &cleanup.encode() }).await?;
        Ok(self.adopt_cleanup(cleanup))
    }

    /// Takes charge of a cleanup whose record is already stored.
    pub fn adopt_cleanup(self: &Arc<Self>, cleanup: Cleanup) -> CleanupGuard {
        let started = CancellationToken::new();
        let start = started.clone().drop_guard();

        let queues = self.clone();
        let task = crate::util::task::spawn(async move {
            let result = tokio::select! {
                result = queues.clean_up(&cleanup, started) => result,
                never = queues.keep_renewed(&cleanup) => match never {},
            };
            result.inspect_err(|error| tracing::warn!(key = cleanup.key, %error, "cannot remove unused data; will retry"))?;

            queues.executor.essential_write("ZREM", keys::CLEANUPS, &[&cleanup.encode()]).await
        });
        CleanupGuard { start, task }
    }

    /// Takes charge of the cleanups whose records have not been renewed for this long.
    pub async fn adopt_abandoned_cleanups(self: &Arc<Self>, min_age_ms: u64) -> Result<Vec<CleanupGuard>, EngineError> {
        // On a full Redis, a function call can cost far more than this.
        if !self.executor.exists(keys::CLEANUPS).await? {
            return Ok(Vec::new());
        }

        let mut adopted = Vec::new();
        for record in self.executor.run(CATALOG, calls::ListCleanups { min_age_ms }).await? {
            let Some(cleanup) = Cleanup::decode(&record) else { continue };
            tracing::info!(key = cleanup.key, "resuming an interrupted cleanup");
            adopted.push(self.record_cleanup(cleanup).await?);
        }
        Ok(adopted)
    }

    /// Ignores failures, because an operation checks its pin before it takes effect.
    async fn keep_renewed(&self, cleanup: &Cleanup) -> Infallible {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;

            let _ = self.executor.run(CATALOG, calls::RecordCleanup { record: &cleanup.encode() }).await;
            if cleanup.action == Action::Tidy {
                let _ = self.executor.run(&cleanup.key, calls::RenewPin { holder: &cleanup.id }).await;
            }
        }
    }

    async fn clean_up(self: &Arc<Self>, cleanup: &Cleanup, started: CancellationToken) -> Result<(), EngineError> {
        started.cancelled().await;

        let Cleanup { action, id, key } = cleanup;
        let clean = self.executor.durably(async |writer| {
            // The record must outlast the data on every server that can be promoted.
            writer.cover(key).await?;

            match action {
                Action::Purge => self.purge(key).await,
                Action::Tidy => self.tidy(key, id).await,
                Action::DropSnapshot => {
                    while writer.run(key, calls::DropSnapshot { snapshot: id }).await?.has_more {}
                    self.purge(key).await
                }
                Action::Detach => {
                    let version = id.trim_start_matches('v').parse().map_err(|_| foreign_data(keys::CLEANUPS))?;
                    self.detach_late(writer, key, version).await?;
                    self.tidy(key, id).await
                }
                Action::Close => {
                    self.detach_late(writer, key, calls::NEVER).await?;
                    self.purge(key).await
                }
            }
        });
        clean.await
    }

    async fn detach_late(self: &Arc<Self>, writer: &Writer<'_>, key: &str, version: u64) -> Result<(), EngineError> {
        let queue = self.view_at(key).ok_or_else(|| foreign_data(keys::CLEANUPS))?;
        let detach = async {
            self.write(writer, &queue, Urgency::Now, calls::DetachQueue {}).await?;
            self.finish_scans(writer, &queue, calls::ContinueScans { is_update: false }).await?;
            self.write(writer, &queue, Urgency::Now, calls::RenewQueue { version }).await
        };

        match detach.await {
            // The shard has returned without its data, or an earlier run has closed the queue.
            Err(EngineError::Gone) => Ok(()),
            detached => detached,
        }
    }

    async fn tidy(self: &Arc<Self>, key: &str, holder: &str) -> Result<(), EngineError> {
        let queue = self.view_at(key).ok_or_else(|| foreign_data(keys::CLEANUPS))?;
        loop {
            match self.run(&queue, Urgency::Now, calls::TidyQueue { holder }).await {
                Ok(progress) if progress.has_more => {}
                // A deleted queue has a record of its own.
                Ok(_) | Err(EngineError::Gone) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }
}
