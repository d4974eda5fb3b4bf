//! Measures how long a primary has been unavailable. It may accept connections and still reject commands, as with `CLUSTERDOWN`.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use redis::cmd;
use tokio::time::Instant;

use super::{
    Request, Shards,
    link::{Link, RECONNECT_BACKOFF},
};
use crate::broker::redis::slots::slot_of;

#[derive(Default)]
pub(super) struct Outage {
    /// Set while the link tries to connect.
    pub disconnected_at: Option<Instant>,
    /// Set while [`watch_for_recovery`] runs.
    began_at: Option<Instant>,
}

impl Shards {
    /// How long the primary of a key is known to have been unavailable. Call it after a command with that key has failed.
    pub fn downtime(&self, key: &str) -> Duration {
        let Ok(owner) = self.owner(slot_of(key)) else { return Duration::ZERO };
        let link = self.link(&owner);

        let mut outage = link.outage.lock();
        if outage.began_at.is_none() {
            let watch = watch_for_recovery(self.this.clone(), link.clone(), key.into());
            crate::util::task::spawn(link.closed.clone().run_until_cancelled_owned(watch));
        }

        let first_sign = outage.disconnected_at.unwrap_or_else(Instant::now);
        outage.began_at.get_or_insert(first_sign).elapsed()
    }
}

/// Outlives the request that found the outage, so that a retry continues the count and a later outage starts a new one.
async fn watch_for_recovery(shards: Weak<Shards>, link: Arc<Link>, key: String) -> Option<()> {
    let probe = Request::One(cmd("EXISTS").arg(&key).clone());
    let mut backoff = RECONNECT_BACKOFF;
    while shards.upgrade()?.call(slot_of(&key), &probe).await.is_err() {
        backoff.wait().await;
    }

    link.outage.lock().began_at = None;
    Some(())
}
