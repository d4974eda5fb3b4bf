//! Checks and trials of transforms that are not set on a resource.

use std::sync::Arc;

use super::{Resources, listing::check_project};
use crate::{
    budget::Reservation,
    connector::{
        ConnectorError,
        draft::TransformDraft,
        transforms::{TrialOf, Tried, pipeline},
    },
    model::EncodedMessage,
};

impl Resources {
    pub async fn validate_transform(&self, project: &str, draft: &TransformDraft) -> Result<(), ConnectorError> {
        check_project(project)?;
        let enabled = TransformDraft { disabled: false, ..draft.clone() };
        self.check_locales(&[], &[self.transforms.check(project, "message_transform", &enabled).await?])
    }

    pub async fn try_transforms(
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
            TrialOf::Topic(name) => self.topic(&name).await?.transforms.clone(),
            TrialOf::Subscription(name) => self.subscription(&name).await?.transforms.clone(),
            TrialOf::Transforms(drafts) => {
                let transforms = self.transforms.check_all(project, &drafts).await?;
                self.check_locales(&[], &transforms)?;
                pipeline(&transforms)
            }
        };
        self.transforms.trial(project, &transforms, message, message_id, reservation).await
    }
}
