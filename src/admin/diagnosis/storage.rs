//! The largest holders of each project's storage, as far as a caller may see them.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::{
    admin::{Admin, access::Access},
    audit,
    connector::{
        Connector, ConnectorError,
        diagnosis::status::State,
        monitor::holders::{Holder, HolderKind, Holdings},
    },
    model::{SubscriptionName, access::Permission, limits::DEFAULT_RETENTION_SECONDS, quota::WARNING_PERCENT, text::format_time},
    recovery::undo::protocol::format_id,
    rules::{controls::Controls, expiry::LastUse},
};

/// A subscription that is unused for less time may belong to a weekly job. After it, the default retention drops its messages anyway.
const ABANDONED_AFTER_MS: u64 = DEFAULT_RETENTION_SECONDS as u64 * 1000;

#[derive(Serialize, Deserialize)]
pub(crate) struct ProjectStorage {
    pub project: String,
    pub holders: Vec<ListedHolder>,
    /// Smaller holders.
    pub omitted: usize,
    pub unmeasured: usize,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ListedHolder {
    pub kind: HolderKind,
    pub name: String,
    pub topic: String,
    pub bytes: u64,
    pub shared_with: usize,
    pub frees_bytes: u64,
    /// These two are `None` unless it is a subscription.
    pub in_use: Option<bool>,
    pub last_use_time: Option<String>,
    /// It is a subscription that may still have a consumer, so `command` examines it instead of deleting it.
    #[serde(default)]
    pub may_be_needed: bool,
    pub command: String,
    /// What the command loses besides the messages of an application.
    pub warning: Option<String>,
}

/// `None` for 0, which stands for an unknown time.
pub(crate) fn timestamp(ms: u64) -> Option<String> {
    (ms > 0).then(|| format_time(ms))
}

/// Whether a subscription is known to have been unused for a long time.
fn is_abandoned(last: LastUse, now_ms: u64) -> bool {
    !last.is_open && last.used_ms > 0 && now_ms.saturating_sub(last.used_ms) >= ABANDONED_AFTER_MS
}

/// Whether deleting the holder could make a consumer miss later messages. The nodes create the audit log's subscriptions again.
async fn may_be_needed(connector: &Connector, holder: &Holder) -> bool {
    let Some(last) = holder.last_use.filter(|_| !audit::is_reserved(&holder.name)) else { return false };
    if !is_abandoned(last, connector.engine().now_ms()) {
        return true;
    }

    let Ok(name) = SubscriptionName::parse(&holder.name) else { return true };
    let found = connector.resources.records.read_stored_subscription(&name).await;
    found.ok().is_none_or(|(stored, _)| Controls::of(&stored.subscription.labels).is_paused)
}

impl ListedHolder {
    fn new(holder: Holder, may_be_needed: bool) -> Self {
        let Holder { kind, name, bytes, shared_with, frees_bytes, last_use, .. } = holder;
        let command = match kind {
            HolderKind::Subscription if may_be_needed => format!("landline diagnose {name}"),
            HolderKind::Subscription => format!("landline subscriptions delete {name}"),
            HolderKind::TopicRetention => format!("landline topics update {name} --clear-message-retention-duration"),
            HolderKind::Snapshot => format!("landline snapshots delete {name}"),
            HolderKind::Undo => format!("landline undo {name} --id {} --discard", format_id(holder.id)),
        };

        let is_audit_log = kind == HolderKind::Subscription && audit::is_reserved(&name);

        Self {
            kind,
            name: name.to_string(),
            topic: holder.topic.to_string(),
            bytes,
            shared_with,
            frees_bytes,
            in_use: last_use.map(|last| last.is_open),
            last_use_time: last_use.and_then(|last| timestamp(last.used_ms)),
            may_be_needed,
            command,
            warning: is_audit_log.then(|| "That discards the audit log. Save it first with `landline audit --json`.".into()),
        }
    }
}

pub(crate) async fn list(
    connector: &Connector,
    access: &Access,
    is_selected: &(dyn Fn(&str) -> bool + Sync),
) -> Result<Vec<ProjectStorage>, ConnectorError> {
    let [subscriptions, topics, snapshots] =
        ["subscriptions", "topics", "snapshots"].map(|collection| access.visible(collection));
    let is_shown = |holder: &Holder| match holder.kind {
        HolderKind::Subscription => true,
        HolderKind::TopicRetention => topics.contains(holder.project()),
        HolderKind::Snapshot => snapshots.contains(holder.project()),
        HolderKind::Undo => access.held_under(holder.project(), None).contains(Permission::SubscriptionsDelete),
    };

    let is_listed = |project: &str| subscriptions.contains(project) && is_selected(project);
    let projects = connector.monitor.largest_holders(&is_listed, &is_shown).await?;

    let mut listed = Vec::new();
    for Holdings { project, largest, omitted, unmeasured } in projects {
        let mut holders = Vec::new();
        for holder in largest {
            let is_needed = may_be_needed(connector, &holder).await;
            holders.push(ListedHolder::new(holder, is_needed));
        }
        listed.push(ProjectStorage { project, holders, omitted, unmeasured });
    }
    Ok(listed)
}

/// The same, but only while a project is near a quota for bytes, or the broker near its capacity. It accompanies a diagnosis, which
/// reports a failure of the broker by itself.
pub(crate) async fn list_if_short(
    admin: &Admin,
    connector: &Connector,
    access: &Access,
    is_selected: &(dyn Fn(&str) -> bool + Sync),
) -> Vec<ProjectStorage> {
    let mut quotas = admin.quotas(&[], &access.visible("subscriptions"));
    quotas.retain(|status| status.kind.is_storage() && status.quota == status.kind.name());
    let short: HashSet<_> = quotas.into_iter().filter(|status| status.state != State::Ok).map(|status| status.project).collect();

    let is_broker_short = is_broker_short(connector).await;
    if !is_broker_short && !short.iter().any(|project| is_selected(project)) {
        return Vec::new();
    }

    let is_listed = |project: &str| is_selected(project) && (is_broker_short || short.contains(project));
    list(connector, access, &is_listed).await.unwrap_or_default()
}

async fn is_broker_short(connector: &Connector) -> bool {
    let engine = connector.engine();
    engine.health().is_short_of_space || engine.bulk().used_percent().await.is_ok_and(|percent| percent >= WARNING_PERCENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_subscription_that_is_known_to_be_unused_for_a_week_is_abandoned() {
        const DAY: u64 = 86_400_000;
        for (used_day, is_open, expected) in [(93, false, true), (94, false, false), (93, true, false), (0, false, false)] {
            let last = LastUse { used_ms: used_day * DAY, is_open, ..LastUse::default() };
            assert_eq!(is_abandoned(last, 100 * DAY), expected, "{last:?}");
        }
    }
}
