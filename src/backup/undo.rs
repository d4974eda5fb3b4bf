//! `landline undo`: a partial restore whose source is what the broker has kept, instead of an archive.
//!
//! A [`Plan`] has a [`Step`] for each resource that one accident took. Making it changes nothing.

mod execute;
mod messages;
mod policy;
pub(crate) mod protocol;
mod step;
mod wording;

use self::protocol::Options;
pub(crate) use self::{
    step::{Step, parse_rename},
    wording::FrontEnd,
};
use super::partial::{
    Totals,
    protocol::{Found, Needs},
};
use crate::{
    broker::Kind,
    connector::{
        Connector, ConnectorError,
        resources::undo::{Action, RecordedChange, UndoRecord},
    },
};

/// The records from which a plan is made, newest first.
#[derive(Clone, Copy)]
pub(crate) struct History<'a> {
    pub all: &'a [UndoRecord],
    /// The other changes that the caller may undo.
    pub others: &'a [&'a UndoRecord],
}

/// A topic comes first, and then its subscriptions.
pub(crate) struct Plan {
    pub steps: Vec<Step>,
    /// Why the undo cannot go ahead.
    pub conflicts: Vec<String>,
    /// Why a resource will not work as before.
    pub problems: Vec<String>,
}

impl Plan {
    /// A subscription needs its deleted topic, and a topic brings back the subscriptions that went with it.
    pub async fn new(
        connector: &Connector,
        chosen: &UndoRecord,
        history: History<'_>,
        options: &Options,
    ) -> Result<Self, ConnectorError> {
        let first = Step::new(connector, chosen, history.all, options).await?;
        let mut plan = Self { steps: vec![first], conflicts: Vec::new(), problems: Vec::new() };

        if chosen.change.action == Action::DeleteTopic {
            plan.add_subscriptions(connector, &chosen.change, history, options).await?;
        } else {
            plan.add_topic(connector, &chosen.change, history, options).await?;
        }

        for step in &plan.steps {
            let name = step.target.name();
            plan.conflicts.extend(step.conflict(options).map(|conflict| format!("{name} {conflict}")));
            plan.problems.extend(step.problems.iter().map(|problem| format!("{name} {problem}")));
        }
        plan.check_dead_letter_topics(connector).await?;
        Ok(plan)
    }

    async fn add_subscriptions(
        &mut self,
        connector: &Connector,
        topic: &RecordedChange,
        history: History<'_>,
        options: &Options,
    ) -> Result<(), ConnectorError> {
        if options.rename.is_some() {
            return Err(ConnectorError::Text(format!("{} applies only to a subscription.", options.wording().rename_option)));
        }

        for record in history.others {
            let is_newest = || self.steps.iter().all(|step| step.target.name() != record.change.resource_name);
            if record.change.went_with(topic) && is_newest() {
                let step = Step::new(connector, record, history.all, options).await?;
                self.steps.extend((step.creates() || step.continues()).then_some(step));
            }
        }
        Ok(())
    }

    async fn add_topic(
        &mut self,
        connector: &Connector,
        subscription: &RecordedChange,
        history: History<'_>,
        options: &Options,
    ) -> Result<(), ConnectorError> {
        let topic = &subscription.snapshot.topic;
        let exists = connector.engine().get(Kind::Topic, topic.as_str()).await?.is_some();

        let is_candidate = |change: &RecordedChange| {
            change.action == Action::DeleteTopic && change.snapshot.topic == *topic && (!exists || change.is_restoring())
        };
        let candidates = history.others.iter().filter(|record| is_candidate(&record.change));
        let Some(record) = candidates.min_by_key(|record| record.change.topic() != subscription.topic()).copied() else {
            if !exists {
                self.conflicts.push(format!("{topic} does not exist. Restore it from a backup, or create it."));
            }
            return Ok(());
        };

        // A subscription that has survived its topic is attached again by the topic's step.
        let first = Step::new(connector, record, history.all, options).await?;
        if let Step { found: Found::Subscription(existing), target, .. } = &mut self.steps[0]
            && first.survivors.iter().any(|survivor| survivor.as_str() == target.name())
        {
            existing.topic = Some(topic.clone());
        }

        self.steps.insert(0, first);
        Ok(())
    }

