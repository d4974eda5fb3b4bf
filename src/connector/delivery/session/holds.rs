//! Clients of a subscription that get no messages for a while.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{broker::ClientTag, connector::observer::activity::Client};

/// Clients without a tag count as one.
#[derive(Default)]
pub(super) struct Holds(Mutex<HashMap<Option<ClientTag>, Instant>>);

impl Holds {
    pub fn add(&self, client: &Client, duration: Duration) {
        let now = Instant::now();
        let mut holds = self.0.lock();
        holds.retain(|_, until| *until > now);
        holds.insert(client.tag, now + duration);
    }

    pub fn until(&self, client: &Client) -> Option<Instant> {
        self.0.lock().get(&client.tag).copied().filter(|until| *until > Instant::now())
    }
}
