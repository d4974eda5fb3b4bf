//! The checks that a cutover makes before it changes anything. A dry run makes the same ones.
//!
//! The API has no validate-only mode, so some checks create a temporary resource that receives no messages, and delete it again.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    Cutover, End,
    backlog::USE_CONSUME,
    record::{NO_MESSAGES, Record, Stage},
    scheduled::without_controls,
};
use crate::{
    mirror::{
        audit::Outcome,
        names::{Catalog, Names, Unmapped},
        park::ParkFile,
        publish::{Support, support, text},
        side::field,
    },
    model::migration::{Audit, PAUSE_LABEL, Revision, digest},
    resources::Failure,
};

impl Cutover<'_> {
    /// Checks the stages from the record's on.
    pub(super) async fn check_forward(&self, record: &Record) -> Result<(), String> {
        let (source, destination) = (&self.source, &self.destination);
        self.options.park_file.as_deref().map(ParkFile::check).transpose()?;
        match record.stage {
            Stage::Waiting if !self.options.backlog => self.check_wait(source, destination).await?,
            Stage::Waiting | Stage::Preparing | Stage::Done => self.check_backlog().await?,
            Stage::Copying | Stage::Switching | Stage::Reversing => {}
        }
        if record.stage == Stage::Waiting {
            // The record needs a topic, and holds the push configuration with its old endpoint.
            let side = &destination.side;
            let topic = side.temporary_name(&destination.name, "topics", "probe");
            side.create(&topic, "probe", json!({})).await?;
            side.delete(&topic).await?;
            if let (Some(push), Some(_)) = (&record.push, self.mapped_push(record)) {
                destination.try_delivery("pushConfig", push).await?;
            }
        }
        self.check_delivery(destination, record).await
    }

    /// Checks that the subscribers of `active` can be waited for, and that `next` can then seek.
    pub(super) async fn check_wait(&self, active: &End, next: &End) -> Result<(), String> {
        if next.side.audit(&next.topic, &next.name, Audit::default()).await? == Outcome::Outdated {
            return Err(format!("{}{}", next.outdated(), if self.options.reverse { ", or add --backlog" } else { "" }));
        }
        active.check_can_drain(next).await?;
        if !self.options.reverse && active.scheduled().await? > 0 {
            let in_backlog = active.side.revisions_in(&active.topic, &active.name).await?;
            self.check_revisions(in_backlog).await.map_err(|unmapped| unmapped.text())?;
        }
        self.check_clocks().await?;
        active.side.watermark(&active.name).await.map(drop)
    }

    async fn check_clocks(&self) -> Result<(), String> {
        for End { side, topic, .. } in [&self.source, &self.destination] {
            side.clock(topic).await?;
        }
        Ok(())
    }

    /// Checks that `end` accepts the push or export configuration that it is going to get.
    pub(super) async fn check_delivery(&self, end: &End, record: &Record) -> Result<(), String> {
        match self.delivery_at(end, record) {
            Some((field, config)) if !end.is_delivering.get() => end.try_delivery(field, &config).await,
            _ => Ok(()),
        }
    }

    async fn check_backlog(&self) -> Result<(), String> {
        let (source, End { side, name, topic, .. }) = (&self.source, &self.destination);
        match side.audit(topic, name, Audit::default()).await? {
            Outcome::Found(_) => {}
            Outcome::NotLandline => return Err("--backlog requires Landline at the destination".into()),
            Outcome::Outdated => return Err(self.destination.outdated()),
        }
        if self.is_ordered() && side.get(topic).await?["labels"].get(PAUSE_LABEL).is_some_and(|owner| *owner != digest(name)) {
            return Err(format!("another cutover has paused mirroring into {topic}; complete or reverse it first"));
        }
        let transforms = source.subscription["messageTransforms"].as_array();
        if self.options.consume && transforms.into_iter().flatten().any(|transform| transform["disabled"] != true) {
            let name = source.side.locate(&source.name);
            return Err(format!(
                "with --consume, the transforms of {name} would run twice; stop its subscribers and disable them"
            ));
        }
        if self.options.consume && source.holds_back() {
            let name = source.side.locate(&source.name);
            return Err(format!("{name} is paused or delays messages; omit --consume, because such a backlog needs no snapshot"));
        }
        source.check_times_are_kept(&self.destination).await?;
        self.check_clocks().await?;
        if source.side.watermark(&source.name).await?.is_none() && !self.options.consume && !source.holds_back() {
            return Err(format!("the backlog of {} is too old for a snapshot; {USE_CONSUME}", source.name));
        }
        let in_backlog = source.side.revisions_in(&source.topic, &source.name).await?;
        // Google and Landline restore a snapshot into another subscription. Of any other service, only a trial tells.
        if in_backlog.is_none() && !source.side.target.is_google() && !self.options.consume {
            let opened = self.open_reader().await;
            opened.and(self.delete_reader().await)?;
        }
        self.check_revisions(in_backlog).await.map_err(|unmapped| unmapped.text())
    }

    /// Checks that the destination has the schema revisions of the backlog, and will keep them.
    async fn check_revisions(&self, in_backlog: Option<BTreeSet<Revision>>) -> Result<(), Unmapped> {
        let End { side, topic, .. } = &self.destination;
        let catalog = Catalog::of(side);
        if let Some(schema) = catalog.schema_of(topic).await?
            && support(side.connection.clone(), topic).await.map_err(|status| Unmapped::NoMatch(text(&status)))? == Support::Tags
            && catalog.revisions(&schema).await?.len() > 1
        {
            let cause =
                format!("the destination would label the backlog with the newest revision of {schema}; upgrade Landline there");
            return Err(Unmapped::NoMatch(cause));
        }
        if self.options.park_file.is_some() {
            return Ok(());
        }
        let revisions = match in_backlog {
            Some(revisions) => revisions,
            None => self.possible_revisions().await?,
        };
        let names = Names::new(Catalog::of(&self.source.side), catalog, topic, self.options.project.clone());
        for revision in &revisions {
            names.find(revision).await?;
        }
        Ok(())
    }

    /// The revisions of the topic's schema at the source, and of the topics whose dead letters it receives.
    async fn possible_revisions(&self) -> Result<BTreeSet<Revision>, Failure> {
        let End { side, name, topic, .. } = &self.source;
        let project = name.split('/').nth(1).unwrap_or_default();
        let subscriptions = side.api.list(&format!("projects/{project}/subscriptions"), "subscriptions").await?;
        let failing = subscriptions.iter().filter(|subscription| subscription["deadLetterPolicy"]["deadLetterTopic"] == *topic);
        let mut topics: BTreeSet<_> = failing.map(|subscription| (field(subscription, "topic"), true)).collect();
        topics.insert((topic, false));
        let (catalog, mut revisions) = (Catalog::of(side), BTreeSet::new());
        for (topic, is_of_dead_letter) in topics.into_iter().filter(|(topic, _)| topic.starts_with("projects/")) {
            let Some(schema) = catalog.schema_of(topic).await? else { continue };
            for revision in catalog.revisions(&schema).await? {
                revisions.insert(Revision {
                    schema: schema.clone(),
                    id: field(&revision, "revisionId").into(),
                    is_of_dead_letter,
                });
            }
        }
        Ok(revisions)
    }
}

impl End {
    /// Sets a push or export configuration on a subscription like this one, on the same topic.
    async fn try_delivery(&self, field: &str, config: &Value) -> Result<(), String> {
        let name = self.side.temporary_name(&self.name, "subscriptions", "probe");
        let mut probe = json!({
            "topic": self.topic, "filter": NO_MESSAGES, field: config,
            "messageRetentionDuration": "600s", "expirationPolicy": {"ttl": "86400s"},
        });
        for setting in ["ackDeadlineSeconds", "enableExactlyOnceDelivery", "enableMessageOrdering"] {
            probe[setting] = self.subscription[setting].clone();
        }
        probe["labels"] = without_controls(&self.subscription["labels"]);
        self.side.delete(&name).await?;
        let created = self.side.try_create(&name, "probe", probe).await;
        created.map_err(|failure| failure.about(&format!("{} would not accept the {field}", self.side.locate(&self.name))))?;
        self.side.delete(&name).await
    }
}
