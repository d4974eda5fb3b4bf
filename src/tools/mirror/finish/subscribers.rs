//! The subscriptions on both sides of a migration, and the checks that none of them still depends on the mirror.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    api::proto::pubsub::Subscription,
    model::{labels::DESTINATION_LABEL, migration::Audit},
    tools::mirror::{
        cutover::{record::Record, stage::Stage},
        error::{Error, Result},
        project::{Projects, concurrently},
        resource::{Purpose, is_helper, label, renamed},
        subscription::{MirrorSubscription, destination_digest, mirror_subscription},
    },
};

/// The subscriptions on one side, by name.
type Subscriptions = BTreeMap<String, Subscription>;

/// A user's subscription at the source.
struct Subscriber {
    name: String,
    topic: String,
    state: State,
}

enum State {
    OnlyAtSource,
    /// It exists on both sides, and no cutover is complete.
    Pending,
    CutOver {
        /// That of the mirror subscription at the time of the cutover.
        generation: String,
        copied_until_ms: u64,
    },
}

pub(in crate::tools::mirror) struct Subscribers<'a> {
    projects: &'a Projects<'a>,
    renames: &'a [(String, String)],
    source: Subscriptions,
    destination: Subscriptions,
}

impl<'a> Subscribers<'a> {
    pub async fn read(projects: &'a Projects<'a>, renames: &'a [(String, String)]) -> Result<Self> {
        let source = projects.from.subscriptions().await?;
        let destination = projects.to.subscriptions().await?;
        Ok(Self { projects, renames, source, destination })
    }

    /// Adds the subscriptions that other projects have on the topics, which the projects' own lists do not show.
    pub(super) async fn add_other_projects(&mut self) -> Result<()> {
        let from = self.projects.from.side;
        let to = self.projects.to.side;
        let topics = &self.projects.topics;
        let attached_to = |topic: &str| Subscription { topic: topic.to_owned(), ..Subscription::default() };

        let at_source = concurrently(topics.iter().map(|(topic, _)| from.subscriptions_of(topic)).collect()).await?;
        for ((topic, _), names) in topics.iter().zip(at_source) {
            for name in names {
                self.source.entry(name).or_insert_with(|| attached_to(topic));
            }
        }

        let at_destination = concurrently(topics.iter().map(|(_, copy)| to.subscriptions_of(copy)).collect()).await?;
        for ((_, copy), names) in topics.iter().zip(at_destination) {
            for name in names {
                if self.destination.contains_key(&name) {
                    continue;
                }
                if let Some(record) = to.find_subscription(&Record::name(&name)).await? {
                    self.destination.insert(record.name.clone(), record);
                }
                self.destination.insert(name, attached_to(copy));
            }
        }
        Ok(())
    }

    fn subscribers(&self) -> Result<Vec<Subscriber>> {
        let mut subscribers = Vec::new();
        for (name, subscription) in self.source.iter().filter(|(_, subscription)| !is_helper(&subscription.labels)) {
            subscribers.push(Subscriber { name: name.clone(), topic: subscription.topic.clone(), state: self.state_of(name)? });
        }
        Ok(subscribers)
    }

    fn state_of(&self, name: &str) -> Result<State> {
        let counterpart = renamed(name, self.renames);
        if !self.destination.contains_key(&counterpart) {
            return Ok(State::OnlyAtSource);
        }

        let record = self.destination.get(&Record::name(&counterpart)).map(Record::parse).transpose()?;
        Ok(match record {
            Some(Record { stage: Stage::Done, generation, copied_until_ms, .. }) => {
                State::CutOver { generation, copied_until_ms }
            }
            _ => State::Pending,
        })
    }

    fn is_mirrored(&self, topic: &str) -> bool {
        self.projects.topics.binary_search_by(|(name, _)| name.as_str().cmp(topic)).is_ok()
    }

    fn mirror_at_source(&self, topic: &str) -> Option<&Subscription> {
        self.source.get(&mirror_subscription(self.projects.prefix, topic))
    }

