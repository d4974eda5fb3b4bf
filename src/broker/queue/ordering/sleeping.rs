//! A compact form for deferred keys that have a short line and nothing outstanding, as with one reminder for each customer.
//!
//! Such a key is *roused*, which gives it its full state back, before anything changes it. When its time comes it is only marked
//! as woken, because a million keys may have the same time.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use super::{Key, Keys, NOBODY, Queue};

/// A longer line takes less memory in the full form.
const MAX_LINE: usize = 8;
/// Estimated heap bytes of a message, with its key's entry in one of the sets.
const MESSAGE_BYTES: u64 = 72;
/// The keys that are roused for one lease call.
const MAX_ROUSED: usize = 1000;
/// The time of a key that has woken.
const WOKEN: u64 = 0;
/// Stands for it in a checkpoint, where 0 means that a key is not blocked.
pub(super) const LONG_AGO_MS: u64 = 1;

#[derive(Debug, Clone, Default)]
pub struct Sleeping {
    /// The time of each message's key, by key and sequence.
    messages: BTreeMap<(u64, u64), u64>,
    /// Times with their keys.
    waiting: BTreeSet<(u64, u64)>,
    /// First sequences with their keys, so that neighbors in the index are delivered together.
    woken: BTreeSet<(u64, u64)>,
}

impl Key {
    pub(super) fn can_sleep(&self) -> bool {
        self.blocked_until_ms > 0 && self.out.is_empty() && self.overflow.is_none() && (1..=MAX_LINE).contains(&self.line.len())
    }
}

impl Sleeping {
    pub fn message_count(&self) -> u64 {
        self.messages.len() as u64
    }

    pub fn key_count(&self) -> usize {
        self.waiting.len() + self.woken.len()
    }

    pub fn woken_count(&self) -> usize {
        self.woken.len()
    }

    pub fn memory_bytes(&self) -> u64 {
        self.message_count() * MESSAGE_BYTES
    }

    pub fn next_wake_ms(&self) -> Option<u64> {
        self.waiting.first().map(|(until_ms, _)| *until_ms)
    }

    /// Every key with its time, which is in the past for one that has woken.
    pub fn times(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.woken.iter().map(|(_, key)| (LONG_AGO_MS, *key)).chain(self.waiting.iter().copied())
    }

    pub fn waiting_keys(&self) -> impl Iterator<Item = u64> + '_ {
        self.waiting.iter().map(|(_, key)| *key)
    }

    /// `None` unless the key is here.
    pub fn until_ms(&self, key: u64) -> Option<u64> {
        self.messages.range((key, 0)..=(key, u64::MAX)).next().map(|(_, until_ms)| *until_ms)
    }

    pub fn line(&self, key: u64) -> impl Iterator<Item = u64> + '_ {
        self.messages.range((key, 0)..=(key, u64::MAX)).map(|((_, sequence), _)| *sequence)
    }

    /// The key and the sequence of each message of these keys that has not woken.
    pub fn waiting_messages(&self, keys: RangeInclusive<u64>) -> impl Iterator<Item = (u64, u64)> + '_ {
        let messages = self.messages.range((*keys.start(), 0)..=(*keys.end(), u64::MAX));
        messages.filter(|(_, until_ms)| **until_ms != WOKEN).map(|(message, _)| *message)
    }

    pub fn woken_messages(&self) -> impl Iterator<Item = u64> + '_ {
        self.woken.iter().flat_map(|(_, key)| self.line(*key))
    }

    /// The full form of a key.
    pub(super) fn get(&self, key: u64) -> Option<Key> {
        Some(Key { blocked_until_ms: self.until_ms(key)?, line: self.line(key).collect(), ..Key::default() })
    }

    pub(super) fn insert(&mut self, key: u64, state: &Key) {
        debug_assert!(state.can_sleep() && self.until_ms(key).is_none());
        self.messages.extend(state.line.iter().map(|sequence| ((key, *sequence), state.blocked_until_ms)));
        self.waiting.insert((state.blocked_until_ms, key));
    }

    fn remove(&mut self, key: u64) -> Option<Key> {
        let state = self.get(key)?;
        self.waiting.remove(&(state.blocked_until_ms, key));
        self.woken.remove(&(state.first()?, key));
        for sequence in &state.line {
            self.messages.remove(&(key, *sequence));
        }
        Some(state)
    }

    /// Wakes the keys that are due by a time, and returns whether there were any.
    pub fn advance(&mut self, now_ms: u64) -> bool {
        let before = self.woken.len();
        while let Some((_, key)) = self.waiting.first().copied().filter(|(until_ms, _)| *until_ms <= now_ms) {
            self.waiting.pop_first();

            let mut line = self.messages.range_mut((key, 0)..=(key, u64::MAX)).peekable();
            self.woken.extend(line.peek().map(|((_, first), _)| (*first, key)));
            line.for_each(|(_, until_ms)| *until_ms = WOKEN);
        }
        self.woken.len() > before
    }
}

impl Keys {
    /// Does nothing unless the key is in the compact form.
    pub(super) fn rouse(&mut self, key: u64) {
        let Some(mut state) = self.sleeping.remove(key) else { return };
        if state.blocked_until_ms == WOKEN {
            state.offered_to = Some(NOBODY);
            self.free.push_back(key);
        } else {
            self.blocked.insert((state.blocked_until_ms, key));
            self.deferred.insert(key);
        }
        self.keys.insert(key, state);
    }

    /// Offers enough woken keys for a lease call, and at least one, so that busy keys cannot starve them.
    pub fn rouse_woken(&mut self, max_messages: usize) {
        for _ in 0..max_messages.min(MAX_ROUSED).saturating_sub(self.free.len()).max(1) {
            let Some(&(_, key)) = self.sleeping.woken.first() else { return };
            self.rouse(key);
        }
    }

    /// Whether the only free keys are those that have yet to be roused.
    pub fn needs_rousing(&self) -> bool {
        self.free.is_empty() && !self.sleeping.woken.is_empty()
    }
}

impl Queue {
    /// Gives a key the compact form, if it can have it.
    pub(in crate::broker::queue) fn put_to_sleep(&mut self, key: u64) {
        let Keys { keys, blocked, deferred, sleeping, .. } = &mut self.keys;
        let Some(state) = keys.get(&key).filter(|state| state.can_sleep() && deferred.contains(&key)) else { return };

        // These were released without having reached a consumer.
        for sequence in &state.line {
            if self.retries.get(sequence).is_some_and(|retry| retry.failures == 0) {
                self.retries.remove(sequence);
            }
        }

        sleeping.insert(key, state);
        blocked.remove(&(state.blocked_until_ms, key));
        deferred.remove(&key);
        keys.remove(&key);
    }
}
