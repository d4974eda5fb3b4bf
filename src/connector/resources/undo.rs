//! Keeps what a purge, a detach or a deletion removes, so that `landline undo` can restore it.
//!
//! One record has the resource's settings and policy, and owns a snapshot of its backlog. The snapshot is taken before the change,
//! so it also receives the messages that arrive until then. After the change it is closed, and receives no more.

mod cleanup;
mod keeping;
mod record;
mod tombstones;

use std::cmp::Reverse;

use tonic::Code;

pub(super) use self::cleanup::{SpaceRequests, run};
pub(crate) use self::record::{Action, Kept, PREFIX, Stage, Undoable};
use self::tombstones::{Spare, Unrecorded};
use super::Resources;
use crate::{
    audit::{self, Actor, method},
    broker::{ChangeOptions, Effect, EngineError, Expect, Kind, QueueStats, pages::Pages},
    connector::{ConnectorError, record::deserialize},
    model::Subscription,
};

impl Resources {
    pub(crate) fn undo_window_ms(&self) -> u64 {
        self.options.undo_window.as_millis() as u64
    }

    /// An undo extends its record's deadline, so the record can outlive those of later changes to its resource.
    pub(crate) fn is_undone_past_window(&self, undoable: &Undoable) -> bool {
        matches!(undoable.stage, Stage::Undone { .. }) && undoable.at_ms + self.undo_window_ms() <= self.broker.now_ms()
    }

    /// Whether the change of a pending record has taken effect.
    pub(crate) async fn has_happened(&self, undoable: &Undoable) -> Result<bool, ConnectorError> {
        let found = self.broker.get(undoable.action.kind(), &undoable.resource_name).await?;
        let Some(found) = found.filter(|found| found.incarnation() == Some(undoable.resource_incarnation)) else {
            return Ok(true);
        };

        match undoable.action {
            Action::DeleteSubscription | Action::DeleteTopic => Ok(false),
            Action::Detach => Ok(deserialize::<Subscription>(&found)?.detached),
            Action::Purge { time_ms } => {
                let stats = self.backlog(&deserialize::<Subscription>(&found)?.name).await?;
                Ok(!has_message_before(&stats, time_ms.min(undoable.at_ms)))
            }
        }
    }

    /// Closes the snapshot of a change that has taken effect. Returns false if the record has changed since it was read.
    pub(crate) async fn confirm_kept(&self, kept: Kept) -> Result<bool, ConnectorError> {
        let undoable = &kept.undoable;
        if let Some(bulk) = self.broker.bulk().filter(|_| undoable.backlog.is_some()) {
            bulk.close_snapshot(&undoable.topic(), undoable.id()).await?;
        }

        let has_nothing = undoable.backlog.is_none() && matches!(undoable.action, Action::Purge { .. });
        Ok(self.advance_kept(kept, if has_nothing { Stage::Discarded } else { Stage::Kept }).await?.is_some())
    }

    /// Returns `None` if the record has changed since it was read.
    pub(crate) async fn advance_undoable(&self, undoable: &Undoable, stage: Stage) -> Result<Option<Undoable>, ConnectorError> {
        let Some(kept) = self.read_unchanged(undoable).await? else { return Ok(None) };
        self.advance_kept(kept, stage).await
    }

