//! Message transforms: checked when they are set, run on what is published to a topic and on what a subscription delivers.
//!
//! A topic's transforms run before anything is stored: an error fails the publish. A subscription's run after its filter,
//! each time a message is about to be delivered: an error is a failed delivery, and a message they drop is acknowledged. So
//! a changed function holds for the whole backlog, and nothing that a function did is stored. Source: the pages on message
//! transforms of the public documentation.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{
    Connector, DefinitionError, Error, SubscriptionEntry,
    delivery::batch::Verdict,
    draft::{TransformDraft, TransformKind},
    resources::listing::check_project,
};
use crate::{
    broker::{Backoff, DeadLetter, Leased},
    model::{
        EncodedMessage, MessageError, MessageTransform, Seal, SubscriptionName, TopicName,
        budget::Reservation,
        limits::{MAX_PULL_BYTES, MAX_TRANSFORMS, MAX_UDF_BYTES},
    },
    rules::transform::{MAX_OUTPUT_BYTES, Metadata, TransformError},
};

mod job;
mod pool;
mod process;
mod runner;

#[cfg(test)]
mod tests;

use job::{Input, Outcome};
use pool::Busy;
pub(super) use pool::{Pipeline, Pool};
pub use process::use_worker_processes;

/// Longest time for the messages of one publish. Clients give up after 60 s.
const PUBLISH_TIME: Duration = Duration::from_secs(30);
/// Longest time for the messages of one lease. A stream answers no pings meanwhile, and clients give it up after 15 s.
const LEASED_TIME: Duration = Duration::from_secs(5);
/// Longest time for a check or a trial.
const CHECK_TIME: Duration = Duration::from_secs(20);
/// Attributes of an intermediate result that a trial returns: twice those of a valid message. JSON can enlarge them sixfold.
const MAX_TRIAL_ATTRIBUTE_BYTES: usize = 256 * 1024;
/// Messages leased at once for a subscription with transforms: what can't be done in time is leased in vain.
pub(super) const MAX_LEASED: usize = 100;
/// Without a retry policy a message that failed is delivered again after a pause that doubles from this one, up to the other,
/// so that a faulty function does not keep the server busy.
const FIRST_PAUSE_MS: u64 = 100;
const LONGEST_PAUSE_MS: u64 = 10_000;
/// Transforms of a resource, disabled ones included; a bound against abuse.
const MAX_DISABLED_TOO: usize = 20;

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

/// The enabled transforms of a resource.
pub(super) fn pipeline(transforms: &[MessageTransform]) -> Pipeline {
    transforms.iter().filter(|transform| !transform.disabled).cloned().collect()
}

fn busy() -> Error {
    Error::Unavailable("timed out waiting for a message transform worker".into())
}

fn failed(function: &str, error: &TransformError) -> String {
    format!("message transform {function}: {error}")
}

impl From<Busy> for Error {
    fn from(_: Busy) -> Self {
        busy()
    }
}

/// Adds an outcome to the `total` output of a request, and to the request's share of the memory budget.
fn count_output(owner: &str, total: &mut usize, outcome: &Outcome) -> Result<(), Error> {
    *total += outcome.bytes();
    if *total > MAX_OUTPUT_BYTES {
        return Err(Error::Transform(format!(
            "the transformed messages of the request are larger than {MAX_OUTPUT_BYTES} bytes"
        )));
    }
    let reserved =
        Reservation::current().map_or(Ok(()), |reservation| reservation.grow(outcome.bytes(), || Some(owner.to_owned())));
    reserved.map_err(|error| Error::Unavailable(error.to_string()))
}

