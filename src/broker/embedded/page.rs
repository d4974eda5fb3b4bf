//! The stored encoding of one block of a topic's index: one or two bytes per message of a batch, plus its ordering key hash.

use serde::{Deserialize, Serialize};

use crate::broker::queue::{
    Location,
    bits::{BLOCK, Bits},
    topic_log::{Block, Entry},
};

/// Consecutive messages with one publish time, evenly spaced in one segment.
#[derive(Serialize, Deserialize)]
struct Run {
    /// Absent entries since the previous run.
    skipped: u16,
    /// Publish time, relative to that of the previous run.
    elapsed_ms: u64,
    segment: u32,
    offset: u32,
    /// Bytes between two messages.
    gap: u32,
    lengths: Vec<u32>,
}

#[derive(Default, Serialize, Deserialize)]
struct Page {
    runs: Vec<Run>,
    /// One per message of the runs, or none.
    keys: Vec<[u8; 8]>,
}

/// The `needed` entries of a block that are still stored, with their offsets.
pub fn entries<'a>(block: &'a Block, needed: &'a Bits) -> impl Iterator<Item = (usize, &'a Entry)> {
    block.entries.iter().enumerate().filter(|(at, entry)| needed.get(*at) && entry.is_there())
}

/// Encodes the `needed` entries of a block. The others decode as [`Entry::ABSENT`].
pub fn encode(block: &Block, needed: &Bits) -> Vec<u8> {
    let mut page = Page::default();
    let (mut next, mut time_ms, mut end) = (0, 0, 0u32);
    for (at, entry) in block.entries.iter().enumerate().filter(|(at, _)| needed.get(*at)) {
        let Location { segment, offset, length } = entry.location;
        let (gap, elapsed_ms) = (offset.wrapping_sub(end), entry.published_ms.wrapping_sub(time_ms));
        match page.runs.last_mut() {
            Some(run)
                if at == next && elapsed_ms == 0 && run.segment == segment && (run.gap == gap || run.lengths.len() == 1) =>
            {
                run.gap = gap;
                run.lengths.push(length);
            }
            _ => page.runs.push(Run { skipped: (at - next) as u16, elapsed_ms, segment, offset, gap: 0, lengths: vec![length] }),
        }
        page.keys.extend(block.keys.get(at).map(|key| key.to_le_bytes()));
        (next, time_ms, end) = (at + 1, entry.published_ms, offset.wrapping_add(length));
    }
    postcard::to_allocvec(&page).expect("vectors of integers always encode")
}

/// Decodes a block of `count` entries; `None` if the bytes are not one.
pub fn decode(bytes: &[u8], count: u32) -> Option<Block> {
    let page: Page = postcard::from_bytes(bytes).ok()?;
    let count = u64::from(count).min(BLOCK) as usize;
    let mut block = Block { entries: vec![Entry::ABSENT; count], keys: vec![0; if page.keys.is_empty() { 0 } else { count }] };
    let (mut at, mut published_ms, mut keys) = (0, 0u64, page.keys.into_iter());
    for Run { skipped, elapsed_ms, segment, mut offset, gap, lengths } in page.runs {
        at += usize::from(skipped);
        published_ms = published_ms.wrapping_add(elapsed_ms);
        for length in lengths {
            *block.entries.get_mut(at)? = Entry { published_ms, location: Location { segment, offset, length } };
            if let Some(key) = block.keys.get_mut(at) {
                *key = u64::from_le_bytes(keys.next()?);
            }
            offset = offset.wrapping_add(length).wrapping_add(gap);
            at += 1;
        }
    }
    Some(block)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block() -> Block {
        let entry =
            |(published_ms, segment, offset, length)| Entry { published_ms, location: Location { segment, offset, length } };
        let entries = [(9, 1, 100, 10), (9, 1, 114, 20), (9, 1, 138, 5), (9, 1, 200, 5), (9, 3, 50, 7), (12, 3, 8, 1)];
        Block { entries: entries.map(entry).to_vec(), keys: vec![0, 1, 2, u64::MAX, 4, 5] }
    }

    #[test]
    fn every_subset_of_a_block_round_trips() {
        for mask in 1..64 {
            let (mut needed, mut expected) = (Bits::first(6), block());
            for at in (0..6).filter(|at| (mask >> at) & 1 == 0) {
                needed.clear(at);
                (expected.entries[at], expected.keys[at]) = (Entry::ABSENT, 0);
            }
            assert_eq!(decode(&encode(&block(), &needed), 6), Some(expected));
        }
    }

    #[test]
    fn the_encoding_is_that_of_format_2() {
        let golden = [1, 1, 9, 1, 114, 4, 2, 20, 5, 2, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(encode(&block(), &Bits::range(1..3)), golden);
        assert_eq!(decode(&golden, 2), None, "more entries than the block has");
        assert_eq!(decode(&golden[..20], 6), None, "truncated");
    }
}
