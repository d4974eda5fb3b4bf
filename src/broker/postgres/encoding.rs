//! The encoding of stored values.
//!
//! Encodings are positional. Expiry and backoff are derived during replay, so [`FORMAT`] covers the delivery rules as well.

use serde::{Serialize, de::DeserializeOwned};

use crate::broker::EngineError;

/// The first byte of a value that every release can read.
const FORMAT: u8 = 1;
/// The first byte of a value that has gaps or spilled messages.
const FORMAT_2: u8 = 2;
/// The first byte of a value with deferred messages.
const FORMAT_3: u8 = 3;

pub fn encode(value: &impl Serialize) -> Result<Vec<u8>, EngineError> {
    encode_as(FORMAT, value)
}

pub fn encode_format_2(value: &impl Serialize) -> Result<Vec<u8>, EngineError> {
    encode_as(FORMAT_2, value)
}

pub fn encode_format_3(value: &impl Serialize) -> Result<Vec<u8>, EngineError> {
    encode_as(FORMAT_3, value)
}

fn encode_as(format: u8, value: &impl Serialize) -> Result<Vec<u8>, EngineError> {
    postcard::to_extend(value, vec![format]).map_err(|error| EngineError::Unavailable(format!("encoding failed: {error}")))
}

pub fn is_format_2(bytes: &[u8]) -> bool {
    bytes.first() == Some(&FORMAT_2)
}

pub fn is_format_3(bytes: &[u8]) -> bool {
    bytes.first() == Some(&FORMAT_3)
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, EngineError> {
    let corrupt = || EngineError::Corrupt("a value stored in PostgreSQL cannot be decoded".into());
    match bytes {
        [FORMAT | FORMAT_2 | FORMAT_3, rest @ ..] => postcard::from_bytes(rest).map_err(|_| corrupt()),
        [] | [0, ..] => Err(corrupt()),
        [format, ..] => Err(EngineError::UnsupportedVersion(format!(
            "PostgreSQL holds data of format {format}, and this release supports up to {FORMAT_3}; upgrade Landline"
        ))),
    }
}
