//! Subscriptions: create, get, list, update, detach, delete.

use std::sync::Arc;

use self::{
    export::ExportChecks,
    fields::{FIELDS, PATHS},
    retention::Retention,
};
use super::{
    catalog::{Catalog, TopicEntry, queue_ref, topic_ref},
    dead_letter_topics::DeadLetterTopics,
    delay::{self, Delays},
    exact_durations::ExactDurations,
    export_status::{ExportStatuses, Status},
    listing::{Listing, Page, PageRequest, Pager, check_project},
    locales::Locales,
    mask::merge,
    placement::placement_of,
    records::Records,
    spelling,
    topics::new_incarnation,
    undo::{Action, Undo},
    uses::Uses,
    validate,
};
use crate::{
    broker::{Change, Effect, EngineError, Expect, Kind, QueueConfig},
    connector::{
        ConnectorConfig, ConnectorError,
        draft::SubscriptionDraft,
        record,
        retry_budget::{RetryBudget, update_record},
        transforms::Transforms,
    },
    model::{
        ExpirationPolicy, PushConfig, Subscription, SubscriptionName, TopicName,
        export::{Export, Fault},
        labels::Holder,
        resource::Labels,
    },
};

pub(crate) mod export;
mod fields;
mod labels;
pub(super) mod retention;
pub(super) mod sources;
mod stored;

pub(crate) use stored::Stored;

/// A subscription as it is shown: with what depends on its topic.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SubscriptionView {
    pub subscription: Subscription,
    /// None when the topic was deleted, even if another one has its name by now.
    pub topic: Option<Arc<TopicEntry>>,
    pub(crate) export: Export,
    /// Why the export does not work.
    pub(crate) fault: Option<Fault>,
    pub(crate) exact_durations: ExactDurations,
    pub(crate) written_filter: Option<String>,
}

/// What the engine itself acts on.
pub(crate) fn config(stored: &Stored) -> QueueConfig {
    let subscription = &stored.subscription;
    let policy = subscription.dead_letter_policy.as_ref();
    QueueConfig {
        queue: queue_ref(subscription),
        topic: topic_ref(&subscription.topic, subscription.topic_incarnation),
        ordered: subscription.enable_message_ordering,
        exactly_once: subscription.enable_exactly_once_delivery,
        retry: subscription.retry_policy,
        max_delivery_attempts: policy.filter(|p| p.dead_letter_topic.is_some()).map(|p| p.max_delivery_attempts),
        retention_ms: stored.timetable().map_or(stored.retention_ms(), |_| delay::ENGINE_RETENTION_MS),
        retain_acked: subscription.retain_acked_messages || stored.acked_retention_ms() > 0,
    }
}

/// The name of a subscription whose creator left that to the server: in its topic's project.
fn new_name(topic: &TopicName) -> Result<SubscriptionName, ConnectorError> {
    Ok(SubscriptionName::new(topic.project(), &format!("sub-{:032x}", rand::random::<u128>()))?)
}

/// Carries out the requests about subscriptions.
pub(crate) struct Subscriptions {
    pub(super) options: Arc<ConnectorConfig>,
    pub(super) transforms: Arc<Transforms>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) export_statuses: Arc<ExportStatuses>,
    pub(super) pager: Arc<Pager>,
    pub(super) uses: Arc<Uses>,
    pub(super) records: Arc<Records>,
    pub(super) locales: Arc<Locales>,
    pub(super) dead_letter_topics: Arc<DeadLetterTopics>,
    pub(super) export_checks: Arc<ExportChecks>,
    pub(super) delays: Arc<Delays>,
    pub(super) retention: Arc<Retention>,
    pub(super) undo: Arc<Undo>,
}