    async fn advance_kept(&self, mut kept: Kept, stage: Stage) -> Result<Option<Undoable>, ConnectorError> {
        let undoable = kept.undoable.clone();
        kept.undoable.stage = stage;

        let mut effect = Effect::None;
        if kept.undoable.has_ended() {
            effect = undoable.drop_effect();
            kept.undoable.backlog = None;
        } else if kept.undoable.is_restoring() {
            // An undo that is interrupted can be repeated for as long as the change could be undone.
            let deadline_ms = self.broker.now_ms() + self.undo_window_ms();
            kept.undoable.snapshot.expire_time_ms = deadline_ms.max(undoable.snapshot.expire_time_ms);
        }

        match self.broker.change(kept.change(Expect::Version(undoable.version), effect)?, ChangeOptions::default()).await {
            Ok(version) => Ok(Some(Undoable { version, ..kept.undoable })),
            Err(EngineError::Conflict(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Frees a record's messages, and ends its undo. Returns false if it has changed since it was read.
    pub(crate) async fn discard_undoable(&self, undoable: &Undoable) -> Result<bool, ConnectorError> {
        let mut unrecorded = Unrecorded::default();
        let is_discarded = self.discard_record(undoable, &mut unrecorded).await?;

        self.remove_earlier_changes(unrecorded, Spare::Messages).await?;
        Ok(is_discarded)
    }

    async fn discard_record(&self, undoable: &Undoable, unrecorded: &mut Unrecorded) -> Result<bool, ConnectorError> {
        if undoable.is_pending() && matches!(self.has_happened(undoable).await, Ok(false)) {
            return self.remove_undoable(undoable).await;
        }

        let Some(kept) = self.read_unchanged(undoable).await? else { return Ok(false) };
        match self.advance_kept(kept.clone(), Stage::Discarded).await {
            // A full disk may allow only deletions, and the snapshot may be lost.
            Err(ConnectorError::Full(_) | ConnectorError::Contended) => {}
            advanced => return Ok(advanced?.is_some()),
        }

        let is_removed = self.remove_undoable(undoable).await?;
        if is_removed {
            self.write_tombstone(kept, unrecorded).await?;
        }
        Ok(is_removed)
    }

    async fn remove_undoable(&self, undoable: &Undoable) -> Result<bool, ConnectorError> {
        self.delete_record(Kind::Snapshot, &undoable.record_name, undoable.version, undoable.drop_effect()).await
    }

    /// Discards records before their deadlines, because their space is needed.
    pub(in crate::connector) async fn evict_undoables(
        &self,
        undoables: &[&Undoable],
        reason: &str,
    ) -> Result<(), ConnectorError> {
        let mut unrecorded = Unrecorded::default();
        let mut outcome = Ok(());
        for undoable in undoables {
            match self.discard_record(undoable, &mut unrecorded).await {
                Ok(true) => self.record_loss(undoable, reason),
                Ok(false) => {}
                Err(error) => {
                    outcome = Err(error);
                    break;
                }
            }
        }

        self.remove_earlier_changes(unrecorded, Spare::Messages).await?;
        outcome
    }

    fn record_loss(&self, undoable: &Undoable, reason: &str) {
        let mut record = audit::Record::new(Actor::system("undo"), method::DISCARD_UNDO, &undoable.resource_name);
        record.backlog = undoable.backlog;
        self.audit_log().record(&record.with_outcome(Code::Ok, reason));
    }

    /// The whole record as it is now.
    pub(crate) async fn read_kept(&self, undoable: &Undoable) -> Result<Option<Kept>, ConnectorError> {
        let found = self.broker.get(Kind::Snapshot, &undoable.record_name).await?;
        Ok(found.as_ref().map(Kept::decode).transpose()?.filter(|kept| kept.undoable.id() == undoable.id()))
    }

    async fn read_unchanged(&self, undoable: &Undoable) -> Result<Option<Kept>, ConnectorError> {
        Ok(self.read_kept(undoable).await?.filter(|kept| kept.undoable.version == undoable.version))
    }

    /// The changes within their deadlines, newest first. One whose outcome cannot be read is included, or an undo would select an
    /// earlier change of its resource.
    pub(crate) async fn list_kept(&self) -> Result<Vec<Kept>, ConnectorError> {
        let now_ms = self.broker.now_ms();
        let mut listed = Vec::new();
        let mut pages = Pages::new(self.broker.as_ref(), Kind::Snapshot, PREFIX);
        while let Some(found) = pages.next_record().await? {
            // One unreadable record must not hide the others.
            let Some(kept) = Kept::decode(&found).ok().filter(|kept| kept.undoable.snapshot.expire_time_ms > now_ms) else {
                continue;
            };
            if !kept.undoable.is_pending() || self.has_happened(&kept.undoable).await.unwrap_or(true) {
                listed.push(kept);
            }
        }

        listed.sort_by_key(|kept| Reverse((kept.undoable.at_ms, kept.undoable.version)));
        Ok(listed)
    }
}

fn has_message_before(stats: &QueueStats, time_ms: u64) -> bool {
    stats.oldest_unacked_ms.is_some_and(|oldest_ms| oldest_ms < time_ms)
}
