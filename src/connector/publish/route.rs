//! Which subscriptions a topic has, and which messages each of them receives.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};

use super::Publisher;
use crate::{
    broker::{Attached, EngineError, Target},
    connector::{
        Error, SubscriptionEntry,
        resources::{
            catalog::{Route, RouteTarget},
            resolved::ResolvedTopic,
        },
    },
    model::{EncodedMessage, SubscriptionName},
    rules::filter::Filter,
};

/// Subscription records read at a time when a topic's route is built.
const ROUTE_READS: usize = 64;

impl Publisher {
    /// The queues of a topic with their filters, cached until the broker reports them as stale. `None` if the topic or its schema
    /// must be resolved again.
    pub(super) async fn route(&self, resolved: &ResolvedTopic) -> Result<Option<Arc<Route>>, Error> {
        let topic = &resolved.entry;
        let schema = resolved.schema_version();
        if let Some(route) = topic.route() {
            if route.schema == schema {
                return Ok(Some(route));
            }
            topic.forget_route(route.version);
        }
        let found = match self.broker.route(&topic.reference).await {
            Ok(found) => found,
            Err(EngineError::Gone) => {
                self.resources.catalog.forget_topic(topic.topic.name.as_str());
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        let entries = futures::stream::iter(found.subscriptions)
            .map(|attached| self.attached(attached))
            .buffered(ROUTE_READS)
            .try_collect::<Vec<_>>();
        // The route's version stands for the records as they are now: any change of them makes it stale.
        let (is_current, entries) = futures::future::try_join(self.resources.is_current(resolved), entries).await?;
        if !is_current {
            return Ok(None);
        }
        let complete = entries.iter().all(Option::is_some);
        let mut route = Route { version: found.version, schema, ..Route::default() };
        for entry in entries.into_iter().flatten() {
            if entry.filter.is_some() {
                route.observed.push((route.targets.len(), self.observer.activity(&entry.queue)));
            }
            route.add(entry.queue.clone(), entry.filter.as_ref());
        }
        let route = Arc::new(route);
        // A subscription that is just being created or deleted may lack its record: good for once, not to be remembered.
        if complete {
            topic.remember_route(route.clone());
        }
        Ok(Some(route))
    }

    /// The subscription behind an attached queue; none when its record is not that queue's.
    async fn attached(&self, attached: Attached) -> Result<Option<Arc<SubscriptionEntry>>, Error> {
        let Ok(name) = SubscriptionName::parse(&attached.name) else {
            return Err(Error::Internal(format!("a topic's route names '{}'", attached.name)));
        };
        let fits = |entry: &Arc<SubscriptionEntry>| entry.queue.incarnation == attached.incarnation;
        if let Some(entry) = self.resources.catalog.subscription(&name).await?.filter(fits) {
            return Ok(Some(entry));
        }
        self.resources.catalog.forget_subscription(name.as_str());
        Ok(self.resources.catalog.subscription(&name).await?.filter(fits))
    }
}

/// The most memory that a route's [`targets`] take together with this many lists of excluded messages.
pub(super) fn max_target_bytes(route: &Route, lists: usize, messages: usize) -> usize {
    route.targets.len() * size_of::<Target>() + lists * messages * size_of::<u32>()
}

/// Which queue takes which messages. Every filter is asked once a message, however many subscriptions share it.
pub(super) fn targets(route: &Route, messages: &[EncodedMessage]) -> Vec<Target> {
    let kept_out = |filter: &Filter| -> Vec<u32> {
        let refused = messages.iter().enumerate().filter(|(_, message)| !filter.matches(message));
        refused.map(|(index, _)| index as u32).collect()
    };
    let filtered: Vec<Vec<u32>> = route.filters.iter().map(kept_out).collect();
    let target = |target: &RouteTarget| Target {
        queue: target.queue.clone(),
        filtered: target.filter.map(|filter| filtered[filter].clone()).unwrap_or_default(),
    };
    route.targets.iter().map(target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::QueueRef;

    #[test]
    fn queues_with_equal_filters_share_one_verdict() {
        let queue = |incarnation| QueueRef { channel: "p/s".into(), incarnation };
        let (keep, other) = (Filter::parse("attributes:keep").unwrap(), Filter::parse("attributes:other").unwrap());
        let mut route = Route::default();
        route.add(queue(1), None);
        route.add(queue(2), Some(&keep));
        route.add(queue(3), Some(&other));
        route.add(queue(4), Some(&keep));
        assert_eq!(route.filters.len(), 2);
        let messages = [
            EncodedMessage::encode(b"x", [("keep", "")], ""),
            EncodedMessage::encode(b"x", [("other", "")], ""),
            EncodedMessage::encode(b"x", [], ""),
        ];
        let targets = targets(&route, &messages);
        let filtered: Vec<_> = targets.iter().map(|t| (t.queue.incarnation, t.filtered.clone())).collect();
        assert_eq!(filtered, [(1, vec![]), (2, vec![1, 2]), (3, vec![0, 2]), (4, vec![1, 2])]);
    }
}
