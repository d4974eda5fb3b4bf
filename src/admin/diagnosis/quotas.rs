//! Each project's use of its quotas, for the metrics, the console and the diagnosis.

use std::{cmp::Reverse, collections::BTreeMap};

use bytesize::ByteSize;

use crate::{
    admin::{Admin, access::Visible},
    connector::{
        diagnosis::status::State,
        observer::{
            quotas::QuotaReport,
            storage::{Figures, Pressure},
        },
    },
    model::quota::{Quota, WARNING_PERCENT},
};

/// Not a quota of the project itself: how full, in percent, the fullest other project is that stores its topics' messages.
const SUBSCRIBERS: &str = "subscriber_stored_percent";
/// Resources of such projects that a summary names.
const MAX_NAMED: usize = 5;

pub(crate) struct QuotaStatus {
    pub project: String,
    pub quota: &'static str,
    pub limit: u64,
    /// For a rate, that of the busiest node.
    pub usage: u64,
    /// Since the nodes started.
    pub refusals: u64,
    pub state: State,
    pub summary: String,
    pub kind: Quota,
}

#[derive(Default)]
struct Sum {
    usage: u64,
    refusals: u64,
    has_recent_refusal: bool,
}

impl QuotaStatus {
    fn new(project: &str, kind: Quota, limit: u64, Sum { usage, refusals, has_recent_refusal }: Sum) -> Self {
        let is_rejecting = match kind {
            Quota::RequestsPerSecond | Quota::PublishBytesPerSecond => has_recent_refusal,
            Quota::Topics | Quota::Subscriptions => has_recent_refusal && usage >= limit,
            Quota::BacklogBytes | Quota::StoredBytes => usage >= limit,
        };
        let state = match is_rejecting {
            true => State::Error,
            false if usage * 100 >= limit * WARNING_PERCENT => State::Warning,
            false => State::Ok,
        };

        let quota = kind.name();
        let status = Self { project: project.into(), quota, limit, usage, refusals, state, summary: String::new(), kind };
        let summary =
            format!("Project {project} uses {} of its {quota} quota. Rejected requests: {refusals}.", status.fraction());
        Self { summary, ..status }
    }

    /// Warns the owner of some topics, each with a project that it feeds, that publishes are about to be rejected.
    fn of_subscribers(project: &str, mut pressures: Vec<(&str, &Pressure)>) -> Self {
        let percent =
            |pressure: &Pressure| if pressure.is_full() { 100 } else { (pressure.usage * 100 / pressure.limit).min(99) };
        pressures.sort_by_key(|(topic, pressure)| (Reverse(percent(pressure)), *topic, pressure.holder.clone()));

        let named = pressures.iter().take(MAX_NAMED).map(|(topic, pressure)| {
            format!("{topic} feeds {}, whose project uses {}% of its stored_bytes quota.", pressure.holder, percent(pressure))
        });
        let remedy = "At 100%, publishes to the topic are rejected. Ask that project to free space, or detach the subscription \
                      or delete the snapshot.";
        let summary = named.chain([remedy.to_owned()]).collect::<Vec<_>>().join(" ");

        let usage = pressures.first().map_or(0, |(_, pressure)| percent(pressure));
        Self { quota: SUBSCRIBERS, summary, ..Self::new(project, Quota::StoredBytes, 100, Sum { usage, ..Sum::default() }) }
    }

    pub fn fraction(&self) -> String {
        if self.quota == SUBSCRIBERS {
            return format!("{}%", self.usage);
        }
        let amount = |amount: u64| if self.kind.is_bytes() { ByteSize(amount).to_string() } else { amount.to_string() };
        format!("{} of {}", amount(self.usage), amount(self.limit))
    }
}

impl Admin {
    pub(crate) fn has_quotas(&self) -> bool {
        self.guard().is_some_and(|guard| guard.quotas().is_on())
    }

    /// The quotas that have a limit, by project. The inventory must be in sync.
    pub(crate) fn quotas(&self, reports: &[QuotaReport], visible: &Visible) -> Vec<QuotaStatus> {
        let Some(guard) = self.guard().filter(|_| self.has_quotas()) else { return Vec::new() };
        let overridden = guard.quotas().overridden_projects();
        let storage = guard.connector.observer.storage.figures();
        let resources = guard.connector.monitor.inventory.resources();

        let mut projects: BTreeMap<&str, [Sum; Quota::ALL.len()]> = BTreeMap::new();
        projects.extend(overridden.iter().map(|project| (project.as_str(), Default::default())));
        for topic in resources.topics.values() {
            projects.entry(topic.name.project()).or_default()[Quota::Topics as usize].usage += 1;
        }
        for item in resources.subscriptions.values() {
            let sums = projects.entry(item.summary.name.project()).or_default();
            sums[Quota::Subscriptions as usize].usage += 1;
            sums[Quota::BacklogBytes as usize].usage += item.backlog_bytes();
        }
        for (project, usage) in &storage.usage {
            projects.entry(project.as_str()).or_default()[Quota::StoredBytes as usize].usage = *usage;
        }

        for report in reports {
            let index = Quota::ALL.iter().position(|quota| quota.name() == report.quota);
            let Some((sums, index)) = projects.get_mut(report.project.as_str()).zip(index) else { continue };
            let sum = &mut sums[index];
            sum.usage = sum.usage.max(report.rate);
            sum.refusals += report.refusals;
            sum.has_recent_refusal |= report.has_recent_refusal;
        }

        let mut statuses = Vec::new();
        for (project, sums) in projects.into_iter().filter(|(project, _)| visible.contains(project)) {
            let limits = guard.quotas().limits(project);
            let limited = Quota::ALL.into_iter().zip(sums).filter(|(quota, _)| limits.of(*quota) > 0);
            statuses.extend(limited.map(|(quota, sum)| QuotaStatus::new(project, quota, limits.of(quota), sum)));
        }

        statuses.extend(subscriber_statuses(&storage, visible));
        statuses
    }
}

fn subscriber_statuses(storage: &Figures, visible: &Visible) -> Vec<QuotaStatus> {
    let mut by_owner: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (topic, pressures) in &storage.pressures {
        let owner = topic.split('/').nth(1).unwrap_or_default();
        for pressure in pressures.iter().filter(|pressure| pressure.project != owner && visible.contains(owner)) {
            by_owner.entry(owner).or_default().push((&**topic, pressure));
        }
    }
    by_owner.into_iter().map(|(owner, pressures)| QuotaStatus::of_subscribers(owner, pressures)).collect()
}
