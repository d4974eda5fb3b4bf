//! Keeps a node's copy of system records in agreement with the broker, which can lose its data or return to an earlier state.

use std::time::Duration;

use tokio::sync::broadcast::{Receiver, error::RecvError};

use super::Supervisor;
use crate::{
    broker::{Event, Kind},
    connector::ConnectorError,
    util::retry::Backoff,
};

const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

impl Supervisor {
    /// Calls `reconcile` until it succeeds: now, and whenever a system record with this prefix may have changed.
    pub fn follow_records<F>(&self, prefix: &'static str, reconcile: impl Fn() -> F + Clone + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), ConnectorError>> + Send + 'static,
    {
        if !self.broker.capabilities().multiple_nodes {
            return;
        }

        let broker = self.broker.clone();
        let draining = self.draining.clone();
        self.spawn_service(prefix, move || {
            let following = draining.clone().run_until_cancelled_owned(follow(broker.events(), prefix, reconcile.clone()));
            async move {
                following.await;
            }
        });
    }
}

async fn follow<F>(mut events: Receiver<Event>, prefix: &'static str, reconcile: impl Fn() -> F)
where
    F: Future<Output = Result<(), ConnectorError>>,
{
    loop {
        let mut backoff = RETRY;
        while let Err(error) = reconcile().await {
            tracing::debug!(%error, record = prefix, "cannot compare a shared record with the broker's");
            backoff.wait().await;
        }

        loop {
            match events.recv().await {
                Ok(Event::RecordChanged { kind: Kind::System, name }) if name.starts_with(prefix) => break,
                Ok(Event::Reset) | Err(RecvError::Lagged(_)) => break,
                Ok(_) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }
}