    /// `copy` is the name of a topic at the destination.
    pub(super) fn is_mirrored_back(&self, copy: &str) -> bool {
        self.destination.contains_key(&mirror_subscription(self.projects.prefix, copy))
    }

    pub(super) fn has_mirror_subscriptions(&self) -> bool {
        self.projects.topics.iter().any(|(topic, copy)| self.mirror_at_source(topic).is_some() || self.is_mirrored_back(copy))
    }

    /// The topics at the source that have a subscription without a counterpart.
    pub(super) fn topics_with_staying_subscribers(&self) -> Result<BTreeSet<String>> {
        let staying = self.subscribers()?.into_iter().filter(|subscriber| matches!(subscriber.state, State::OnlyAtSource));
        Ok(staying.map(|subscriber| subscriber.topic).collect())
    }

    pub(super) fn topics_with_subscribers_at_destination(&self) -> BTreeSet<&str> {
        let own = self.destination.values().filter(|subscription| !is_helper(&subscription.labels));
        own.map(|subscription| subscription.topic.as_str()).collect()
    }

    /// Fails if the topics are mirrored to this destination only with another `--prefix`. That would otherwise look like a gap,
    /// or like a finished migration.
    pub(super) fn check_prefix(&self) -> Result<()> {
        if self.has_mirror_subscriptions() {
            return Ok(());
        }

        for subscription in self.source.values().filter(|subscription| Purpose::Mirror.is_in(&subscription.labels)) {
            let destination = destination_digest(self.projects.to.side, &renamed(&subscription.topic, self.renames));
            if label(&subscription.labels, DESTINATION_LABEL) == Some(destination.as_str()) {
                return Err(Error::OtherPrefix(self.projects.from.side.locate(&subscription.name)));
            }
        }
        Ok(())
    }

    pub(super) fn check_cut_over(&self) -> Result<()> {
        let mut pending = Vec::new();
        for Subscriber { name, state, .. } in self.subscribers()? {
            match state {
                State::OnlyAtSource => eprintln!(
                    "mirror: warning: {name} exists only at the source; without the mirror, it receives only what is published \
                     there"
                ),
                State::Pending => pending.push(name),
                State::CutOver { .. } => {}
            }
        }

        if pending.is_empty() { Ok(()) } else { Err(Error::NotCutOver(pending)) }
    }

    /// Fails if a topic's mirror subscription has been deleted since a cutover, so that the destination has missed messages.
    pub fn check_gaps(&self) -> Result<()> {
        let mut affected = Vec::new();
        for Subscriber { name, topic, state } in self.subscribers()? {
            let State::CutOver { generation, .. } = state else { continue };
            let mirror = self.mirror_at_source(&topic).map(MirrorSubscription::of);
            if self.is_mirrored(&topic) && mirror.is_none_or(|mirror| mirror.generation != generation) {
                affected.push(name);
            }
        }

        if affected.is_empty() { Ok(()) } else { Err(Error::Gap(affected)) }
    }

    /// Fails if dead letters were redriven into a subscription at the source after its cutover.
    pub(super) async fn check_redrives(&self) -> Result<()> {
        let subscribers = self.subscribers()?;
        let mut names = Vec::new();
        let mut audits = Vec::new();
        for Subscriber { name, topic, state } in &subscribers {
            if let State::CutOver { copied_until_ms, .. } = state
                && self.is_mirrored(topic)
            {
                let audit = Audit { from_ms: *copied_until_ms, until_ms: u64::MAX, ..Audit::default() };
                names.push(name);
                audits.push(self.projects.from.side.audit(topic, name, audit));
            }
        }
        let counts = concurrently(audits).await?;

        let mut affected = Vec::new();
        for (name, count) in names.into_iter().zip(counts) {
            if let Some(count @ 1..) = count {
                affected.push((name.clone(), count));
            }
        }

        if affected.is_empty() { Ok(()) } else { Err(Error::Redriven(affected)) }
    }
}
