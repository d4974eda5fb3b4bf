//! Decides which rows of a log to replace, and computes their replacements.

use std::{collections::BTreeMap, ops::Range};

use crate::broker::{
    EngineError,
    postgres::{
        encoding::{encode, encode_format_2},
        log::{Directory, SEAL_BYTES, Tally, is_set},
    },
    queue::SeqSet,
};

/// The estimated space of a gap: its two rows, and the row of the chunk that it splits off.
const GAP_BYTES: i64 = 340;
/// The column `messages` is an `int`.
const MAX_GAP_POSITIONS: u64 = i32::MAX as u64;

/// The positions that must stay.
#[derive(Default)]
pub struct Needs {
    pub certain: SeqSet,
    /// By queue. Each of these positions is needed unless it was excluded from that queue.
    pub filtered: BTreeMap<u64, SeqSet>,
    /// By queue, the position from which it rejected the chunks for which it has no row.
    pub sparse_from: BTreeMap<u64, u64>,
}

impl Needs {
    pub fn filtered_queues(&self) -> Vec<i64> {
        self.filtered.keys().map(|queue| queue.cast_signed()).collect()
    }
}

/// A row of `verdicts`.
#[derive(Clone)]
pub struct Exclusion {
    pub total: Tally,
    pub bitmap: Vec<u8>,
    pub is_sparse: bool,
}

/// A stored chunk or gap.
pub struct StoredChunk {
    pub positions: Range<u64>,
    pub end_bytes: i64,
    pub end_size: i64,
    /// Its part of the running total of space.
    pub size: i64,
    pub first_id: i64,
    pub published_ms: i64,
    pub directory: Directory,
    pub exclusions: BTreeMap<u64, Exclusion>,
}

/// The messages of a new chunk.
pub struct Live {
    pub first_id: i64,
    /// The end of the chunk that they are taken from, and where they are in its body.
    pub source: u64,
    pub body: Range<i64>,
    directory: Directory,
}

/// A new chunk, or without `live` a new gap.
pub struct Piece {
    pub positions: Range<u64>,
    pub end_bytes: i64,
    pub end_size: i64,
    size: i64,
    pub published_ms: i64,
    pub live: Option<Live>,
    pub exclusions: BTreeMap<u64, Exclusion>,
}

impl Piece {
    pub fn count(&self) -> u64 {
        self.positions.end - self.positions.start
    }

    pub fn freed(&self) -> i64 {
        if self.live.is_some() { 0 } else { self.size - GAP_BYTES }
    }

    pub fn directory(&self) -> Result<Vec<u8>, EngineError> {
        self.live.as_ref().map_or_else(|| encode_format_2(&self.count()), |live| encode(&live.directory))
    }

    /// Extends this gap by the next piece, or returns that.
    fn absorb(&mut self, next: Self) -> Option<Self> {
        if self.live.is_some() || next.live.is_some() || self.count() + next.count() > MAX_GAP_POSITIONS {
            return Some(next);
        }
        // A sparse queue rejected all of the next piece, unless that has its own row.
        let added = Tally { messages: next.count().cast_signed(), bytes: next.end_bytes - self.end_bytes };
        for exclusion in self.exclusions.values_mut().filter(|exclusion| exclusion.is_sparse) {
            exclusion.total = exclusion.total + added;
        }
        (self.positions.end, self.size) = (next.positions.end, self.size + next.size);
        (self.end_bytes, self.end_size, self.published_ms) = (next.end_bytes, next.end_size, next.published_ms);
        self.exclusions.extend(next.exclusions);
        None
    }
}

impl StoredChunk {
    fn is_gap(&self) -> bool {
        self.directory.lengths.is_empty()
    }

    /// Whether each message must stay.
    fn needed(&self, needs: &Needs) -> Vec<bool> {
        let mut needed = vec![false; self.directory.lengths.len()];
        let filtered = needs.filtered.iter().filter_map(|(queue, set)| {
            let exclusion = self.exclusions.get(queue);
            let is_sparse = needs.sparse_from.get(queue).is_some_and(|from| *from < self.positions.end);
            (exclusion.is_some() || !is_sparse).then_some((set, exclusion))
        });
        for (set, exclusion) in filtered.chain([(&needs.certain, None)]) {
            for position in set.iter_from(self.positions.start).take_while(|position| *position < self.positions.end) {
                let index = (position - self.positions.start) as usize;
                needed[index] |= !exclusion.is_some_and(|exclusion| is_set(&exclusion.bitmap, index));
            }
        }
        needed
    }