impl Subscriptions {
    /// Creates a subscription; an empty name has the server choose one.
    pub async fn create(&self, mut draft: SubscriptionDraft) -> Result<SubscriptionView, ConnectorError> {
        let mut export = self.export_checks.take_export(&mut draft);
        let topic = TopicName::parse(&draft.topic)?;
        let name = if draft.name.is_empty() { new_name(&topic)? } else { SubscriptionName::parse(&draft.name)? };
        let existing = async { self.records.read_subscription(&name).await.map(|(subscription, _)| subscription.labels) };
        spelling::check_creation(Holder::Subscription, &draft.labels, existing).await?;

        let mut subscription = self.blank(name.clone(), topic.clone(), &draft)?;
        let mut exact_durations = ExactDurations::default();
        for field in FIELDS {
            fields::set_exact(&mut exact_durations, field, &draft);
            self.set_field(&mut subscription, field, &draft).await?;
        }
        self.locales.check_new(Kind::Subscription, &name, &subscription.message_transforms).await?;
        validate::export(&mut export)?;
        if draft.ack_deadline_seconds == 0 {
            subscription.ack_deadline_seconds = subscription.ack_deadline_seconds.max(export::min_ack_deadline_seconds(&export));
        }
        let written_filter = (draft.filter != subscription.filter).then(|| draft.filter.clone());
        let mut stored = Stored { exact_durations, written_filter, ..Stored::new(subscription, export) };
        self.check_combination(&stored)?;
        self.check_controls(&Labels::new(), &stored.subscription.labels)?;
        let (parent, _) = self.records.read_topic(&topic).await?;
        stored.subscription.topic_incarnation = parent.incarnation;
        stored.follow_topic(parent.message_retention_ms);
        self.dead_letter_topics.check_dead_letter_topic(None, &stored.subscription).await?;
        let status = self.export_checks.check_destination(&stored).await?;
        if status != Status::default() {
            self.export_statuses.write(stored.subscription.incarnation, &status).await?;
        }
        let change = Change::new(
            Kind::Subscription,
            name.to_string(),
            Expect::Absent,
            Some(record::encode(&stored)?),
            Effect::OpenQueue(config(&stored)),
        );
        self.catalog.yield_to_publishes(&topic).await;
        match self.catalog.change(change.placed(placement_of(&parent))).await {
            Ok(_) => {
                self.uses.record_creation(stored.subscription.incarnation);
                self.retention.align_after_change(&stored).await;
                self.view(stored).await
            }
            Err(EngineError::Conflict(_)) => {
                // Most applications take this error for success, and are about to use the subscription.
                match self.records.read_subscription(&name).await {
                    Ok((existing, _)) => self.uses.touch(&existing).await,
                    Err(error @ ConnectorError::Unavailable(_)) => return Err(error),
                    Err(_) => {}
                }
                Err(ConnectorError::exists(&name))
            }
            Err(EngineError::Gone) => Err(ConnectorError::not_found(&topic)),
            Err(error) => Err(error.into()),
        }
    }

    /// A subscription with its immutable fields set and the others still without meaning.
    fn blank(&self, name: SubscriptionName, topic: TopicName, draft: &SubscriptionDraft) -> Result<Subscription, ConnectorError> {
        Ok(Subscription {
            name,
            incarnation: new_incarnation(),
            topic,
            topic_incarnation: 0,
            push_config: PushConfig::default(),
            ack_deadline_seconds: 0,
            retain_acked_messages: false,
            message_retention_ms: 0,
            labels: Labels::new(),
            enable_message_ordering: draft.enable_message_ordering,
            expiration_policy: ExpirationPolicy::Never,
            filter: validate::filter(&draft.filter)?,
            dead_letter_policy: None,
            retry_policy: None,
            detached: false,
            enable_exactly_once_delivery: false,
            message_transforms: Vec::new(),
        })
    }

    async fn set_field(
        &self,
        sub: &mut Subscription,
        field: fields::Field,
        draft: &SubscriptionDraft,
    ) -> Result<(), ConnectorError> {
        if field == fields::Field::Transforms {
            sub.message_transforms = self.transforms.check_all(sub.name.as_str(), &draft.message_transforms).await?;
        }
        fields::set(sub, field, draft, &self.options)
    }

    /// Reads a subscription.
    pub async fn get(&self, name: &SubscriptionName) -> Result<SubscriptionView, ConnectorError> {
        let (stored, _) = self.records.read_stored_subscription(name).await?;
        self.uses.touch(&stored.subscription).await;
        self.view(stored).await
    }

    async fn view(&self, stored: Stored) -> Result<SubscriptionView, ConnectorError> {
        let Stored { subscription, export, exact_durations, written_filter, .. } = stored;
        // An undo can give the record another filter.
        let written_filter = written_filter.filter(|text| validate::filter(text).is_ok_and(|form| form == subscription.filter));
        let fault = if export.is_none() { None } else { self.export_statuses.read(&subscription).await?.fault };
        let topic = self.catalog.topic(&subscription.topic).await?;
        let topic = topic.filter(|topic| topic.topic.incarnation == subscription.topic_incarnation);
        Ok(SubscriptionView { subscription, topic, export, fault, exact_durations, written_filter })
    }

