//! Keeps a deleted schema with the deleted topics that used it, because they accept no message without it.

use super::{PREFIX, Undo, UndoRecord, record::DeletedSchema};
use crate::{
    broker::{Effect, EngineError, Expect, Kind, engine::pages::Pages},
    connector::{ConnectorError, resources::archived::Archived},
    model::Schema,
};

impl UndoRecord {
    fn needs_schema(&self, schema: &Schema) -> bool {
        let Archived::Topic(stored) = &self.resource else { return false };
        let settings = stored.topic.schema_settings.as_ref();
        !self.change.has_ended() && settings.is_some_and(|settings| settings.schema_incarnation == schema.incarnation)
    }
}

impl Undo {
    /// Call before a schema is deleted. Returns false if a record has changed meanwhile, and the call must be repeated.
    pub(in crate::connector) async fn keep_schema(&self, schema: &Schema) -> Result<bool, ConnectorError> {
        if self.window_ms() == 0 {
            return Ok(true);
        }
        let policy = self.policies.get_if_set(schema.name.as_str()).await?;

        let mut pages = Pages::new(self.broker.as_ref(), Kind::Snapshot, PREFIX);
        while let Some(found) = pages.next_record().await? {
            let Some(mut record) = UndoRecord::decode(&found).ok().filter(|record| record.needs_schema(schema)) else { continue };
            record.schema = Some(DeletedSchema { definition: schema.clone(), policy: policy.clone() });

            let write = record.to_write(Expect::Version(found.version), Effect::None)?;
            match self.broker.change(write).await {
                Ok(_) => {}
                Err(EngineError::Conflict(_)) => return Ok(false),
                Err(EngineError::Full(_)) => {
                    self.record_loss(&record.change, "its schema was not kept, because the broker is full")
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(true)
    }
}
