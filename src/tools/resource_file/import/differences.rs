//! Reports imported settings that behave differently on Landline than at Google.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::model::access::is_custom_role;

/// A list of the resource file, a JSON pointer into its items, and the difference when that field is set.
const BY_FIELD: [(&str, &str, &str); 8] = [
    ("subscriptions", "/bigqueryConfig", "rows go to PostgreSQL: map the dataset in EXPORTS_FILE and create the table"),
    ("subscriptions", "/cloudStorageConfig", "files go to a directory or an S3-compatible store: map the bucket in EXPORTS_FILE"),
    ("topics", "/messageStoragePolicy", "messageStoragePolicy has no effect; messages are stored where the broker runs"),
    ("topics", "/messageTransforms/0", "topic transforms do not see the message ID"),
    ("topics", "/schemaSettings", "schema revisions get new IDs, which subscribers see in googclient_schemarevisionid"),
    ("topics", "/messageRetentionDuration", "retained messages are not copied"),
    (
        "subscriptions",
        "/retainAckedMessages",
        "acknowledged messages are not copied, so a seek cannot reach those from before the mirror",
    ),
    ("subscriptions", "/pushConfig/oidcToken", "Landline signs the push tokens, so the endpoint must trust its issuer and keys"),
];
const EXACTLY_ONCE: &str = "copies have new message IDs, so exactly-once delivery does not prevent duplicates during the move";

fn items<'a>(object: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    object[list].as_array().into_iter().flatten()
}

fn is_set(resource: &Value, pointer: &str) -> bool {
    resource.pointer(pointer).is_some_and(|value| *value != false && *value != "")
}

fn line(resource: &Value, text: &str) -> String {
    format!("{}: {text}", resource["name"].as_str().or(resource["resource"].as_str()).unwrap_or_default())
}

/// One line per resource and difference.
pub fn differences(document: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for (list, pointer, text) in BY_FIELD {
        lines.extend(items(document, list).filter(|item| is_set(item, pointer)).map(|item| line(item, text)));
    }
    for subscription in items(document, "subscriptions") {
        if is_set(subscription, "/enableExactlyOnceDelivery") {
            lines.push(line(subscription, EXACTLY_ONCE));
        }
        if let Some(name) = subscription.pointer("/deadLetterPolicy/deadLetterTopic")
            && let Some(topic) = items(document, "topics").find(|topic| topic["name"] == *name)
            && is_set(topic, "/schemaSettings")
        {
            lines.push(line(subscription, "dead letters skip the schema of the dead-letter topic"));
        }
    }
    for policy in items(document, "policies") {
        lines.push(line(policy, "the IAM policy applies only with AUTH=enforce"));
        for member in items(policy, "bindings").flat_map(|binding| items(binding, "members")).filter_map(Value::as_str) {
            if member == "allUsers" {
                lines.push(line(policy, "allUsers excludes anonymous callers"));
            } else if member.starts_with("group:") {
                lines.push(line(policy, &format!("the members of {member} are not looked up at Google")));
            }
        }
    }
    lines.sort();
    lines.dedup();
    lines
}

/// One line per custom role that the policies bind.
pub fn custom_roles(document: &Value) -> Vec<String> {
    let bindings = items(document, "policies").flat_map(|policy| items(policy, "bindings"));
    let roles: BTreeSet<_> =
        bindings.filter_map(|binding| binding["role"].as_str()).filter(|role| is_custom_role(role)).collect();
    let text = "define it under `roles` in AUTH_POLICY_FILE before `apply`; `gcloud iam roles describe` lists its permissions";
    roles.into_iter().map(|role| format!("{role}: {text}")).collect()
}

/// One line per key that the topics name, with the command that creates it for their projects.
pub(crate) fn encryption_keys(document: &Value) -> Vec<String> {
    let mut projects = BTreeMap::<_, BTreeSet<_>>::new();
    for topic in items(document, "topics") {
        let key = topic["kmsKeyName"].as_str().filter(|key| !key.is_empty());
        let project = topic["name"].as_str().and_then(|name| name.split('/').nth(1));
        if let Some((key, project)) = key.zip(project) {
            projects.entry(key).or_default().insert(project);
        }
    }

    let line = |(key, projects): (&str, BTreeSet<&str>)| {
        let (key, projects) = (key.escape_debug(), Vec::from_iter(projects).join(","));
        format!("before `apply`, run `landline encryption-keys create {key} --project {}`", projects.escape_debug())
    };
    projects.into_iter().map(line).collect()
}

/// Removes the export configurations if `standby` is set. Returns a line for each export subscription.
pub(crate) fn hold_exports(document: &mut Value, standby: bool) -> Vec<String> {
    let mut lines = Vec::new();
    for subscription in document["subscriptions"].as_array_mut().into_iter().flatten() {
        let Some(field) = super::EXPORTS.into_iter().find(|field| subscription[field].is_object()) else { continue };
        let config = &subscription[field];
        let destination = config["table"].as_str().or(config["bucket"].as_str()).unwrap_or_default().escape_debug().to_string();
        if standby && let Some(fields) = subscription.as_object_mut() {
            fields.remove(field);
            let text = format!("export to {destination} starts with `landline cutover`; map it in EXPORTS_FILE first");
            lines.push(format!("standby: {}", line(subscription, &text)));
        } else {
            let text =
                format!("both sides will export every mirrored message; map {destination} in EXPORTS_FILE, or use --standby");
            lines.push(format!("warning: {}", line(subscription, &text)));
        }
    }
    lines
}

/// Removes the push configurations if `standby` is set. Returns a line for each push subscription.
pub fn hold_push(document: &mut Value, standby: bool) -> Vec<String> {
    let mut lines = Vec::new();
    let subscriptions = document["subscriptions"].as_array_mut().into_iter().flatten();
    for subscription in subscriptions.filter(|subscription| is_set(subscription, "/pushConfig/pushEndpoint")) {
        if standby && let Some(fields) = subscription.as_object_mut() {
            fields.remove("pushConfig");
            lines.push(format!("standby: {}", line(subscription, "push starts with `landline cutover`")));
        } else {
            let text = "both sides will push, so the endpoint gets every mirrored message twice; use --standby";
            lines.push(format!("warning: {}", line(subscription, text)));
        }
    }
    lines
}
