//! Which subscriptions a topic has, and which messages each of them receives.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use futures::{StreamExt, TryStreamExt};

use super::{Publisher, deduplication::UniqueMessages, recipients::RecipientQueues};
use crate::{
    broker::{
        Attached, EngineError, QueueRef, Target,
        common::matches::{FEW_FILTERED_QUEUES, FilteredQueues, Matches, complement},
    },
    connector::{
        ConnectorError, SubscriptionEntry,
        resources::{
            resolved::ResolvedTopic,
            route::{Hold, Route},
        },
        retry_budget::RetryBudget,
    },
    model::{EncodedMessage, SubscriptionName, TopicName, labels::INCOMPLETE_LABEL},
    rules::filter::FilterIndex,
};

/// Subscription records read at a time when a topic's route is built.
const ROUTE_READS: usize = 64;

impl Publisher {
    /// The queues of a topic with their filters, cached until the broker reports them as stale. `None` if the topic or its schema
    /// must be resolved again. The caller keeps `hold` until its append has ended.
    pub(super) async fn route(
        &self,
        resolved: &ResolvedTopic,
        hold: &mut Option<Arc<Hold>>,
    ) -> Result<Option<Arc<Route>>, ConnectorError> {
        let topic = &resolved.entry;
        let schema = resolved.schema_version();
        if let Some(route) = topic.route.get(schema) {
            return Ok(Some(route));
        }
        Box::pin(topic.route.rebuild(self.broker.as_ref(), &topic.reference, schema, hold, self.read_route(resolved, false)))
            .await
    }

    /// The same for restored messages, which an incomplete topic accepts so that they come before new ones. Its route is not cached,
    /// or other publishes would pass too.
    pub(super) async fn route_for_restore(
        &self,
        resolved: &ResolvedTopic,
        hold: &mut Option<Arc<Hold>>,
    ) -> Result<Option<Arc<Route>>, ConnectorError> {
        if !resolved.entry.topic.labels.contains_key(INCOMPLETE_LABEL) {
            return self.route(resolved, hold).await;
        }
        Ok(self.read_route(resolved, true).await?.map(Arc::new))
    }

    /// For each message, whether a subscription or the topic's retention would keep it. Filters do not count if the topic's
    /// transforms are still to run, because those can change the attributes.
    pub(in crate::connector) async fn would_keep(
        &self,
        name: &TopicName,
        messages: &[EncodedMessage],
        runs_transforms: bool,
    ) -> Result<Vec<bool>, ConnectorError> {
        let mut retries = RetryBudget::default();
        let (topic, route) = loop {
            let topic = self.resources.topic_schemas.resolve(self.resources.topic(name).await?).await?;
            match self.read_route(&topic, true).await? {
                Some(route) => break (topic.entry, route),
                None => retries.spend().await?,
            }
        };

        let may_match = runs_transforms && !topic.transforms.is_empty() && !route.by_filter.is_empty();
        let keeps_all = topic.topic.message_retention_ms.is_some() || !route.unfiltered.is_empty() || may_match;
        let mut kept = vec![keeps_all; messages.len()];
        route.filters.select(messages).into_values().flatten().for_each(|index| kept[index as usize] = true);
        Ok(kept)
    }

    async fn read_route(&self, resolved: &ResolvedTopic, may_be_incomplete: bool) -> Result<Option<Route>, ConnectorError> {
        let topic = &resolved.entry;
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
        let (is_current, entries) = futures::future::try_join(self.resources.topic_schemas.is_current(resolved), entries).await?;

        // Such a topic has no cached route, so other publishes do not pay for this check.
        if is_current
            && !may_be_incomplete
            && let Some(command) = topic.topic.labels.get(INCOMPLETE_LABEL)
        {
            return Err(ConnectorError::Unavailable(format!(
                "{} accepts no message until {command:?} has created its subscriptions; if that was interrupted, repeat it or remove \
                 the label {INCOMPLETE_LABEL}",
                topic.topic.name
            )));
        }
        Ok(is_current.then(|| self.build_route(found.version, resolved.schema_version(), &entries)))
    }

