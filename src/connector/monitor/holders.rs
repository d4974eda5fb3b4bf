//! Finds what holds most of a project's storage.
//!
//! Backlogs come from the inventory. Every other holder takes a call to the broker, so only a limited number are measured.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};

use super::{Monitor, inventory::Item, storage::read_snapshots};
use crate::{
    broker::{Holders, QueueHolder},
    connector::{ConnectorError, catalog::topic_ref},
    model::TopicName,
    rules::expiry::LastUse,
};

const MAX_PROJECTS: usize = 10;
/// Of each project.
const MAX_LISTED: usize = 10;
/// Of each kind.
const MAX_MEASURED: usize = 100;
/// Up to this many backlogs are all read again, so that they include what other nodes have not reported yet.
const MAX_REREAD: usize = 200;
const CONCURRENT_MEASUREMENTS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HolderKind {
    Subscription,
    TopicRetention,
    Snapshot,
    Undo,
}

#[derive(Clone)]
pub(crate) struct Holder {
    pub kind: HolderKind,
    /// The full name of the subscription, topic or snapshot, or of the resource whose change can be undone.
    pub name: Arc<str>,
    pub topic: TopicName,
    pub bytes: u64,
    /// Only of a subscription.
    pub last_use: Option<LastUse>,
    /// The other holders of the project that keep some of the same messages.
    pub shared_with: usize,
    /// An estimate for removing this holder alone.
    pub frees_bytes: u64,
    /// That of the subscription's queue, or of the change.
    pub id: u64,
    topic_incarnation: u64,
    filter: String,
}

impl Holder {
    fn new(kind: HolderKind, name: Arc<str>, topic: &TopicName, topic_incarnation: u64) -> Self {
        let (topic, filter) = (topic.clone(), String::new());
        Self { kind, name, topic, bytes: 0, last_use: None, shared_with: 0, frees_bytes: 0, id: 0, topic_incarnation, filter }
    }

    fn of_subscription(item: &Item) -> Self {
        let summary = &item.summary;
        let used_ms = item.stats.as_ref().map_or(0, |stats| stats.last_active_ms);
        Self {
            bytes: item.backlog_bytes(),
            last_use: Some(LastUse { used_ms, ..LastUse::default() }),
            id: summary.queue.incarnation,
            filter: summary.settings.filter.clone(),
            ..Self::new(HolderKind::Subscription, summary.name.shared(), &summary.topic, summary.topic_incarnation)
        }
    }

    pub fn project(&self) -> &str {
        self.name.split('/').nth(1).unwrap_or_default()
    }

    /// A holder keeps the messages from some point up to the newest, so the larger of two contains the other. What is kept for
    /// undo makes way when space is short.
    fn covers(&self, other: &Self) -> bool {
        let is_same = self.kind == other.kind && self.name == other.name;
        let takes_its_messages = self.filter.is_empty() || self.filter == other.filter;

        self.kind != HolderKind::Undo && !is_same && self.topic_incarnation == other.topic_incarnation && takes_its_messages
    }
}

/// The largest holders of a project, the largest first.
pub(crate) struct Holdings {
    pub project: String,
    pub largest: Vec<Holder>,
    pub omitted: usize,
    /// Holders of unknown size.
    pub unmeasured: usize,
}

impl Holdings {
    fn of(project: String, all: Vec<(Holder, bool)>, is_shown: impl Fn(&Holder) -> bool) -> Self {
        let unmeasured = all.iter().filter(|(holder, is_measured)| !is_measured && is_shown(holder)).count();
        let mut all: Vec<_> = all.into_iter().map(|(holder, _)| holder).filter(|holder| holder.bytes > 0).collect();
        all.sort_by_key(|holder| (Reverse(holder.bytes), holder.last_use.map(|last| last.used_ms)));

        let with_sharing = |holder: &Holder| {
            let others = || all.iter().filter(|other| other.covers(holder));
            let frees_bytes = holder.bytes.saturating_sub(others().next().map_or(0, |largest| largest.bytes));
            Holder { shared_with: others().count(), frees_bytes, ..holder.clone() }
        };
        let shown = || all.iter().filter(|holder| is_shown(holder));
        let largest: Vec<_> = shown().take(MAX_LISTED).map(with_sharing).collect();

        Self { project, omitted: shown().count() - largest.len(), largest, unmeasured }
    }
}

impl Monitor {
    /// Lists the selected projects that have the largest holders. This does not count as use of any subscription.
    pub(crate) async fn largest_holders(
        &self,
        is_selected: &(dyn Fn(&str) -> bool + Sync),
        is_shown: &(dyn Fn(&Holder) -> bool + Sync),
    ) -> Result<Vec<Holdings>, ConnectorError> {
        let items = self.read_backlogs(is_selected).await?;
        let (mut found, requests) = self.find_holders(&items, is_selected).await?;

        let measure = |(holder, holders): (Holder, Holders)| async move {
            let measured = self.broker.held_bytes(&holders).await;
            let is_measured = measured.is_ok();
            (Holder { bytes: holder.bytes.max(measured.unwrap_or_default()), ..holder }, is_measured)
        };
        found.extend(stream::iter(requests).map(measure).buffered(CONCURRENT_MEASUREMENTS).boxed().collect::<Vec<_>>().await);

        let mut by_project = BTreeMap::<String, Vec<_>>::new();
        for (holder, is_measured) in found {
            by_project.entry(holder.project().to_owned()).or_default().push((holder, is_measured));
        }

        let mut projects: Vec<_> = by_project.into_iter().map(|(project, all)| Holdings::of(project, all, is_shown)).collect();
        projects.retain(|holdings| !holdings.largest.is_empty() || holdings.unmeasured > 0);
        projects.sort_by_key(|holdings| Reverse(holdings.largest.first().map(|holder| holder.bytes)));
        projects.truncate(MAX_PROJECTS);

        self.add_recent_uses(&mut projects).await;
        Ok(projects)
    }

