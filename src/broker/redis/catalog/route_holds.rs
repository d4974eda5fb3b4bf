//! Lets a publish delay the changes of its topic's route on all nodes, so that they cannot starve it.
//!
//! Each hold is a field of a hash in the topic's slot. The hash expires, in case a node fails before it has released its hold.

use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Catalog;
use crate::broker::{
    EngineError, MAX_ROUTE_HOLD, TopicRef,
    redis::{calls, keys},
};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Catalog {
    pub async fn hold_route(&self, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError> {
        let topic = keys::topic_key(topic);
        let holder = format!("{:016x}", rand::random::<u64>());
        self.executor.run(&topic, calls::HoldRoute { holder: &holder, duration_ms: MAX_ROUTE_HOLD.as_millis() as u64 }).await?;

        let executor = self.executor.clone();
        crate::util::task::spawn(async move {
            released.cancelled().await;
            let _ = executor.essential_write("HDEL", &keys::route_holds(&topic), &[&holder]).await;
        });
        Ok(())
    }

    /// A failure ends the wait, because only fairness depends on it.
    pub(super) async fn wait_for_route_holds(&self, topic: &str) {
        let holds = keys::route_holds(topic);
        let deadline = Instant::now() + MAX_ROUTE_HOLD;
        while self.executor.exists(&holds).await == Ok(true) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
