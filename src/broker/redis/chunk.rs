//! Chunks outside the hot path: as entries of an index, and opened into their messages.

use std::sync::Arc;

use bytes::Bytes;
use redis::Value;

use super::{
    codec::{FLAG_GAPS, FLAG_SHARED, Part, Reader},
    keys,
};
use crate::{
    broker::{EngineError, Filter},
    model::EncodedMessage,
};

/// Names the payloads that the index of a queue or topic refers to.
pub struct PayloadKeys {
    pub base: Arc<str>,
    pub topic: Arc<str>,
}

impl PayloadKeys {
    pub fn get(&self, id: u64, flags: u8) -> String {
        if flags & FLAG_SHARED == 0 { keys::payload(&self.base, id) } else { keys::shared_payload(&self.topic, id) }
    }
}

/// An entry of a queue's index, of a topic's log or of a snapshot.
#[derive(Debug)]
pub struct Entry {
    /// The entry's place in its index; in a queue, the sequence of its first message.
    pub sequence: u64,
    pub count: u16,
    pub bytes: u32,
    pub publish_ms: u64,
    pub first_id: u64,
    /// In a queue, the running total of the bytes of earlier entries.
    pub before: u64,
    payload: u64,
    flags: u8,
    keys: Vec<u8>,
    left_out: Vec<u8>,
}

impl Entry {
    /// Reads a row of `XRANGE`; answers its id too.
    ///
    /// # Errors
    /// [`EngineError::Corrupt`].
    pub fn read(row: &Value, of_queue: bool) -> Result<(String, Self), EngineError> {
        let unknown = || EngineError::Corrupt("an index has a malformed entry".into());
        let Value::Array(parts) = row else { return Err(unknown()) };
        let [Value::BulkString(id), Value::Array(fields)] = parts.as_slice() else { return Err(unknown()) };
        let [_, Value::BulkString(description)] = fields.as_slice() else { return Err(unknown()) };
        let id = String::from_utf8(id.clone()).map_err(|_| unknown())?;
        let sequence = id.split('-').next().and_then(|s| s.parse().ok()).ok_or_else(unknown)?;
        let mut from = Reader(description);
        let payload = u64::from_be_bytes(from.bytes(8)?.try_into().map_err(|_| unknown())?);
        let (count, bytes, publish_ms, first_id, flags) = (from.u16()?, from.u32()?, from.u64()?, from.u64()?, from.u8()?);
        let before = if of_queue { from.u64()? } else { 0 };
        let length = usize::from(from.u16()?);
        let keys = from.bytes(length)?.to_vec();
        Ok((id, Self { sequence, count, bytes, publish_ms, first_id, before, payload, flags, keys, left_out: from.0.to_vec() }))
    }

    /// Drops the ordering keys and exclusions, which take most of an entry's memory.
    pub fn without_details(self) -> Self {
        Self { keys: Vec::new(), left_out: Vec::new(), ..self }
    }

    pub fn has_gaps(&self) -> bool {
        self.flags & FLAG_GAPS != 0
    }

    /// The ID of the payload, if that is shared.
    pub fn shared_id(&self) -> Option<u64> {
        (self.flags & FLAG_SHARED != 0).then_some(self.payload)
    }

    pub fn payload_key(&self, keys: &PayloadKeys) -> String {
        keys.get(self.payload, self.flags)
    }

    /// As `to_item` in `lua/payloads.lua`.
    pub fn payload_item(&self) -> Vec<u8> {
        self.payload.to_be_bytes().into_iter().chain(self.shared_id().map(|_| b's')).collect()
    }

    /// Indexes that a queue's filter left out.
    pub fn left_out(&self, queue: u64) -> Vec<u16> {
        let mut from = Reader(&self.left_out);
        while let (Ok(incarnation), Ok(count)) = (from.u64(), from.u16()) {
            let Ok(list) = from.bytes(usize::from(count) * 2) else { break };
            if incarnation == queue {
                return list.chunks_exact(2).map(|b| u16::from_le_bytes([b[0], b[1]])).collect();
            }
        }
        Vec::new()
    }

    pub fn key(&self, index: u16) -> u64 {
        let at = if self.keys.len() == 8 { 0 } else { usize::from(index) * 8 };
        self.keys.get(at..at + 8).and_then(|b| b.try_into().ok()).map_or(0, u64::from_le_bytes)
    }

