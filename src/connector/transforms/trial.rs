//! Tries transforms on one message, without storing anything.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;

use super::{
    Pipeline, Transforms,
    check::CHECK_TIME,
    job::{Input, Outcome},
    output::{busy, count_output, failed},
};
use crate::{
    budget::Reservation,
    connector::{ConnectorError, draft::TransformDraft},
    model::{EncodedMessage, SubscriptionName, TopicName},
    rules::transform::Metadata,
};

/// Attributes of an intermediate result that a trial returns: twice those of a valid message. JSON can enlarge them sixfold.
const MAX_TRIAL_ATTRIBUTE_BYTES: usize = 256 * 1024;

/// Where the transforms of a trial come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrialOf {
    Topic(TopicName),
    Subscription(SubscriptionName),
    Transforms(Vec<TransformDraft>),
}

/// What one transform of a trial did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tried {
    Transformed(EncodedMessage),
    Filtered,
    Failed(String),
}

impl Transforms {
    /// Returns what each transform did. The first that drops the message or fails ends the trial.
    pub async fn trial(
        &self,
        project: &str,
        transforms: &Pipeline,
        mut message: EncodedMessage,
        message_id: Option<String>,
        reservation: Option<&Arc<Reservation>>,
    ) -> Result<Vec<Tried>, ConnectorError> {
        let metadata = Metadata { message_id, publish_time_ms: self.broker.now_ms() };
        let mut tried = Vec::new();
        let mut bytes = 0;
        for transform in transforms.iter() {
            let input = Input { message, metadata: metadata.clone() };
            let pipeline: Pipeline = [transform.clone()].into();
            let outcomes = self.pool.run(project, &pipeline, &[input], Instant::now() + CHECK_TIME).await?;
            let mut outcome = outcomes.into_iter().next().ok_or_else(busy)?;
            // What one function makes, the next may put right.
            let attribute_bytes =
                if let Outcome::Passed(message) = &outcome { outcome.bytes() - message.data().len() } else { 0 };
            if tried.len() + 1 == transforms.len() || attribute_bytes > MAX_TRIAL_ATTRIBUTE_BYTES {
                outcome = self.reject_invalid(&pipeline, outcome, &Bytes::new());
            }
            count_output(reservation, project, &mut bytes, &outcome)?;
            match outcome {
                Outcome::Passed(changed) => {
                    message = changed.clone();
                    tried.push(Tried::Transformed(changed));
                }
                Outcome::Dropped => {
                    tried.push(Tried::Filtered);
                    break;
                }
                Outcome::Failed { function, error } => {
                    tried.push(Tried::Failed(failed(&function, &error)));
                    break;
                }
            }
        }
        Ok(tried)
    }
}
