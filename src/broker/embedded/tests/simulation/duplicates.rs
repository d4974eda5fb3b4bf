//! Publishes with duplicate detection, and the results that earlier attempts with the same key allow.

use std::collections::BTreeMap;

use rand::Rng;

use super::{oracle::Fact, world::World};
use crate::broker::{conformance::key_hash, engine::deduplication::Keys};

/// A message with a key.
struct Attempt {
    number: usize,
    /// The clock when the call began, and when the message was known to be stored.
    begun_ms: u64,
    stored_by_ms: u64,
    /// Known from its own confirmation or from that of a duplicate.
    id: Option<u64>,
}

#[derive(Default)]
pub struct Attempts {
    /// `None` in a run without duplicate detection.
    window_ms: Option<u64>,
    /// By topic and key. The key is the number of the first message that had it.
    by_key: BTreeMap<(u64, usize), Vec<Attempt>>,
    key_of: BTreeMap<usize, usize>,
    /// The step of the latest seek, after which a backlog says nothing about earlier publishes.
    pub sought_at: u64,
}

impl Attempts {
    pub fn new(window_ms: Option<u64>) -> Self {
        Self { window_ms, ..Self::default() }
    }
}

impl World {
    /// Chooses keys: new ones, or those of recent messages, which may be in flight or have failed.
    pub fn choose_keys(&mut self, topic: u64, numbers: std::ops::Range<usize>) -> Option<Keys> {
        let window_ms = self.attempts.window_ms?;
        let (retries, reach, begun_ms) = (self.choose(&[0.0, 0.5, 1.0]), self.choose(&[1, 1, 3, 200]), self.now_ms());
        let from = numbers.start.saturating_sub(self.random.random_range(1..=reach * numbers.len()));
        let mut hashes = Vec::new();
        for (earlier, number) in (from..).zip(numbers.clone()) {
            let key = if earlier < numbers.start && self.random.random_bool(retries) { earlier } else { number };
            let keyed = self.random.random_bool(0.9);
            hashes.push(keyed.then(|| key_hash(key as u64)));
            if keyed {
                let attempt = Attempt { number, begun_ms, stored_by_ms: u64::MAX, id: None };
                self.attempts.by_key.entry((topic, key)).or_default().push(attempt);
                self.attempts.key_of.insert(number, key);
            }
        }
        Some(Keys { hashes, window_ms, limit: u64::MAX })
    }

    /// Checks the result of a message: its ID if it was stored, or `None` if it was rejected.
    pub fn check_first_copy(&mut self, number: usize, id: Option<u64>) {
        let (Some(window_ms), Some(key)) = (self.attempts.window_ms, self.attempts.key_of.get(&number)) else { return };
        let attempts = self.attempts.by_key.get_mut(&(self.oracle.messages[number].topic, *key)).unwrap();
        let own = attempts.iter_mut().find(|attempt| attempt.number == number).unwrap();
        assert!(own.id.is_none() || own.id == id, "a duplicate of message {number} got the ID {:?}, not {id:?}", own.id);
        (own.id, own.stored_by_ms) = (id, self.oracle.latest_ms);
        if id.is_some() && !self.oracle.clock_went_back && self.oracle.allowed_losses == 0 {
            let begun_ms = own.begun_ms;
            for other in attempts.iter().filter(|other| other.id.is_some() && other.number != number) {
                let expired = other.begun_ms.min(begun_ms) + window_ms <= self.oracle.latest_ms;
                assert!(expired, "messages {} and {number} have one key and were both stored", other.number);
            }
        }
    }

    /// Checks a message that was confirmed as a duplicate. From now on its first copy must not be lost.
    pub fn check_duplicate(&mut self, number: usize, id: u64) {
        self.check_first_copy(number, None);
        self.oracle.set_stored(number, Fact::No);
        self.count("duplicates", 1);
        let (oracle, Attempts { window_ms, by_key, key_of, sought_at }) = (&mut self.oracle, &mut self.attempts);
        let attempts = by_key.get_mut(&(oracle.messages[number].topic, key_of[&number])).unwrap();
        let begun_ms = attempts.iter().find(|attempt| attempt.number == number).unwrap().begun_ms;
        if let Some(first) = attempts.iter().find(|attempt| attempt.id == Some(id)) {
            let expired = first.stored_by_ms + window_ms.unwrap() <= begun_ms && !oracle.clock_went_back;
            return assert!(!expired, "message {number} is a duplicate of {} after the window", first.number);
        }
        let mut possible =
            attempts.iter_mut().filter(|other| other.id.is_none() && oracle.messages[other.number].stored != Fact::No);
        let first = possible.next().unwrap_or_else(|| panic!("message {number} is a duplicate of no message"));
        if possible.next().is_some() {
            return;
        }
        (first.id, first.stored_by_ms) = (Some(id), oracle.latest_ms);
        let message = &mut oracle.messages[first.number];
        if message.begun > *sought_at && !oracle.clock_went_back {
            message.published_ms = first.begun_ms;
            let entries =
                oracle.subscriptions.values_mut().filter_map(|subscription| subscription.entries.get_mut(&first.number));
            entries.filter(|entry| !entry.ack_begun).for_each(|entry| entry.unacked = Fact::Yes);
            self.count("duplicates of unconfirmed messages", 1);
        }
    }
}