    fn as_gap(&self) -> Piece {
        let emptied = |(queue, found): (&u64, &Exclusion)| (*queue, Exclusion { bitmap: Vec::new(), ..*found });
        let Self { end_bytes, end_size, size, published_ms, .. } = *self;
        let exclusions = self.exclusions.iter().map(emptied).collect();
        Piece { positions: self.positions.clone(), end_bytes, end_size, size, published_ms, live: None, exclusions }
    }

    /// The pieces that replace this row; `None` if it stays, because splitting would not halve it.
    fn pieces(&self, needs: &Needs) -> Option<Vec<Piece>> {
        let needed = if self.is_gap() { Vec::new() } else { self.needed(needs) };
        if !needed.contains(&true) {
            return Some(vec![self.as_gap()]);
        }
        let lengths = &self.directory.lengths;
        let live_bytes: i64 = lengths.iter().zip(&needed).filter(|(_, needed)| **needed).map(|(length, _)| space(*length)).sum();
        let gaps = needed.chunk_by(bool::eq).filter(|run| !run[0]).count() as i64;
        if gaps == 0 || 2 * (live_bytes + gaps * GAP_BYTES) > self.size {
            return None;
        }
        // The running totals are known at the end, so this works backwards.
        let (mut pieces, mut rest, mut end) = (Vec::new(), self.as_gap(), lengths.len());
        let mut offset: i64 = lengths.iter().copied().map(i64::from).sum();
        for run in needed.chunk_by(bool::eq).rev() {
            let indexes = end - run.len()..end;
            let own = &lengths[indexes.clone()];
            let bytes: i64 = own.iter().copied().map(i64::from).sum();
            let mut piece = Piece {
                positions: rest.positions.end - run.len() as u64..rest.positions.end,
                size: if indexes.start == 0 { rest.size } else { own.iter().copied().map(space).sum() },
                live: run[0].then(|| Live {
                    first_id: self.first_id + indexes.start as i64,
                    source: self.positions.end,
                    body: offset - bytes..offset,
                    directory: Directory {
                        lengths: own.to_vec(),
                        keys: self.directory.keys.get(indexes.clone()).unwrap_or_default().to_vec(),
                    },
                }),
                exclusions: rest.exclusions.clone(),
                ..rest
            };
            let exclusions = self.exclusions.values().zip(piece.exclusions.values_mut()).zip(rest.exclusions.values_mut());
            for ((stored, new), before) in exclusions {
                new.bitmap = vec![0; if run[0] { run.len().div_ceil(8) } else { 0 }];
                for (at, length) in own.iter().enumerate().filter(|(at, _)| is_set(&stored.bitmap, indexes.start + at)) {
                    before.total = before.total - Tally::one(length + SEAL_BYTES);
                    new.bitmap.get_mut(at / 8).into_iter().for_each(|byte| *byte |= 1 << (at % 8));
                }
            }
            rest.end_bytes -= bytes + run.len() as i64 * i64::from(SEAL_BYTES);
            (rest.positions.end, rest.end_size, rest.size) =
                (piece.positions.start, rest.end_size - piece.size, rest.size - piece.size);
            (end, offset) = (indexes.start, offset - bytes);
            pieces.push(piece);
        }
        pieces.reverse();
        Some(pieces)
    }
}

/// A lower bound on what a message added to its chunk's estimated space.
fn space(length: u32) -> i64 {
    i64::from(length + length / 20)
}

/// One batch of a pass.
#[derive(Default)]
pub struct Plan {
    /// The positions whose rows are replaced.
    pub ranges: Vec<Range<u64>>,
    pub pieces: Vec<Piece>,
    /// The space that this frees.
    pub gain: i64,
}

impl Plan {
    /// `rows` are consecutive.
    pub fn new(rows: &[StoredChunk], needs: &Needs) -> Self {
        let (mut plan, mut pieces, mut freed_before) = (Self::default(), Vec::<Piece>::new(), 0);
        for row in rows {
            let Some(replacements) = row.pieces(needs) else {
                plan.add(std::mem::take(&mut pieces), std::mem::take(&mut freed_before));
                continue;
            };
            freed_before += if row.is_gap() { row.size - GAP_BYTES } else { 0 };
            for piece in replacements {
                let separate = match pieces.last_mut() {
                    Some(last) => last.absorb(piece),
                    None => Some(piece),
                };
                pieces.extend(separate);
            }
        }
        plan.add(pieces, freed_before);
        plan
    }

    /// Adds consecutive pieces if they take less space than the rows that they replace.
    fn add(&mut self, pieces: Vec<Piece>, freed_before: i64) {
        let gain = pieces.iter().map(Piece::freed).sum::<i64>() - freed_before;
        if let (Some(first), Some(last), 1..) = (pieces.first(), pieces.last(), gain) {
            self.ranges.push(first.positions.start..last.positions.end);
            self.pieces.extend(pieces);
            self.gain += gain;
        }
    }
}
