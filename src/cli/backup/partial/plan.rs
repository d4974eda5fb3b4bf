//! What a partial restore will do, from the archive and the state of the deployment.

use std::{collections::BTreeMap, fmt};

use siphasher::sip::SipHasher13;

use super::Node;
use crate::{
    backup::{
        Error,
        partial::{
            Contents, Entry,
            protocol::{Found, Step},
        },
    },
    broker::Kind,
    cli::backup::Restore,
    connector::resources::{archived::Archived, checkpoints::Checkpoint},
    rules::controls::{Controls, DELIVER_AT_LABEL},
};

/// Stands for [`Plan::targets`] while some of them have not been created.
const UNKNOWN_TARGETS: u64 = 0;

pub(super) struct Plan<'c> {
    pub contents: &'c Contents,
    /// In the order of creation.
    items: Vec<(&'c Entry, Found)>,
    /// Includes every selected subscription that exists.
    pub incarnations: BTreeMap<&'c str, u64>,
    /// How many messages an interrupted run has restored.
    resumes_after: Option<u64>,
}

/// The resources that this one needs.
fn dependencies<'e>(entry: &'e Entry, found: &Found) -> Vec<&'e str> {
    let is_missing = matches!(found, Found::Nothing);
    match &entry.resource {
        Archived::Topic(stored) if is_missing || entry.is_selected => {
            stored.topic.schema_settings.iter().map(|settings| settings.schema.as_str()).collect()
        }
        // Not its dead-letter topic: without subscriptions that would discard the messages, which a missing one does not.
        Archived::Subscription(stored) if is_missing => vec![stored.subscription.topic.as_str()],
        _ => Vec::new(),
    }
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

impl<'c> Plan<'c> {
    pub async fn new(node: &Node, contents: &'c Contents) -> Result<Self, Error> {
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

        let mut plan = Self { contents, items: items.into_values().collect(), incarnations, resumes_after: None };
        plan.items.sort_by_key(|(entry, _)| (entry.resource.kind() != Kind::Schema, entry.resource.kind()));

        let checkpoint: Option<Checkpoint> = node.call(Step::Checkpoint { run: contents.run_id() }).await?;
        let checkpoint = checkpoint.filter(|found| found.targets == UNKNOWN_TARGETS || found.targets == plan.targets());
        plan.resumes_after = checkpoint.map(|found| found.messages);
        Ok(plan)
    }

    /// Changes when a subscription that receives messages is deleted, and with it what an earlier run has restored.
    pub fn targets(&self) -> u64 {
        let receivers = self.items.iter().filter(|(entry, _)| entry.messages > 0);
        let incarnations: Option<Vec<_>> = receivers.map(|(entry, _)| self.incarnations.get(entry.resource.name())).collect();
        let Some(incarnations) = incarnations else { return UNKNOWN_TARGETS };

        SipHasher13::new().hash(&incarnations.into_iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<_>>())
    }

    pub fn missing(&self) -> Vec<&'c Entry> {
        self.items.iter().filter(|(_, found)| matches!(found, Found::Nothing)).map(|(entry, _)| *entry).collect()
    }

    pub fn messages(&self) -> u64 {
        self.items.iter().map(|(entry, _)| entry.messages).sum()
    }

    pub fn print(&self) {
        eprintln!("The archive has {}", self.contents.summary);
        for (entry, found) in &self.items {
            let is_missing = matches!(found, Found::Nothing);
            let mut line = format!("{:6} {}", if is_missing { "create" } else { "keep" }, entry.resource.name());

            if is_missing && entry.policy.is_some() {
                line += ", with its IAM policy";
            }
            match &entry.resource {
                Archived::Subscription(stored) => {
                    if is_missing && Controls::of(&stored.subscription.labels).is_paused {
                        line += ", paused";
                    }
                    line += &format!(": add {}", counted(entry.messages, "message"));

                    let policy = stored.subscription.dead_letter_policy.as_ref().filter(|_| is_missing);
                    if let Some(topic) = policy.and_then(|policy| policy.dead_letter_topic.as_ref()) {
                        line += &format!("; its dead letters go to {topic} if that exists");
                    }
                }
                Archived::Topic(_) if is_missing && !entry.is_selected => {
                    line += ", without its other subscriptions, which miss new messages until you restore them"
                }
                _ => {}
            }
            eprintln!("  {line}");
        }

        for name in &self.contents.left_out {
            eprintln!("  skip   {name}: it was detached or its topic was deleted; to restore it, name it in --only");
        }
        if let Some(messages) = self.resumes_after {
            eprintln!("This continues an interrupted run, which restored {}", counted(messages, "message"));
            eprintln!("If those were purged since, restore the subscription again under another name with --as");
        }
    }

    /// Fails with every conflict and its remedies.
    pub fn check(&self, options: &Restore) -> Result<(), Error> {
        let mut conflicts = Vec::new();
        for (entry, found) in &self.items {
            conflicts.extend(self.conflict(entry, found, options).map(|text| format!("{} {text}", entry.resource.name())));
        }

        if conflicts.is_empty() {
            Ok(())
        } else {
            Err(Error::Rejected(format!("nothing was changed:\n{}", conflicts.join("\n"))))
        }
    }

    fn conflict(&self, entry: &Entry, found: &Found, options: &Restore) -> Option<String> {
        const RENAME: &str = "restore it under another name with --only SUBSCRIPTION --as NAME";

        let Archived::Subscription(archived) = &entry.resource else { return None };
        let Found::Subscription(existing) = found else {
            let text = "would push or export to the same destination as the original. Add --paused.";
            return (entry.is_renamed && archived.is_sending()).then(|| text.to_owned());
        };
        let backlog = counted(existing.backlog, "unacknowledged message");
        let deliver_at = archived.subscription.labels.get(DELIVER_AT_LABEL);

        if existing.topic.as_ref() != Some(&archived.subscription.topic) {
            let topic = &archived.subscription.topic;
            Some(format!("is not attached to {topic}, and has {backlog}. Delete it once it has drained, or {RENAME}."))
        } else if entry.messages == 0 {
            None
        } else if !existing.filter.is_empty() && existing.filter != archived.subscription.filter {
            Some(format!("has another filter now, which could discard messages. Delete it, or {RENAME}."))
        } else if let Some(attribute) = deliver_at.filter(|_| deliver_at != existing.deliver_at.as_ref()) {
            Some(format!(
                "would deliver scheduled messages at once. Set the label {DELIVER_AT_LABEL} to {attribute:?}, or {RENAME}."
            ))
        } else if archived.subscription.enable_message_ordering && !existing.is_ordered {
            Some(format!("has no message ordering now. Delete it, or {RENAME}."))
        } else if options.paused && existing.is_sending {
            Some("is not paused, and a restore does not change its settings. Run `landline subscriptions pause` first.".into())
        } else if existing.backlog > 0 && self.resumes_after.is_none() && !options.append {
            Some(format!(
                "has {backlog}, so messages could be duplicated or an ordering key reordered. \
                 Let it drain, accept that with --append, or {RENAME}."
            ))
        } else {
            None
        }
    }
}

impl fmt::Display for Plan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resources = counted(self.missing().len() as u64, "resource");
        write!(f, "{resources} and {} of {}", counted(self.messages(), "message"), self.contents.selection.target)
    }
}
