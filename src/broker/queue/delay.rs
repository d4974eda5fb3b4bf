//! Messages without an ordering key that wait for their time, in about one byte each.
//!
//! Only the earliest messages of a block have their own time. The later ones are in a few groups, each about three times as large
//! as all before it, and a group wakes whole at the time of its earliest member. The consumer reads the others' times again and
//! defers them again, which happens about three times to each message. So nothing wakes late, and nothing wakes unless some
//! message is due.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    SeqSet,
    bits::{BLOCK, Bits, block_of, offset_of},
};

/// The messages of a block that have their own time.
const EXACT: usize = 64;
/// A group is full when it has this many times the messages that wake before it.
const GROWTH: usize = 3;
/// Estimated heap bytes of a block with its entries in both trees.
const BLOCK_BYTES: u64 = 200;

/// Stored in checkpoints. The encoding is positional.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Schedule {
    blocks: BTreeMap<u64, Block>,
    /// Each block's next time, with its number.
    wakes: BTreeSet<(u64, u64)>,
    waiting: u64,
    woken: SeqSet,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Block {
    /// Ascending.
    exact: Vec<Timed>,
    /// Ascending by time.
    groups: Vec<Group>,
}

/// A time and an offset in one number, which sorts by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Timed(u64);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Group {
    wake_ms: u64,
    members: Bits,
}

impl Timed {
    fn new(wake_ms: u64, offset: usize) -> Self {
        Self(wake_ms.min(u64::MAX / BLOCK) * BLOCK + offset as u64)
    }

    fn wake_ms(self) -> u64 {
        self.0 / BLOCK
    }

    fn offset(self) -> usize {
        offset_of(self.0)
    }
}

impl Block {
    fn next_wake_ms(&self) -> Option<u64> {
        self.exact.first().map(|timed| timed.wake_ms()).into_iter().chain(self.groups.first().map(|group| group.wake_ms)).min()
    }

    fn len(&self) -> u64 {
        (self.exact.len() + self.groups.iter().map(|group| group.members.count()).sum::<usize>()) as u64
    }

    fn wake_ms(&self, offset: usize) -> Option<u64> {
        let exact = self.exact.iter().find(|timed| timed.offset() == offset).map(|timed| timed.wake_ms());
        exact.or_else(|| self.groups.iter().find(|group| group.members.get(offset)).map(|group| group.wake_ms))
    }

    fn insert(&mut self, timed: Timed) {
        if self.exact.len() == EXACT {
            let Some(latest) = self.exact.pop_if(|latest| *latest > timed) else { return self.add_to_group(timed) };
            self.add_to_group(latest);
        }
        self.exact.insert(self.exact.partition_point(|other| *other < timed), timed);
    }

    /// Uses the group before the message's time, or else the one after it, or else a new one between them.
    fn add_to_group(&mut self, timed: Timed) {
        let next = self.groups.partition_point(|group| group.wake_ms <= timed.wake_ms());
        let has_room = |at: &usize| {
            let before = EXACT + self.groups[..*at].iter().map(|group| group.members.count()).sum::<usize>();
            self.groups.get(*at).is_some_and(|group| group.wake_ms == timed.wake_ms() || group.members.count() < GROWTH * before)
        };
        let found = next.checked_sub(1).into_iter().chain([next]).find(has_room);
        if found.is_none() {
            self.groups.reserve_exact(1);
            self.groups.insert(next, Group { wake_ms: timed.wake_ms(), members: Bits::default() });
        }
        let group = &mut self.groups[found.unwrap_or(next)];
        group.wake_ms = group.wake_ms.min(timed.wake_ms());
        group.members.set(timed.offset());
    }

    fn remove(&mut self, offsets: &Bits) {
        self.exact.retain(|timed| !offsets.get(timed.offset()));
        self.groups.iter_mut().for_each(|group| group.members = group.members.without(offsets));
        self.groups.retain(|group| !group.members.is_empty());
    }

    /// The messages that wake by a time.
    fn due(&self, now_ms: u64) -> Bits {
        let groups = self.groups.iter().take_while(|group| group.wake_ms <= now_ms);
        let mut due = groups.fold(Bits::default(), |due, group| due.or(&group.members));
        self.exact.iter().take_while(|timed| timed.wake_ms() <= now_ms).for_each(|timed| due.set(timed.offset()));
        due
    }
}

impl Schedule {
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All messages, woken or not.
    pub fn len(&self) -> u64 {
        self.waiting + self.woken.len()
    }

    /// The messages that have not woken.
    pub fn waiting(&self) -> u64 {
        self.waiting
    }

    pub fn waiting_set(&self) -> SeqSet {
        let mut set = SeqSet::default();
        self.blocks.iter().for_each(|(index, block)| set.insert_bits(*index, &block.due(u64::MAX)));
        set
    }

    /// The messages that may be leased.
    pub fn woken(&self) -> &SeqSet {
        &self.woken
    }

    pub fn next_wake_ms(&self) -> Option<u64> {
        self.wakes.first().map(|(wake_ms, _)| *wake_ms)
    }

    /// `None` unless the message is waiting.
    pub fn wake_ms(&self, sequence: u64) -> Option<u64> {
        self.blocks.get(&block_of(sequence))?.wake_ms(offset_of(sequence))
    }

    /// Estimated heap bytes.
    pub fn memory_bytes(&self) -> u64 {
        let blocks = self.blocks.len() as u64;
        let exact = self.waiting.min(blocks * EXACT as u64);
        blocks * BLOCK_BYTES + exact * size_of::<Timed>() as u64 + (self.waiting - exact) / 2 + self.woken.memory_bytes()
    }

