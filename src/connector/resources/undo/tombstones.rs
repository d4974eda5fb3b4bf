//! An undo selects the newest record with its resource's name. A change that was not kept therefore needs a record too, or the
//! undo would report success for an earlier change.

use std::collections::HashMap;

use super::{PREFIX, RecordedChange, Stage, Undo, UndoRecord};
use crate::{
    broker::{Effect, EngineError, Expect, Kind, engine::pages::Pages},
    connector::ConnectorError,
};

/// The earlier records that are removed when the broker has no space for a later one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    All,
    /// Discarding one change must not discard the messages of another.
    WithoutMessages,
}

/// The changes for whose records the broker had no space: the time of the latest, by resource name.
#[derive(Default)]
pub(super) struct MissingTombstones(HashMap<String, u64>);

impl MissingTombstones {
    pub fn of(change: &RecordedChange) -> Self {
        Self(HashMap::from([(change.resource_name.clone(), change.at_ms)]))
    }

    fn add(&mut self, change: RecordedChange) {
        let latest_ms = self.0.entry(change.resource_name).or_default();
        *latest_ms = change.at_ms.max(*latest_ms);
    }

    fn supersedes(&self, change: &RecordedChange) -> bool {
        self.0.get(&change.resource_name).is_some_and(|latest_ms| change.at_ms <= *latest_ms)
    }
}

impl Undo {
    /// Writes a discarded record for a change that has taken effect and has none. If the broker is full, adds it to `missing`.
    pub(super) async fn write_tombstone(
        &self,
        mut record: UndoRecord,
        missing: &mut MissingTombstones,
    ) -> Result<(), ConnectorError> {
        record.change.stage = Stage::Discarded;
        record.change.backlog = None;

        match self.broker.change(record.to_write(Expect::Absent, Effect::None)?).await {
            // After a conflict, another attempt at the same change has written the record.
            Ok(_) | Err(EngineError::Conflict(_)) => {}
            Err(EngineError::Full(_)) => missing.add(record.change),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// This includes the changes of earlier resources with the same name. It reads all records from the broker, because the
    /// cleanup's copy can lack the newest.
    pub(super) async fn remove_earlier_changes(
        &self,
        missing: MissingTombstones,
        removal: Removal,
    ) -> Result<(), ConnectorError> {
        if missing.0.is_empty() {
            return Ok(());
        }

        let mut pages = Pages::new(self.broker.as_ref(), Kind::Snapshot, PREFIX);
        while let Some(found) = pages.next_record().await? {
            let Some(earlier) = RecordedChange::decode(&found).ok().filter(|other| missing.supersedes(other)) else { continue };
            let stays = removal == Removal::WithoutMessages && earlier.takes_space();
            if !stays && self.remove_change(&earlier).await? && !earlier.has_ended() {
                self.record_loss(&earlier, "the broker is full");
            }
        }
        Ok(())
    }
}
