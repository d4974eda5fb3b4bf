//! Lets messages that were restored or redriven for one subscription move to another through a snapshot.
//!
//! Delivery drops a message that is addressed to others. A seek therefore adds the snapshot's sources to the subscription's record
//! before it takes effect, and removes the former sources afterwards. An interrupted seek leaves both, which loses nothing.

use std::sync::Arc;

use super::Stored;
use crate::{
    broker::Engine,
    connector::{
        ConnectorError,
        catalog::topic_ref,
        resources::{delay::ENGINE_RETENTION_MS, records::Records},
        retry_budget::update_record,
    },
    model::{
        Subscription, SubscriptionName, labels::BACKLOG_LABEL, limits::MAX_RETENTION_SECONDS, migration::digest,
        recipients::Sources,
    },
};

/// Covers the messages that are restored while the seek runs, whose times can be ahead of this node's reading of the broker's clock.
const CLOCK_SKEW_MS: u64 = 1000;

/// The sources of a subscription that is about to seek.
pub(in crate::connector) struct Move {
    /// What its record has meanwhile.
    interim: Sources,
    /// What it has once the seek has succeeded.
    sources: Sources,
}

impl Stored {
    /// The sources of a snapshot that is taken of this subscription now.
    pub(in crate::connector) fn sources_of_snapshot(&self, now_ms: u64) -> Sources {
        let longest_ms = if self.is_delayed() { ENGINE_RETENTION_MS } else { MAX_RETENTION_SECONDS as u64 * 1000 };
        let mut sources = self.sources.clone();
        sources.forget_before(now_ms.saturating_sub(longest_ms));

        sources.add(digest(self.subscription.name.as_str()));
        if let Some(migrated) = self.subscription.labels.get(BACKLOG_LABEL) {
            sources.add(migrated.clone());
        }
        sources
    }
}

/// Gives a subscription the sources of the snapshot that it seeks to.
pub(crate) struct SourceMoves {
    pub(in crate::connector::resources) broker: Arc<dyn Engine>,
    pub(in crate::connector::resources) records: Arc<Records>,
}

impl SourceMoves {
    /// The sources that a subscription gets if it now seeks to a snapshot with these.
    pub(in crate::connector) async fn inherit(
        &self,
        subscription: &Subscription,
        of_snapshot: Sources,
    ) -> Result<Sources, ConnectorError> {
        let name = &subscription.name;
        let topic = topic_ref(&subscription.topic, subscription.topic_incarnation);
        let last_published_ms = self.broker.last_published_ms(&topic).await?;

        Ok(of_snapshot.inherited_by(name, last_published_ms.max(self.broker.now_ms()) + CLOCK_SKEW_MS))
    }

    /// Call before that seek.
    pub(in crate::connector) async fn begin(&self, name: &SubscriptionName, sources: Sources) -> Result<Move, ConnectorError> {
        let interim = update_record(|| async {
            let (mut next, version) = self.records.read_stored_subscription(name).await?;
            let interim = next.sources.clone().union(&sources);
            let is_changed = std::mem::replace(&mut next.sources, interim.clone()) != interim;
            let is_stored = !is_changed || self.records.write_subscription(&mut next, version).await?;
            Ok(is_stored.then_some(interim))
        })
        .await?;
        Ok(Move { interim, sources })
    }

    /// Call after that seek has succeeded. If another change intervenes, the former sources stay until the next seek.
    pub(in crate::connector) async fn finish(&self, name: &SubscriptionName, moved: Move) -> Result<(), ConnectorError> {
        if moved.interim == moved.sources {
            return Ok(());
        }

        let (mut next, version) = self.records.read_stored_subscription(name).await?;
        if next.sources == moved.interim {
            next.sources = moved.sources;
            self.records.write_subscription(&mut next, version).await?;
        }
        Ok(())
    }
}
