//! Frees what a node keeps for topics and subscriptions that have been deleted, on any node.

use std::{collections::HashSet, sync::Arc};

use super::Monitor;
use crate::{
    broker::Kind,
    connector::{ConnectorError, observer::meters::Names},
    model::names::full_name,
};

impl Monitor {
    /// `missing` carries the unknown subscriptions from one sample to the next, by incarnation. One is forgotten only if it is
    /// unknown twice, because the inventory may not have heard of a new one yet.
    pub(super) async fn forget_deleted(&self, missing: &mut HashSet<u64>) -> Result<(), ConnectorError> {
        let mut unknown = self.observer.observed_subscriptions();
        {
            let resources = self.inventory.resources();
            for item in resources.subscriptions.values() {
                unknown.remove(&item.summary.queue.incarnation);
            }
            self.resources.catalog.retain_confirmed(|kind, name| resources.contains(kind, name));
        }

        let deleted: HashSet<_> = unknown.intersection(missing).copied().collect();
        self.delivery.forget_states(&deleted);
        self.observer.forget_subscriptions(&deleted);
        *missing = unknown;

        self.free_meters().await
    }

    /// Makes the counters of deleted resources available to others. The inventory must be in sync.
    pub async fn free_meters(&self) -> Result<(), ConnectorError> {
        self.free(Kind::Topic, &self.observer.meters.topics).await?;
        self.free(Kind::Topic, &self.observer.deduplication_meters).await?;
        self.free(Kind::Subscription, &self.observer.meters.subscriptions).await
    }

    /// The inventory may not have heard of a new resource yet, so it reads each missing record first.
    async fn free<M: Default>(&self, kind: Kind, meters: &Names<M>) -> Result<(), ConnectorError> {
        let inventory = &self.inventory;
        let collection = if kind == Kind::Topic { "topics" } else { "subscriptions" };
        let name = |channel: &str| full_name(channel, collection);
        let is_missing = |channel: &Arc<str>| !inventory.resources().contains(kind, &name(channel));

        let mut missing = meters.channels();
        missing.retain(is_missing);
        for channel in &missing {
            inventory.invalidate(kind, &name(channel)).await;
        }
        inventory.sync().await?;

        missing.retain(is_missing);
        meters.retain(|channel| !missing.contains(channel));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connector::rig::Rig;

    #[tokio::test]
    async fn nothing_is_kept_of_a_deleted_subscription() {
        let rig = Rig::new().await;
        let connector = &rig.connector;
        let mut states = Vec::new();
        for id in ["deleted", "kept"] {
            let name = rig.subscription(id, |_| {}).await;
            let queue = connector.resources.subscription(&name).await.unwrap().queue.clone();
            states.push((name, Arc::downgrade(&connector.delivery.state(&queue))));
        }
        connector.delete_subscription(&states[0].0).await.unwrap();

        let mut missing = HashSet::new();
        for _ in 0..2 {
            connector.monitor.inventory.sync().await.unwrap();
            connector.monitor.forget_deleted(&mut missing).await.unwrap();
        }

        assert_eq!(states.iter().map(|(_, state)| state.strong_count()).collect::<Vec<_>>(), [0, 1]);
        assert_eq!(connector.observer.observed_subscriptions().len(), 1);
        assert_eq!(connector.meters().subscriptions.channels(), HashSet::from(["p1/kept".into()]));
    }
}