impl Connector {
    /// Checks the transforms of a resource: known kinds, at most five enabled ones, legal code that has the function, no name
    /// twice.
    ///
    /// # Errors
    /// [`Error::Argument`] naming the transform, [`DefinitionError::UnusableFunction`] with the position in its code,
    /// [`Error::Unsupported`] for other kinds.
    pub(super) async fn message_transforms(
        &self,
        owner: &str,
        drafts: &[TransformDraft],
    ) -> Result<Vec<MessageTransform>, DefinitionError> {
        let enabled = drafts.iter().filter(|draft| !draft.disabled).count();
        if enabled > MAX_TRANSFORMS {
            return Err(Error::Text(format!(
                "The request exceeds the maximum number of enabled message transforms. Maximum enabled transforms: {MAX_TRANSFORMS}. Enabled transforms: {enabled}"
            )).into());
        }
        if drafts.len() > MAX_DISABLED_TOO {
            let why = format!("there are {}, but the maximum with disabled ones is {MAX_DISABLED_TOO}", drafts.len());
            return Err(Error::argument("message_transforms", why).into());
        }
        let mut names = HashSet::new();
        let mut transforms = Vec::with_capacity(drafts.len());
        for (index, draft) in drafts.iter().enumerate() {
            let transform = self.message_transform(owner, &format!("message_transforms[{index}]"), draft).await?;
            if !names.insert(transform.function_name.clone()) {
                let why = format!("the function name '{}' is used twice", transform.function_name);
                return Err(Error::argument(&format!("message_transforms[{index}].javascript_udf.function_name"), why).into());
            }
            transforms.push(transform);
        }
        Ok(transforms)
    }

    async fn message_transform(
        &self,
        owner: &str,
        field: &str,
        draft: &TransformDraft,
    ) -> Result<MessageTransform, DefinitionError> {
        let (function_name, code) = match &draft.kind {
            TransformKind::JavaScript { function_name, code } => (function_name.clone(), code.clone()),
            TransformKind::Compression => return Err(Error::Unsupported("message_transforms.compression").into()),
            TransformKind::AiInference => return Err(Error::Unsupported("message_transforms.ai_inference").into()),
            TransformKind::Unknown => return Err(Error::argument(field, "the transform must be set, to javascript_udf").into()),
        };
        if function_name.is_empty() {
            return Err(Error::argument(&format!("{field}.javascript_udf.function_name"), "must not be empty").into());
        }
        if function_name.len() > MAX_UDF_BYTES {
            return Err(Error::argument(
                &format!("{field}.javascript_udf.function_name"),
                format!("is longer than {MAX_UDF_BYTES} bytes"),
            )
            .into());
        }
        if code.is_empty() || code.len() > MAX_UDF_BYTES {
            let why = format!("there are {} bytes, but there must be 1 to {MAX_UDF_BYTES}", code.len());
            return Err(Error::argument(&format!("{field}.javascript_udf.code"), why).into());
        }
        let transform = MessageTransform { function_name, code, disabled: draft.disabled, enabled: draft.enabled };
        // As at Google, the code of a disabled transform may be a placeholder. The update that enables it checks it.
        if transform.disabled {
            return Ok(transform);
        }
        match self.transforms.check(owner, transform.clone(), Instant::now() + CHECK_TIME).await.map_err(Error::from)? {
            Ok(()) => Ok(transform),
            Err(error) => Err(DefinitionError::UnusableFunction {
                field: format!("{field}.javascript_udf.code"),
                reason: error.to_string(),
            }),
        }
    }

    /// Checks one transform without storing it.
    ///
    /// # Errors
    /// A bad project, or what is wrong with the transform.
    pub async fn validate_transform(&self, project: &str, draft: &TransformDraft) -> Result<(), Error> {
        Ok(self.validate_transform_detailed(project, draft).await?)
    }

    pub(crate) async fn validate_transform_detailed(&self, project: &str, draft: &TransformDraft) -> Result<(), DefinitionError> {
        check_project(project)?;
        self.message_transform(project, "message_transform", &TransformDraft { disabled: false, ..draft.clone() }).await.map(drop)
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
        Ok(self.try_transforms_detailed(project, of, message, message_id).await?)
    }

