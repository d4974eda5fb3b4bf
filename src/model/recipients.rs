//! The address of a message that is only for some of its topic's subscriptions.
//!
//! One subscription is addressed by its name, and several by the digests of their names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{SubscriptionName, migration::digest};

const LIST_PREFIX: &str = "to:";
/// What each recipient adds to a list.
pub const RECIPIENT_BYTES: usize = 17;

pub fn address(recipients: &[&SubscriptionName]) -> String {
    match recipients {
        [only] => only.to_string(),
        _ => LIST_PREFIX.to_owned() + &recipients.iter().map(|name| digest(name.as_str())).collect::<Vec<_>>().join(","),
    }
}

pub fn is_address(text: &str) -> bool {
    text.starts_with("projects/") || text.starts_with(LIST_PREFIX)
}

/// Whether an address includes the subscription whose name has this digest.
pub fn includes(address: &str, recipient: &str) -> bool {
    match address.strip_prefix(LIST_PREFIX) {
        Some(list) => list.split(',').any(|listed| listed == recipient),
        None => digest(address) == recipient,
    }
}

/// The subscriptions whose addressed messages belong to a snapshot, or to a subscription that has sought to it.
///
/// The digest of each name maps to the last publish time that counts. What is restored for a source after its backlog has moved
/// is for that source alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sources(BTreeMap<String, u64>);

impl Sources {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a subscription by the digest of its name, without a limit on the time.
    pub fn add(&mut self, recipient: String) {
        self.0.insert(recipient, u64::MAX);
    }

    /// What a subscription takes over if it seeks at this time.
    pub fn inherited_by(mut self, name: &SubscriptionName, time_ms: u64) -> Self {
        self.0.remove(&digest(name.as_str()));
        self.0.values_mut().for_each(|until_ms| *until_ms = time_ms.min(*until_ms));
        self
    }

    pub fn union(mut self, other: &Self) -> Self {
        for (recipient, until_ms) in &other.0 {
            let known_ms = self.0.entry(recipient.clone()).or_default();
            *known_ms = (*known_ms).max(*until_ms);
        }
        self
    }

    /// Removes the sources whose messages were all published before this time.
    pub fn forget_before(&mut self, time_ms: u64) {
        self.0.retain(|_, until_ms| *until_ms >= time_ms);
    }

    /// Whether a message with this address and publish time is for one of the sources.
    pub fn cover(&self, address: &str, published_ms: u64) -> bool {
        self.0.iter().any(|(recipient, until_ms)| published_ms <= *until_ms && includes(address, recipient))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_sources_cover_what_was_published_until_the_seek() {
        let [a, b, c] = ["aaa", "bbb", "ccc"].map(|id| SubscriptionName::new("shop", id).unwrap());
        let stored = std::fs::read_to_string("tests/formats/snapshot-sources.json").unwrap();
        let sources: Sources = serde_json::from_str(&stored).unwrap();
        assert_eq!(serde_json::to_string(&sources).unwrap(), stored.trim_end());

        let inherited = sources.inherited_by(&c, 2000);
        let covered =
            [(&a, 1000), (&a, 1001), (&b, 2000), (&b, 2001), (&c, 0)].map(|(name, at_ms)| inherited.cover(name.as_str(), at_ms));
        assert_eq!(covered, [true, false, true, false, false]);
    }

    #[test]
    fn the_stored_form_of_a_list_does_not_change() {
        let [a, b, c] = ["aaa", "bbb", "ccc"].map(|id| SubscriptionName::new("shop", id).unwrap());
        let stored = "to:1ae3e83bf09b7ce9,2cee91b8348708d7";

        assert_eq!(address(&[&a, &b]), stored);
        assert_eq!([a, b, c].map(|name| includes(stored, &digest(name.as_str()))), [true, true, false]);
    }
}
