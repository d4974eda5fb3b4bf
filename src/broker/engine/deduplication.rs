//! Duplicate detection at publish. The connector chooses each message's key. An engine looks the keys up and records them in
//! the same atomic step that stores the messages.

use crate::broker::{Append, Target};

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
            keys: self.keys.as_ref().map(|keys| Keys { hashes: without(&keys.hashes, indexes), ..*keys }),
            matches: self.matches.without(indexes),
            may_use_reserve: self.may_use_reserve,
            reservation: self.reservation.clone(),
        }
    }
}
