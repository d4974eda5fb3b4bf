//! Prints who holds the space, and which subscriptions a topic's labels will expire.

use std::time::Duration;

use bytesize::ByteSize;
use serde_json::json;

use crate::{
    admin::responses::{ExpiryForecast, ListedHolder, ProjectStorage},
    connector::monitor::holders::HolderKind,
    model::text::count,
};

const MAX_LISTED_SUBSCRIPTIONS: usize = 50;

pub(super) fn holders(project: &ProjectStorage) -> Vec<String> {
    let mut lines = vec![String::new(), format!("Largest holders of storage in project {}:", project.project)];
    lines.extend(project.holders.iter().flat_map(holder));

    if project.omitted > 0 {
        lines.push(format!("  Smaller holders that are not listed: {}.", project.omitted));
    }
    if project.unmeasured > 0 {
        lines.push(format!("  Holders whose size is unknown: {}.", project.unmeasured));
    }
    lines
}

fn holder(holder: &ListedHolder) -> Vec<String> {
    let kind = match holder.kind {
        HolderKind::TopicRetention => "Retention of",
        HolderKind::Undo => "Undo of",
        HolderKind::Snapshot => "Snapshot",
        HolderKind::Subscription => "Subscription",
    };
    let last_use = last_use(holder.in_use == Some(true), holder.last_use_time.as_deref());
    let last_use = last_use.map(|last_use| format!(", {last_use}")).unwrap_or_default();
    let mut lines = vec![format!("  {kind} {}: {}{last_use}", holder.name, ByteSize(holder.bytes))];

    if holder.shared_with > 0 {
        let (others, freed) = (count(holder.shared_with as u64, "other holder"), ByteSize(holder.frees_bytes));
        lines.push(format!("    It shares messages with {others}, so removing it alone frees about {freed}."));
    }

    let purpose = if holder.may_be_needed { "It may still have a consumer. To see why it is behind" } else { "To free it" };
    lines.push(format!("    {purpose}: {}", holder.command));
    lines.extend(holder.warning.as_ref().map(|warning| format!("    {warning}")));
    lines
}

fn last_use(is_in_use: bool, time: Option<&str>) -> Option<String> {
    if is_in_use { Some("in use".into()) } else { time.map(|time| format!("last used at {time}")) }
}

pub(super) fn expiry(expiry: Option<&ExpiryForecast>) -> Vec<String> {
    let Some(ExpiryForecast { after_seconds, prefix, restart_time, omitted, subscriptions }) = expiry else {
        return vec!["Expiry: no labels are in effect".into()];
    };

    let period = humantime::format_duration(Duration::from_secs(*after_seconds));
    let mut lines = vec![format!("Expiry: subscriptions that begin with {}, after {period} without use", json!(prefix))];

    if let Some(time) = restart_time {
        lines.push(format!("  The periods last started again at {time}, when a node started, stopped or lost the broker."));
    }

    for subscription in subscriptions.iter().take(MAX_LISTED_SUBSCRIPTIONS) {
        let last_use = last_use(subscription.in_use, subscription.last_use_time.as_deref());
        let deadline = subscription.expire_time.as_ref().map(|time| format!("expires at {time}"));
        let state: Vec<_> = last_use.into_iter().chain(deadline).collect();
        let state = if state.is_empty() { "last use unknown".into() } else { state.join(", ") };
        lines.push(format!("  {}: {state}", subscription.subscription));
    }

    match omitted + subscriptions.len().saturating_sub(MAX_LISTED_SUBSCRIPTIONS) {
        0 if subscriptions.is_empty() => lines.push("  The labels apply to no subscription.".into()),
        0 => {}
        omitted => lines.push(format!("  Subscriptions that are not listed: {omitted}.")),
    }
    lines
}

#[cfg(test)]
mod tests {
    use crate::admin::responses::{ExpiringSubscription, ExpiryForecast};

    #[test]
    fn a_subscription_without_a_known_use_or_deadline_has_a_state() {
        let unknown =
            ExpiringSubscription { subscription: "pod-1".into(), in_use: false, last_use_time: None, expire_time: None };
        let expiry = ExpiryForecast {
            after_seconds: 60,
            prefix: "pod-".into(),
            restart_time: None,
            omitted: 0,
            subscriptions: vec![unknown],
        };
        assert_eq!(super::expiry(Some(&expiry))[1], "  pod-1: last use unknown");
    }
}