    /// A backlog that cannot be read keeps its last figures.
    async fn read_backlogs(&self, is_selected: &(dyn Fn(&str) -> bool + Sync)) -> Result<Vec<Item>, ConnectorError> {
        let inventory = &self.inventory;
        inventory.sync().await?;

        let items = || -> Vec<Item> {
            let resources = inventory.resources();
            let attached = resources.subscriptions.values().filter(|item| !item.summary.is_detached);
            attached.filter(|item| is_selected(item.summary.name.project())).cloned().collect()
        };

        let mut known = items();
        if known.len() <= MAX_REREAD {
            let _ = inventory.refresh(&mut known).await;
        } else {
            let mut projects: Vec<_> = known.iter().map(|item| item.summary.name.project()).collect();
            projects.dedup();

            inventory.mark_changed(&self.observer.traffic.peek());
            let _ = inventory.refresh_projects(&projects.into_iter().map(str::to_owned).collect::<Vec<_>>()).await;
        }
        Ok(items())
    }

    /// Returns the holders that will not be measured, each with whether its size is known, and those that will.
    async fn find_holders(
        &self,
        items: &[Item],
        is_selected: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<(Vec<(Holder, bool)>, Vec<(Holder, Holders)>), ConnectorError> {
        let none = |holder: &Holder| Holders::none(topic_ref(&holder.topic, holder.topic_incarnation));
        let retained = |item: &Item| item.stats.as_ref().map_or(0, |stats| stats.retained_acked_messages);

        let (mut retaining, plain): (Vec<_>, Vec<_>) = items.iter().partition(|item| retained(item) > 0);
        retaining.sort_by_key(|item| Reverse(retained(item)));
        let mut found: Vec<_> = plain.into_iter().map(|item| (Holder::of_subscription(item), item.has_known_size())).collect();

        let subscriptions = retaining.into_iter().map(|item| {
            let holder = Holder::of_subscription(item);
            let (queue, filter) = (item.summary.queue.clone(), holder.filter.clone());
            let queues = vec![QueueHolder { queue, filter, backlog_bytes: holder.bytes, retains_acked: true }];
            (holder.clone(), Holders { queues, ..none(&holder) })
        });

        let topics: Vec<_> = self.inventory.resources().topics.values().cloned().collect();
        let topics = topics.iter().filter(|topic| topic.retention_ms.is_some()).map(|topic| {
            let holder = Holder::new(HolderKind::TopicRetention, topic.name.shared(), &topic.name, topic.incarnation);
            (holder.clone(), Holders { retention_ms: topic.retention_ms, ..none(&holder) })
        });

        // A snapshot that expires sooner has older messages, and so more of them.
        let (mut snapshots, changes) = read_snapshots(self.broker.as_ref()).await?;
        snapshots.sort_by_key(|snapshot| snapshot.expire_time_ms);
        let snapshots = snapshots.iter().map(|snapshot| {
            let holder = Holder::new(HolderKind::Snapshot, snapshot.name.shared(), &snapshot.topic, snapshot.topic_incarnation);
            (holder.clone(), Holders { snapshots: vec![snapshot.incarnation], ..none(&holder) })
        });

        for change in changes.iter().filter(|change| is_selected(change.project())) {
            let (name, snapshot) = (change.resource_name.as_str().into(), &change.snapshot);
            let holder = Holder::new(HolderKind::Undo, name, &snapshot.topic, snapshot.topic_incarnation);
            found.push((Holder { bytes: change.bytes(), id: change.id(), ..holder }, true));
        }

        let mut requests = Vec::new();
        for mut of_kind in [Vec::from_iter(subscriptions), Vec::from_iter(topics), Vec::from_iter(snapshots)] {
            of_kind.retain(|(holder, _)| is_selected(holder.project()));
            found.extend(of_kind.drain(MAX_MEASURED.min(of_kind.len())..).map(|(holder, _)| (holder, false)));
            requests.append(&mut of_kind);
        }
        Ok((found, requests))
    }

    /// The stored time of a use can be an hour old. If the nodes cannot be asked, it has to do.
    async fn add_recent_uses(&self, projects: &mut [Holdings]) {
        let holders = projects.iter_mut().flat_map(|holdings| &mut holdings.largest);
        let uses: Vec<_> = holders.filter_map(|holder| Some((holder.id, holder.last_use.as_mut()?))).collect();
        if uses.is_empty() {
            return;
        }

        let Ok(known) = self.expiry.known_uses(uses.iter().map(|(incarnation, _)| *incarnation).collect()).await else {
            return;
        };
        for (incarnation, last_use) in uses {
            *last_use = last_use.merge(known.of(incarnation));
        }
    }
}
