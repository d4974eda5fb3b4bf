//! The two loops that delete data without a request: the [janitor], and the expiry of [leftovers] by a topic's labels.

mod janitor;
pub(crate) mod leftovers;

use std::{collections::HashSet, sync::Arc};

use parking_lot::Mutex;

use super::{
    ConnectorConfig, ConnectorError, NodeContext,
    cluster::membership::Membership,
    observer::Observer,
    peers::Peers,
    resources::{Resources, catalog::queue_ref},
    supervisor::Supervisor,
};
use crate::{
    broker::{Engine, EngineError},
    model::Subscription,
    rules::controls::Controls,
};

/// Decides what has expired, and deletes it through [`Resources`].
pub(crate) struct Expiry {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    resources: Arc<Resources>,
    peers: Arc<Peers>,
    observer: Arc<Observer>,
    membership: Arc<Membership>,
    rounds: tokio::sync::Mutex<leftovers::Rounds>,
    /// The incarnation, the record's version and the topic's period of each subscription that the last pass has aligned. The next
    /// pass need not wake its queue.
    aligned: Mutex<HashSet<(u64, u64, Option<u64>)>>,
}

impl Expiry {
    pub(super) fn new(node: &NodeContext, resources: Arc<Resources>, peers: Arc<Peers>) -> Self {
        Self {
            broker: node.broker.clone(),
            options: node.options.clone(),
            resources,
            observer: peers.observer.clone(),
            membership: peers.membership.clone(),
            peers,
            rounds: Default::default(),
            aligned: Mutex::default(),
        }
    }

    pub(super) fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        let expiry = Arc::downgrade(self);
        supervisor.spawn_service("cleanup", move || janitor::run(expiry.clone()));

        let expiry = Arc::downgrade(self);
        supervisor.spawn_service("leftovers", move || leftovers::run(expiry.clone()));
    }

    /// The last use that the broker knows of, which is now while a message is leased. Delayed messages count as use too, if the
    /// subscription `would_expire` otherwise.
    async fn stored_use_ms(&self, subscription: &Subscription, would_expire: impl Fn(u64) -> bool) -> Result<u64, EngineError> {
        let queue = queue_ref(subscription);
        let now_ms = self.broker.now_ms();
        let stats = self.broker.stats(&queue).await?;

        // A stream that waits is use, but leaves no trace in a store of this process alone: a crash would forget it.
        let is_unrecorded = stats.last_active_ms >= now_ms && !self.broker.capabilities().multiple_nodes;
        // A consumer that scales to zero does not connect while every message waits for its time. Unread messages may wait too.
        let is_waiting = Controls::of(&subscription.labels).delay.is_some()
            && stats.undelivered_messages > 0
            && would_expire(stats.last_active_ms);
        if is_unrecorded || is_waiting {
            self.broker.touch(&queue).await?;
        }

        Ok(if is_waiting || stats.outstanding_messages > 0 { now_ms } else { stats.last_active_ms })
    }
}

fn report(outcome: Result<(), ConnectorError>) {
    if let Err(error) = outcome {
        let internal = error.internal().unwrap_or_default();
        tracing::warn!("expired resources were not all removed: {error} {internal}");
    }
}
