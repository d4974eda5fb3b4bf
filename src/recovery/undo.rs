//! `landline undo`: a partial restore whose source is what the broker has kept, instead of an archive.
//!
//! A [`Plan`] has a [`Step`] for each resource that one accident took. Making it changes nothing.

mod execute;
mod messages;
mod policy;
pub(crate) mod protocol;
mod step;
mod wording;

use std::collections::HashSet;

use self::protocol::{Options, format_id};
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
    model::{TopicName, text::count},
};

/// The records from which a plan is made, newest first.
#[derive(Clone, Copy)]
pub(crate) struct History<'a> {
    pub all: &'a [UndoRecord],
    /// The other changes that the caller may see, including those that have ended.
    pub others: &'a [&'a UndoRecord],
}

impl<'a> History<'a> {
    /// The deletions of the topics with this name that can be undone.
    fn deletions_of(self, topic: &TopicName) -> impl Iterator<Item = &'a UndoRecord> {
        self.others.iter().copied().filter(move |UndoRecord { change, .. }| {
            change.action == Action::DeleteTopic && change.snapshot.topic == *topic && !change.has_ended()
        })
    }
}

/// A topic comes first, and then its subscriptions.
pub(crate) struct Plan {
    pub steps: Vec<Step>,
    /// The ID of the change that the request names.
    pub chosen_id: u64,
    /// Why the undo cannot go ahead.
    pub conflicts: Vec<String>,
    /// What the accident took and no step brings back, with the reason.
    pub omissions: Vec<String>,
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
        let mut plan = Self { steps: vec![first], chosen_id: chosen.change.id(), conflicts: Vec::new(), omissions: Vec::new() };

        if chosen.change.action == Action::DeleteTopic {
            plan.add_subscriptions(connector, &chosen.change, history, options).await?;
        } else {
            plan.add_topic(connector, &chosen.change, history, options).await?;
        }
        plan.add_interrupted(connector, history, options).await?;

        for step in &plan.steps {
            plan.conflicts.extend(step.conflict(options).map(|conflict| format!("{} {conflict}", step.target.name())));
        }
        plan.check_earlier_topics(history, options);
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

