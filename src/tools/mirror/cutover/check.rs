//! The checks that a cutover makes before it changes anything. A dry run makes the same ones.
//!
//! The API has no validate-only mode, so some checks create a temporary resource that receives no messages, and delete it again.

use std::collections::BTreeSet;

use super::{
    Cutover,
    delivery::Delivery,
    end::End,
    record::{NO_MESSAGES, Record},
    stage::Stage,
};
use crate::{
    api::proto::{
        pubsub::{ListSubscriptionsRequest, Subscription},
        rpc::Code,
    },
    model::{
        labels::{self, Holder},
        migration::{Audit, Revision},
    },
    rules::misspelled_labels,
    tools::mirror::{
        error::{Error, Result, tolerate},
        names::{Names, Unmapped},
        park::ParkFile,
        resource::{Purpose, is_name, project_of, short_lived},
        schemas::Catalog,
    },
    util::stderr::note,
};

impl Cutover<'_> {
    /// Checks the stages from `first` on.
    pub(super) async fn check_forward(&self, first: Stage, record: &Record) -> Result<()> {
        self.options.park_file.as_deref().map(ParkFile::check).transpose()?;

        match first {
            Stage::Waiting if !self.options.backlog => self.check_wait(&self.source, &self.destination).await?,
            Stage::Waiting | Stage::Preparing => self.check_backlog().await?,
            Stage::Copying { .. } | Stage::Switching(_) | Stage::Done | Stage::Reversing(_) => {}
        }
        if first == Stage::Waiting {
            self.check_record(record).await?;
        }

        self.check_delivery(&self.destination, record).await
    }

    /// Checks that the destination can store the record.
    async fn check_record(&self, record: &Record) -> Result<()> {
        let End { side, name, .. } = &self.destination;
        let topic = side.temporary_name(name, "topics", "probe");
        side.create_topic(Purpose::Probe, &topic).await?;
        side.delete_topic(&topic).await?;

        let Some(delivery) = &record.delivery else { return Ok(()) };
        if !delivery.unknown_fields.fits_in_labels() {
            return Err(Error::TooManyUnknownFields(self.source.locate()));
        }
        if !delivery.unknown_fields.is_empty() {
            note(&format!(
                "warning: the {} of {} has settings that this release does not know. The destination may ignore them; --reverse \
                 restores them",
                delivery.kind().json_name(),
                self.source.locate()
            ));
        }

        // The record holds the push configuration with its old endpoint.
        if self.mapped_push(record).is_some() {
            self.destination.try_delivery(delivery).await?;
        }
        Ok(())
    }

    /// Checks that the subscribers of `active` can be waited for, and that `next` can then seek.
    pub(super) async fn check_wait(&self, active: &End, next: &End) -> Result<()> {
        // This needs the same permissions as the audit before the seek.
        next.audit(Audit::default()).await?;
        active.check_can_drain(next).await?;

        if !self.options.reverse && active.scheduled().await? > 0 {
            let in_backlog = active.side.revisions_in(&active.topic, &active.name).await?;
            self.check_revisions(in_backlog).await?;
        }

        self.check_clocks().await?;
        active.side.watermark(&active.name).await.map(drop)
    }

    async fn check_clocks(&self) -> Result<()> {
        for End { side, topic, .. } in [&self.source, &self.destination] {
            side.clock(topic).await?;
        }
        Ok(())
    }

    /// Checks that `end` accepts the push or export configuration that it is going to get.
    pub(super) async fn check_delivery(&self, end: &End, record: &Record) -> Result<()> {
        match self.delivery_at(end, record) {
            Some(delivery) if !end.is_delivering.get() => end.try_delivery(&delivery).await,
            _ => Ok(()),
        }
    }

    async fn check_backlog(&self) -> Result<()> {
        let Self { source, destination, options, .. } = self;
        if destination.audit(Audit::default()).await?.is_none() {
            return Err(Error::BacklogNeedsLandline);
        }
        if destination.is_ordered() {
            self.check_can_pause().await?;
        }
        if options.consume {
            self.check_consume()?;
        }
        source.check_times_are_kept(destination).await?;

        self.check_clocks().await?;
        let needs_snapshot = !options.consume && !source.holds_back();
        if source.side.watermark(&source.name).await?.is_none() && needs_snapshot {
            return Err(Error::BacklogTooOld(source.name.clone()));
        }

        // Google and Landline restore a snapshot into another subscription. Of any other service, only a trial tells.
        let in_backlog = source.side.revisions_in(&source.topic, &source.name).await?;
        if in_backlog.is_none() && !source.side.target.is_google() && !options.consume {
            let opened = self.open_reader().await;
            let deleted = self.delete_reader().await;
            opened.and(deleted)?;
        }

        Ok(self.check_revisions(in_backlog).await?)
    }

    fn check_consume(&self) -> Result<()> {
        let source = &self.source;
        if source.subscription.message_transforms.iter().any(|transform| !transform.disabled) {
            return Err(Error::TransformsWouldRunTwice(source.locate()));
        }
        if source.holds_back() {
            return Err(Error::ConsumeNotNeeded(source.locate()));
        }
        Ok(())
    }

    /// Checks that the destination has the schema revisions of the backlog. They are `None` if the source cannot report them.
    async fn check_revisions(&self, in_backlog: Option<BTreeSet<Revision>>) -> Result<(), Unmapped> {
        if self.options.park_file.is_some() {
            return Ok(());
        }
        let revisions = match in_backlog {
            Some(revisions) => revisions,
            None => self.possible_revisions().await?,
        };

        let from = Catalog::of(&self.source.side);
        let to = Catalog::of(&self.destination.side);
        let names = Names::new(from, to, &self.destination.topic, self.options.project.clone());
        for revision in &revisions {
            names.find(revision).await?;
        }
        Ok(())
    }

    /// The revisions of the topic's schema at the source, and of the topics whose dead letters it receives.
    async fn possible_revisions(&self) -> Result<BTreeSet<Revision>, Unmapped> {
        let End { side, name, topic, .. } = &self.source;
        let request = ListSubscriptionsRequest { project: format!("projects/{}", project_of(name)), ..Default::default() };

        // Each topic, and whether its messages arrive as dead letters.
        let mut topics = BTreeSet::from([(topic.clone(), false)]);
        for subscription in side.api.list(request).await? {
            let forwards_here = subscription.dead_letter_policy.is_some_and(|policy| policy.dead_letter_topic == *topic);
            if forwards_here && is_name(&subscription.topic, "topics") {
                topics.insert((subscription.topic, true));
            }
        }

        let catalog = Catalog::of(side);
        let mut revisions = BTreeSet::new();
        for (topic, is_of_dead_letter) in topics {
            let Some(schema) = catalog.schema_of(&topic).await? else { continue };
            for revision in catalog.revisions(&schema).await? {
                revisions.insert(Revision { schema: schema.clone(), id: revision.revision_id, is_of_dead_letter });
            }
        }
        Ok(revisions)
    }
}

