//! Reading the payloads of leased chunks natively, and sealing their messages.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use redis::{Cmd, cmd};

use super::kept::Kept;
use crate::broker::{
    EngineError,
    engine::room::Room,
    redis::{
        calls::Share,
        codec::{FLAG_GAPS, FLAG_GIVEN, FLAG_PICKED, Set, Stored, foreign_data},
        executor::Executor,
        queues::view::QueueView,
    },
};

/// The commands that read what is wanted of a chunk.
fn reads(name: String, stored: &Stored, set: &Set, into: &mut Vec<Cmd>) {
    if stored.is_whole() {
        let mut get = cmd("GET");
        get.arg(name);
        into.push(get);
        return;
    }
    // The data first: if the offsets are unchanged afterwards, no compaction has moved it.
    let header = stored.header_bytes();
    let mut data = cmd("GETRANGE");
    data.arg(&name).arg(header + stored.from as usize).arg(header + stored.to as usize - 1);
    into.push(data);
    // Of the tables only the entries that are needed: the end of the message before, and those of the messages themselves.
    let first = usize::from(set.lo.saturating_sub(1));
    let mut ends = cmd("GETRANGE");
    ends.arg(&name).arg(first * 4).arg(usize::from(set.hi) * 4 + 3);
    into.push(ends);
    let mut gaps = cmd("GETRANGE");
    let count = usize::from(stored.count);
    if header > count * 4 {
        gaps.arg(&name).arg(count * 4 + usize::from(set.lo) * 2).arg(count * 4 + usize::from(set.hi) * 2 + 1);
        into.push(gaps);
    }
}

/// How many commands read what is wanted of a chunk.
fn values_of(stored: &Stored) -> usize {
    match (stored.is_whole(), stored.flags & FLAG_GAPS) {
        (true, _) => 1,
        (false, 0) => 2,
        (false, _) => 3,
    }
}

/// An entry of an offset table.
fn end_of(ends: &[u8], index: usize) -> Option<u32> {
    ends.as_chunks().0.get(index).map(|end| u32::from_le_bytes(*end))
}

/// Whether compaction moved the messages after the library reported their byte range. `ends` is what [`reads`] asks for.
fn has_moved(stored: &Stored, set: &Set, ends: &[u8]) -> bool {
    end_of(ends, usize::from(set.hi - set.lo.saturating_sub(1))).is_some_and(|end| end != stored.to)
}

/// Whether one of the messages was acknowledged and compacted away since it was leased.
fn lacks_messages(stored: &Stored, set: &Set, ends: &[u8], data: &[u8]) -> bool {
    let start_of = |index: u16| index.checked_sub(1).map_or(Some(0), |before| end_of(ends, usize::from(before)));
    let has_trailer = start_of(stored.count).is_some_and(|end| (end as usize) < data.len());
    has_trailer && set.iter().any(|index| start_of(index) == end_of(ends, usize::from(index)))
}

/// Puts what was read together; nothing when the payload is gone.
fn assemble(stored: &Stored, set: &Set, values: Vec<Option<Bytes>>) -> Result<Option<Vec<Bytes>>, EngineError> {
    let mut values = values.into_iter();
    let mut next = || values.next().flatten();
    if stored.is_whole() {
        let Some(payload) = next() else { return Ok(None) };
        let header = stored.header_bytes();
        let (header, data) =
            payload.split_at_checked(header).ok_or_else(|| EngineError::Corrupt("a payload is truncated".into()))?;
        if lacks_messages(stored, set, header, data) {
            return Ok(None);
        }
        return stored.seal(header, data, set).map(Some);
    }
    let (ends, gaps) = (next(), (stored.header_bytes() > usize::from(stored.count) * 4).then(&mut next));
    let (Some(ends), Some(data)) = (ends, next()) else { return Ok(None) };
    if ends.is_empty() {
        return Ok(None);
    }
    if stored.flags & FLAG_PICKED > 0 {
        return stored.seal_picked(&ends, &data, set).map(Some);
    }
    // The tables as if they had been read whole, so that sealing finds each entry at its place.
    let mut header = vec![0; stored.header_bytes()];
    let first = usize::from(set.lo.saturating_sub(1)) * 4;
    let damaged = || EngineError::Corrupt("a payload's tables are truncated".into());
    header.get_mut(first..first + ends.len()).ok_or_else(damaged)?.copy_from_slice(&ends);
    if let Some(Some(gaps)) = gaps {
        let at = usize::from(stored.count) * 4 + usize::from(set.lo) * 2;
        header.get_mut(at..at + gaps.len()).ok_or_else(damaged)?.copy_from_slice(&gaps);
    }
    stored.seal(&header, &data, set).map(Some)
}

/// Where the values of a chunk are.
enum Place {
    There(Vec<Option<Bytes>>),
    /// Among the answers of the commands, from here on.
    Read(usize),
}

