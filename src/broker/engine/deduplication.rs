//! Duplicate detection at publish. The connector chooses each message's key. An engine looks the keys up and records them in
//! the same atomic step that stores the messages.

use crate::broker::{Append, Appended, Target};

/// The keys of the messages of one [`Append`].
#[derive(Debug, Clone)]
pub struct Keys {
    /// One per message; `None` if the message is never a duplicate. No key occurs twice.
    pub hashes: Vec<Option<u128>>,
    /// A key that this append records expires this long after the publish time. A duplicate does not extend it.
    pub window_ms: u64,
    /// A topic with more unexpired keys than this forgets its oldest.
    pub limit: u64,
}

/// The result of an append with [`Keys`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deduplicated {
    /// Has an ID for every message. That of a duplicate is the first copy's.
    pub appended: Appended,
    /// Ascending indexes of the messages that were not stored.
    pub duplicates: Vec<u32>,
    /// How many unexpired keys this append has pushed past the limit.
    pub forgotten: u64,
}

impl From<Appended> for Deduplicated {
    fn from(appended: Appended) -> Self {
        Self { appended, duplicates: Vec::new(), forgotten: 0 }
    }
}

/// The items that are not at some ascending indexes.
pub fn without<T: Clone>(items: &[T], indexes: &[u32]) -> Vec<T> {
    (0..).zip(items).filter(|(index, _)| indexes.binary_search(index).is_err()).map(|(_, item)| item.clone()).collect()
}

/// What some indexes of messages become when the messages at the ascending indexes `removed` are left out.
pub fn renumbered(indexes: &[u32], removed: &[u32]) -> Vec<u32> {
    indexes.iter().filter_map(|index| Some(index - removed.binary_search(index).err()? as u32)).collect()
}

impl Append {
    /// This append without the messages at some ascending indexes.
    pub(crate) fn without(&self, indexes: &[u32]) -> Self {
        let target = |target: &Target| Target { queue: target.queue.clone(), filtered: renumbered(&target.filtered, indexes) };
        Self {
            topic: self.topic.clone(),
            messages: without(&self.messages, indexes),
            targets: self.targets.iter().map(target).collect(),
            route_version: self.route_version,
        }
    }
}
