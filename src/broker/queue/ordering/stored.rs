//! Keys in a checkpoint. The encoding is positional: the keys by hash, the free ones, the owned ones and the blocked ones.
//!
//! A [sleeping](super::sleeping) key is stored like any other, so every release reads it. Keys are converted one at a time, because
//! their full forms together may not fit in memory.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    fmt,
};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
    ser::SerializeMap,
};

use super::{Key, Keys, sleeping::LONG_AGO_MS};

/// The first part of the encoding.
struct ByHash<K>(K);

impl Serialize for Keys {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let owned: BTreeMap<_, _> = self.owned.iter().collect();
        let mut blocked: Vec<_> = self.blocked.iter().copied().chain(self.sleeping.times()).collect();
        blocked.sort_unstable();
        (ByHash(self), &self.free, owned, blocked).serialize(serializer)
    }
}

impl Serialize for ByHash<&Keys> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Keys { keys, sleeping, .. } = self.0;
        // Equal states must have equal bytes.
        let mut hashes: Vec<u64> = keys.keys().copied().chain(sleeping.times().map(|(_, key)| key)).collect();
        hashes.sort_unstable();

        let mut map = serializer.serialize_map(Some(hashes.len()))?;
        for key in hashes {
            match sleeping.get(key) {
                Some(state) => {
                    map.serialize_entry(&key, &Key { blocked_until_ms: state.blocked_until_ms.max(LONG_AGO_MS), ..state })?
                }
                None => map.serialize_entry(&key, &keys[&key])?,
            }
        }
        map.end()
    }
}

#[derive(Deserialize)]
pub(super) struct StoredKeys {
    by_hash: ByHash<Keys>,
    free: VecDeque<u64>,
    owned: HashMap<u64, VecDeque<u64>>,
    blocked: Vec<(u64, u64)>,
}

impl From<StoredKeys> for Keys {
    fn from(StoredKeys { by_hash: ByHash(keys), free, owned, blocked }: StoredKeys) -> Self {
        let blocked = blocked.into_iter().filter(|(_, key)| keys.keys.contains_key(key)).collect();
        Self { free, owned, blocked, ..keys }
    }
}

impl<'de> Deserialize<'de> for ByHash<Keys> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Keys::default()))
    }
}

impl<'de> Visitor<'de> for ByHash<Keys> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ordering keys")
    }

    fn visit_map<M: MapAccess<'de>>(mut self, mut map: M) -> Result<Self, M::Error> {
        while let Some((key, state)) = map.next_entry::<u64, Key>()? {
            if state.can_sleep() {
                self.0.sleeping.insert(key, &state);
            } else {
                self.0.keys.insert(key, state);
            }
        }
        Ok(self)
    }
}

impl Keys {
    /// The deferred keys, ascending. Those that have woken are stored as blocked until a past time instead.
    pub fn store_deferred(&self) -> Vec<u64> {
        let mut keys: Vec<u64> = self.deferred.iter().copied().chain(self.sleeping.waiting_keys()).collect();
        keys.sort_unstable();
        keys
    }

    /// Completes decoding, which cannot tell a deferred key from one in backoff.
    pub fn load_deferred(&mut self, deferred: Vec<u64>) {
        self.sleeping.advance(LONG_AGO_MS);
        let sleeping = self.sleeping.waiting_keys();
        let in_backoff: Vec<u64> = sleeping.filter(|key| deferred.binary_search(key).is_err()).collect();
        in_backoff.into_iter().for_each(|key| self.rouse(key));

        self.deferred = deferred.into_iter().filter(|key| self.keys.contains_key(key)).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_woken_key_is_not_stored_as_deferred_and_stays_compact() {
        let mut keys = Keys::default();
        for key in [1, 2] {
            keys.sleeping.insert(key, &Key { blocked_until_ms: key * 1000, line: [key].into(), ..Key::default() });
        }
        keys.sleeping.advance(1000);
        assert_eq!(keys.store_deferred(), [2]);

        let mut loaded: Keys = postcard::from_bytes(&postcard::to_allocvec(&keys).unwrap()).unwrap();
        loaded.load_deferred(keys.store_deferred());
        assert_eq!([loaded.len(), loaded.free(), loaded.sleeping.key_count()], [0, 1, 2]);
    }
}