    /// Lists the subscriptions of a project, `projects/{id}`, by name.
    pub async fn list(&self, project: &str, page: &PageRequest) -> Result<Page<SubscriptionView>, ConnectorError> {
        check_project(project)?;
        let listing = Listing { list: "subscriptions", parent: project };
        let prefix = format!("{project}/subscriptions/");
        let found = self.pager.list(&listing, page, Kind::Subscription, &prefix, |found| record::decode(found).map(Some)).await?;
        let mut items = Vec::with_capacity(found.items.len());
        for stored in found.items {
            items.push(self.view(Stored::effective(stored)).await?);
        }
        Ok(Page { items, next_token: found.next_token })
    }

    /// Changes the fields that `mask` names, all or none. Fails as contended unless the record has the `expected` version.
    ///
    /// `authorize` can reject the merged push or export configuration. It gets the default in place of one that is unchanged. The
    /// request alone is not enough to decide: a mask can change the destination and keep the stored service account.
    pub async fn update<E: From<ConnectorError>>(
        &self,
        mut draft: SubscriptionDraft,
        mask: &[String],
        expected: Option<u64>,
        authorize: impl Fn(&PushConfig, &Export) -> Result<(), E>,
    ) -> Result<SubscriptionView, E> {
        let export = self.export_checks.take_export(&mut draft);
        let name = SubscriptionName::parse(&draft.name).map_err(ConnectorError::from)?;
        let paths = PATHS.resolve(mask)?;
        let names_dead_letter_topic = paths.iter().any(|p| matches!(p.path, fields::DEAD_LETTER | fields::DEAD_LETTER_TOPIC));
        let mut retries = RetryBudget::default();
        loop {
            let (before, version) = self.records.read_stored_subscription(&name).await?;
            super::check_version(expected, version)?;
            let (mut next, mut merged) = (before.clone(), fields::to_draft(&before.subscription, before.exact_durations));
            for field in merge(&paths, &mut merged, &draft) {
                self.set_field(&mut next.subscription, field, &merged).await?;
                fields::set_exact(&mut next.exact_durations, field, &merged);
            }
            self.locales.check(&before.subscription.message_transforms, &next.subscription.message_transforms)?;
            // This is how the period of a deleted topic ends. That of an existing one is copied again.
            if next.subscription.message_retention_ms < before.subscription.message_retention_ms {
                next.extended_retention_ms = 0;
            }
            export::update(&mut next, &export, mask)?;
            // As on creation, the deadline follows the export unless the request chooses one.
            if draft.ack_deadline_seconds == 0 || !paths.iter().any(|p| p.path == "ack_deadline_seconds") {
                let deadline = &mut next.subscription.ack_deadline_seconds;
                *deadline = export::min_ack_deadline_seconds(&next.export).max(*deadline);
            }
            self.check_combination(&next)?;
            let push = changed(&before.subscription.push_config, &next.subscription.push_config);
            authorize(&push, &changed(&before.export, &next.export))?;
            spelling::check_update(Holder::Subscription, &before.subscription.labels, &next.subscription.labels)?;
            self.check_controls(&before.subscription.labels, &next.subscription.labels)?;
            if names_dead_letter_topic {
                self.dead_letter_topics.check_dead_letter_topic(Some(&before.subscription), &next.subscription).await?;
            }
            if next.export != before.export {
                let status = self.export_checks.check_destination(&next).await?;
                self.export_statuses.write(next.subscription.incarnation, &status).await?;
            }
            if self.delays.write_update(&before, &mut next, version).await? {
                self.retention.align_after_change(&next).await;
                self.delays.expire_if_shortened(&before, &next);
                return Ok(self.view(next).await?);
            }
            retries.spend().await?;
        }
    }

    /// What no field alone can tell.
    pub(super) fn check_combination(&self, stored: &Stored) -> Result<(), ConnectorError> {
        let subscription = &stored.subscription;
        let (exactly_once, endpoint) = (subscription.enable_exactly_once_delivery, &subscription.push_config.endpoint);
        self.options.tolerate(validate::unsupported::exactly_once_push(exactly_once, endpoint), || ())?;
        self.options.check_bridge(subscription)?;
        self.export_checks.check_combination(stored)
    }

    /// Replaces the push configuration; one without endpoint makes a pull subscription. The backlog stays.
    pub async fn modify_push_config(&self, name: &SubscriptionName, push_config: &PushConfig) -> Result<(), ConnectorError> {
        let push_config = self.options.push_config(push_config)?;
        update_record(|| async {
            let (mut next, version) = self.records.read_stored_subscription(name).await?;
            next.subscription.push_config = push_config.clone();
            let mut next = next.effective();
            self.check_combination(&next)?;
            Ok(self.records.write_subscription(&mut next, version).await?.then_some(()))
        })
        .await
    }

