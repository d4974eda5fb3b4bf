//! Lets the subscriptions that have a backlog take turns to lease.
//!
//! A node starts deliveries at a limited rate, and a leased message holds memory while it waits for its start. If hundreds of
//! subscriptions lease at once, each finds room for only a few messages, and the broker calls cost more than the deliveries.
//! A turn lasts from a lease until its deliveries have started, so it does not depend on how the destination responds.

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// Enough to keep the node busy while some subscriptions wait for the broker.
pub(super) const CONCURRENT_TURNS: usize = 16;
/// The deliveries of a turn that had to be waited for. More would save few calls and lengthen the wait.
const CONTENDED_DELIVERIES: usize = 128;
/// A longer lease call continues without its turn, so that an unresponsive shard does not stop the other subscriptions.
const MAX_BROKER_WAIT: Duration = Duration::from_millis(250);

pub(in crate::connector::delivery) struct Rotation(Arc<Semaphore>);

/// The default is for a subscription that is not in the rotation.
#[derive(Default)]
pub(super) struct Turn {
    permit: Option<OwnedSemaphorePermit>,
    is_contended: bool,
}

impl Default for Rotation {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CONCURRENT_TURNS)))
    }
}

impl Rotation {
    pub(super) async fn turn(&self) -> Turn {
        let is_contended = self.0.available_permits() == 0;
        Turn { permit: self.0.clone().acquire_owned().await.ok(), is_contended }
    }
}

impl Turn {
    pub fn max_deliveries(&self) -> usize {
        if self.is_contended { CONTENDED_DELIVERIES } else { usize::MAX }
    }

    /// Completes a call to the broker, and passes the turn on if the call is slow.
    pub async fn await_broker<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        if self.permit.is_some()
            && let Ok(result) = timeout(MAX_BROKER_WAIT, &mut call).await
        {
            return result;
        }

        self.permit = None;
        call.await
    }
}
