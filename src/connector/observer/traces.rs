//! What the use cases tell the tracer, where there is one.

use crate::{connector::ConnectorError, model::EncodedMessage, telemetry::Facts};

/// What spans tell of a stored message.
pub fn facts(wire: &[u8], delivery_attempt: u32) -> Facts {
    let message_id = EncodedMessage::sealed(wire).map_or_else(String::new, |(id, _)| id.to_owned());
    Facts { message_id, delivery_attempt }
}

/// The kind of an error, of which there are few.
pub(crate) fn kind(error: &ConnectorError) -> String {
    format!("{error:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}
