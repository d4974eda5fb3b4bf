//! What later seeks and restores mean for the changes that are kept.
//!
//! An undo selects the newest record with its resource's name. A purge that removes nothing therefore gets a record too, or the undo
//! would restore what an earlier change has removed on purpose. And a seek or a restore can bring removed messages back, which the undo
//! would then duplicate.

use super::{Action, RecordedChange, Stage, Undo, UndoRecord};
use crate::{broker::QueueStats, connector::ConnectorError, model::SubscriptionName};

/// One caller's purges that are this close together are a double click.
const DOUBLE_CLICK_MS: u64 = 1000;
/// A purge's time that is further ahead is a constant such as the year 2099, which all purges of a script share.
const CLIENT_CLOCK_LEAD_MS: u64 = 60_000;

impl RecordedChange {
    /// The change has removed the messages that were published before this time.
    fn removed_before_ms(&self) -> u64 {
        let time_ms = if let Action::Purge { time_ms } = self.action { time_ms } else { u64::MAX };
        time_ms.min(self.at_ms + 1)
    }

    /// Whether a backlog has a message that is old enough to be one of those that the change has removed.
    pub fn overlaps(&self, backlog: &QueueStats) -> bool {
        super::has_message_before(backlog, self.removed_before_ms())
    }

    /// Whether this purge, which removes nothing, takes the place of the newest change. A replay and a repeated request do not.
    fn supersedes(&self, newest: &Self) -> bool {
        let Action::Purge { time_ms } = self.action else { return true };
        let is_replay = time_ms < newest.removed_before_ms();

        let is_retry = self.action == newest.action && time_ms < newest.at_ms + CLIENT_CLOCK_LEAD_MS;
        let is_double_click = matches!(newest.action, Action::Purge { .. })
            && self.actor == newest.actor
            && self.at_ms < newest.at_ms + DOUBLE_CLICK_MS;
        !(newest.removed_nothing || is_replay || is_retry || is_double_click)
    }
}

impl Undo {
    /// Returns the record to write after a purge that removes nothing, if it needs one.
    pub(super) async fn describe_empty_purge(&self, mut purge: UndoRecord) -> Result<Option<UndoRecord>, ConnectorError> {
        let records = self.list_records().await?;
        let newest = records.iter().map(|record| &record.change).find(|other| other.resource_name == purge.change.resource_name);

        purge.change.stage = Stage::Discarded;
        purge.change.removed_nothing = true;
        Ok(newest.is_some_and(|newest| purge.change.supersedes(newest)).then_some(purge))
    }

    /// Call after a seek. The backlog is read now, because consumers may have emptied it by the time of an undo.
    pub(in crate::connector) async fn note_seek(&self, name: &SubscriptionName) {
        if self.window_ms() > 0
            && let Ok(backlog) = self.records.backlog(name).await
            && backlog.undelivered_messages > 0
        {
            self.note_return(|change| change.resource_name == name.as_str() && change.overlaps(&backlog)).await;
        }
    }

    /// Marks the selected changes, whose messages may be back. A failure costs only a warning in the plan of their undo.
    pub(crate) async fn note_return(&self, selects: impl Fn(&RecordedChange) -> bool) {
        let noted = async {
            for mut record in self.list_records().await? {
                let change = &mut record.change;
                if change.stage == Stage::Ready && change.takes_space() && !change.may_be_back && selects(change) {
                    change.may_be_back = true;
                    self.write_stage(record, Stage::Ready).await?;
                }
            }
            Ok::<_, ConnectorError>(())
        };

        if let Err(error) = noted.await {
            tracing::debug!(%error, "cannot note that the messages kept for an undo may be back");
        }
    }
}
