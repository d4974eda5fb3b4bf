//! A set of sequence numbers whose size depends on its gaps, not on its length.

use std::{collections::BTreeMap, ops::Range};

use serde::{Deserialize, Serialize};

use super::bits::{BLOCK, Bits, block_of, block_range, offset_of};

/// Estimated heap bytes of a part, including its share of a half-full tree node.
const PART_BYTES: u64 = 64;

/// A non-empty piece of a set. No two parts have members in the same block.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Part {
    /// Consecutive sequences, in any number of blocks.
    Run(Range<u64>),
    /// One block with gaps.
    Bitmap(Box<Bits>),
}

/// Runs of sequences, with a bitmap for each block that has gaps.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SeqSet {
    /// Keyed by the last block of each part, so that consuming a run from its start does not change the tree.
    parts: BTreeMap<u64, Part>,
    len: u64,
}

/// The offsets of `range` within a block.
fn offsets(range: &Range<u64>, index: u64) -> Range<usize> {
    let clamp = |sequence: u64| sequence.saturating_sub(index * BLOCK).min(BLOCK) as usize;
    clamp(range.start)..clamp(range.end)
}

impl SeqSet {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The first part that ends in or after a block.
    fn part_from(&self, index: u64) -> Option<(&u64, &Part)> {
        self.parts.first_key_value().filter(|(last, _)| **last >= index).or_else(|| self.parts.range(index..).next())
    }

    pub fn contains(&self, sequence: u64) -> bool {
        match self.part_from(block_of(sequence)) {
            Some((_, Part::Run(run))) => run.contains(&sequence),
            Some((index, Part::Bitmap(bits))) => *index == block_of(sequence) && bits.get(offset_of(sequence)),
            None => false,
        }
    }

    /// The smallest member at or after `from`.
    pub fn next(&self, mut from: u64) -> Option<u64> {
        loop {
            let (last, part) = self.part_from(block_of(from))?;
            let start = last * BLOCK;
            let found = match part {
                Part::Run(run) => (from < run.end).then(|| from.max(run.start)),
                Part::Bitmap(bits) => bits.next(from.saturating_sub(start) as usize).map(|at| start + at as u64),
            };
            if found.is_some() {
                return found;
            }
            from = start + BLOCK;
        }
    }

