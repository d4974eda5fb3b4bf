//! Ends the streams that wait on a node that has lost its broker.
//!
//! A waiting stream makes no broker call, so it would neither fail nor deliver. Most load balancers leave the open streams of an
//! unready node alone, and a client moves to another node only when its stream ends.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    broker::{Engine, EngineError},
    connector::Error,
};

/// The pause between checks. Two in a row must fail, so a quick reconnection ends no stream.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Checks the broker on behalf of all streams of a node.
#[derive(Clone, Default)]
pub(super) struct OutageDetector {
    /// If the last two checks have failed, when the earlier one began.
    failed_at: watch::Sender<Option<Instant>>,
}

impl OutageDetector {
    pub fn subscribe(&self) -> OutageWatch {
        OutageWatch { failed_at: self.failed_at.subscribe(), served_at: Instant::now() }
    }

    /// Never returns. Makes no broker call while the node has no streams.
    pub async fn run(&self, broker: &dyn Engine) {
        let mut previous_failure = None;
        loop {
            sleep(CHECK_INTERVAL).await;

            let started = Instant::now();
            let has_failed = self.failed_at.receiver_count() > 0 && is_unavailable(broker).await;
            self.failed_at.send_if_modified(|failed_at| {
                *failed_at = previous_failure.filter(|_| has_failed);
                failed_at.is_some()
            });
            previous_failure = has_failed.then_some(started);
        }
    }
}

/// A full broker does not count, because it needs its subscribers to free space.
///
/// The engine's timeouts bound the call. A shorter one would take a busy broker for a lost one, and leave a dead connection pooled.
async fn is_unavailable(broker: &dyn Engine) -> bool {
    matches!(broker.ready().await, Err(EngineError::Unavailable(_)))
}

/// One stream's view of the checks.
pub(super) struct OutageWatch {
    failed_at: watch::Receiver<Option<Instant>>,
    served_at: Instant,
}

impl OutageWatch {
    /// A stream that delivers stays open: its subscription may be on a shard that still works.
    pub fn record_delivery(&mut self) {
        self.served_at = Instant::now();
    }

    /// Resolves once two consecutive checks have failed since the stream opened or last delivered.
    pub async fn detected(&mut self) -> Error {
        let served_at = Some(self.served_at);
        match self.failed_at.wait_for(|failed_at| *failed_at >= served_at).await {
            Ok(_) => Error::Unavailable("the broker failed two readiness checks in a row".into()),
            Err(_) => Error::Closing,
        }
    }
}
