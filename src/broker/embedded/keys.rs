//! The keys that detect duplicate publishes.
//!
//! All unexpired keys are in memory. They reach the log in the record that stores their messages. A checkpoint appends each full
//! page of keys to the log once and from then on only refers to it, so its cost does not grow with the window.

mod lookup;
mod stored;
mod window;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::stored::StoredKeys;
use self::window::Window;
use super::{log::LogError, op::Op};

/// Memory per key: 24 bytes in its page, and 10 to 21 in the lookup table.
pub const KEY_BYTES: u64 = 45;
/// Keys that are removed while the lock is held, beyond those that an append replaces.
const REMOVALS: u64 = 8192;
/// The format that introduced keys.
const FORMAT: u32 = 3;

/// Little-endian. Unlike `u128`, it needs no padding.
pub type Hash = [u8; 16];

/// The keys of one append. They follow the [`Op`] in the record's header, where earlier releases ignore them.
#[derive(Debug, Serialize, Deserialize)]
pub struct Recorded {
    pub topic: u64,
    pub now_ms: u64,
    pub window_ms: u64,
    pub limit: u64,
    pub first_id: u64,
    /// Each key with the offset of its message's ID from `first_id`.
    pub keys: Vec<(Hash, u32)>,
}

impl Recorded {
    /// Adds the keys to an encoded [`Op`].
    pub fn encode(&self, mut header: Vec<u8>) -> postcard::Result<Vec<u8>> {
        header.reserve(64 + self.keys.len() * (size_of::<Hash>() + 2));
        postcard::to_extend(&(FORMAT, self), header)
    }
}

/// Decodes the header of a record.
pub fn decode_record(header: &[u8]) -> Result<(Op, Option<Recorded>), LogError> {
    let unreadable = |error| LogError::Corrupt(format!("unreadable record: {error}"));
    let (mut op, mut rest) = postcard::take_from_bytes(header).map_err(unreadable)?;
    if let Op::Append { recipients, .. } = &mut op
        && let Ok((super::op::RECIPIENTS_FORMAT, encoded)) = postcard::take_from_bytes(rest)
    {
        let (decoded, keys) = postcard::take_from_bytes(encoded).map_err(unreadable)?;
        *recipients = Some(decoded);
        rest = keys;
    }
    if rest.is_empty() {
        return Ok((op, None));
    }
    match (op, postcard::take_from_bytes(rest).map_err(unreadable)?) {
        (op, (FORMAT, keys)) => Ok((op, Some(postcard::from_bytes(keys).map_err(unreadable)?))),
        (Op::Use { now_ms, queue }, (super::op::DEFER_FORMAT, messages)) => {
            Ok((Op::Defer { now_ms, queue, messages: postcard::from_bytes(messages).map_err(unreadable)? }, None))
        }
        (Op::Use { now_ms, queue }, (super::op::RESCHEDULE_FORMAT, change)) => {
            Ok((Op::Reschedule { now_ms, queue, change: postcard::from_bytes(change).map_err(unreadable)? }, None))
        }
        (Op::Use { now_ms, queue: snapshot }, (super::op::CLOSE_SNAPSHOT_FORMAT, [])) => {
            Ok((Op::CloseSnapshot { now_ms, snapshot }, None))
        }
        (_, (format, _)) => Err(LogError::UnsupportedVersion(format!("the log has a record of format {format}"))),
    }
}

/// The keys of all topics. A topic without keys has no entry.
#[derive(Default)]
pub struct KeyStore {
    topics: BTreeMap<u64, Window>,
    count: u64,
}

impl KeyStore {
    /// The keys in memory, including expired ones that have not been removed yet.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The messages that are duplicates, by index, with the IDs of their first copies.
    pub fn find(&self, topic: u64, hashes: &[Option<u128>], now_ms: u64) -> Vec<(u32, u64)> {
        let Some(window) = self.topics.get(&topic) else { return Vec::new() };
        (0..).zip(hashes).filter_map(|(at, hash)| Some((at, window.find(&hash.as_ref()?.to_le_bytes(), now_ms)?))).collect()
    }

    /// How many keys a topic may keep if all topics together may keep `budget`: half of what the others leave. A topic that
    /// is over its share shrinks gradually.
    pub fn share(&self, topic: u64, budget: u64) -> u64 {
        let own = self.topics.get(&topic).map_or(0, Window::count);
        (budget.saturating_sub(self.count - own) / 2).max(budget / 256).max(own.saturating_sub(REMOVALS))
    }

    /// Adds keys. Returns how many unexpired ones the limit has pushed out.
    pub fn record(&mut self, recorded: &Recorded) -> u64 {
        let window = self.topics.entry(recorded.topic).or_default();
        self.count -= window.count();
        for (hash, offset) in &recorded.keys {
            window.push(*hash, recorded.first_id + u64::from(*offset), recorded.now_ms + recorded.window_ms);
        }
        let forgotten = window.truncate(recorded.limit, recorded.now_ms);
        self.count += window.count();
        forgotten
    }

    /// Removes some of the expired keys. Returns whether there may be more.
    pub fn expire(&mut self, now_ms: u64) -> bool {
        let mut left = REMOVALS;
        self.topics.retain(|_, window| {
            let removed = window.expire(now_ms, left);
            left -= removed;
            window.count() > 0
        });
        self.count -= REMOVALS - left;
        left == 0
    }

    pub fn remove_topic(&mut self, topic: u64) {
        self.count -= self.topics.remove(&topic).map_or(0, |window| window.count());
    }

    /// The clock was set back. Keys keep the time that they had left.
    pub fn set_back(&mut self, by_ms: u64) {
        for page in self.topics.values_mut().flat_map(|window| &mut window.pages) {
            page.base_ms = page.base_ms.saturating_sub(by_ms);
        }
    }
}
