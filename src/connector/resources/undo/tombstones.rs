//! An undo selects the newest record with its resource's name. A change that was not kept therefore needs a record too, or the
//! undo would report success for an earlier change.

use std::collections::HashMap;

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

/// The changes for whose records the broker had no space: the time of the latest, by resource name.
#[derive(Default)]
pub(super) struct Unrecorded(HashMap<String, u64>);

impl Unrecorded {
    pub fn of(change: &Undoable) -> Self {
        Self(HashMap::from([(change.resource_name.clone(), change.at_ms)]))
    }

    fn add(&mut self, change: Undoable) {
        let latest_ms = self.0.entry(change.resource_name).or_default();
        *latest_ms = change.at_ms.max(*latest_ms);
    }

    fn supersedes(&self, change: &Undoable) -> bool {
        self.0.get(&change.resource_name).is_some_and(|latest_ms| change.at_ms <= *latest_ms)
    }
}

impl Resources {
    /// Writes a discarded record for a change that has taken effect and has none. If the broker is full, adds it to `unrecorded`.
    pub(super) async fn write_tombstone(&self, mut kept: Kept, unrecorded: &mut Unrecorded) -> Result<(), ConnectorError> {
        kept.undoable.stage = Stage::Discarded;
        kept.undoable.backlog = None;

        match self.broker.change(kept.change(Expect::Absent, Effect::None)?, ChangeOptions::default()).await {
            // After a conflict, another attempt at the same change has written the record.
            Ok(_) | Err(EngineError::Conflict(_)) => {}
            Err(EngineError::Full(_)) => unrecorded.add(kept.undoable),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// This includes the changes of earlier resources with the same name. It reads all records from the broker, because the
    /// cleanup's copy can lack the newest.
    pub(super) async fn remove_earlier_changes(&self, unrecorded: Unrecorded, spare: Spare) -> Result<(), ConnectorError> {
        if unrecorded.0.is_empty() {
            return Ok(());
        }

        let mut pages = Pages::new(self.broker.as_ref(), Kind::Snapshot, PREFIX);
        while let Some(found) = pages.next_record().await? {
            let Some(earlier) = Undoable::decode(&found).ok().filter(|other| unrecorded.supersedes(other)) else { continue };
            let is_spared = spare == Spare::Messages && earlier.takes_space();
            if !is_spared && self.remove_undoable(&earlier).await? && !earlier.has_ended() {
                self.record_loss(&earlier, "the broker is full");
            }
        }
        Ok(())
    }
}
