//! The stored form of a change in progress.

use crate::broker::{
    Effect, EngineError,
    redis::{
        codec::{Reader, foreign_data},
        keys,
    },
};

/// The first byte of a note about a colocated queue. No effect has this number, so an earlier release cannot decode the note and
/// carry it out on the wrong keys.
const COLOCATED_NOTE: u8 = 0x7f;
/// For the same reason, `lua/records.lua` puts this before every note in a store that shares payloads.
const SHARING_NOTE: u8 = 0x7e;

/// A noted change: what must be done to complete it.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct Note {
    pub effect: Effect,
    pub creates: bool,
    /// The key of a new snapshot's topic, in case its queue is deleted first, or of a deleted topic that is reopened. It follows the
    /// encoded fields, where revisions before 6 ignore it.
    #[serde(skip)]
    pub topic: Option<String>,
}

impl Note {
    /// Reads one as it is stored.
    ///
    /// # Errors
    /// [`EngineError::Corrupt`].
    pub fn read(stored: &[u8]) -> Result<Self, EngineError> {
        let stored = stored.strip_prefix(&[SHARING_NOTE]).unwrap_or(stored);
        let (note, rest) = postcard::take_from_bytes::<Self>(stored.strip_prefix(&[COLOCATED_NOTE]).unwrap_or(stored))
            .map_err(|e| EngineError::Corrupt(format!("cannot decode the intent record of a change: {e}")))?;

        let topic = (!rest.is_empty()).then(|| String::from_utf8_lossy(rest).into_owned());
        Ok(Self { topic, ..note })
    }

    pub fn encode(&self, is_colocated: bool) -> Result<Vec<u8>, EngineError> {
        let prefix = if is_colocated { vec![COLOCATED_NOTE] } else { Vec::new() };
        let mut encoded =
            postcard::to_extend(self, prefix).map_err(|e| EngineError::Corrupt(format!("an effect can't be encoded: {e}")))?;

        encoded.extend(self.topic.as_deref().unwrap_or_default().bytes());
        Ok(encoded)
    }
}

/// Decodes a change in progress: its record version, when it began in seconds, and its effect.
pub fn read_pending(name: &str, pending: &[u8]) -> Result<(u64, u64, Note), EngineError> {
    let read = |mut from: Reader| {
        let (version, seconds, _has_body, length) = (from.u64()?, from.u64()?, from.u8()?, from.u32()?);
        Ok((version, seconds, Note::read(from.bytes(length as usize)?)?))
    };
    read(Reader(pending)).map_err(|_: EngineError| foreign_data(&format!("{} (for {name})", keys::INTENTS)))
}
