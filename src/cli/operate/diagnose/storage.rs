//! Prints who holds the space, and which subscriptions a topic's labels will expire.

use std::time::Duration;

use bytesize::ByteSize;
use serde_json::Value;

use super::{items, text};
use crate::model::text::count;

const MAX_LISTED_SUBSCRIPTIONS: usize = 50;

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

pub(super) fn holders(project: &Value) -> Vec<String> {
    let mut lines = vec![String::new(), format!("Largest holders of storage in project {}:", text(&project["project"]))];
    lines.extend(items(&project["holders"]).iter().flat_map(holder));

    if let omitted @ 1.. = number(&project["omitted"]) {
        lines.push(format!("  Smaller holders that are not listed: {omitted}."));
    }
    if let unmeasured @ 1.. = number(&project["unmeasured"]) {
        lines.push(format!("  Holders whose size is unknown: {unmeasured}."));
    }
    lines
}

fn holder(holder: &Value) -> Vec<String> {
    let kind = match text(&holder["kind"]) {
        "topic_retention" => "Retention of",
        "undo" => "Undo of",
        "snapshot" => "Snapshot",
        _ => "Subscription",
    };
    let last_use = last_use(holder).map(|last_use| format!(", {last_use}")).unwrap_or_default();
    let mut lines = vec![format!("  {kind} {}: {}{last_use}", text(&holder["name"]), ByteSize(number(&holder["bytes"])))];

    if let others @ 1.. = number(&holder["shared_with"]) {
        let (others, freed) = (count(others, "other holder"), ByteSize(number(&holder["frees_bytes"])));
        lines.push(format!("    It shares messages with {others}, so removing it alone frees about {freed}."));
    }

    lines.push(format!("    To free it: {}", text(&holder["command"])));
    lines.extend(holder["warning"].as_str().map(|warning| format!("    {warning}")));
    lines
}

fn last_use(subscription: &Value) -> Option<String> {
    match subscription["last_use_time"].as_str() {
        _ if subscription["in_use"] == true => Some("in use".into()),
        time => time.map(|time| format!("last used at {time}")),
    }
}

pub(super) fn expiry(expiry: &Value) -> Vec<String> {
    if expiry.is_null() {
        return vec!["Expiry: no labels are in effect".into()];
    }

    let period = humantime::format_duration(Duration::from_secs(number(&expiry["after_seconds"])));
    let mut lines = vec![format!("Expiry: subscriptions that begin with {}, after {period} without use", expiry["prefix"])];

    if let Some(time) = expiry["restart_time"].as_str() {
        lines.push(format!("  The periods last started again at {time}, when a node started, stopped or lost the broker."));
    }

    let subscriptions = items(&expiry["subscriptions"]);
    for subscription in subscriptions.iter().take(MAX_LISTED_SUBSCRIPTIONS) {
        let deadline = subscription["expire_time"].as_str().map(|time| format!("expires at {time}"));
        let state: Vec<_> = last_use(subscription).into_iter().chain(deadline).collect();
        let state = if state.is_empty() { "last use unknown".into() } else { state.join(", ") };
        lines.push(format!("  {}: {state}", text(&subscription["subscription"])));
    }

    match number(&expiry["omitted"]) + subscriptions.len().saturating_sub(MAX_LISTED_SUBSCRIPTIONS) as u64 {
        0 if subscriptions.is_empty() => lines.push("  The labels apply to no subscription.".into()),
        0 => {}
        omitted => lines.push(format!("  Subscriptions that are not listed: {omitted}.")),
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_subscription_without_a_known_use_or_deadline_has_a_state() {
        let subscription = json!({"subscription": "pod-1", "in_use": false, "last_use_time": null, "expire_time": null});
        let lines = super::expiry(&json!({"after_seconds": 60, "prefix": "pod-", "subscriptions": [subscription]}));
        assert_eq!(lines[1], "  pod-1: last use unknown");
    }
}
