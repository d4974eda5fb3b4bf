//! What a partial restore will do, from the archive and the state of the deployment.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::Node;
use crate::{
    broker::Kind,
    cli::{
        backup::{Restore, print_keys},
        terminal::printable,
    },
    connector::resources::{
        archived::Archived,
        checkpoints::{Checkpoint, Progress},
    },
    model::{TopicName, access::AccessPolicy, text::count},
    recovery::{
        Error,
        partial::{
            Contents, Entry, Remedies, Wanted,
            protocol::{Existing, Found, Step, Survivor},
        },
    },
    rules::controls::Controls,
};

/// Subscriptions are identified by their incarnations, as in a [`Progress`].
pub(super) struct Plan<'c> {
    pub contents: &'c Contents,
    /// In the order of creation.
    items: Vec<(&'c Entry, Found)>,
    /// Includes every selected subscription that exists.
    pub incarnations: BTreeMap<&'c str, u64>,
    /// By the name of a missing topic: the subscriptions under which it is restored. They refer to the same incarnation.
    survivors: BTreeMap<String, Vec<Survivor>>,
    /// The survivors that get no messages.
    kept: BTreeSet<u64>,
    /// How many messages each subscription has from an interrupted run.
    pub restored: BTreeMap<u64, u64>,
    /// That run may have created subscriptions that it did not record.
    was_creating: bool,
    omits_grants: bool,
}

/// The resources that this one needs.
fn dependencies<'e>(entry: &'e Entry, found: &Found) -> Vec<&'e str> {
    match &entry.resource {
        Archived::Topic(stored) if matches!(found, Found::Nothing) || entry.is_selected => {
            stored.topic.schema_settings.iter().map(|settings| settings.schema.as_str()).collect()
        }
        // Not its dead-letter topic: without subscriptions that would discard the messages, which a missing one does not.
        Archived::Subscription(stored) => vec![stored.subscription.topic.as_str()],
        _ => Vec::new(),
    }
}

/// Several topics of one name may have been deleted. Returns the survivors of the one that is most like the archive's, unless none
/// has its incarnation or one of its subscriptions.
fn select_survivors(contents: &Contents, topic: &Entry, all: Vec<Survivor>) -> Option<Vec<Survivor>> {
    let is_archived = |survivor: &&Survivor| {
        let resource = contents.entries.get(survivor.name.as_str()).map(|entry| &entry.resource);
        matches!(resource, Some(Archived::Subscription(stored)) if stored.subscription.topic == survivor.topic)
    };
    let likeness = |group: &Vec<Survivor>| {
        (group.iter().filter(is_archived).count(), group[0].topic_incarnation == topic.resource.incarnation())
    };

    let mut groups = BTreeMap::<u64, Vec<Survivor>>::new();
    all.into_iter().for_each(|survivor| groups.entry(survivor.topic_incarnation).or_default().push(survivor));
    groups.into_values().max_by_key(likeness).filter(|group| likeness(group) > (0, false))
}

fn topic_name(entry: &Entry) -> Option<&TopicName> {
    if let Archived::Topic(stored) = &entry.resource { Some(&stored.topic.name) } else { None }
}

impl<'c> Plan<'c> {
    pub async fn new(node: &Node, contents: &'c Contents, options: &Restore) -> Result<Self, Error> {
        let mut pending: Vec<_> = contents.entries.values().filter(|entry| entry.is_selected).collect();
        let mut items = BTreeMap::new();
        let mut incarnations = BTreeMap::new();

        while let Some(entry) = pending.pop() {
            let name = entry.resource.name();
            if items.contains_key(name) {
                continue;
            }

            let found = node.call(Step::Inspect(&entry.resource)).await?;
            pending.extend(dependencies(entry, &found).into_iter().filter_map(|name| contents.entries.get(name)));
            if let Found::Subscription(existing) = &found {
                incarnations.insert(name, existing.incarnation);
            }
            items.insert(name, (entry, found));
        }

        let checkpoint: Option<Checkpoint> = node.call(Step::Checkpoint { run: contents.run_id() }).await?;
        let Progress { mut restored, kept, is_creating } = checkpoint.unwrap_or_default().progress;
        let existing: BTreeSet<_> = incarnations.values().copied().collect();
        restored.retain(|incarnation, _| existing.contains(incarnation));

        let items = items.into_values().collect();
        let mut plan = Self {
            contents,
            items,
            incarnations,
            survivors: BTreeMap::new(),
            kept,
            restored,
            was_creating: is_creating,
            omits_grants: options.without_grants,
        };
        plan.items.sort_by_key(|(entry, _)| (entry.resource.kind() != Kind::Schema, entry.resource.kind()));

        plan.find_survivors(node).await?;
        if options.append {
            plan.kept.clear();
        }
        Ok(plan)
    }