        let mut names = HashSet::new();
        for record in history.others {
            let change = &record.change;
            let name = &change.resource_name;
            if !change.went_with(topic) {
                continue;
            }

            // Only the newest deletion of a name returns with the topic.
            if !names.insert(name) {
                if change.messages().is_some_and(|messages| messages > 0) {
                    let select = (options.wording().select)(&format_id(change.id()));
                    self.omissions.push(format!("{name} was replaced before. To undo that deletion too, {select}."));
                }
                continue;
            }

            if change.has_ended() {
                if connector.engine().get(Kind::Subscription, name).await?.is_none() {
                    self.omissions.push(format!("{name} is not restored, because its deletion was discarded. Use a backup."));
                }
                continue;
            }

            let step = Step::new(connector, record, history.all, options).await?;
            if step.creates() || step.continues() {
                self.steps.push(step);
            } else if change.messages() != Some(0) || !self.is_attached(&step) {
                self.omissions.push(format!("{name} is not restored, because its name is in use. Undo it by name."));
            }
        }
        Ok(())
    }

    /// Whether the subscription that has the name of a step's target will receive the messages of the plan's topic.
    fn is_attached(&self, step: &Step) -> bool {
        let topic = &self.steps[0];
        topic.survivors.iter().any(|survivor| survivor.as_str() == step.target.name())
            || matches!(&step.found, Found::Subscription(existing) if existing.topic.as_ref() == Some(&topic.record.change.snapshot.topic))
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

        let candidates = history.deletions_of(topic).filter(|record| !exists || record.change.is_restoring());
        let Some(record) = candidates.min_by_key(|record| record.change.topic() != subscription.topic()) else {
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

    /// A plan that continues the undo of a topic opens it to publishers, so it also continues the undo of each of its subscriptions.
    async fn add_interrupted(
        &mut self,
        connector: &Connector,
        history: History<'_>,
        options: &Options,
    ) -> Result<(), ConnectorError> {
        if !self.restores_topic() || !self.steps[0].continues() {
            return Ok(());
        }

        let topic = self.steps[0].record.change.topic();
        let options = Options { rename: None, ..options.clone() };
        for record in history.others.iter().filter(|record| record.change.is_restoring() && record.change.topic() == topic) {
            if self.steps.iter().all(|step| step.record.change.resource_name != record.change.resource_name) {
                let step = Step::new(connector, record, history.all, &options).await?;
                self.steps.extend(step.continues().then_some(step));
            }
        }
        Ok(())
    }

    /// After a replacement of a deleted topic has been deleted too, its deletion is the newest. Bringing it back would confirm
    /// messages that the subscriptions of the original never receive.
    fn check_earlier_topics(&mut self, history: History<'_>, options: &Options) {
        let step = &self.steps[0];
        let topic = &step.record.change.snapshot.topic;
        if step.stranded.is_empty() {
            return;
        }

        let stranded = count(step.stranded.len() as u64, "subscription");
        let reason = format!("{topic} does not reach {stranded} of another deleted topic with that name.");
        let is_doubtful = options.id.is_none() && step.survivors.is_empty() && step.record.change.id() == self.chosen_id;

        match history.deletions_of(topic).find(|other| step.stranded.contains(&other.change.resource_incarnation)) {
            Some(other) if is_doubtful => {
                let [other, own] = [other.change.id(), self.chosen_id].map(|id| (options.wording().select)(&format_id(id)));
                self.conflicts.push(format!("{reason} To bring back that topic, {other}. For this one, {own}."));
            }
            _ => self.omissions.push(reason),
        }
    }

    /// The same accident may have deleted a dead-letter topic.
    async fn check_dead_letter_topics(&mut self, connector: &Connector) -> Result<(), ConnectorError> {
        let first = self.steps[0].target.name().to_owned();
        for step in self.steps.iter_mut().filter(|step| step.creates() || step.continues()) {
            let policy = step.subscription().and_then(|subscription| subscription.dead_letter_policy.as_ref());
            let Some(topic) = policy.and_then(|policy| policy.dead_letter_topic.clone()) else { continue };

            if topic.as_str() != first && connector.engine().get(Kind::Topic, topic.as_str()).await?.is_none() {
                step.problems.push(format!("cannot forward dead letters until you bring back {topic}."));
            }
        }
        Ok(())
    }

    /// Why a resource will be missing, or will not work as before.
    pub fn problems(&self) -> Vec<String> {
        self.steps.iter().flat_map(Step::describe_problems).chain(self.omissions.iter().cloned()).collect()
    }

    pub fn restores_topic(&self) -> bool {
        self.steps[0].record.change.action == Action::DeleteTopic
    }

    /// A line for each resource.
    pub fn describe(&self) -> Vec<String> {
        let mut lines: Vec<_> = self.steps.iter().flat_map(Step::describe).collect();
        if self.steps.iter().any(|step| self.fills_first(step)) {
            let topic = self.steps[0].target.name();
            lines.push(format!("reject publishes to {topic} until its ordered subscriptions have their backlogs"));
        }
        lines
    }

    /// Whether an ordered subscription gets its backlog before its topic accepts messages. Only a topic that the undo itself creates
    /// is kept closed; closing another would fail the publishes for all its subscriptions.
    fn fills_first(&self, step: &Step) -> bool {
        self.restores_topic() && step.restores_order() && (step.creates() || step.continues())
    }

    /// Names the subscriptions that get duplicates, and the ordered ones that do not get their backlog before new messages.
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

        let duplicated = self.steps.iter().filter(|step| step.may_duplicate).map(|step| {
            let RecordedChange { resource_name, action, .. } = &step.record.change;
            format!(
                "A seek or a restore has put messages from before the {} back into {resource_name}. The undo duplicates those that it \
                 restores too, so they are delivered twice.",
                action.verb()
            )
        });
        duplicated.chain(overtaken.map(warn)).collect()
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
