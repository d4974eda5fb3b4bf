//! Checks and trials of message transforms.

use crate::{
    connector::{
        Connector, Error,
        draft::TransformDraft,
        transforms::{TrialOf, Tried},
    },
    model::EncodedMessage,
};

impl Connector {
    /// Checks one transform without storing it.
    ///
    /// # Errors
    /// A bad project, or what is wrong with the transform.
    pub async fn validate_transform(&self, project: &str, draft: &TransformDraft) -> Result<(), Error> {
        self.resources.transform_trials.validate(project, draft).await
    }

    /// Tries transforms on a message, one after the other, and answers what each did; the first that drops the message or
    /// fails ends the trial. Disabled transforms are left out.
    ///
    /// # Errors
    /// A bad project, message or transform, or a topic or subscription that does not exist.
    pub async fn try_transforms(
        &self,
        project: &str,
        of: TrialOf,
        message: EncodedMessage,
        message_id: Option<String>,
    ) -> Result<Vec<Tried>, Error> {
        self.resources.transform_trials.run(project, of, message, message_id, None).await
    }
}