    /// The same accident may have deleted a dead-letter topic.
    async fn check_dead_letter_topics(&mut self, connector: &Connector) -> Result<(), ConnectorError> {
        for step in self.steps.iter().filter(|step| step.creates()) {
            let policy = step.subscription().and_then(|subscription| subscription.dead_letter_policy.as_ref());
            let Some(topic) = policy.and_then(|policy| policy.dead_letter_topic.as_ref()) else { continue };

            let is_restored = topic.as_str() == self.steps[0].target.name();
            if !is_restored && connector.engine().get(Kind::Topic, topic.as_str()).await?.is_none() {
                let name = step.target.name();
                self.problems.push(format!("{name} cannot forward dead letters until you bring back {topic}."));
            }
        }
        Ok(())
    }

    pub fn restores_topic(&self) -> bool {
        self.steps[0].record.change.action == Action::DeleteTopic
    }

    /// A line for each resource.
    pub fn describe(&self) -> Vec<String> {
        self.steps.iter().flat_map(Step::describe).collect()
    }

    /// Whether an ordered subscription gets its backlog before its topic accepts messages. Only a topic that the undo itself creates
    /// is kept closed; closing another would fail the publishes for all its subscriptions.
    fn fills_first(&self, step: &Step) -> bool {
        self.restores_topic() && step.restores_order() && (step.creates() || step.continues())
    }

    /// Names the ordered subscriptions that do not get their backlog before new messages.
    pub fn warnings(&self) -> Vec<String> {
        let overtaken = self.steps.iter().filter(|step| step.restores_order() && !self.fills_first(step));
        let warn = |step: &Step| {
            let (reason, remedy) = match step.creates() {
                true => {
                    ("its topic accepts messages during the undo", " To prevent that, stop the publishers until it has ended.")
                }
                false => ("restored messages go behind those that it has received since", ""),
            };
            format!(
                "{} has message ordering, but {reason}, so newer messages of a key can be delivered first.{remedy}",
                step.target.name()
            )
        };
        overtaken.map(warn).collect()
    }

    /// What the undo adds at most, from the sizes in the records. It counts a message for each of its subscriptions.
    pub fn estimate(&self) -> Needs {
        let mut totals = Totals::default();
        for step in &self.steps {
            let change = &step.record.change;
            let Some((all, all_bytes)) = change.backlog.filter(|(messages, _)| *messages > 0) else { continue };
            let messages = change.messages().unwrap_or(all).saturating_sub(step.restored_earlier);
            let bytes = messages * (all_bytes / all + step.target.name().len() as u64);

            let load = totals.loads.entry(change.snapshot.topic.clone()).or_default();
            load.messages += messages;
            load.bytes += bytes;
            load.delivered_bytes += bytes;

            let added = totals.bytes.entry(change.project().to_owned()).or_default();
            added.stored += bytes;
            added.backlog += bytes;
        }
        self.needs(totals)
    }

    /// Reads the kept messages, counts those of each step, and returns exactly what the undo adds. Returns `None` if a snapshot is
    /// still open.
    pub async fn measure(&mut self, connector: &Connector) -> Result<Option<Needs>, ConnectorError> {
        if self.steps.iter().any(|step| step.record.change.is_pending()) {
            return Ok(None);
        }

        let (totals, counts) = messages::count(connector, &self.steps).await?;
        for (at, count) in counts {
            self.steps[at].count = Some(count);
        }
        Ok(Some(self.needs(totals)))
    }

    fn needs(&self, totals: Totals) -> Needs {
        let mut needs = Needs { loads: totals.loads.into_iter().collect(), bytes: totals.bytes, ..Needs::default() };
        for step in self.steps.iter().filter(|step| step.creates() && !step.replaces) {
            let counts = if step.subscription().is_some() { &mut needs.subscriptions } else { &mut needs.topics };
            *counts.entry(step.record.change.project().to_owned()).or_default() += 1;
        }
        needs
    }
}