/// Stands for messages that the caller has no room for.
pub(super) fn unread(set: &Set) -> Option<Vec<Bytes>> {
    Some(vec![Bytes::new(); set.len()])
}

pub struct Payloads {
    executor: Arc<Executor>,
    kept: Kept,
}

impl Payloads {
    pub fn new(executor: Arc<Executor>) -> Self {
        Self { executor, kept: Kept::default() }
    }

    async fn key_of(&self, queue: &QueueView, stored: &Stored) -> Result<String, EngineError> {
        Ok(queue.payload_keys(&self.executor).await?.get(stored.payload, stored.flags))
    }

    /// Like [`read`](Self::read), for the chunks of all of the shares.
    pub(super) async fn read_shares(&self, queue: &QueueView, shares: &[&Share]) -> Result<Vec<Option<Vec<Bytes>>>, EngineError> {
        let chunks: Vec<_> = shares.iter().flat_map(|share| &share.chunks).map(|chunk| (&chunk.stored, &chunk.set)).collect();
        let inline = shares.iter().flat_map(|share| &share.inline).cloned().collect();
        self.read(queue, &chunks, inline).await
    }

    /// Like [`read`](Self::read), but the messages are empty if the caller has no room for their byte ranges.
    pub(super) async fn read_if_admitted(
        &self,
        queue: &QueueView,
        chunks: &[(&Stored, &Set)],
        room: &mut Room,
    ) -> Result<Vec<Option<Vec<Bytes>>>, EngineError> {
        let bytes = chunks.iter().map(|(stored, _)| u64::from(stored.to.saturating_sub(stored.from))).sum();
        if room.admit(chunks.iter().map(|(_, set)| set.len()).sum(), bytes).await {
            self.read(queue, chunks, Vec::new()).await
        } else {
            Ok(chunks.iter().map(|(_, set)| unread(set)).collect())
        }
    }

    /// Reads the payloads of several chunks in one go, each that is wanted whole once; of those from which more is likely to be
    /// wanted soon some are kept. `given` is what the library read already, one chunk's values after the other's. Nothing
    /// stands for a chunk whose payload is gone.
    ///
    /// # Errors
    /// [`EngineError::Unavailable`], and [`EngineError::Corrupt`] when what was read can't be taken apart.
    pub async fn read(
        &self,
        queue: &QueueView,
        chunks: &[(&Stored, &Set)],
        given: Vec<Bytes>,
    ) -> Result<Vec<Option<Vec<Bytes>>>, EngineError> {
        let (mut commands, mut whole) = (Vec::new(), HashMap::new());
        let mut given = given.into_iter().map(Some);
        let mut places = Vec::with_capacity(chunks.len());
        for (stored, set) in chunks {
            if stored.flags & FLAG_GIVEN > 0 {
                places.push(Place::There(given.by_ref().take(values_of(stored)).collect()));
                continue;
            }
            let mut at = commands.len();
            if stored.is_whole() {
                if let Some(payload) = self.kept.take(&queue.key, stored.payload, set.len()) {
                    places.push(Place::There(vec![Some(payload)]));
                    continue;
                }
                let (first, leased) = whole.entry(stored.payload).or_insert((at, 0));
                at = *first;
                *leased += set.len();
            }
            places.push(Place::Read(at));
            if at == commands.len() {
                reads(self.key_of(queue, stored).await?, stored, set, &mut commands);
            }
        }
        let read: Vec<Option<Bytes>> = self.executor.query_all(&queue.key, commands).await?;
        for (stored, _) in chunks.iter().filter(|(stored, _)| stored.is_whole()) {
            if let Some((at, leased)) = whole.remove(&stored.payload)
                && let Some(Some(payload)) = read.get(at).filter(|_| leased > 0)
            {
                self.kept.put(&queue.key, stored.payload, payload.clone(), usize::from(stored.count).saturating_sub(leased));
            }
        }
        let mut all = Vec::with_capacity(chunks.len());
        for ((stored, set), place) in chunks.iter().zip(places) {
            let mut stored = **stored;
            let values = match place {
                Place::There(values) => values,
                Place::Read(at) => match read.get(at..at + values_of(&stored)).unwrap_or_default() {
                    [_, Some(ends), ..] if has_moved(&stored, set, ends) => {
                        (stored.from, stored.to) = (0, 0);
                        let mut whole = Vec::new();
                        reads(self.key_of(queue, &stored).await?, &stored, set, &mut whole);
                        self.executor.query_all(&queue.key, whole).await?
                    }
                    [data, tables @ ..] => tables.iter().chain([data]).cloned().collect(),
                    [] => Vec::new(),
                },
            };
            match assemble(&stored, set, values) {
                Ok(messages) => all.push(messages),
                Err(_) => return Err(foreign_data(&self.key_of(queue, &stored).await?)),
            }
        }
        Ok(all)
    }
}
