//! Stands in for message transforms in a server built without them: whatever has one is refused.

use std::{sync::Arc, time::Duration};

use super::{Connector, DefinitionError, Error, SubscriptionEntry, delivery::batch::Verdict, draft::TransformDraft};
use crate::{
    broker::{DeadLetter, Leased},
    model::{EncodedMessage, MessageTransform},
};

const REFUSED: Error = Error::Unsupported("message_transforms");
/// Messages leased at once for a subscription with transforms.
pub(super) const MAX_LEASED: usize = 1;

/// Does nothing in a build without message transforms.
pub fn use_worker_processes() {}

/// The functions of one topic or subscription, in order.
pub(super) type Pipeline = Arc<[MessageTransform]>;

/// The enabled transforms of a resource, which another server may have set.
pub(super) fn pipeline(transforms: &[MessageTransform]) -> Pipeline {
    transforms.iter().filter(|transform| !transform.disabled).cloned().collect()
}

impl Connector {
    pub(super) async fn message_transforms(
        &self,
        _: &str,
        drafts: &[TransformDraft],
    ) -> Result<Vec<MessageTransform>, DefinitionError> {
        if drafts.is_empty() { Ok(Vec::new()) } else { Err(REFUSED.into()) }
    }

    pub(super) async fn transform_published(
        &self,
        _: &str,
        transforms: &Pipeline,
        messages: Vec<EncodedMessage>,
    ) -> Result<Vec<Option<EncodedMessage>>, Error> {
        if transforms.is_empty() { Ok(messages.into_iter().map(Some).collect()) } else { Err(REFUSED) }
    }

    pub(super) async fn transform_leased(&self, _: &SubscriptionEntry, _: &mut [Leased]) -> Result<Vec<Verdict>, Error> {
        Err(REFUSED)
    }

    pub(super) async fn transform_errors(
        &self,
        _: &SubscriptionEntry,
        letters: &[DeadLetter],
        _: Duration,
    ) -> Vec<Option<String>> {
        vec![None; letters.len()]
    }
}