    /// How a part of this chunk is described in a log or a snapshot.
    pub fn describe(&self, part: &Part) -> Vec<u8> {
        // A part's description is payload, count, bytes, flags, keys; id and time go between.
        let (head, tail) = part.description.split_at(14);
        let mut out = head.to_vec();
        out.extend_from_slice(&self.publish_ms.to_le_bytes());
        out.extend_from_slice(&self.first_id.to_le_bytes());
        out.extend_from_slice(tail);
        out
    }
}

fn key_of(wire: &Bytes) -> u64 {
    EncodedMessage::scan_system(wire.clone()).map_or(0, |message| message.ordering_key_hash())
}

/// A chunk's messages as they were published.
pub struct Chunk {
    /// Distance from the first id, encoding and ordering key hash of each.
    messages: Vec<(u16, Bytes, u64)>,
}

impl Chunk {
    /// A message as it was published; empty if it has been removed.
    pub fn message(&self, index: u16) -> Bytes {
        self.messages.get(usize::from(index)).map(|(_, wire, _)| wire.clone()).unwrap_or_default()
    }

    /// How far a message's ID is from the chunk's first.
    pub(super) fn id_offset(&self, index: u16) -> u64 {
        self.messages.get(usize::from(index)).map_or(0, |(offset, ..)| (*offset).into())
    }

    /// Takes a payload apart.
    ///
    /// # Errors
    /// [`EngineError::Corrupt`].
    pub fn read(entry: &Entry, payload: Bytes) -> Result<Self, EngineError> {
        let broken = || EngineError::Corrupt(format!("chunk {:016x} has an inconsistent payload", entry.payload));
        let count = usize::from(entry.count);
        let data = count * if entry.has_gaps() { 6 } else { 4 };
        let (mut messages, mut start) = (Vec::with_capacity(count), data);
        for index in 0..count {
            let end = payload.get(index * 4..index * 4 + 4).ok_or_else(broken)?;
            let end = data + u32::from_le_bytes(end.try_into().map_err(|_| broken())?) as usize;
            let offset = if entry.has_gaps() {
                let at = count * 4 + index * 2;
                let bytes = payload.get(at..at + 2).ok_or_else(broken)?;
                u16::from_le_bytes(bytes.try_into().map_err(|_| broken())?)
            } else {
                index as u16
            };
            if end < start || end > payload.len() {
                return Err(broken());
            }
            let wire = payload.slice(start..end);
            // A queue without ordering notes no keys, and one with it may get the chunk.
            let key = if entry.keys.is_empty() { key_of(&wire) } else { entry.key(index as u16) };
            messages.push((offset, wire, key));
            start = end;
        }
        Ok(Self { messages })
    }

    /// Each message with its distance from the first ID.
    pub fn messages(&self) -> impl Iterator<Item = (usize, &Bytes)> {
        self.messages.iter().map(|(offset, wire, _)| (usize::from(*offset), wire))
    }

    /// Whether compaction has removed one of these messages. That happens to a shared payload once the entry has expired.
    pub fn lacks_any(&self, indexes: &[u16]) -> bool {
        indexes.iter().any(|index| self.messages.get(usize::from(*index)).is_none_or(|(_, wire, _)| wire.is_empty()))
    }

    /// Whether a filter lets a message pass.
    pub fn passes(&self, index: u16, filter: &Filter) -> bool {
        let message = self.messages.get(usize::from(index)).and_then(|m| EncodedMessage::scan_stored(m.1.clone()).ok());
        message.is_some_and(|message| filter(&message))
    }

    /// Some of the messages as a chunk of their own, with the same ids.
    pub fn part(&self, id: u64, indexes: &[u16]) -> Part {
        let kept: Vec<&(u16, Bytes, u64)> = indexes.iter().filter_map(|i| self.messages.get(usize::from(*i))).collect();
        let gaps = kept.iter().enumerate().any(|(at, m)| usize::from(m.0) != at);
        let mut payload = Vec::new();
        let mut end = 0u32;
        for (_, wire, _) in &kept {
            end += wire.len() as u32;
            payload.extend_from_slice(&end.to_le_bytes());
        }
        if gaps {
            kept.iter().for_each(|(offset, _, _)| payload.extend_from_slice(&offset.to_le_bytes()));
        }
        kept.iter().for_each(|(_, wire, _)| payload.extend_from_slice(wire));
        let hashes: Vec<u64> = kept.iter().map(|m| m.2).collect();
        Part::new(payload, id, kept.len() as u16, end, gaps, &hashes)
    }
}
