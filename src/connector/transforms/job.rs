//! What the pool sends to a worker and what it gets back. Both sides run the same executable, so the encoding has no version.

use serde::{Deserialize, Serialize};

use super::Pipeline;
use crate::{
    model::{EncodedMessage, MessageTransform},
    rules::transform::{Metadata, TransformError},
};

/// The private memory of a worker process, unless its job has a slot for large transforms.
pub const SMALL_WORKER_BYTES: usize = 24 << 20;

#[derive(Clone, Serialize, Deserialize)]
pub enum Job {
    /// Has one outcome for each of the first inputs, and at least one.
    Run { pipeline: Pipeline, inputs: Vec<Input> },
    /// Loads a function without calling it. Has an outcome only if that fails.
    Check(MessageTransform),
}

/// A message for a pipeline.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Input {
    #[serde(with = "encoded")]
    pub message: EncodedMessage,
    pub metadata: Metadata,
}

/// What became of a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Passed(#[serde(with = "encoded")] EncodedMessage),
    Dropped,
    /// Which function failed, and why.
    Failed {
        function: String,
        error: TransformError,
    },
}

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub outcomes: Vec<Outcome>,
    /// The function that could not be interrupted, if any. The worker takes no further jobs.
    pub stuck: Option<MessageTransform>,
    /// The job exceeded the limits of its class and may have no outcome yet. The worker takes no further jobs.
    pub abandoned: bool,
    /// The worker has outgrown [`SMALL_WORKER_BYTES`] and takes no further jobs.
    pub outgrown: bool,
    /// One message took long.
    pub slow: bool,
}

/// What a job may use before it is abandoned. The function never sees these limits, so it cannot catch them and return a different
/// result.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Class {
    /// Up to [`SMALL_WORKER_BYTES`], and little time for each message. Only such a job may have the last free worker.
    Quick,
    /// Up to [`SMALL_WORKER_BYTES`].
    Slow,
    /// Only the interpreter's own limits apply.
    Large,
}

impl Job {
    /// The class to try first.
    pub fn class(&self) -> Class {
        let is_large = |input: &Input| input.message.wire().len() > SMALL_WORKER_BYTES / 10;
        if matches!(self, Self::Run { inputs, .. } if inputs.iter().any(is_large)) { Class::Large } else { Class::Quick }
    }

    pub fn functions(&self) -> &[MessageTransform] {
        match self {
            Self::Run { pipeline, .. } => pipeline,
            Self::Check(transform) => std::slice::from_ref(transform),
        }
    }
}

impl Outcome {
    pub fn failed(transform: &MessageTransform, error: TransformError) -> Self {
        Self::Failed { function: transform.function_name.clone(), error }
    }

    /// The size of the resulting message.
    pub fn bytes(&self) -> usize {
        if let Self::Passed(message) = self { message.wire().len() } else { 0 }
    }
}

mod encoded {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    use super::EncodedMessage;

    pub fn serialize<S: Serializer>(message: &EncodedMessage, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(message.wire())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<EncodedMessage, D::Error> {
        EncodedMessage::scan_system(<&[u8]>::deserialize(deserializer)?.to_vec().into()).map_err(D::Error::custom)
    }
}