    pub(crate) async fn try_transforms_detailed(
        &self,
        project: &str,
        of: TrialOf,
        message: EncodedMessage,
        message_id: Option<String>,
    ) -> Result<Vec<Tried>, DefinitionError> {
        check_project(project)?;
        let message = self.scan(message.wire().clone())?;
        let transforms = match of {
            TrialOf::Topic(name) => self.topic(&name).await?.transforms.clone(),
            TrialOf::Subscription(name) => self.subscription(&name).await?.transforms.clone(),
            TrialOf::Transforms(drafts) => pipeline(&self.message_transforms(project, &drafts).await?),
        };
        let metadata = Metadata { message_id, publish_time_ms: self.broker().now_ms() };
        let (mut tried, mut bytes) = (Vec::new(), 0);
        let mut message = message;
        for transform in transforms.iter() {
            let input = Input { message, metadata: metadata.clone() };
            let pipeline: Pipeline = [transform.clone()].into();
            let outcomes =
                self.transforms.run(project, &pipeline, &[input], Instant::now() + CHECK_TIME).await.map_err(Error::from)?;
            let mut outcome = outcomes.into_iter().next().ok_or_else(busy)?;
            // What one function makes, the next may put right.
            let attribute_bytes =
                if let Outcome::Passed(message) = &outcome { outcome.bytes() - message.data().len() } else { 0 };
            if tried.len() + 1 == transforms.len() || attribute_bytes > MAX_TRIAL_ATTRIBUTE_BYTES {
                outcome = self.legal(&pipeline, outcome, &Bytes::new());
            }
            count_output(project, &mut bytes, &outcome)?;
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

    /// What a topic's transforms make of messages about to be published; none for those they drop.
    ///
    /// # Errors
    /// [`Error::Transform`] for the first that fails, or that is no legal message any more.
    pub(super) async fn transform_published(
        &self,
        owner: &str,
        transforms: &Pipeline,
        messages: Vec<EncodedMessage>,
    ) -> Result<Vec<Option<EncodedMessage>>, Error> {
        if transforms.is_empty() {
            return Ok(messages.into_iter().map(Some).collect());
        }
        let until = Instant::now() + PUBLISH_TIME;
        let metadata = Metadata { message_id: None, publish_time_ms: self.broker().now_ms() };
        let inputs: Vec<_> = messages.into_iter().map(|message| Input { message, metadata: metadata.clone() }).collect();
        let (mut transformed, mut bytes) = (Vec::with_capacity(inputs.len()), 0);
        while transformed.len() < inputs.len() {
            for outcome in self.transforms.run(owner, transforms, &inputs[transformed.len()..], until).await? {
                count_output(owner, &mut bytes, &outcome)?;
                transformed.push(match outcome {
                    Outcome::Passed(message) => Some(
                        self.scan(message.wire().clone())
                            .map_err(|error| Error::Transform(format!("the transformed message can't be published: {error}")))?,
                    ),
                    Outcome::Dropped => None,
                    Outcome::Failed { function, error } => return Err(Error::Transform(failed(&function, &error))),
                });
            }
        }
        Ok(transformed)
    }

    /// Replaces leased messages by what the subscription's transforms make of them. A dropped message is to be acknowledged and a
    /// failed one nacked. Later messages of a failed one's ordering key are to be released, and so are those that cannot be done
    /// within [`LEASED_TIME`] or half of the lease, which get no verdict.
    ///
    /// # Errors
    /// None here; a build without transforms rejects the call.
    pub(super) async fn transform_leased(&self, entry: &SubscriptionEntry, batch: &mut [Leased]) -> Result<Vec<Verdict>, Error> {
        let ends_ms = batch.iter().map(|l| l.deadline_at_ms).min().unwrap_or_default();
        let half = Duration::from_millis(ends_ms.saturating_sub(self.broker().now_ms())) / 2;
        let outcomes = self.transform_stored(entry, batch, Instant::now() + half.min(LEASED_TIME)).await;
        let mut failed_keys = HashSet::new();
        let verdict = |(leased, outcome): (&mut Leased, Outcome)| {
            let key = if entry.subscription.enable_message_ordering { key_of(&leased.message) } else { 0 };
            if failed_keys.contains(&key) {
                return Verdict::Release;
            }
            match self.legal(&entry.transforms, outcome, &leased.message) {
                Outcome::Passed(message) => {
                    leased.message = resealed(&message, &leased.message);
                    Verdict::Keep
                }
                Outcome::Dropped => Verdict::Ack,
                Outcome::Failed { function, error } => {
                    tracing::debug!(subscription = %entry.subscription.name, "{}", failed(&function, &error));
                    let (id, _) = EncodedMessage::sealed(&leased.message).unwrap_or_default();
                    self.activity(&entry.queue).transform_failed(entry, &function, &error.to_string(), id, self.broker.now_ms());
                    failed_keys.extend((key != 0).then_some(key));
                    Verdict::Nack(backoff(entry, leased.token.attempt))
                }
            }
        };
        Ok(batch.iter_mut().zip(outcomes).map(verdict).collect())
    }

    /// A message that could not be published is no better than none: the last function failed. The server itself may have
    /// added attributes to a stored message, so that there are more than a publisher may give.
    fn legal(&self, transforms: &Pipeline, outcome: Outcome, stored: &Bytes) -> Outcome {
        let Outcome::Passed(message) = &outcome else { return outcome };
        let given = || EncodedMessage::scan_system(stored.clone()).map_or(0, |message| message.attribute_map().len());
        let error = match self.scan(message.wire().clone()) {
            Ok(_) => return outcome,
            Err(Error::Message(MessageError::TooManyAttributes(count))) if count <= given() => return outcome,
            Err(error) => error,
        };
        let function = transforms.last().map(|transform| transform.function_name.clone()).unwrap_or_default();
        Outcome::Failed { function, error: TransformError::Shape(format!("the returned message is not valid: {error}")) }
    }

    /// The outcomes of the first messages: as many as there is time for and as fit one response.
    async fn transform_stored(&self, entry: &SubscriptionEntry, batch: &[Leased], until: Instant) -> Vec<Outcome> {
        let mut inputs = Vec::with_capacity(batch.len());
        for leased in batch {
            match input(&leased.message) {
                Some(input) => inputs.push(input),
                None => {
                    tracing::error!(subscription = %entry.subscription.name, sequence = leased.token.sequence, "a stored message can't be read");
                    break;
                }
            }
        }
        let (mut outcomes, mut bytes) = (Vec::with_capacity(inputs.len()), 0);
        while outcomes.len() < inputs.len() && bytes < MAX_PULL_BYTES {
            let Ok(more) =
                self.transforms.run(entry.subscription.name.as_str(), &entry.transforms, &inputs[outcomes.len()..], until).await
            else {
                break;
            };
            for outcome in more {
                bytes += outcome.bytes();
                if bytes <= MAX_PULL_BYTES || outcomes.is_empty() {
                    outcomes.push(outcome);
                }
            }
        }
        outcomes
    }

    /// What a subscription's transforms say of dead letters: the error of each that they fail on. Nothing of it is stored with
    /// a failed delivery, so the functions are asked once more. Letters that `time` is too short for are left without.
    pub(super) async fn transform_errors(
        &self,
        entry: &SubscriptionEntry,
        letters: &[DeadLetter],
        time: Duration,
    ) -> Vec<Option<String>> {
        let mut errors = vec![None; letters.len()];
        if entry.transforms.is_empty() {
            return errors;
        }
        let until = Instant::now() + time;
        for (letter, error) in letters.iter().zip(&mut errors) {
            let Some(input) = input(&letter.message) else { continue };
            let run =
                self.transforms.run(entry.subscription.name.as_str(), &entry.transforms, std::slice::from_ref(&input), until);
            // The pool itself waits longer for a function that does not end.
            let Ok(outcomes) = tokio::time::timeout_at(until.into(), run).await else { break };
            let outcome = outcomes.map(|outcomes| outcomes.into_iter().next());
            *error = match outcome.map(|outcome| outcome.map(|outcome| self.legal(&entry.transforms, outcome, &letter.message))) {
                Ok(Some(Outcome::Failed { function, error })) => Some(failed(&function, &error)),
                Ok(_) | Err(Busy) => None,
            };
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

/// The hash of a stored message's ordering key; 0 without one.
fn key_of(stored: &Bytes) -> u64 {
    EncodedMessage::scan_system(stored.clone()).map_or(0, |message| message.ordering_key_hash())
}

/// How long a message that failed waits.
fn backoff(entry: &SubscriptionEntry, attempt: u32) -> Backoff {
    match entry.subscription.retry_policy {
        Some(_) => Backoff::Policy,
        None => Backoff::AtLeast((FIRST_PAUSE_MS << attempt.saturating_sub(1).min(16)).min(LONGEST_PAUSE_MS)),
    }
}
