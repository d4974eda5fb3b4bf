//! The contents of an archive's frames. The encoding is positional: any change needs a new format.

use std::{collections::BTreeMap, fmt::Display, io};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Error, archive::MAX_PAYLOAD_BYTES};
use crate::broker::{
    Kind, Record,
    engine::bulk::{Attempts, Batch, Holder, Members},
};

/// An online backup shares the node's CPU time.
const COMPRESSION_LEVEL: i32 = 1;
/// Redis computes with IDs and times as doubles.
const MAX_NUMBER: u64 = 1 << 53;

pub(super) enum Item {
    Record(Kind, Record),
    /// The following batches belong to the topic with this incarnation.
    Topic(u64),
    Batch(Batch),
}

/// Followed by the record's body, or by the messages back to back.
#[derive(Serialize, Deserialize)]
enum Head {
    Record(Kind, String),
    Topic(u64),
    Batch {
        /// The differences from the previous message's ID and publish time, and the length.
        messages: Vec<(i64, i64, u32)>,
        holders: BTreeMap<Holder, Members>,
        attempts: BTreeMap<(u64, usize), Attempts>,
    },
}

pub(super) fn corrupt(reason: impl Display) -> Error {
    Error::Corrupt(reason.to_string())
}

fn differences(values: &[u64]) -> impl Iterator<Item = i64> {
    values.iter().scan(0, |last, value| Some(value.wrapping_sub(std::mem::replace(last, *value)).cast_signed()))
}

impl Item {
    pub fn encode(self) -> io::Result<Vec<u8>> {
        let (head, data) = match self {
            Self::Record(kind, record) => (Head::Record(kind, record.name), vec![record.body]),
            Self::Topic(incarnation) => (Head::Topic(incarnation), Vec::new()),
            Self::Batch(Batch { messages, ids, published_ms, holders, attempts, corrupt: _ }) => {
                let data: Vec<Bytes> = messages.iter().map(|message| message.wire().clone()).collect();
                let columns = differences(&ids).zip(differences(&published_ms)).zip(&data);
                let messages = columns.map(|((id, time), wire)| (id, time, wire.len() as u32)).collect();
                (Head::Batch { messages, holders, attempts }, data)
            }
        };
        let mut plain = postcard::to_allocvec(&head).map_err(io::Error::other)?;
        plain.reserve(data.iter().map(Bytes::len).sum());
        data.iter().for_each(|part| plain.extend_from_slice(part));
        if zstd::zstd_safe::compress_bound(plain.len()) > MAX_PAYLOAD_BYTES {
            return Err(io::Error::other(format!("a batch of {} bytes is too large for an archive", plain.len())));
        }
        zstd::bulk::compress(&plain, COMPRESSION_LEVEL)
    }

    pub fn decode(payload: &[u8]) -> Result<Self, Error> {
        let size =
            zstd::zstd_safe::get_frame_content_size(payload).ok().flatten().filter(|size| *size <= MAX_PAYLOAD_BYTES as u64);
        let size =
            size.ok_or_else(|| corrupt(format_args!("a frame does not decompress to {MAX_PAYLOAD_BYTES} bytes or fewer")))?;
        let plain = Bytes::from(zstd::bulk::decompress(payload, size as usize).map_err(corrupt)?);
        let (head, rest) = postcard::take_from_bytes(&plain).map_err(corrupt)?;
        let mut data = plain.slice_ref(rest);
        let (messages, mut batch) = match head {
            Head::Record(kind, name) => return Ok(Self::Record(kind, Record { name, version: 0, body: data })),
            Head::Topic(incarnation) => return Ok(Self::Topic(incarnation)),
            Head::Batch { messages, holders, attempts } => (messages, Batch { holders, attempts, ..Batch::default() }),
        };
        let (mut id, mut time_ms) = (0u64, 0u64);
        for (id_step, time_step, length) in messages {
            (id, time_ms) = (id.wrapping_add_signed(id_step), time_ms.wrapping_add_signed(time_step));
            if length as usize > data.len() || id.max(time_ms) >= MAX_NUMBER {
                return Err(corrupt(format_args!("message {id} has an invalid ID, time or length")));
            }
            batch.push(id, time_ms, data.split_to(length as usize)).map_err(corrupt)?;
        }
        if batch.holders.values().any(|members| members.iter().next_back() >= Some(batch.messages.len())) {
            return Err(corrupt("a batch refers to a message that it does not contain"));
        }
        Ok(Self::Batch(batch))
    }
}
