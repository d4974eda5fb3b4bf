//! The stages of a change that can be undone, and every transition between them.
//!
//! ```text
//!            confirm_change           begin_undo               finish_undo
//! Pending -----------------> Ready --------------> Restoring --------------> Undone
//!    |                         |                     |   ^                     |
//!    |                         |                     |   `---- begin_undo -----+ (only with a remainder)
//!    |                         |                     |                         |
//!    `-------------------------+---------------------+-------------------------'
//!                              | discard_change
//!                              v
//!                          Discarded
//! ```
//!
//! The *remainder* of an undo is the messages that its target's filter has rejected. The record keeps its snapshot for them.
//!
//! A record is written as `Pending` before its change. If the change fails, the record is removed. `begin_undo` also continues an
//! interrupted undo. A record in any stage is removed at its deadline.
//!
//! Each transition is one write, which fails if the record has changed since it was read.

use serde::{Deserialize, Serialize};

use super::{
    Action, Cleanup, RecordedChange, Undo, UndoRecord,
    record::Remainder,
    tombstones::{MissingTombstones, Removal},
};
use crate::{
    broker::{Effect, EngineError, Expect, Kind},
    connector::ConnectorError,
    model::{TopicName, incomplete::BY_UNDO},
};

/// A topic can have a problem for each of its subscriptions, and its record must stay small.
const MAX_STORED_PROBLEMS: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// The change may not have taken effect, and the snapshot is open.
    Pending,
    /// The change has taken effect, and the snapshot is closed.
    #[serde(rename = "kept")]
    Ready,
    /// An undo into this resource is running or was interrupted.
    Restoring { target: String },
    /// The record stays until its deadline, so that a repeated undo does not take an earlier change.
    Undone {
        target: String,
        messages: u64,
        /// Some messages were not kept, or the broker has lost them.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        lacks_messages: bool,
        /// The first problems that the undo has reported, for a repeated request.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        problems: Vec<String>,
    },
    /// Its messages were evicted, discarded or never kept, or it removed none. The record stays for the same reason.
    Discarded,
}

/// What an undo has done with the messages of a change.
#[derive(Clone, Copy, Default)]
pub(crate) struct Restored {
    pub messages: u64,
    /// The target's filter has rejected this many.
    pub rejected: u64,
    pub lacks_messages: bool,
}

impl Undo {
    /// Gives a pending record a new version, which shows that its change is still running.
    pub(super) async fn renew_pending(&self, record: UndoRecord) -> Result<(), ConnectorError> {
        self.write_stage(record, Stage::Pending).await.map(drop)
    }

    /// Closes the snapshot of a change that has taken effect. Returns false if the record has changed since it was read.
    pub(super) async fn confirm_change(&self, mut record: UndoRecord) -> Result<bool, ConnectorError> {
        let change = &record.change;
        if change.backlog.is_some() {
            let bulk = self.broker.bulk();
            bulk.close_snapshot(&change.topic(), change.id()).await?;
            record.unpurged_ids = self.find_unpurged(bulk, change).await?;
        }

        let has_nothing = change.backlog.is_none() && matches!(change.action, Action::Purge { .. });
        Ok(self.write_stage(record, if has_nothing { Stage::Discarded } else { Stage::Ready }).await?.is_some())
    }

    /// Returns the new record, or `None` if it has changed since it was read.
    pub(crate) async fn begin_undo(&self, mut record: UndoRecord, target: &str) -> Result<Option<UndoRecord>, ConnectorError> {
        if record.change.is_pending() {
            if !self.has_happened(&record.change).await? {
                return Err(ConnectorError::Contended);
            }

            self.confirm_change(record.clone()).await?;
            let Some(confirmed) = self.read_record(&record.change).await? else { return Ok(None) };
            record = confirmed;
        }
        if record.change.has_ended() {
            return Ok(None);
        }

        // An undo that is interrupted can be repeated for as long as the change could be undone.
        let deadline_ms = &mut record.change.snapshot.expire_time_ms;
        *deadline_ms = (self.broker.now_ms() + self.window_ms()).max(*deadline_ms);
        self.write_stage(record, Stage::Restoring { target: target.to_owned() }).await
    }

