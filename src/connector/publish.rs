//! Publishing: check the messages, find the subscriptions that receive them, and append them once.
//!
//! A request passes through `Publisher::publish`, `store`, `attempt` and `append`, in this order.

pub(crate) mod copies;
pub(crate) mod deduplication;
mod encrypt;
mod observe;
pub(super) mod outbox;
mod recipients;
mod request;
mod route;

use std::{borrow::Cow, sync::Arc};

use tokio::time::Instant;

use self::{
    deduplication::{Hashes, UniqueMessages},
    observe::Observation,
    recipients::RecipientQueues,
    request::{Messages, check_count},
};
pub(crate) use self::{
    recipients::Recipient,
    request::{Destination, Duplicates, PublishRequest, check_encoded_size},
};
use super::{
    ConnectorConfig, ConnectorError, NodeContext, TopicEntry, addressed,
    encryption::Encryption,
    memory::reserve,
    observer::Observer,
    resources::{Resources, resolved::ResolvedTopic, undo},
    retry_budget::RetryBudget,
    supervisor::Supervisor,
    transforms::Transforms,
};
use crate::{
    broker::{Append, Engine, EngineError, QueueRef},
    budget::{Pools, Reservation},
    model::{EncodedMessage, SubscriptionName, labels::INCOMPLETE_LABEL, meter::add},
    telemetry::Tracer,
};

pub(crate) struct Publisher {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    pools: Arc<Pools>,
    tracer: Option<Arc<Tracer>>,
    encryption: Arc<Encryption>,
    resources: Arc<Resources>,
    undo_cleanup: Arc<undo::Cleanup>,
    transforms: Arc<Transforms>,
    observer: Arc<Observer>,
}

/// A [`Destination`] as the cache has it.
struct ResolvedDestination {
    topic: ResolvedTopic,
    /// `None` if the messages are for the whole topic.
    recipients: Option<Box<RecipientQueues>>,
}

/// The messages of a request after the topic's transforms and schema.
struct Prepared {
    messages: Vec<EncodedMessage>,
    /// For each message of the request, whether the transforms kept it. `None` without transforms.
    kept: Option<Vec<bool>>,
}

impl Publisher {
    pub(super) fn new(
        node: &NodeContext,
        resources: Arc<Resources>,
        undo_cleanup: Arc<undo::Cleanup>,
        transforms: Arc<Transforms>,
        observer: Arc<Observer>,
    ) -> Self {
        Self {
            broker: node.broker.clone(),
            options: node.options.clone(),
            pools: node.pools.clone(),
            tracer: node.tracer.clone(),
            encryption: node.encryption.clone(),
            resources,
            undo_cleanup,
            transforms,
            observer,
        }
    }

