//! Revokes grants on deleted resources, so that an undo does not bring them back.

use super::{PREFIX, Undo, UndoRecord};
use crate::{
    broker::{Effect, EngineError, Expect, Kind, engine::pages::Pages},
    model::access::AccessPolicy,
};

impl Undo {
    /// Removes grants from the policies that are kept for an undo. `is_revoked` gets the resource's name, the role and the member.
    /// After a conflict, the call must be repeated.
    pub(crate) async fn revoke_kept_grants(&self, is_revoked: impl Fn(&str, &str, &str) -> bool) -> Result<(), EngineError> {
        let revoke = |name: &str, policy: &mut Option<AccessPolicy>| {
            let before = policy.clone();
            if let Some(policy) = policy {
                for binding in &mut policy.bindings {
                    binding.members.retain(|member| !is_revoked(name, &binding.role, member));
                }
                policy.bindings.retain(|binding| !binding.members.is_empty());
            }
            *policy != before
        };

        let mut pages = Pages::new(self.broker.as_ref(), Kind::Snapshot, PREFIX);
        while let Some(found) = pages.next_record().await? {
            let Ok(mut record) = UndoRecord::decode(&found) else { continue };
            let mut is_changed = revoke(&record.change.resource_name, &mut record.policy);
            if let Some(schema) = &mut record.schema {
                is_changed |= revoke(schema.definition.name.as_str(), &mut schema.policy);
            }

            if is_changed {
                let write = record.to_write(Expect::Version(found.version), Effect::None);
                self.broker.change(write.map_err(|error| EngineError::Corrupt(error.to_string()))?).await?;
            }
        }
        Ok(())
    }
}