    /// `filter` is the target's, and each problem begins with the name of its resource. Returns false if the record has changed since
    /// its undo began.
    pub(crate) async fn finish_undo(
        &self,
        mut record: UndoRecord,
        target: &str,
        filter: &str,
        restored: Restored,
        mut problems: Vec<String>,
    ) -> Result<bool, ConnectorError> {
        // Whoever repeats the undo may have no role in other projects.
        let own_project = format!("projects/{}/", record.change.project());
        for problem in problems.iter_mut().filter(|problem| !problem.starts_with(&own_project)) {
            *problem = "A resource of another project is missing, or does not work as before.".into();
        }
        problems.dedup();
        problems.truncate(MAX_STORED_PROBLEMS);

        let Restored { messages, rejected, lacks_messages } = restored;
        let stage = Stage::Undone { target: target.to_owned(), messages, lacks_messages, problems };

        let mut restored_filters = record.change.restored_filters().to_vec();
        restored_filters.push(filter.to_owned());
        record.change.remainder = (rejected > 0).then_some(Remainder { messages: rejected, restored_filters });

        match self.write_stage(record.clone(), stage.clone()).await {
            // There is no snapshot to drop.
            Err(ConnectorError::Contended) if lacks_messages => record.change.backlog = None,
            written => return Ok(written?.is_some()),
        }
        Ok(self.write_stage(record, stage).await?.is_some())
    }

    pub(super) async fn discard_record(
        &self,
        change: &RecordedChange,
        missing: &mut MissingTombstones,
    ) -> Result<bool, ConnectorError> {
        if change.is_pending() && matches!(self.has_happened(change).await, Ok(false)) {
            return self.remove_change(change).await;
        }

        let Some(record) = self.read_unchanged(change).await? else { return Ok(false) };
        match self.write_stage(record.clone(), Stage::Discarded).await {
            // A full disk may allow only deletions, and the snapshot may be lost.
            Err(ConnectorError::Full(_) | ConnectorError::Contended) => {}
            written => return Ok(written?.is_some()),
        }

        let is_removed = self.remove_change(change).await?;
        if is_removed {
            self.write_tombstone(record, missing).await?;
        }
        Ok(is_removed)
    }

    /// Deletes a record and its snapshot. Returns false if it has changed since it was read.
    pub(super) async fn remove_change(&self, change: &RecordedChange) -> Result<bool, ConnectorError> {
        self.records.delete(Kind::Snapshot, &change.record_name, change.version, change.drop_effect()).await
    }

    /// The same write drops the snapshot of a record that has ended.
    pub(super) async fn write_stage(&self, mut record: UndoRecord, stage: Stage) -> Result<Option<UndoRecord>, ConnectorError> {
        record.change.stage = stage;

        let mut effect = Effect::None;
        if record.change.has_ended() {
            effect = record.change.drop_effect();
            record.change.backlog = None;
        }

        let write = record.to_write(Expect::Version(record.change.version), effect)?;
        record.change.version = match self.broker.change(write).await {
            Ok(version) => version,
            Err(EngineError::Conflict(_)) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        Ok(Some(record))
    }
}

impl Cleanup {
    /// Frees a record's messages, and ends its undo. Returns false if it has changed since it was read.
    pub(crate) async fn discard_change(&self, change: &RecordedChange) -> Result<bool, ConnectorError> {
        self.abandon_undo(change).await?;

        let mut missing = MissingTombstones::default();
        let is_discarded = self.undo.discard_record(change, &mut missing).await?;

        self.undo.remove_earlier_changes(missing, Removal::WithoutMessages).await?;
        Ok(is_discarded)
    }

    /// Opens the topic that an interrupted undo has left closed to publishers, before the record that could continue it ends.
    pub(super) async fn abandon_undo(&self, change: &RecordedChange) -> Result<(), ConnectorError> {
        if change.action != Action::DeleteTopic || !change.is_restoring() {
            return Ok(());
        }

        match self.topics.complete(&TopicName::parse(&change.resource_name)?, BY_UNDO).await {
            Err(ConnectorError::NotFound(_)) => Ok(()),
            completed => completed,
        }
    }
}
