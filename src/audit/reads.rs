//! Decides when a principal's reading of a subscription is recorded again.
//!
//! A record has two destinations, the log and a topic. Each has its own time, so a record that one of them has dropped is
//! repeated only there, with a later read.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    time::{Duration, Instant},
};

const INTERVAL: Duration = Duration::from_secs(3600);
/// The delay after a dropped record. It keeps a failing topic from costing something on every read.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// About 5 MB.
const MAX_READERS: usize = 100_000;
const PURGE_INTERVAL: Duration = Duration::from_secs(60);

/// A keyed hash of a principal, its key and a subscription, so that an entry's size does not depend on their names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Reader(u64);

/// A `LogEntry` on its way to the topic.
pub(crate) struct QueuedRead {
    pub(super) reader: Reader,
    pub(super) entry: String,
}

impl AsRef<str> for QueuedRead {
    fn as_ref(&self) -> &str {
        &self.entry
    }
}

/// The destinations that get a record now.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Due {
    pub log: bool,
    pub topic: bool,
}

struct Next {
    log: Instant,
    topic: Instant,
}

#[derive(Default)]
pub(super) struct Readers {
    hasher: RandomState,
    next: HashMap<Reader, Next>,
    purged: Option<Instant>,
    /// The reads for which there was no entry left.
    pub omitted: u64,
}

impl Readers {
    pub fn identify(&self, principal: &str, key_id: Option<&str>, subscription: &str) -> Reader {
        Reader(self.hasher.hash_one((principal, key_id, subscription)))
    }

    /// The caller must write the records that are due.
    pub fn admit(&mut self, reader: Reader, can_log: bool, now: Instant) -> Due {
        if !self.next.contains_key(&reader) && !self.has_space(now) {
            self.omitted += 1;
            return Due::default();
        }

        let next = self.next.entry(reader).or_insert(Next { log: now, topic: now });
        let take = |at: &mut Instant| {
            let is_due = *at <= now;
            if is_due {
                *at = now + INTERVAL;
            }
            is_due
        };
        Due { log: can_log && take(&mut next.log), topic: take(&mut next.topic) }
    }

    /// The reader's record has not reached the topic.
    pub fn retry(&mut self, reader: Reader, now: Instant) {
        if let Some(next) = self.next.get_mut(&reader) {
            next.topic = now + RETRY_DELAY;
        }
    }

    fn has_space(&mut self, now: Instant) -> bool {
        if self.purged.is_none_or(|at| now >= at + PURGE_INTERVAL) {
            self.purged = Some(now);
            self.next.retain(|_, next| next.log.max(next.topic) > now);
        }
        self.next.len() < MAX_READERS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Due = Due { log: false, topic: false };
    const BOTH: Due = Due { log: true, topic: true };

    #[test]
    fn a_reader_is_due_once_an_hour() {
        let (mut readers, start) = (Readers::default(), Instant::now());
        let [reader, other_principal, other_subscription] =
            [("a", "s"), ("b", "s"), ("a", "t")].map(|(principal, name)| readers.identify(principal, None, name));

        let due = (0..3 * 3600).filter(|second| readers.admit(reader, true, start + Duration::from_secs(*second)) != NONE);
        assert_eq!(due.collect::<Vec<_>>(), [0, 3600, 7200]);
        for other in [other_principal, other_subscription] {
            assert_eq!(readers.admit(other, true, start + 2 * INTERVAL), BOTH);
        }
    }

    #[test]
    fn a_dropped_record_is_repeated_only_where_it_is_missing() {
        let (mut readers, start) = (Readers::default(), Instant::now());
        assert_eq!(readers.admit(Reader(1), false, start), Due { log: false, topic: true });
        assert_eq!(readers.admit(Reader(1), true, start), Due { log: true, topic: false });

        readers.retry(Reader(1), start);
        assert_eq!(readers.admit(Reader(1), true, start), NONE);
        assert_eq!(readers.admit(Reader(1), true, start + RETRY_DELAY), Due { log: false, topic: true });
    }

    #[test]
    fn a_full_table_counts_new_readers_until_entries_expire() {
        let (mut readers, start) = (Readers::default(), Instant::now());
        let last = Reader(MAX_READERS as u64);
        (0..last.0).for_each(|number| assert_eq!(readers.admit(Reader(number), true, start), BOTH));

        assert_eq!((readers.admit(last, true, start), readers.omitted), (NONE, 1));
        assert_eq!((readers.admit(last, true, start + INTERVAL), readers.next.len()), (BOTH, 1));
    }
}