    fn build_route(&self, version: u64, schema: Option<u64>, entries: &[Option<Arc<SubscriptionEntry>>]) -> Route {
        let mut unfiltered = Vec::new();
        let mut filters = Vec::new();
        let mut by_filter: Vec<Vec<QueueRef>> = Vec::new();
        let mut numbers = HashMap::new();
        for entry in entries.iter().flatten() {
            let Some(filter) = &entry.filter else {
                unfiltered.push(entry.queue.clone());
                continue;
            };
            let number = *numbers.entry(&entry.subscription.filter).or_insert(filters.len());
            if number == filters.len() {
                filters.push(filter.clone());
                by_filter.push(Vec::new());
            }
            by_filter[number].push(entry.queue.clone());
        }

        Route {
            version,
            schema,
            is_complete: entries.iter().all(Option::is_some),
            unfiltered,
            filtered: FilteredQueues::new(by_filter.concat()),
            counts: (!filters.is_empty()).then(|| self.observer.filter_counts(&by_filter)),
            filters: FilterIndex::new(filters),
            by_filter,
        }
    }

    /// The subscription behind an attached queue; none when its record is not that queue's.
    async fn attached(&self, attached: Attached) -> Result<Option<Arc<SubscriptionEntry>>, ConnectorError> {
        let Ok(name) = SubscriptionName::parse(&attached.name) else {
            return Err(ConnectorError::Internal(format!("a topic's route names '{}'", attached.name)));
        };
        let fits = |entry: &Arc<SubscriptionEntry>| entry.queue.incarnation == attached.incarnation;
        if let Some(entry) = self.resources.catalog.subscription(&name).await?.filter(fits) {
            return Ok(Some(entry));
        }
        self.resources.catalog.forget_subscription(name.as_str());
        Ok(self.resources.catalog.subscription(&name).await?.filter(fits))
    }
}

/// Applies a route's filters. `reserve` is called with the total memory for the result and its [`targets`] before that grows.
pub(super) fn select(
    route: &Route,
    unique: &UniqueMessages<'_>,
    has_recipient: bool,
    mut reserve: impl FnMut(usize) -> Result<(), ConnectorError>,
) -> Result<BTreeMap<usize, Vec<u32>>, ConnectorError> {
    // With duplicate detection, the observation copies each list.
    let copies = if unique.keys.is_some() { 2 } else { 1 };
    // An engine may list the messages that a queue does not take, so a list counts at its full length.
    let list_bytes = copies * unique.messages.len() * size_of::<u32>();
    let listed_target_bytes = size_of::<Target>() + list_bytes;

    let mut bytes = route.unfiltered.len() * if has_recipient { listed_target_bytes } else { size_of::<Target>() };
    if let Some(filtered) = route.filtered.as_ref().filter(|filtered| filtered.queues.len() <= FEW_FILTERED_QUEUES) {
        bytes += filtered.queues.len() * listed_target_bytes;
    }
    reserve(bytes)?;

    route.filters.try_select(&unique.messages, |filter| {
        bytes += route.by_filter[filter].len() * listed_target_bytes;
        reserve(bytes)
    })
}

/// What each queue takes of `count` messages, given those that the route's filters have `selected`. If there are `recipients`, no
/// other queue takes any.
pub(super) fn targets(
    route: &Route,
    selected: BTreeMap<usize, Vec<u32>>,
    count: usize,
    recipients: Option<&RecipientQueues>,
) -> (Vec<Target>, Matches) {
    let target = |queue: &QueueRef| {
        let filtered =
            recipients.map_or_else(Vec::new, |recipients| complement(&recipients.select(queue, 0..count as u32), count));
        Target { queue: queue.clone(), filtered }
    };

    let mut accepted = Vec::new();
    for (filter, taken) in selected {
        accepted.extend(route.by_filter[filter].iter().filter_map(|queue| {
            let taken = recipients.map_or_else(|| taken.clone(), |recipients| recipients.select(queue, taken.iter().copied()));
            (!taken.is_empty()).then(|| (queue.clone(), taken))
        }));
    }
    (route.unfiltered.iter().map(target).collect(), Matches { filtered: route.filtered.clone(), accepted })
}