    /// Starts publishing from the broker's outbox, if it has one.
    pub(super) fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        if let Some(outbox) = self.broker.outbox() {
            let publisher = Arc::downgrade(self);
            let pool = self.pools.requests.clone();
            supervisor.spawn_service("outbox", move || outbox::run(publisher.clone(), outbox.clone(), pool.clone()));
        }
    }

    /// Stores the messages durably, all or none, and returns their IDs in order. A duplicate gets the ID of its first copy.
    pub async fn publish(&self, request: PublishRequest<'_>) -> Result<Vec<u64>, ConnectorError> {
        let encoded = match request.messages {
            Messages::New(encoded) => encoded,
            Messages::Accepted(messages) => {
                return self.store(&request, self.resolve(request.destination).await?, messages).await;
            }
        };
        let span = self.start_span(request.destination, encoded);
        let published = async {
            check_count(encoded.len())?;
            let destination = self.resolve(request.destination).await?;
            let topic = destination.topic.entry.clone();
            let stored = match encoded.iter().map(|wire| self.options.scan(wire.clone())).collect::<Result<Vec<_>, _>>() {
                Ok(messages) => self.store(&request, destination, &messages).await,
                Err(error) => Err(error),
            };
            self.count_request(&topic, stored)
        }
        .await;
        if let Some(span) = span {
            observe::end_span(span, &published, self.encryption.is_configured());
        }
        published
    }

    /// Repeats the attempt while the cached destination turns out to be stale.
    async fn store(
        &self,
        request: &PublishRequest<'_>,
        mut destination: ResolvedDestination,
        messages: &[EncodedMessage],
    ) -> Result<Vec<u64>, ConnectorError> {
        let messages: Cow<'_, [EncodedMessage]> = match request.destination {
            Destination::Topic(_) => messages.into(),
            Destination::Subscription(_) if messages.is_empty() => return Ok(Vec::new()),
            Destination::Subscription(name) => messages.iter().map(|message| message.addressed_to(name.as_str())).collect(),
            Destination::Subscriptions(recipients) => recipients::addressed(messages, recipients).into(),
        };
        let mut retries = RetryBudget::default();
        loop {
            if let Some(ids) = self.attempt(request, &destination, &messages).await? {
                return Ok(ids);
            }
            match request.destination {
                Destination::Topic(_) => {}
                Destination::Subscription(name) => self.resources.catalog.forget_subscription(name.as_str()),
                Destination::Subscriptions(all) => {
                    all.iter().for_each(|one| self.resources.catalog.forget_subscription(one.name.as_str()))
                }
            }
            retries.spend().await?;
            destination = self.resolve(request.destination).await?;
        }
    }

    /// Applies the topic's settings and appends the result. `None` if the destination must be resolved again.
    async fn attempt(
        &self,
        request: &PublishRequest<'_>,
        destination: &ResolvedDestination,
        messages: &[EncodedMessage],
    ) -> Result<Option<Vec<u64>>, ConnectorError> {
        let topic = &destination.topic.entry;
        let hashes = Hashes::of_request(request, topic, messages);
        let has_rules = !topic.transforms.is_empty() || topic.topic.schema_settings.is_some();
        // Originals take the longer path, which encrypts their copies.
        if (!has_rules && request.originals.is_empty()) || matches!(request.messages, Messages::Accepted(_)) {
            return self.append(request, destination, &UniqueMessages::new(topic, messages, hashes)).await;
        }
        let prepared = self.prepare(&destination.topic, messages.to_vec(), request.reservation).await;
        // Only an append makes the broker check that the topic and its schema are current.
        let appends = prepared.as_ref().is_ok_and(|prepared| !prepared.messages.is_empty());
        if !appends && !self.resources.topic_schemas.is_current(&destination.topic).await? {
            return Ok(None);
        }
        let Prepared { messages, kept } = prepared?;
        let messages = self.encrypt_like(request.originals, kept.as_deref(), messages)?;
        let ids = if appends {
            let unique = UniqueMessages::new(topic, &messages, hashes.of_kept(kept.as_deref()));
            self.append(request, destination, &unique).await?
        } else {
            Some(Vec::new())
        };
        Ok(match kept {
            Some(kept) => ids.map(|ids| with_dropped(&kept, &hashes, ids)),
            None => ids,
        })
    }

    /// Runs the transforms first, because the schema applies to what they return.
    async fn prepare(
        &self,
        topic: &ResolvedTopic,
        messages: Vec<EncodedMessage>,
        reservation: Option<&Arc<Reservation>>,
    ) -> Result<Prepared, ConnectorError> {
        let transforms = &topic.entry.transforms;
        let transformed =
            self.transforms.run_on_published(topic.entry.topic.name.as_str(), transforms, messages, reservation).await?;
        let kept = (!transforms.is_empty()).then(|| transformed.iter().map(Option::is_some).collect());
        let messages = topic.follow_schema(transformed.into_iter().flatten().collect()).await?;
        Ok(Prepared { messages, kept })
    }

    /// Encrypts, applies the subscriptions' filters and calls the broker, again while the list of subscriptions is stale. `None` if the
    /// destination must be resolved again.
    async fn append(
        &self,
        request: &PublishRequest<'_>,
        destination: &ResolvedDestination,
        unique: &UniqueMessages<'_>,
    ) -> Result<Option<Vec<u64>>, ConnectorError> {
        let topic = &destination.topic.entry;
        let recipients = destination.recipients.as_deref();
        let encrypted;
        let unique = if self.encryption.may_apply_to(topic.key()) || matches!(request.messages, Messages::Accepted(_)) {
            let Some(stored) = Box::pin(self.encrypt(&destination.topic, unique, request.reservation)).await? else {
                return Ok(None);
            };
            encrypted = stored;
            &encrypted
        } else {
            unique
        };
        let messages = &unique.messages[..];
        if recipients.is_some() {
            addressed::mark(self.broker.as_ref(), &topic.topic.name).await?;
        }
        let mut retries = RetryBudget::default();
        let mut reserved = 0;
        let mut hold = None;
        let mut was_stale = false;
        let mut full_since = None;
        loop {
            let route = match request.destination {
                Destination::Subscriptions(_) => Box::pin(self.route_for_restore(&destination.topic, &mut hold)).await,
                _ => self.route(&destination.topic, &mut hold).await,
            };
            let route = match route {
                Ok(Some(route)) => route,
                Ok(None) => return Ok(None),
                // Dead letters then return to their backlog at once, instead of staying leased as in an outage.
                Err(_) if request.may_use_reserve && topic.topic.labels.contains_key(INCOMPLETE_LABEL) => {
                    return Err(ConnectorError::not_found(&topic.topic.name));
                }
                Err(error) => return Err(error),
            };
            if recipients.is_some_and(|recipients| !recipients.are_all_in(&route)) {
                topic.route.forget(route.version);
                return Ok(None);
            }

            let selected = route::select(&route, unique, recipients.is_some(), |bytes| {
                reserve(request.reservation, topic.topic.name.as_str(), bytes.saturating_sub(reserved))?;
                reserved = bytes.max(reserved);
                Ok(())
            })?;
            let observation = Observation::new(&route, unique, &selected, recipients);
            let (targets, matches) = route::targets(&route, selected, messages.len(), recipients);
            let append = Append {
                topic: topic.reference.clone(),
                messages: messages.to_vec(),
                targets,
                route_version: route.version,
                keys: unique.keys.clone(),
                matches,
                may_use_reserve: request.may_use_reserve,
                reservation: request.reservation.cloned(),
            };
            let stored = self.broker.append(append).await;
            match stored {
                Ok(stored) => {
                    observation.record(&self.observer, topic, &stored);
                    return Ok(Some(unique.all_ids(stored.message_ids)));
                }
                Err(EngineError::Stale) => {
                    // The first time is the normal way to learn of a change.
                    if std::mem::replace(&mut was_stale, true) {
                        topic.route.request_hold();
                    }
                    topic.route.forget(route.version);
                }
                Err(EngineError::Gone) => {
                    self.resources.catalog.forget_topic(topic.topic.name.as_str());
                    return Ok(None);
                }
                // A restore or an undo must not evict what is kept for an undo.
                Err(error) if error.is_full() && recipients.is_none() => {
                    if self.undo_cleanup.wait_for_kept_space(&topic.reference, *full_since.get_or_insert_with(Instant::now)).await
                    {
                        continue;
                    }
                    return Err(error.into());
                }
                Err(error) => return Err(error.into()),
            }
            retries.spend().await?;
        }
    }

    async fn resolve(&self, destination: Destination<'_>) -> Result<ResolvedDestination, ConnectorError> {
        match destination {
            Destination::Topic(name) => {
                let topic = self.resources.topic_schemas.resolve(self.resources.topic(name).await?).await?;
                Ok(ResolvedDestination { topic, recipients: None })
            }
            Destination::Subscription(name) => Box::pin(self.resolve_recipients(vec![(name, None)])).await,
            Destination::Subscriptions(all) => {
                Box::pin(self.resolve_recipients(all.iter().map(|one| (&one.name, Some(one.indexes.clone()))).collect())).await
            }
        }
    }

    async fn resolve_recipients(
        &self,
        all: Vec<(&SubscriptionName, Option<Vec<u32>>)>,
    ) -> Result<ResolvedDestination, ConnectorError> {
        let mut recipients = RecipientQueues::default();
        let mut shared: Option<Arc<TopicEntry>> = None;
        for (name, indexes) in all {
            let (topic, queue) = self.resolve_subscription(name).await?;
            if shared.get_or_insert_with(|| topic.clone()).reference != topic.reference {
                return Err(ConnectorError::argument("recipients", "they have different topics"));
            }
            recipients.0.insert(queue, indexes);
        }

        let topic = shared.ok_or_else(|| ConnectorError::argument("recipients", "there are none"))?;
        Ok(ResolvedDestination {
            topic: self.resources.topic_schemas.resolve(topic).await?,
            recipients: Some(Box::new(recipients)),
        })
    }

    /// Either cached record may be stale, so a mismatch is checked again without the cache.
    async fn resolve_subscription(&self, name: &SubscriptionName) -> Result<(Arc<TopicEntry>, QueueRef), ConnectorError> {
        for _ in 0..2 {
            let entry = self.resources.subscription(name).await?;
            let subscription = &entry.subscription;
            match self.resources.topic(&subscription.topic).await {
                Ok(topic) if !subscription.detached && topic.reference.incarnation == subscription.topic_incarnation => {
                    return Ok((topic, entry.queue.clone()));
                }
                Ok(_) | Err(ConnectorError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
            self.resources.catalog.forget_subscription(name.as_str());
            self.resources.catalog.forget_topic(subscription.topic.as_str());
        }
        Err(ConnectorError::Detached(name.id().to_owned()))
    }

    fn count_request(&self, topic: &TopicEntry, published: Result<Vec<u64>, ConnectorError>) -> Result<Vec<u64>, ConnectorError> {
        let meter = topic.meter(&self.observer.meters);
        match &published {
            Ok(_) => add(&meter.requests, 1),
            Err(error) => meter.failed(error),
        }
        published
    }
}

/// Ids of the messages that a transform dropped, among those of the ones that were stored. A publisher gets one for each; they
/// come from numbers that no broker counts to, and are about as long. A retry of a message with a key gets the same ID.
fn with_dropped(kept: &[bool], hashes: &Hashes, ids: Vec<u64>) -> Vec<u64> {
    let mut ids = ids.into_iter();
    let dropped = |index| hashes.get(index).map_or_else(rand::random, |hash| hash as u64) >> 8 | 1 << 56;
    kept.iter().enumerate().map(|(index, kept)| if *kept { ids.next().unwrap_or_default() } else { dropped(index) }).collect()
}
