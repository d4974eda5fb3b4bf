//! Runs a subscription's transforms on stored messages.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{
    Pipeline, Transformed, Transforms,
    job::{Input, Outcome},
    output::failed,
};
use crate::{
    broker::Leased,
    model::{EncodedMessage, Seal, limits::MAX_PULL_BYTES},
    rules::transform::Metadata,
};

/// Longest time for the messages of one lease. A stream answers no pings meanwhile, and clients give it up after 15 s.
const LEASED_TIME: Duration = Duration::from_secs(5);

impl Transforms {
    /// Transforms the first messages: as many as fit one response and are done within [`LEASED_TIME`] and half of the lease.
    pub async fn run_on_leased(&self, owner: &str, transforms: &Pipeline, messages: &[Leased]) -> Vec<Transformed> {
        let ends_ms = messages.iter().map(|leased| leased.deadline_at_ms).min().unwrap_or_default();
        let half = Duration::from_millis(ends_ms.saturating_sub(self.broker.now_ms())) / 2;
        let outcomes = self.run_until(owner, transforms, messages, Instant::now() + half.min(LEASED_TIME)).await;
        let finish = |(leased, outcome): (&Leased, Outcome)| match self.reject_invalid(transforms, outcome, &leased.message) {
            Outcome::Passed(message) => Transformed::Passed(resealed(&message, &leased.message)),
            Outcome::Dropped => Transformed::Dropped,
            Outcome::Failed { function, error } => Transformed::Failed { function, reason: error.to_string() },
        };
        messages.iter().zip(outcomes).map(finish).collect()
    }

    async fn run_until(&self, owner: &str, transforms: &Pipeline, messages: &[Leased], until: Instant) -> Vec<Outcome> {
        let mut inputs = Vec::with_capacity(messages.len());
        for leased in messages {
            let Some(input) = input(&leased.message) else {
                tracing::error!(subscription = %owner, sequence = leased.token.sequence, "a stored message can't be read");
                break;
            };
            inputs.push(input);
        }
        let mut outcomes = Vec::with_capacity(inputs.len());
        let mut bytes = 0;
        while outcomes.len() < inputs.len() && bytes < MAX_PULL_BYTES {
            let Ok(more) = self.pool.run(owner, transforms, &inputs[outcomes.len()..], until).await else { break };
            for outcome in more {
                bytes += outcome.bytes();
                if bytes <= MAX_PULL_BYTES || outcomes.is_empty() {
                    outcomes.push(outcome);
                }
            }
        }
        outcomes
    }

    /// The error of each message that the transforms fail on. A failed delivery stores no reason, so the functions run again.
    /// Messages that are encrypted or get no turn within `time` have no error.
    pub async fn errors_of(
        &self,
        owner: &str,
        transforms: &Pipeline,
        messages: &[Leased],
        time: Duration,
    ) -> Vec<Option<String>> {
        let mut errors = vec![None; messages.len()];
        if transforms.is_empty() {
            return errors;
        }
        let until = Instant::now() + time;
        for (Leased { message, .. }, slot) in messages.iter().zip(&mut errors) {
            let Some(input) = input(message).filter(|input| !input.message.is_encrypted()) else { continue };
            let run = self.pool.run(owner, transforms, std::slice::from_ref(&input), until);
            // The pool itself waits longer for a function that does not end.
            let Ok(outcomes) = tokio::time::timeout_at(until.into(), run).await else { break };
            let Some(outcome) = outcomes.into_iter().flatten().next() else { continue };
            if let Outcome::Failed { function, error } = self.reject_invalid(transforms, outcome, message) {
                *slot = Some(failed(&function, &error));
            }
        }
        errors
    }
}

/// A stored message for a function.
fn input(stored: &Bytes) -> Option<Input> {
    let (id, publish_time_ms) = EncodedMessage::sealed(stored)?;
    let metadata = Metadata { message_id: Some(id.to_owned()), publish_time_ms };
    Some(Input { message: EncodedMessage::scan_system(stored.clone()).ok()?, metadata })
}

/// A transformed message with the id and the time of the stored one.
fn resealed(message: &EncodedMessage, stored: &Bytes) -> Bytes {
    let (id, time_ms) = EncodedMessage::sealed(stored).unwrap_or_default();
    let mut wire = Vec::with_capacity(message.wire().len() + Seal::BYTES);
    message.seal(id.parse().unwrap_or_default(), time_ms, &mut wire);
    wire.into()
}