    /// Takes a subscription off its topic for good: its backlog is dropped, it gets nothing new and can't be pulled. Doing it
    /// again changes nothing.
    pub async fn detach(&self, name: &SubscriptionName) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (mut next, version) = self.records.read_stored_subscription(name).await?;
            if next.subscription.detached {
                return Ok(Some(()));
            }
            next.subscription.detached = true;
            let detach = async {
                self.catalog.yield_to_publishes(&next.subscription.topic).await;
                self.records.write_subscription_with(&next, version, Effect::DetachQueue(queue_ref(&next.subscription))).await
            };
            Ok(self.undo.undoably(Action::Detach, name.as_str(), detach).await?.then_some(()))
        })
        .await
    }

    /// Deletes a subscription with its backlog.
    pub async fn delete(&self, name: &SubscriptionName) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (subscription, version) = self.records.read_subscription(name).await?;
            Ok(self.delete_at(&subscription, version).await?.then_some(()))
        })
        .await
    }

    /// Deletes a subscription only if it is detached.
    pub(crate) async fn delete_detached(&self, name: &SubscriptionName) -> Result<(), ConnectorError> {
        let (subscription, version) = self.records.read_subscription(name).await?;
        if subscription.detached && self.delete_at(&subscription, version).await? {
            Ok(())
        } else {
            Err(ConnectorError::Contended)
        }
    }

    /// Deletes a subscription that was read at this version; false when another change came first.
    pub(in crate::connector) async fn delete_at(
        &self,
        subscription: &Subscription,
        version: u64,
    ) -> Result<bool, ConnectorError> {
        self.delete_at_if(subscription, version, async { Ok(true) }).await
    }

    /// The same, unless `is_wanted` returns false at the last moment.
    pub(in crate::connector) async fn delete_at_if(
        &self,
        subscription: &Subscription,
        version: u64,
        is_wanted: impl Future<Output = Result<bool, ConnectorError>>,
    ) -> Result<bool, ConnectorError> {
        let name = subscription.name.as_str();
        let delete = async {
            self.catalog.yield_to_publishes(&subscription.topic).await;
            if !is_wanted.await? {
                return Ok(false);
            }

            self.records.delete(Kind::Subscription, name, version, Effect::CloseQueue(queue_ref(subscription))).await
        };
        self.undo.undoably(Action::DeleteSubscription, name, delete).await
    }
}

pub(super) fn update(next: &Stored, version: u64, effect: Effect) -> Result<Change, ConnectorError> {
    let name = next.subscription.name.to_string();
    Ok(Change::new(Kind::Subscription, name, Expect::Version(version), Some(record::encode(next)?), effect))
}

fn changed<T: Clone + Default + PartialEq>(before: &T, after: &T) -> T {
    if before == after { T::default() } else { after.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{DeadLetterPolicy, RetryPolicy};

    fn config(subscription: &Subscription) -> QueueConfig {
        super::config(&Stored::new(subscription.clone(), Export::default()))
    }

    fn subscription() -> Subscription {
        let name = SubscriptionName::parse("projects/p1/subscriptions/s11").unwrap();
        let topic = TopicName::parse("projects/p2/topics/t11").unwrap();
        Subscription {
            retain_acked_messages: true,
            message_retention_ms: 600_000,
            enable_message_ordering: true,
            retry_policy: Some(RetryPolicy { minimum_backoff_ms: 1, maximum_backoff_ms: 2 }),
            enable_exactly_once_delivery: true,
            ..Subscription::plain(name, 7, topic, 8)
        }
    }

    #[test]
    fn the_queue_is_configured_as_the_subscription_says() {
        let (subscription, config) = (subscription(), config(&subscription()));
        assert_eq!((&*config.queue.channel, config.queue.incarnation), ("p1/s11", 7));
        assert_eq!((&*config.topic.channel, config.topic.incarnation), ("p2/t11", 8));
        assert!(config.ordered && config.exactly_once && config.retain_acked);
        assert_eq!((config.retry, config.retention_ms), (subscription.retry_policy, 600_000));
        assert_eq!(config.max_delivery_attempts, None);
    }

    #[test]
    fn attempts_are_limited_only_while_there_is_a_topic_for_dead_letters() {
        let with = |dead_letter_topic| {
            let policy = DeadLetterPolicy { dead_letter_topic, max_delivery_attempts: 5 };
            config(&Subscription { dead_letter_policy: Some(policy), ..subscription() }).max_delivery_attempts
        };
        assert_eq!(with(None), None);
        assert_eq!(with(Some(TopicName::parse("projects/p1/topics/dead").unwrap())), Some(5));
    }
}