    /// The members at or after `from`, ascending.
    pub fn iter_from(&self, from: u64) -> impl Iterator<Item = u64> + '_ {
        std::iter::successors(self.next(from), |sequence| self.next(sequence + 1))
    }

    /// The members as ascending ranges, some of which may be adjacent.
    pub fn runs(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.parts.iter().flat_map(|(index, part)| match part {
            Part::Run(run) => vec![run.clone()],
            Part::Bitmap(bits) => {
                let members: Vec<u64> = bits.iter().map(|at| index * BLOCK + at as u64).collect();
                members.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len() as u64).collect()
            }
        })
    }

    /// The members in one block.
    pub fn bits(&self, index: u64) -> Bits {
        match self.part_from(index) {
            Some((_, Part::Run(run))) => Bits::range(offsets(run, index)),
            Some((last, Part::Bitmap(bits))) if *last == index => **bits,
            _ => Bits::default(),
        }
    }

    /// The number of members in one block.
    pub fn count_in(&self, index: u64) -> usize {
        match self.part_from(index) {
            Some((_, Part::Run(run))) => offsets(run, index).len(),
            Some((last, Part::Bitmap(bits))) if *last == index => bits.count(),
            _ => 0,
        }
    }

    /// The blocks that have members at or after `from`, ascending.
    pub fn indexes_from(&self, from: u64) -> impl Iterator<Item = u64> + '_ {
        std::iter::successors(self.next(from).map(block_of), |index| self.next((index + 1) * BLOCK).map(block_of))
    }

    /// The members, block by block.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, Bits)> + '_ {
        self.indexes_from(0).map(|index| (index, self.bits(index)))
    }

    pub fn insert(&mut self, sequence: u64) {
        self.insert_range(sequence..sequence + 1);
    }

    pub fn insert_range(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let (first, last) = (block_of(range.start), block_of(range.end - 1));
        if let Some(Part::Run(run)) = self.parts.get_mut(&last)
            && run.end == range.start
        {
            run.end = range.end;
            self.len += range.end - range.start;
            return;
        }
        self.insert_bits(first, &Bits::range(offsets(&range, first)));
        if first + 1 < last {
            self.clear_blocks(first + 1..last);
            self.add_run((first + 1) * BLOCK..last * BLOCK);
        }
        if first < last {
            self.insert_bits(last, &Bits::range(offsets(&range, last)));
        }
    }

    pub fn insert_bits(&mut self, index: u64, bits: &Bits) {
        self.update(index, |old| old.or(bits));
    }

    /// Removes a sequence and returns whether it was a member.
    pub fn remove(&mut self, sequence: u64) -> bool {
        let (index, at) = (block_of(sequence), offset_of(sequence));
        // Most acknowledgements are for the oldest part, which needs no search.
        let part = match self.parts.first_entry() {
            Some(first) if *first.key() >= index => Some((*first.key(), first.into_mut())),
            _ => self.parts.range_mut(index..).next().map(|(last, part)| (*last, part)),
        };
        match part {
            Some((_, Part::Run(run))) if run.start == sequence && sequence + 1 < run.end => run.start += 1,
            Some((_, Part::Run(run))) if run.contains(&sequence) => {
                self.remove_range(sequence..sequence + 1);
                return true;
            }
            Some((last, Part::Bitmap(bits))) if last == index && bits.get(at) => {
                bits.clear(at);
                if bits.is_empty() {
                    self.parts.remove(&index);
                }
            }
            _ => return false,
        }
        self.len -= 1;
        true
    }

    pub fn remove_range(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let (first, last) = (block_of(range.start), block_of(range.end - 1));
        if first + 1 < last {
            self.clear_blocks(first + 1..last);
        }
        for index in [first, last] {
            self.update(index, |old| old.without(&Bits::range(offsets(&range, index))));
        }
    }

    /// Adds the members of another set.
    pub fn insert_all(&mut self, other: &Self) {
        for (index, part) in &other.parts {
            match part {
                Part::Run(run) => self.insert_range(run.clone()),
                Part::Bitmap(bits) => self.insert_bits(*index, bits),
            }
        }
    }

    /// Removes the members of another set.
    pub fn remove_all(&mut self, other: &Self) {
        for (index, part) in &other.parts {
            match part {
                Part::Run(run) => self.remove_range(run.clone()),
                Part::Bitmap(bits) => self.update(*index, |old| old.without(bits)),
            }
        }
    }

    /// Estimated heap bytes.
    pub fn memory_bytes(&self) -> u64 {
        let bitmaps = self.parts.values().filter(|part| matches!(part, Part::Bitmap(_))).count();
        self.parts.len() as u64 * PART_BYTES + (bitmaps * size_of::<Bits>()) as u64
    }

    /// Replaces the members in one block.
    fn update(&mut self, index: u64, change: impl FnOnce(&Bits) -> Bits) {
        let old = self.bits(index);
        let bits = change(&old);
        if bits == old {
            return;
        }
        self.clear_blocks(index..index + 1);
        let Some(first) = bits.next(0) else { return };
        let count = bits.count();
        if bits == Bits::range(first..first + count) {
            let start = block_range(index).start + first as u64;
            self.add_run(start..start + count as u64);
        } else {
            self.len += count as u64;
            self.parts.insert(index, Part::Bitmap(Box::new(bits)));
        }
    }

    /// Empties a non-empty range of blocks, splitting runs that cross its ends.
    fn clear_blocks(&mut self, blocks: Range<u64>) {
        let (start, end) = (blocks.start * BLOCK, blocks.end * BLOCK);
        while let Some((&last, part)) = self.parts.range(blocks.start..).next() {
            match part {
                Part::Bitmap(bits) if last < blocks.end => {
                    self.len -= bits.count() as u64;
                    self.parts.remove(&last);
                }
                Part::Run(run) if run.start < end => {
                    let run = run.clone();
                    self.parts.remove(&last);
                    self.len -= run.end.min(end) - run.start.max(start);
                    for rest in [run.start..start, end..run.end].into_iter().filter(|rest| !rest.is_empty()) {
                        self.parts.insert(block_of(rest.end - 1), Part::Run(rest));
                    }
                }
                _ => return,
            }
        }
    }

    /// Adds a run whose blocks are empty, merging it with adjacent runs.
    fn add_run(&mut self, mut run: Range<u64>) {
        self.len += run.end - run.start;
        if let Some(previous) = block_of(run.start).checked_sub(1)
            && let Some(Part::Run(before)) = self.parts.get(&previous)
            && before.end == run.start
        {
            run.start = before.start;
            self.parts.remove(&previous);
        }
        match self.parts.range_mut(block_of(run.end)..).next() {
            Some((_, Part::Run(after))) if after.start == run.end => after.start = run.start,
            _ => _ = self.parts.insert(block_of(run.end - 1), Part::Run(run)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    /// Mostly near a block boundary.
    fn sequence(rng: &mut StdRng) -> u64 {
        rng.random_range(0..5) * BLOCK + [0, 1, 2, 500, 1022, 1023][rng.random_range(0..6)]
    }

    fn random(rng: &mut StdRng) -> (SeqSet, BTreeSet<u64>) {
        let (mut set, mut model) = (SeqSet::default(), BTreeSet::new());
        for _ in 0..12 {
            let (a, b) = (sequence(rng), sequence(rng));
            match rng.random_range(0..4) {
                0 => _ = (set.insert(a), model.insert(a)),
                1 => assert_eq!(set.remove(a), model.remove(&a)),
                2 => _ = (set.insert_range(a..b), model.extend(a..b)),
                _ => _ = (set.remove_range(a..b), model.retain(|s| !(a..b).contains(s))),
            }
            assert_eq!(set.len(), model.len() as u64);
            assert_eq!(set.contains(b), model.contains(&b));
            assert_eq!(set.next(b), model.range(b..).next().copied());
            assert_eq!(set.count_in(block_of(b)), model.range(block_range(block_of(b))).count());
        }
        (set, model)
    }

    #[test]
    fn random_operations_match_a_plain_set() {
        for seed in 0..100 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let ((mut set, model), (other, other_model)) = (random(rng), random(rng));
            let expected = if seed % 2 == 0 {
                set.insert_all(&other);
                &model | &other_model
            } else {
                set.remove_all(&other);
                &model - &other_model
            };
            assert_eq!(set.len(), expected.len() as u64, "seed {seed}");
            assert!(set.iter_from(0).eq(expected), "seed {seed}");
        }
    }

    #[test]
    fn consecutive_inserts_make_one_run() {
        let mut set = SeqSet::default();
        (0..1000).for_each(|n| set.insert_range(7 + n * 700..7 + (n + 1) * 700));
        assert_eq!((set.len(), set.parts.len()), (700_000, 1));
    }
}