    /// Adds a message that the schedule does not have. It wakes at `until_ms` or earlier.
    pub fn insert(&mut self, sequence: u64, until_ms: u64) {
        self.change(block_of(sequence), |block| block.insert(Timed::new(until_ms, offset_of(sequence))));
    }

    pub fn remove(&mut self, sequence: u64) {
        if !self.woken.remove(sequence) && self.blocks.contains_key(&block_of(sequence)) {
            let offset = offset_of(sequence);
            self.change(block_of(sequence), |block| block.remove(&Bits::range(offset..offset + 1)));
        }
    }

    pub fn remove_before(&mut self, end: u64) {
        self.woken.remove_range(0..end);
        for index in self.blocks.range(..=block_of(end)).map(|(index, _)| *index).collect::<Vec<_>>() {
            let count = (end - index * BLOCK).min(BLOCK) as usize;
            self.change(index, |block| block.remove(&Bits::first(count)));
        }
    }

    /// Wakes what is due by a time, and returns whether there was anything.
    pub fn advance(&mut self, now_ms: u64) -> bool {
        let before = self.waiting;
        while let Some((_, index)) = self.wakes.first().copied().filter(|(wake_ms, _)| *wake_ms <= now_ms) {
            let due = self.blocks.get(&index).map(|block| block.due(now_ms)).unwrap_or_default();
            self.change(index, |block| block.remove(&due));
            self.woken.insert_bits(index, &due);
        }
        self.waiting < before
    }

    fn change(&mut self, index: u64, change: impl FnOnce(&mut Block)) {
        let block = self.blocks.entry(index).or_default();
        let before = block.next_wake_ms();
        self.waiting -= block.len();
        change(block);
        self.waiting += block.len();
        let after = block.next_wake_ms();
        if after != before {
            if let Some(wake_ms) = before {
                self.wakes.remove(&(wake_ms, index));
            }
            self.wakes.extend(after.map(|wake_ms| (wake_ms, index)));
        }
        if after.is_none() {
            self.blocks.remove(&index);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    /// Acts as the consumer until nothing waits. Returns how often it read each message on average, and the most groups in a block.
    fn deliver_all(times: &[u64]) -> (f64, usize) {
        let mut schedule = Schedule::default();
        (0..).zip(times).for_each(|(sequence, time)| schedule.insert(sequence, *time));
        let (mut reads, mut delivered, mut most_groups) = (0, 0, 0);
        while let Some(now_ms) = schedule.next_wake_ms() {
            most_groups = schedule.blocks.values().map(|block| block.groups.len()).fold(most_groups, usize::max);
            assert!(!schedule.advance(now_ms - 1) && schedule.advance(now_ms));
            let before = delivered;
            for sequence in schedule.woken().iter_from(0).collect::<Vec<_>>() {
                let time = times[sequence as usize];
                assert!(time >= now_ms, "message {sequence} woke late");
                schedule.remove(sequence);
                reads += 1;
                if time > now_ms {
                    schedule.insert(sequence, time);
                } else {
                    delivered += 1;
                }
            }
            assert!(delivered > before, "nothing was due at {now_ms}");
            assert_eq!(schedule.len(), (times.len() - delivered) as u64);
        }
        assert_eq!(delivered, times.len());
        (f64::from(reads) / times.len() as f64, most_groups)
    }

    #[test]
    fn messages_wake_in_time_and_are_read_a_few_times_in_any_order() {
        let rng = &mut StdRng::seed_from_u64(1);
        let scattered: Vec<u64> = (0..3000).map(|_| rng.random_range(1..2_592_000_000)).collect();
        let ascending: Vec<u64> = (1..3000).collect();
        let descending: Vec<u64> = (1..3000).rev().collect();
        let inwards: Vec<u64> = (1..3000).map(|n| if n % 2 == 0 { n } else { 10_000 - n }).collect();
        for times in [scattered, ascending, descending, inwards] {
            let (reads, groups) = deliver_all(&times);
            assert!(reads < 6.0 && groups <= 11, "{reads} reads per message, {groups} groups");
        }
        assert_eq!(deliver_all(&[7; 3000]), (1.0, 1));
    }

    #[test]
    fn scattered_messages_are_stored_in_about_a_byte_each() {
        let (rng, mut schedule) = (&mut StdRng::seed_from_u64(1), Schedule::default());
        (0..100_000).for_each(|sequence| schedule.insert(sequence, 1_800_000_000_000 + rng.random_range(0..2_592_000_000)));
        let stored = postcard::to_allocvec(&schedule).unwrap().len() as u64;
        assert!(stored < 130_000 && stored < 2 * schedule.memory_bytes(), "{stored} bytes");
    }

    #[test]
    fn removed_messages_never_wake() {
        let mut schedule = Schedule::default();
        (0..3000).for_each(|sequence| schedule.insert(sequence, 10 + sequence % 500));
        schedule.advance(20);
        schedule.remove_before(1500);
        [1505, 2000, 2999].into_iter().for_each(|sequence| schedule.remove(sequence));
        assert_eq!((schedule.wake_ms(2999), schedule.wake_ms(1520)), (None, Some(30)));
        schedule.advance(u64::MAX);
        assert!(schedule.woken().iter_from(0).eq((1500..2999).filter(|sequence| ![1505, 2000].contains(sequence))));
        assert_eq!((schedule.waiting(), schedule.next_wake_ms()), (0, None));
    }
}
