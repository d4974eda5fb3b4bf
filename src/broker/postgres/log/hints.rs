//! What a node learns about new chunks without reading them. A write that relies on a hint verifies it.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::Header;

/// For a larger chunk, a read costs little per message.
pub const MAX_HINTED_MESSAGES: usize = 100;
/// A queue that is further behind reads the log.
const MAX_HINTS: usize = 32;
/// A longer hint is not sent to other nodes.
const MAX_TEXT_BYTES: usize = 1000;

/// A chunk without its body.
#[derive(Default, Serialize, Deserialize)]
pub struct Hint {
    pub published_ms: u64,
    /// As stored; empty if the hint has only recipients.
    pub directory: Vec<u8>,
    /// Bitmaps by queue.
    pub exclusions: BTreeMap<u64, Vec<u8>>,
    /// If present, the hint is for these queues only, and the others take nothing.
    #[serde(skip)]
    pub recipients: Option<BTreeSet<u64>>,
}

fn to_text(value: &impl Serialize) -> Option<String> {
    Some(BASE64_STANDARD_NO_PAD.encode(postcard::to_stdvec(value).ok()?))
}

fn from_text<T: DeserializeOwned>(text: &str) -> Option<T> {
    postcard::from_bytes(&BASE64_STANDARD_NO_PAD.decode(text).ok()?).ok()
}

impl Hint {
    pub fn only_recipients(recipients: BTreeSet<u64>) -> Self {
        Self { recipients: Some(recipients), ..Self::default() }
    }

    /// Any recipients come first, and end with a period.
    pub fn to_text(&self) -> Option<String> {
        let fits = |text: &String| text.len() <= MAX_TEXT_BYTES;
        let chunk = to_text(self)?;
        let Some(recipients) = &self.recipients else { return Some(chunk).filter(fits) };

        let prefix = to_text(recipients)? + ".";
        [prefix.clone() + &chunk, prefix].into_iter().find(fits)
    }

    pub fn from_text(text: &str) -> Option<Self> {
        let Some((recipients, chunk)) = text.split_once('.') else { return from_text(text) };
        Some(Self { recipients: Some(from_text(recipients)?), ..from_text(chunk).unwrap_or_default() })
    }
}

/// The hinted chunks of one queue, by end position.
#[derive(Default)]
pub struct Hints(BTreeMap<u64, Header>);

impl Hints {
    pub fn insert(&mut self, queue: u64, end: u64, hint: &Hint) {
        let excluded = hint.exclusions.get(&queue);
        let header = Header::new(end.cast_signed(), hint.published_ms.cast_signed(), &hint.directory, excluded.cloned());
        let Some(mut header) = header.ok().filter(|header| !header.is_gap()) else { return };
        header.unverified = [hint.directory.as_slice(), excluded.map_or(&[], Vec::as_slice)].concat();
        if self.0.len() >= MAX_HINTS {
            self.0.pop_first();
        }
        self.0.insert(end, header);
    }

    /// Forgets the chunks that end at or before a position.
    pub fn discard_to(&mut self, position: u64) {
        self.0.retain(|end, _| *end > position);
    }

    /// The consecutive chunks from `cursor` to `head`; `None` if any is missing.
    pub fn between(&self, mut cursor: u64, head: u64) -> Option<Vec<Header>> {
        let mut headers = Vec::new();
        while cursor < head {
            let (end, header) = self.0.range(cursor + 1..).next().filter(|(_, header)| header.positions.start == cursor)?;
            headers.push(header.clone());
            cursor = *end;
        }
        Some(headers)
    }
}
