//! An undo selects the newest record with its resource's name. A change that was not kept therefore needs a record too, or the
//! undo would report success for an earlier change.

use super::{Kept, PREFIX, Stage, Undoable};
use crate::{
    broker::{ChangeOptions, Effect, EngineError, Expect, Kind, pages::Pages},
    connector::{ConnectorError, resources::Resources},
};

/// The earlier records that stay when the broker has no space for a later one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Spare {
    Nothing,
    /// Discarding one change must not discard the messages of another.
    Messages,
}

impl Resources {
    /// Writes a discarded record for a change that has taken effect and has none.
    pub(super) async fn write_tombstone(&self, mut kept: Kept, spare: Spare) -> Result<(), ConnectorError> {
        kept.undoable.stage = Stage::Discarded;
        kept.undoable.backlog = None;

        match self.broker.change(kept.change(Expect::Absent, Effect::None)?, ChangeOptions::default()).await {
            // After a conflict, another attempt at the same change has written the record.
            Ok(_) | Err(EngineError::Conflict(_)) => Ok(()),
            Err(EngineError::Full(_)) => self.remove_earlier_changes(&kept.undoable, spare).await,
            Err(error) => Err(error.into()),
        }
    }

    /// For a broker that has no space for a record. This includes the changes of earlier resources with the same name.
    /// It reads the broker, because the cleanup's copy can lack the newest records.
    pub(super) async fn remove_earlier_changes(&self, unrecorded: &Undoable, spare: Spare) -> Result<(), ConnectorError> {
        let is_earlier = |other: &Undoable| other.resource_name == unrecorded.resource_name && other.at_ms <= unrecorded.at_ms;

        let mut pages = Pages::new(self.broker.as_ref(), Kind::Snapshot, PREFIX);
        while let Some(found) = pages.next_record().await? {
            let Some(earlier) = Undoable::decode(&found).ok().filter(is_earlier) else { continue };
            let is_spared = spare == Spare::Messages && earlier.takes_space();
            if !is_spared && self.remove_undoable(&earlier).await? && !earlier.has_ended() {
                self.record_loss(&earlier, "the broker is full");
            }
        }
        Ok(())
    }
}