    async fn find_survivors(&mut self, node: &Node) -> Result<(), Error> {
        let missing: Vec<_> = self.missing().into_iter().filter_map(topic_name).cloned().collect();
        if missing.is_empty() {
            return Ok(());
        }

        let mut by_topic = BTreeMap::<String, Vec<Survivor>>::new();
        for survivor in node.call::<Vec<Survivor>>(Step::Survivors(missing)).await? {
            by_topic.entry(survivor.topic.to_string()).or_default().push(survivor);
        }
        for (topic, all) in by_topic {
            let selected = self.contents.entries.get(&topic).and_then(|entry| select_survivors(self.contents, entry, all));
            self.survivors.extend(selected.map(|selected| (topic, selected)));
        }

        let topics: BTreeMap<_, _> = self.survivors.values().flatten().map(|found| (found.name.as_str(), &found.topic)).collect();
        for (entry, found) in &mut self.items {
            let name = entry.resource.name();
            if let (Found::Subscription(existing), Some(&topic)) = (found, topics.get(name)) {
                existing.topic = Some(topic.clone());
                // Naming the subscription itself asks for its messages.
                if name != self.contents.selection.target {
                    self.kept.insert(existing.incarnation);
                }
            }
        }
        Ok(())
    }

    /// The incarnation that a missing topic needs for its survivors.
    pub fn former_incarnation(&self, topic: &str) -> Option<u64> {
        self.survivors.get(topic).map(|survivors| survivors[0].topic_incarnation)
    }

