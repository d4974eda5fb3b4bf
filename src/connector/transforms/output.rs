//! Limits on what functions return, and the errors of a run.

use std::sync::Arc;

use bytes::Bytes;

use super::{Pipeline, Transforms, job::Outcome, pool::Busy};
use crate::{
    budget::Reservation,
    connector::{ConnectorError, memory::reserve},
    model::{EncodedMessage, MessageError},
    rules::transform::{MAX_OUTPUT_BYTES, TransformError},
};

pub(super) fn busy() -> ConnectorError {
    ConnectorError::Unavailable("timed out waiting for a message transform worker".into())
}

pub(super) fn failed(function: &str, error: &TransformError) -> String {
    format!("message transform {function}: {error}")
}

impl From<Busy> for ConnectorError {
    fn from(_: Busy) -> Self {
        busy()
    }
}

/// Adds an outcome to the `total` output of a request, and to the request's share of the memory budget.
pub(super) fn count_output(
    reservation: Option<&Arc<Reservation>>,
    owner: &str,
    total: &mut usize,
    outcome: &Outcome,
) -> Result<(), ConnectorError> {
    *total += outcome.bytes();
    if *total > MAX_OUTPUT_BYTES {
        return Err(ConnectorError::Transform(format!(
            "the transformed messages of the request are larger than {MAX_OUTPUT_BYTES} bytes"
        )));
    }
    reserve(reservation, owner, outcome.bytes())
}

impl Transforms {
    /// Turns a result that could not be published into a failure of the last function. It may keep as many attributes as the
    /// `stored` message had, because the server adds some.
    pub(super) fn reject_invalid(&self, transforms: &Pipeline, outcome: Outcome, stored: &Bytes) -> Outcome {
        let Outcome::Passed(message) = &outcome else { return outcome };
        let given = || EncodedMessage::scan_system(stored.clone()).map_or(0, |message| message.attribute_map().len());
        let error = match self.options.scan(message.wire().clone()) {
            Ok(_) => return outcome,
            Err(ConnectorError::Message(MessageError::TooManyAttributes(count))) if count <= given() => return outcome,
            Err(error) => error,
        };
        let function = transforms.last().map(|transform| transform.function_name.clone()).unwrap_or_default();
        Outcome::Failed { function, error: TransformError::Shape(format!("the returned message is not valid: {error}")) }
    }
}
