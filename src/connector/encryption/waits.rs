//! Remembers which publishes and deliveries have lacked a key, for the alert and the diagnosis.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Encryption, KeyLabel, KeyState, Wait};
use crate::model::encryption::KeyId;

/// Longer than a message waits between two attempts to decrypt it.
const LIFETIME: Duration = Duration::from_secs(900);
const MAX_WAITS: usize = 1000;

/// Each with the version that a delivery needs, and the last time.
#[derive(Default)]
pub(super) struct Waits(Mutex<BTreeMap<Wait, (Option<KeyId>, Instant)>>);

impl Waits {
    pub fn add_publish(&self, topic: &str, key: &str) {
        self.add(Wait { resource: topic.to_owned(), key: key.to_owned(), version: None }, None);
    }

    fn add(&self, wait: Wait, id: Option<KeyId>) {
        let mut waits = self.0.lock();
        if waits.len() >= MAX_WAITS {
            waits.pop_first();
        }
        waits.insert(wait, (id, Instant::now()));
    }
}

impl Encryption {
    pub(in crate::connector) fn record_waiting_message(&self, subscription: &str, KeyLabel { name, version, id }: KeyLabel) {
        self.waits.add(Wait { resource: subscription.to_owned(), key: name, version: Some(version) }, Some(id));
    }

    /// What has recently failed or waited for a key that this node still cannot use.
    pub fn waits(&self) -> Vec<Wait> {
        let view = self.view();
        let lacks_key = |wait: &Wait, id: Option<KeyId>| match id {
            Some(id) => !view.keys.held.contains_key(&id) && !view.is_erased(id),
            None => {
                let project = wait.resource.split('/').nth(1).unwrap_or_default();
                !matches!(view.state_of_key(&wait.key, project), KeyState::Encrypted(_))
            }
        };

        let mut waits = self.waits.0.lock();
        waits.retain(|wait, (id, at)| at.elapsed() < LIFETIME && lacks_key(wait, *id));
        waits.keys().cloned().collect()
    }
}
