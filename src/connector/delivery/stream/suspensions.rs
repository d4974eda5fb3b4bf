//! Clients of a subscription that get no messages for a while.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{broker::ClientTag, connector::observer::activity::Client};

#[derive(Default)]
pub(super) struct Suspensions {
    /// Clients without a tag count as one.
    ends: Mutex<HashMap<Option<ClientTag>, Instant>>,
    /// Spares each lease the lock while `ends` is empty.
    has_any: AtomicBool,
}

impl Suspensions {
    pub fn add(&self, client: &Client, duration: Duration) {
        let mut ends = self.ends.lock();
        ends.insert(client.tag, Instant::now() + duration);
        self.has_any.store(true, Relaxed);
    }

    pub fn until(&self, client: &Client) -> Option<Instant> {
        if !self.has_any.load(Relaxed) {
            return None;
        }

        let now = Instant::now();
        let mut ends = self.ends.lock();
        ends.retain(|_, end| *end > now);
        self.has_any.store(!ends.is_empty(), Relaxed);

        ends.get(&client.tag).copied()
    }
}
