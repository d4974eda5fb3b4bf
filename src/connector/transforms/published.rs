//! Runs a topic's transforms on messages that are being published.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    Pipeline, Transforms,
    job::{Input, Outcome},
    output::{count_output, failed},
};
use crate::{budget::Reservation, connector::ConnectorError, model::EncodedMessage, rules::transform::Metadata};

/// Longest time for the messages of one publish. Clients give up after 60 s.
const PUBLISH_TIME: Duration = Duration::from_secs(30);

impl Transforms {
    /// What a topic's transforms make of messages about to be published; none for those they drop.
    ///
    /// # Errors
    /// [`ConnectorError::Transform`] for the first that fails, or that is no legal message any more.
    pub async fn run_on_published(
        &self,
        owner: &str,
        transforms: &Pipeline,
        messages: Vec<EncodedMessage>,
        reservation: Option<&Arc<Reservation>>,
    ) -> Result<Vec<Option<EncodedMessage>>, ConnectorError> {
        if transforms.is_empty() {
            return Ok(messages.into_iter().map(Some).collect());
        }
        let until = Instant::now() + PUBLISH_TIME;
        let metadata = Metadata { message_id: None, publish_time_ms: self.broker.now_ms() };
        let inputs: Vec<_> = messages.into_iter().map(|message| Input { message, metadata: metadata.clone() }).collect();
        let mut transformed = Vec::with_capacity(inputs.len());
        let mut bytes = 0;
        while transformed.len() < inputs.len() {
            for outcome in self.pool.run(owner, transforms, &inputs[transformed.len()..], until).await? {
                count_output(reservation, owner, &mut bytes, &outcome)?;
                transformed.push(match outcome {
                    Outcome::Passed(message) => Some(self.options.scan(message.wire().clone()).map_err(|error| {
                        ConnectorError::Transform(format!("the transformed message can't be published: {error}"))
                    })?),
                    Outcome::Dropped => None,
                    Outcome::Failed { function, error } => return Err(ConnectorError::Transform(failed(&function, &error))),
                });
            }
        }
        Ok(transformed)
    }
}
