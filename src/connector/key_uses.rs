//! When this node last accepted each service account key.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::SystemTime,
};

use parking_lot::RwLock;

/// Seconds since the epoch, by key ID.
pub(crate) type LastUses = BTreeMap<String, u64>;

pub(super) fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Only verified keys are entered, so callers cannot make it grow.
#[derive(Default)]
pub(crate) struct KeyUses(RwLock<HashMap<String, Arc<AtomicU64>>>);

/// A key is in use for as long as this exists, even if its stream is idle.
pub(crate) struct KeyInUse(Arc<AtomicU64>);

impl Drop for KeyInUse {
    fn drop(&mut self) {
        self.0.fetch_max(now(), Relaxed);
    }
}

impl KeyUses {
    pub fn note(&self, id: &str) {
        let is_known = self.0.read().get(id).map(|last| last.fetch_max(now(), Relaxed)).is_some();
        if !is_known {
            drop(self.begin(id));
        }
    }

    pub fn begin(&self, id: &str) -> KeyInUse {
        KeyInUse(self.0.write().entry(id.to_owned()).or_default().clone())
    }

    pub(super) fn report(&self) -> LastUses {
        let last_use = |last: &Arc<AtomicU64>| if Arc::strong_count(last) > 1 { now() } else { last.load(Relaxed) };
        self.0.read().iter().map(|(id, last)| (id.clone(), last_use(last))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_in_use_until_its_stream_ends() {
        let (uses, began) = (KeyUses::default(), now());
        let in_use = uses.begin("key");
        assert!(uses.report()["key"] >= began);

        drop(in_use);
        assert!(uses.report()["key"] >= began);
        uses.0.read()["key"].store(1, Relaxed);
        assert_eq!(uses.report()["key"], 1);
    }
}
