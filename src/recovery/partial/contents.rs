//! The first pass over an archive: its resources under their new names, and the number of messages to restore.

use std::{collections::BTreeMap, io::Read};

use serde_json::json;
use siphasher::sip::SipHasher13;

use super::{Batches, Selection, Totals};
use crate::{
    broker::Kind,
    connector::{
        record,
        resources::{archived::Archived, policies::Stored as StoredPolicy},
    },
    model::{SubscriptionName, access::AccessPolicy, incomplete::BY_RESTORE, labels::INCOMPLETE_LABEL},
    recovery::{Error, Summary, archive::Reader, catalog::Catalog, item::corrupt, restore::Source},
};

type Entries = BTreeMap<String, Entry>;

pub(crate) struct Entry {
    /// A topic has the label that keeps it from accepting messages.
    pub resource: Archived,
    pub policy: Option<AccessPolicy>,
    /// Otherwise it is restored only if a selected resource needs it.
    pub is_selected: bool,
    pub is_renamed: bool,
    pub messages: u64,
}

pub(crate) struct Contents {
    pub selection: Selection,
    /// By the name in the deployment.
    pub entries: Entries,
    /// That name for each selected subscription of the archive.
    pub targets: BTreeMap<SubscriptionName, SubscriptionName>,
    /// The subscriptions of the topic or project that had no topic at the time of the backup.
    pub left_out: Vec<SubscriptionName>,
    /// The messages of all selected subscriptions, by the names in the archive.
    pub totals: Totals,
    pub summary: Summary,
}

impl Entry {
    fn new(resource: Archived) -> Self {
        Self { resource, policy: None, is_selected: false, is_renamed: false, messages: 0 }
    }
}

impl Contents {
    /// Reads and verifies the whole archive.
    pub async fn read(
        archive: Reader<impl Read + Send + 'static>,
        only: &str,
        rename: Option<&str>,
        pauses: bool,
    ) -> Result<Self, Error> {
        let mut source = Source::open(archive, 0, pauses).await?;
        let mut archived = read_entries(&mut source).await?;
        let selection = Selection::resolve(only, rename, &archived.keys().map(String::as_str).collect::<Vec<_>>())?;
        let left_out = resolve_unattached(&mut archived, &source.catalog, &selection)?;

        let mut targets = BTreeMap::new();
        for entry in archived.values_mut().filter(|entry| selection.includes(&entry.resource)) {
            entry.is_selected = true;
            if let Archived::Subscription(stored) = &entry.resource {
                targets.insert(stored.subscription.name.clone(), selection.renamed(&stored.subscription.name));
            }
        }

        let (totals, summary) = Batches::new(source, targets.keys().map(|name| (name.clone(), 0)).collect()).measure().await?;
        for entry in archived.values_mut() {
            match &mut entry.resource {
                Archived::Schema(_) => {}
                Archived::Topic(stored) => _ = stored.topic.labels.insert(INCOMPLETE_LABEL.into(), BY_RESTORE.into()),
                Archived::Subscription(stored) => {
                    entry.messages = totals.messages.get(&stored.subscription.name).copied().unwrap_or(0)
                }
            }
        }

        Ok(Self { entries: renamed(archived, &selection), selection, targets, left_out, totals, summary })
    }

    /// The same for every run of one restore, wherever the archive is and whether or not it is encrypted. It differs from that of
    /// release 0.6.0, whose checkpoint does not say what each subscription has received.
    pub fn run_id(&self) -> u64 {
        let Summary { started_ms, messages, .. } = self.summary;
        let Selection { source, target } = &self.selection;
        SipHasher13::new().hash(format!("2 {started_ms} {messages} {source} {target}").as_bytes())
    }
}

async fn read_entries(source: &mut Source) -> Result<Entries, Error> {
    let mut resources = Vec::new();
    for group in source.catalog.0.values() {
        if let Some((_, stored)) = &group.topic {
            resources.extend(Archived::decode(Kind::Topic, stored)?);
        }
        for (_, stored) in &group.subscriptions {
            resources.extend(Archived::decode(Kind::Subscription, stored)?);
        }
    }

    let mut policies = BTreeMap::new();
    while let Some((kind, stored)) = source.record().await? {
        resources.extend(Archived::decode(kind, &stored)?);
        if kind == Kind::Policy {
            let StoredPolicy { incarnation, policy } = record::decode(&stored)?;
            policies.insert((stored.name, incarnation), policy);
        }
    }

    let entries = resources.into_iter().map(|resource| {
        let name = resource.name().to_owned();
        let policy = policies.remove(&(name.clone(), resource.incarnation()));
        (name, Entry { policy, ..Entry::new(resource) })
    });
    Ok(entries.collect())
}

/// A subscription can receive messages only through a topic. One that had none is attached again if `--only` names it. The
/// others are removed, and returned.
fn resolve_unattached(entries: &mut Entries, catalog: &Catalog, selection: &Selection) -> Result<Vec<SubscriptionName>, Error> {
    let mut left_out = Vec::new();
    for group in catalog.0.values() {
        let covered = group.subscriptions.iter().map(|(found, _)| found).filter(|found| selection.covers(found));

        for subscription in covered.filter(|found| found.detached || group.topic.is_none()) {
            if subscription.name.as_str() == selection.source {
                let topic = serde_json::from_value(json!({"name": group.name, "incarnation": 0})).map_err(corrupt)?;
                entries.entry(group.name.to_string()).or_insert(Entry::new(Archived::Topic(topic)));
            } else {
                entries.remove(subscription.name.as_str());
                left_out.push(subscription.name.clone());
            }
        }
    }

    left_out.sort();
    Ok(left_out)
}

/// A renamed resource replaces another one of the archive that has its new name.
fn renamed(archived: Entries, selection: &Selection) -> Entries {
    let mut entries = Entries::new();
    for (former, mut entry) in archived {
        selection.rename(&mut entry.resource);
        entry.is_renamed = entry.resource.name() != former;

        if entry.is_renamed || !entries.contains_key(&former) {
            entries.insert(entry.resource.name().to_owned(), entry);
        }
    }
    entries
}
