//! Checks and trials of transforms that are not set on a resource.

use std::sync::Arc;

use super::{catalog::Catalog, listing::check_project, locales::Locales};
use crate::{
    budget::Reservation,
    connector::{
        ConnectorConfig, ConnectorError,
        draft::TransformDraft,
        transforms::{Transforms, TrialOf, Tried, pipeline},
    },
    model::EncodedMessage,
};

/// Checks and runs transforms, and stores nothing.
pub(crate) struct TransformTrials {
    pub(super) options: Arc<ConnectorConfig>,
    pub(super) transforms: Arc<Transforms>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) locales: Arc<Locales>,
}

impl TransformTrials {
    pub async fn validate(&self, project: &str, draft: &TransformDraft) -> Result<(), ConnectorError> {
        check_project(project)?;
        let enabled = TransformDraft { disabled: false, ..draft.clone() };
        self.locales.check(&[], &[self.transforms.check(project, "message_transform", &enabled).await?])
    }

    pub async fn run(
        &self,
        project: &str,
        of: TrialOf,
        message: EncodedMessage,
        message_id: Option<String>,
        reservation: Option<&Arc<Reservation>>,
    ) -> Result<Vec<Tried>, ConnectorError> {
        check_project(project)?;
        let message = self.options.scan(message.wire().clone())?;
        let transforms = match of {
            TrialOf::Topic(name) => {
                self.catalog.topic(&name).await?.ok_or_else(|| ConnectorError::not_found(&name))?.transforms.clone()
            }
            TrialOf::Subscription(name) => {
                self.catalog.subscription(&name).await?.ok_or_else(|| ConnectorError::not_found(&name))?.transforms.clone()
            }
            TrialOf::Transforms(drafts) => {
                let transforms = self.transforms.check_all(project, &drafts).await?;
                self.locales.check(&[], &transforms)?;
                pipeline(&transforms)
            }
        };
        self.transforms.trial(project, &transforms, message, message_id, reservation).await
    }
}
