//! The format version in the catalog, in each topic and in each subscription.

use super::codec::foreign_data;
use crate::broker::EngineError;

/// Earlier releases reject the formats whose data they could not find. `lua/common.lua` has the same numbers.
#[derive(Clone, Copy)]
pub struct Format {
    /// The store shares payloads.
    pub shares: bool,
    /// The key is that of a colocated queue, or of a catalog that may have one.
    pub colocates: bool,
}

const NEWEST: u32 = 4;

impl Format {
    /// Returns `None` for an unsupported format.
    pub fn parse(stored: &[u8]) -> Option<Self> {
        match stored {
            b"1" => Some(Self { shares: false, colocates: false }),
            b"2" => Some(Self { shares: false, colocates: true }),
            b"3" => Some(Self { shares: true, colocates: false }),
            b"4" => Some(Self { shares: true, colocates: true }),
            _ => None,
        }
    }

    pub fn number(self) -> u32 {
        1 + u32::from(self.colocates) + 2 * u32::from(self.shares)
    }
}

/// The error for a key whose `v` field is not supported.
pub fn unsupported(key: &str, format: &str) -> EngineError {
    match format.parse::<u32>() {
        Ok(_) => EngineError::UnsupportedVersion(format!(
            "Redis key {key} has format {format}, and this release reads formats up to {NEWEST}; upgrade Landline"
        )),
        Err(_) => foreign_data(key),
    }
}