impl End {
    /// Sets a push or export configuration on a subscription like this one, on the same topic.
    async fn try_delivery(&self, delivery: &Delivery) -> Result<()> {
        let name = self.side.temporary_name(&self.name, "subscriptions", "probe");
        let kind = delivery.kind();

        // A new subscription is not always allowed to have Landline's labels, or a misspelling of one.
        let mut labels = self.subscription.labels.clone();
        labels.retain(|label, _| !label.starts_with(labels::PREFIX) && misspelled_labels::warning(Holder::Any, label).is_none());
        labels.extend(Purpose::Probe.labels());

        let mut probe = Subscription {
            filter: NO_MESSAGES.to_owned(),
            ack_deadline_seconds: self.subscription.ack_deadline_seconds,
            enable_exactly_once_delivery: self.subscription.enable_exactly_once_delivery,
            enable_message_ordering: self.subscription.enable_message_ordering,
            labels,
            ..short_lived(&name, &self.topic)
        };
        delivery.set_known_fields(&mut probe);
        let unknown = delivery.unknown_fields.nested_in(kind.field_number());

        self.side.delete_subscription(&name).await?;
        let created = self.side.api.call_encoded(probe, unknown.as_bytes()).await;
        let subject = format!("{} would not accept the {}", self.locate(), kind.json_name());
        tolerate(Code::AlreadyExists, created.map_err(|failure| Error::Call { subject, failure }))?;

        self.side.delete_subscription(&name).await
    }
}
