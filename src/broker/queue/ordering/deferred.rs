//! Keys that are blocked because their first message waits for its time.

use super::{Key, Keys};

impl Keys {
    /// Blocks a key until the time of a message in its line, if that is the first. Otherwise the message is leased again in its turn.
    pub fn defer(&mut self, key: u64, sequence: u64, until_ms: u64) {
        self.rouse(key);
        let Some(state) = self.keys.get_mut(&key).filter(|state| state.line.front() == Some(&sequence)) else { return };
        self.blocked.remove(&(state.blocked_until_ms, key));
        state.blocked_until_ms = state.blocked_until_ms.max(until_ms).max(1);
        state.offered_to = None;
        self.blocked.insert((state.blocked_until_ms, key));
        self.deferred.insert(key);
    }

    /// A message is about to return to its key's line. It must not wait for the time of a later one.
    pub(super) fn make_way(&mut self, key: u64, sequence: u64) {
        if self.deferred.contains(&key) && self.keys.get(&key).is_some_and(|state| Some(sequence) < state.first()) {
            self.unblock(key);
        }
    }

    /// The message for whose time a key waits.
    pub fn deferred_at(&self, key: u64) -> Option<u64> {
        if self.deferred.contains(&key) {
            return self.keys.get(&key)?.line.front().copied();
        }
        self.sleeping.waiting_messages(key..=key).next().map(|(_, sequence)| sequence)
    }

    /// The key and the sequence of each message in the line of a deferred key, without the overflows.
    pub fn deferred_lines(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let states = self.deferred.iter().filter_map(|key| self.keys.get_key_value(key));
        let lines = states.flat_map(|(key, state)| state.line.iter().map(|sequence| (*key, *sequence)));
        lines.chain(self.sleeping.waiting_messages(0..=u64::MAX))
    }

    /// Roughly the messages in the lines of deferred keys.
    pub fn deferred_messages(&self) -> u64 {
        let states = self.deferred.iter().filter_map(|key| self.keys.get(key));
        let lines =
            states.map(|state| state.line.len() as u64 + state.overflow.as_ref().map_or(0, |overflow| overflow.messages()));
        lines.sum::<u64>() + self.sleeping.message_count() - self.sleeping.woken_count() as u64
    }

    /// The messages in the lines of the other keys, without their overflows.
    pub fn undeferred_messages(&self) -> impl Iterator<Item = u64> + '_ {
        self.undeferred().flat_map(|(_, state)| state.line.iter().copied()).chain(self.sleeping.woken_messages())
    }

    /// Those of the other keys that have an overflow.
    pub fn undeferred_overflows(&self) -> Vec<u64> {
        self.undeferred().filter(|(_, state)| state.overflow.is_some()).map(|(key, _)| *key).collect()
    }

    /// A key that still has messages outstanding is among them, so that every key is listed from its start or not at all.
    fn undeferred(&self) -> impl Iterator<Item = (&u64, &Key)> {
        self.keys.iter().filter(|(key, state)| !self.deferred.contains(key) || !state.out.is_empty())
    }
}