    /// Includes those that exist, which an interrupted run may have created.
    pub fn topics(&self) -> impl Iterator<Item = &'c TopicName> {
        self.items.iter().filter_map(|(entry, _)| topic_name(entry))
    }

    /// The node fills in the numbers of messages.
    pub fn progress(&self, is_creating: bool) -> Progress {
        let receivers = self.items.iter().filter(|(entry, _)| entry.messages > 0 && !self.is_kept(entry));
        let restored = receivers.filter_map(|(entry, _)| Some((self.incarnation(entry)?, 0))).collect();
        Progress { restored, kept: self.kept.clone(), is_creating }
    }

    fn incarnation(&self, entry: &Entry) -> Option<u64> {
        self.incarnations.get(entry.resource.name()).copied()
    }

    fn is_kept(&self, entry: &Entry) -> bool {
        self.incarnation(entry).is_some_and(|incarnation| self.kept.contains(&incarnation))
    }

    /// How many messages this run adds to a subscription.
    fn remaining(&self, entry: &Entry) -> u64 {
        let restored = self.incarnation(entry).and_then(|incarnation| self.restored.get(&incarnation));
        if self.is_kept(entry) { 0 } else { entry.messages.saturating_sub(restored.copied().unwrap_or(0)) }
    }

    pub fn wanted(&self) -> Wanted {
        let wanted = self.contents.targets.iter().filter_map(|(archived, target)| {
            let entry = self.contents.entries.get(target.as_str())?;
            Some((archived.clone(), entry.messages - self.remaining(entry)))
        });
        wanted.collect()
    }

    /// An interrupted run has accepted the subscription's backlog, or added to it.
    fn continues(&self, existing: &Existing) -> bool {
        self.was_creating || self.restored.contains_key(&existing.incarnation)
    }

    pub fn missing(&self) -> Vec<&'c Entry> {
        self.items.iter().filter(|(_, found)| matches!(found, Found::Nothing)).map(|(entry, _)| *entry).collect()
    }

    pub fn messages(&self) -> u64 {
        self.items.iter().map(|(entry, _)| self.remaining(entry)).sum()
    }

    /// The archive's grants on the missing resources. A deletion takes the policy with it, so the deployment cannot say which of
    /// them were revoked after the backup.
    fn grants(&self) -> Vec<String> {
        let policies = self.missing().into_iter().filter_map(|entry| Some((entry.resource.name(), entry.policy.as_ref()?)));
        policies.flat_map(|(name, policy)| policy.describe_grants(name)).collect()
    }

    /// The policy with which a missing resource is created. An emptied one stays set, because a preload fills one that is not.
    pub fn policy(&self, entry: &Entry) -> Option<AccessPolicy> {
        let mut policy = entry.policy.clone()?;
        if self.omits_grants {
            policy.bindings.clear();
        }
        Some(policy)
    }

    pub fn print(&self) {
        eprintln!("The archive has {}", self.contents.summary);
        for (entry, found) in &self.items {
            let is_missing = matches!(found, Found::Nothing);
            let mut line = format!("{:6} {}", if is_missing { "create" } else { "keep" }, entry.resource.name());

            match &entry.resource {
                Archived::Subscription(_) if self.is_kept(entry) => line += ": it survived its topic, and keeps its backlog",
                Archived::Subscription(stored) => {
                    if is_missing && Controls::of(&stored.subscription.labels).is_paused {
                        line += ", paused";
                    }
                    line += &format!(": add {}", count(self.remaining(entry), "message"));

                    let policy = stored.subscription.dead_letter_policy.as_ref().filter(|_| is_missing);
                    if let Some(topic) = policy.and_then(|policy| policy.dead_letter_topic.as_ref()) {
                        line += &format!("; its dead letters go to {topic} if that exists");
                    }
                }
                Archived::Topic(_) if is_missing && !entry.is_selected => {
                    line += ", without its other deleted subscriptions, which miss new messages until you restore them"
                }
                _ => {}
            }
            eprintln!("  {line}");
        }

        for Survivor { name, topic, .. } in self.survivors.values().flatten() {
            eprintln!("  attach {name} to {topic}");
        }
        for grant in self.grants() {
            eprintln!("  {} {}", if self.omits_grants { "do not grant" } else { "grant " }, printable(&grant));
        }
        for name in &self.contents.left_out {
            eprintln!("  skip   {name}: it was detached or its topic was deleted; to restore it, name it in --only");
        }
        if !self.restored.is_empty() {
            eprintln!("This continues an interrupted run, which restored {}", count(self.restored.values().sum(), "message"));
        }

        let mut keys = self.contents.totals.keys.clone();
        for entry in self.missing() {
            if let Archived::Topic(stored) = &entry.resource {
                keys.add_topic(stored);
            }
        }
        print_keys(&keys);
    }

    /// Fails with every conflict and its remedies, after those that the node has found.
    pub fn check(&self, options: &Restore, mut conflicts: Vec<String>) -> Result<(), Error> {
        for (entry, found) in &self.items {
            conflicts.extend(self.conflict(entry, found, options).map(|text| format!("{} {text}", entry.resource.name())));
        }

        let grants = self.grants().len() as u64;
        if grants > 0 && !options.with_grants && !options.without_grants {
            conflicts.push(format!(
                "The plan has {} from the time of the backup, which may have been revoked since. Add --with-grants to restore \
                 them all. Or add --without-grants, and then grant the roles that are still needed.",
                count(grants, "grant")
            ));
        }

        if conflicts.is_empty() {
            Ok(())
        } else {
            Err(Error::Rejected(format!("nothing was changed:\n{}", conflicts.join("\n"))))
        }
    }

    fn conflict(&self, entry: &Entry, found: &Found, options: &Restore) -> Option<String> {
        const REMEDIES: &Remedies = &Remedies {
            rename: "restore it under another name with --only SUBSCRIPTION --as NAME",
            append: "--append",
            pause: "Run `landline subscriptions pause`",
        };

        let Archived::Subscription(archived) = &entry.resource else { return None };
        let Found::Subscription(existing) = found else {
            let text = "would push or export to the same destination as the original. Add --paused.";
            return (entry.is_renamed && archived.is_sending()).then(|| text.to_owned());
        };

        if self.remaining(entry) == 0 {
            return existing.topic_conflict(archived, REMEDIES);
        }
        existing.conflict(archived, options.paused, self.continues(existing) || options.append, REMEDIES)
    }
}

impl fmt::Display for Plan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resources = count(self.missing().len() as u64, "resource");
        write!(f, "{resources} and {} of {}", count(self.messages(), "message"), self.contents.selection.target)?;
        match self.restored.values().sum::<u64>() {
            0 => Ok(()),
            earlier => write!(f, ", in addition to the {earlier} of an interrupted run"),
        }
    }
}
