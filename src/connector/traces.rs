//! What the use cases tell the tracer, where there is one.

use super::Error;
use crate::{
    model::EncodedMessage,
    telemetry::{CREATED_BY, Facts},
};

/// The context that a message was created in, if its publisher wrote it down.
#[deprecated(since = "0.3.0", note = "read the attribute `telemetry::CREATED_BY` with `EncodedMessage::attribute_of`")]
#[allow(deprecated)]
pub fn created(wire: &[u8]) -> Option<crate::telemetry::Context> {
    EncodedMessage::attribute_of(wire, CREATED_BY).and_then(crate::telemetry::Context::parse)
}

/// What spans tell of a stored message.
pub fn facts(wire: &[u8], delivery_attempt: u32) -> Facts {
    let message_id = EncodedMessage::sealed(wire).map_or_else(String::new, |(id, _)| id.to_owned());
    Facts { message_id, delivery_attempt }
}

/// The kind of an error, of which there are few.
pub(super) fn kind(error: &Error) -> String {
    format!("{error:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}
