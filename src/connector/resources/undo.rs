//! Keeps what a purge, a detach or a deletion removes, so that `landline undo` can restore it.
//!
//! One record has the resource's settings and policy, and owns a snapshot of its backlog. The snapshot is taken before the change,
//! so it also receives the messages that arrive until then. After the change it is closed, and receives no more.

mod cleanup;
mod excess;
mod keeping;
mod later;
mod record;
mod revocation;
mod schemas;
mod stage;
mod tombstones;
mod unpurged;
mod usage;

use std::{cmp::Reverse, sync::Arc, time::Duration};

use tonic::Code;

use self::tombstones::{MissingTombstones, Removal};
pub(crate) use self::{
    cleanup::Cleanup,
    record::{Action, DeletedSchema, LEFTOVER_ACTOR, PREFIX, RecordedChange, UndoRecord},
    stage::{Restored, Stage},
};
use super::{catalog::Catalog, policies::Policies, records::Records};
use crate::{
    audit::{self, Actor, AuditLog, method},
    broker::{Engine, Kind, QueueStats, engine::pages::Pages},
    connector::{ConnectorError, record::decode},
    model::Subscription,
};

/// Writes and reads the records of changes. [`Cleanup`] ends them.
pub(crate) struct Undo {
    pub(super) broker: Arc<dyn Engine>,
    /// For how long a change can be undone. Zero turns undo off.
    pub(super) window: Duration,
    pub(super) audit_log: AuditLog,
    pub(super) catalog: Arc<Catalog>,
    pub(super) policies: Arc<Policies>,
    pub(super) records: Arc<Records>,
}

impl Undo {
    pub(crate) fn window_ms(&self) -> u64 {
        self.window.as_millis() as u64
    }

    /// An undo extends its record's deadline, so the record can outlive those of later changes to its resource.
    pub(crate) fn is_undone_past_window(&self, change: &RecordedChange) -> bool {
        matches!(change.stage, Stage::Undone { .. }) && change.at_ms + self.window_ms() <= self.broker.now_ms()
    }

    /// Whether the change of a pending record has taken effect.
    async fn has_happened(&self, change: &RecordedChange) -> Result<bool, ConnectorError> {
        let found = self.broker.get(change.action.kind(), &change.resource_name).await?;
        let Some(found) = found.filter(|found| found.incarnation() == Some(change.resource_incarnation)) else {
            return Ok(true);
        };

        match change.action {
            Action::DeleteSubscription | Action::DeleteTopic => Ok(false),
            Action::Detach => Ok(decode::<Subscription>(&found)?.detached),
            Action::Purge { time_ms } => {
                let stats = self.records.backlog(&decode::<Subscription>(&found)?.name).await?;
                Ok(!has_message_before(&stats, time_ms.min(change.at_ms)))
            }
        }
    }

    /// Discards records before their deadlines, because their space is needed.
    pub(in crate::connector) async fn evict_changes(
        &self,
        changes: &[&RecordedChange],
        reason: &str,
    ) -> Result<(), ConnectorError> {
        let mut missing = MissingTombstones::default();
        let mut outcome = Ok(());
        for change in changes {
            match self.discard_record(change, &mut missing).await {
                Ok(true) => self.record_loss(change, reason),
                Ok(false) => {}
                Err(error) => {
                    outcome = Err(error);
                    break;
                }
            }
        }

        self.remove_earlier_changes(missing, Removal::WithoutMessages).await?;
        outcome
    }

    fn record_loss(&self, change: &RecordedChange, reason: &str) {
        let mut entry = audit::Record::new(Actor::system("undo"), method::DISCARD_UNDO, &change.resource_name);
        entry.backlog = change.backlog;
        self.audit_log.record(&entry.with_outcome(Code::Ok, reason));
    }

    /// The whole record as it is now.
    async fn read_record(&self, change: &RecordedChange) -> Result<Option<UndoRecord>, ConnectorError> {
        let found = self.broker.get(Kind::Snapshot, &change.record_name).await?;
        Ok(found.as_ref().map(UndoRecord::decode).transpose()?.filter(|record| record.change.id() == change.id()))
    }

    async fn read_unchanged(&self, change: &RecordedChange) -> Result<Option<UndoRecord>, ConnectorError> {
        Ok(self.read_record(change).await?.filter(|record| record.change.version == change.version))
    }

    /// The changes within their deadlines, newest first. One whose outcome cannot be read is included, or an undo would select an
    /// earlier change of its resource.
    pub(crate) async fn list_records(&self) -> Result<Vec<UndoRecord>, ConnectorError> {
        let now_ms = self.broker.now_ms();
        let mut listed = Vec::new();
        let mut pages = Pages::new(self.broker.as_ref(), Kind::Snapshot, PREFIX);
        while let Some(found) = pages.next_record().await? {
            // One unreadable record must not hide the others.
            let Some(record) = UndoRecord::decode(&found).ok().filter(|record| record.change.snapshot.expire_time_ms > now_ms)
            else {
                continue;
            };
            if !record.change.is_pending() || self.has_happened(&record.change).await.unwrap_or(true) {
                listed.push(record);
            }
        }

        listed.sort_by_key(|record| Reverse((record.change.at_ms, record.change.version)));
        Ok(listed)
    }
}

fn has_message_before(stats: &QueueStats, time_ms: u64) -> bool {
    stats.oldest_unacked_ms.is_some_and(|oldest_ms| oldest_ms < time_ms)
}
