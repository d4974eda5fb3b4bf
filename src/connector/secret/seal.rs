//! What `landline move` leaves in place of the secret of a data directory. No release can read a secret from it, so none starts there.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::broker::Record;

/// Release 0.9.0 expects a number in this field, and quotes this text in its error.
const FORMAT: &str = "this data has moved to another broker";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seal {
    /// Identifies the move. The target stores it too.
    pub id: u64,
    /// The version of the marker that kept nodes out of the target during the copy.
    pub claim: u64,
    /// The body of the record that the seal has replaced.
    pub secret: Option<String>,
}

#[derive(Deserialize)]
struct Stored {
    moved: Seal,
}

impl Seal {
    pub fn read(found: &Record) -> Option<Self> {
        serde_json::from_slice::<Stored>(&found.body).ok().map(|stored| stored.moved)
    }

    pub fn body(&self) -> Bytes {
        json!({"format": FORMAT, "moved": self}).to_string().into()
    }
}

#[cfg(test)]
mod tests;
