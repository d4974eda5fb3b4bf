//! `landline import`: turns what `gcloud pubsub topics list --format=json` and its like print into a file for
//! `landline apply` and `PRELOAD_FILE`, and says what it leaves out.

pub mod differences;
pub mod endpoints;
pub mod live;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use serde_json::{Map, Value, json};

use super::{Kind, coerce::coerce, document::KEEP_LABELS_KEY};
use crate::{
    model::{
        access::{PermissionSet, is_custom_role, is_policy_member},
        labels::PAUSE_LABEL,
    },
    util::text_file::{self, yaml::Node},
};

/// Fields of a topic that the server keeps.
const TOPIC_FIELDS: [&str; 7] =
    ["name", "labels", "messageRetentionDuration", "messageStoragePolicy", "kmsKeyName", "messageTransforms", "schemaSettings"];
/// Fields of a topic's schema settings that name revisions, whose ids differ from place to place.
const REVISION_FIELDS: [&str; 2] = ["firstRevisionId", "lastRevisionId"];
/// Fields of a subscription that the server keeps.
const SUBSCRIPTION_FIELDS: [&str; 16] = [
    "name",
    "topic",
    "labels",
    "pushConfig",
    "bigqueryConfig",
    "cloudStorageConfig",
    "ackDeadlineSeconds",
    "retainAckedMessages",
    "messageRetentionDuration",
    "enableMessageOrdering",
    "expirationPolicy",
    "filter",
    "deadLetterPolicy",
    "retryPolicy",
    "enableExactlyOnceDelivery",
    "messageTransforms",
];
/// Fields that Google's service sets; nothing is lost without them.
const OUTPUT_FIELDS: [&str; 4] = ["state", "satisfiesPzs", "topicMessageRetentionDuration", "analyticsHubSubscriptionInfo"];
/// The export configurations that the server supports.
pub(crate) const EXPORTS: [&str; 2] = ["bigqueryConfig", "cloudStorageConfig"];
/// What stands for the topic of a subscription whose topic was deleted.
pub(super) const DELETED_TOPIC: &str = "_deleted-topic_";

pub fn parse_rename(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((old, new)) if !old.is_empty() && !new.is_empty() => Ok((old.to_owned(), new.to_owned())),
        _ => Err("must be OLD=NEW".into()),
    }
}

/// `OLD=NEW`, or the ID of a project that keeps its name.
pub fn parse_project(text: &str) -> Result<(String, String), String> {
    match text {
        _ if text.is_empty() || text.contains(['/', '?', '#', ' ']) => Err("must be a project ID, or OLD=NEW".into()),
        _ if text.contains('=') => parse_rename(text),
        _ => Ok((text.to_owned(), text.to_owned())),
    }
}

pub fn parse_policy(text: &str) -> Result<(String, PathBuf), String> {
    match text.split_once('=') {
        Some((resource, file)) if resource.starts_with("projects/") && !file.is_empty() => Ok((resource.to_owned(), file.into())),
        _ => Err("must be RESOURCE=FILE, such as projects/shop/topics/orders=policy.json".into()),
    }
}

/// What gcloud printed.
#[derive(Default)]
pub struct Lists {
    pub topics: Vec<Map<String, Value>>,
    pub subscriptions: Vec<Map<String, Value>>,
    /// Revisions of schemas.
    pub schemas: Vec<Map<String, Value>>,
    pub policies: Vec<(String, Map<String, Value>)>,
    /// The lists were read from the API, so an empty one means that there is nothing to import.
    pub is_complete: bool,
}

pub fn read_all(kind: Kind, paths: &[PathBuf]) -> Result<Vec<Map<String, Value>>, String> {
    let mut resources = Vec::new();
    for path in paths {
        resources.extend(read(kind, path).map_err(|why| format!("{}: {why}", path.display()))?);
    }
    Ok(resources)
}

/// Reads gcloud's JSON list or YAML documents, a single resource, or the response of a REST list call.
fn read(kind: Kind, path: &Path) -> Result<Vec<Map<String, Value>>, String> {
    let text = text_file::read_data(path).map_err(|e| e.to_string())?;
    if text.trim().is_empty() {
        return Err("the file is empty, as after a failed export; an empty list is written as []".into());
    }
    let mut resources = Vec::new();
    for document in Node::documents(&text).map_err(|(place, why)| format!("{place}: {why}"))? {
        // REST returns `{}` for an empty list.
        if document.entries().is_some_and(<[_]>::is_empty) {
            continue;
        }
        if document.get("nextPageToken").is_some_and(|token| !token.is_null() && token.value() != "") {
            eprintln!("warning: {}: this is one page of a longer list; pass the other pages too", path.display());
        }
        let list = document.get(kind.list()).unwrap_or(&document);
        for mut item in list.items().unwrap_or(std::slice::from_ref(list)).iter().cloned() {
            coerce(kind, &mut item);
            match item.value() {
                helper if super::is_helper(&helper) => {}
                Value::Object(resource) if kind.is_name(self::text(&resource, "name")) => resources.push(resource),
                _ => return Err(format!("{}: expected a resource named projects/PROJECT/{}/ID", item.place, kind.list())),
            }
        }
    }
    Ok(resources)
}

pub fn read_policy(path: &Path) -> Result<Map<String, Value>, String> {
    let text = text_file::read_data(path).map_err(|e| e.to_string())?;
    match Node::read(&text).map_err(|(place, why)| format!("{place}: {why}"))?.value() {
        Value::Object(policy)
            if !text.trim().is_empty()
                && policy.keys().all(|key| ["bindings", "etag", "version", "auditConfigs"].contains(&key.as_str())) =>
        {
            Ok(policy)
        }
        _ => Err("must be a policy, as gcloud get-iam-policy prints it".into()),
    }
}

/// The file's content, and what is not in it, a line each.
pub fn convert(lists: Lists, renames: &[(String, String)]) -> (Value, Vec<String>) {
    let Lists { topics, subscriptions, schemas, policies, is_complete } = lists;
    let mut left_out = Vec::new();
    let mut missing = vec!["messages", "snapshots"];
    missing.extend(schemas.is_empty().then_some("schemas"));
    missing.extend(policies.is_empty().then_some("access policies"));
    let schemas = group(schemas, renames, &mut left_out);
    let known: BTreeSet<String> = schemas.iter().map(|schema| text(schema, "name").to_owned()).collect();
    let topic = |topic| with_schema(keep(renamed(topic, renames), &TOPIC_FIELDS, &mut left_out), &known, &mut left_out);
    let topics: Vec<_> = topics.into_iter().map(topic).collect();
    let known: BTreeSet<String> = topics.iter().map(|topic| text(topic, "name").to_owned()).collect();
    let mut kept = Vec::new();
    for subscription in subscriptions {
        let subscription = renamed(subscription, renames);
        match refusal(&subscription, &known) {
            Some(why) => left_out.push(format!("{}: {why}", text(&subscription, "name"))),
            None => kept.push(keep(subscription, &SUBSCRIPTION_FIELDS, &mut left_out)),
        }
    }
    for subscription in &kept {
        let dead = subscription.get("deadLetterPolicy").and_then(|policy| policy["deadLetterTopic"].as_str());
        if let Some(dead) = dead.filter(|dead| !known.contains(*dead)) {
            left_out.push(format!("{dead}: the dead-letter topic of {} is in none of the lists", text(subscription, "name")));
        }
    }
    let policies: Vec<_> =
        policies.into_iter().filter_map(|(resource, policy)| bindings(resource, policy, renames, &mut left_out)).collect();
    let last = missing.pop().unwrap_or_default();
    left_out.extend((!is_complete).then(|| format!("{} and {last}: they are not in these lists", missing.join(", "))));
    let mut document = Map::from_iter([("topics".to_owned(), json!(topics)), ("subscriptions".to_owned(), json!(kept))]);
    for (list, items) in [("schemas", schemas), ("policies", policies)] {
        if !items.is_empty() {
            document.insert(list.to_owned(), json!(items));
        }
    }
    (Value::Object(document), left_out)
}

/// Keeps a repeated import from removing labels, such as that of duplicate detection, that only the destination has.
pub fn keep_destination_labels(document: &mut Value) {
    let mut resources = ["topics", "subscriptions"].into_iter().filter_map(|list| document[list].as_array()).flatten();
    if resources.any(|resource| resource.get("labels").is_some()) {
        document[KEEP_LABELS_KEY] = true.into();
    }
}

/// Schemas with their revisions, the oldest first.
fn group(
    revisions: Vec<Map<String, Value>>,
    renames: &[(String, String)],
    left_out: &mut Vec<String>,
) -> Vec<Map<String, Value>> {
    let mut schemas = BTreeMap::<String, Vec<Map<String, Value>>>::new();
    for revision in revisions {
        let revision = renamed(revision, renames);
        // A revision may be named SCHEMA@REVISION.
        let name = text(&revision, "name").split('@').next().unwrap_or_default().to_owned();
        let known = schemas.entry(name).or_default();
        if !known.iter().any(|other| text(other, "revisionId") == text(&revision, "revisionId")) {
            known.push(revision);
        }
    }
    let mut kept = Vec::new();
    for (name, mut revisions) in schemas {
        revisions.sort_by_key(|revision| {
            text(revision, "revisionCreateTime").parse::<prost_types::Timestamp>().ok().map(|time| (time.seconds, time.nanos))
        });
        let Some(definitions) = revisions.iter().map(definition).collect::<Option<Vec<_>>>() else {
            left_out.push(format!("{name}: its definition; the list must be made with --view=full"));
            continue;
        };
        let kind = revisions[0].get("type").cloned().unwrap_or_default();
        kept.push(Map::from_iter([
            ("name".to_owned(), json!(name)),
            ("type".to_owned(), kind),
            ("revisions".to_owned(), json!(definitions)),
        ]));
    }
    kept
}

/// A revision's source text or compiled descriptors. A list in the basic view has neither.
fn definition(revision: &Map<String, Value>) -> Option<Value> {
    match (text(revision, "definition"), revision.get("compiledProtoSchema")) {
        ("", Some(compiled)) if compiled["compiledBytes"].is_string() => Some(json!({"compiledProtoSchema": compiled})),
        ("", _) => None,
        (text, _) => Some(json!({"definition": text})),
    }
}

/// A topic whose schema, if it has one, will be there.
fn with_schema(mut topic: Map<String, Value>, known: &BTreeSet<String>, left_out: &mut Vec<String>) -> Map<String, Value> {
    let name = text(&topic, "name").to_owned();
    let Some(Value::Object(settings)) = topic.get_mut("schemaSettings") else { return topic };
    for field in REVISION_FIELDS {
        if settings.remove(field).is_some() {
            left_out.push(format!("{name}: schemaSettings.{field}: ids of revisions differ from place to place"));
        }
    }
    let schema = text(settings, "schema").to_owned();
    if !known.contains(&schema) {
        topic.remove("schemaSettings");
        left_out.push(format!("{name}: schemaSettings: {schema} is in none of the lists"));
    }
    topic
}

/// A policy as the file has it.
fn bindings(
    mut resource: String,
    policy: Map<String, Value>,
    renames: &[(String, String)],
    left_out: &mut Vec<String>,
) -> Option<Map<String, Value>> {
    rename(&mut resource, renames);
    let mut kept = Vec::new();
    for binding in policy.get("bindings").and_then(Value::as_array).into_iter().flatten() {
        let role = binding["role"].as_str().unwrap_or_default();
        if !binding["condition"].is_null() {
            left_out.push(format!("{resource}: {role} under a condition"));
            continue;
        }
        if !is_custom_role(role) && PermissionSet::of_role(role).is_none() {
            left_out.push(format!("{resource}: {role}: it is no predefined role of Pub/Sub"));
            continue;
        }

        let members = binding["members"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let (members, others): (Vec<_>, Vec<_>) = members.partition(|member| is_policy_member(member));
        for member in others {
            left_out.push(format!("{resource}: {role} for {member}: grant it to the principals themselves"));
        }

        let mut role = role.to_owned();
        rename(&mut role, renames);
        kept.extend((!members.is_empty()).then(|| json!({"role": role, "members": members})));
    }
    (!kept.is_empty()).then(|| Map::from_iter([("resource".to_owned(), json!(resource)), ("bindings".to_owned(), json!(kept))]))
}

/// Why a subscription can't be carried over.
fn refusal(subscription: &Map<String, Value>, topics: &BTreeSet<String>) -> Option<String> {
    let topic = text(subscription, "topic");
    if subscription.contains_key("bigtableConfig") {
        return Some("it exports to another service (bigtableConfig)".into());
    }
    if topic == DELETED_TOPIC {
        return Some("its topic was deleted".into());
    }
    if subscription.get("detached") == Some(&Value::Bool(true)) {
        return Some("it is detached".into());
    }
    (!topics.contains(topic)).then(|| format!("its topic {topic} is in none of the lists"))
}

/// A resource with the known fields only.
fn keep(resource: Map<String, Value>, fields: &[&str], left_out: &mut Vec<String>) -> Map<String, Value> {
    let name = text(&resource, "name").to_owned();
    let mut kept = Map::new();
    for (field, mut value) in resource {
        if field == "messageTransforms"
            && let Some(transforms) = value.as_array_mut()
        {
            let unsupported = transforms.extract_if(.., |transform| transform.get("aiInference").is_some());
            left_out
                .extend(unsupported.map(|_| format!("{name}: an aiInference transform: only JavaScript transforms run here")));
        }
        if let Some(config) = value.as_object_mut().filter(|_| EXPORTS.contains(&field.as_str())) {
            config.remove("state");
        }
        if let Some(labels) = value.as_object_mut().filter(|_| field == "labels") {
            labels.remove(PAUSE_LABEL);
        }
        // An empty push configuration is how a list shows that there is none; an empty expiration policy means never.
        let empty = value.is_null() || value == json!({}) && field != "expirationPolicy";
        if fields.contains(&field.as_str()) {
            if !empty {
                kept.insert(field, value);
            }
        } else if !OUTPUT_FIELDS.contains(&field.as_str()) && !empty && value != Value::Bool(false) {
            left_out.push(format!("{name}: {field}"));
        }
    }
    kept
}

/// The same resource in renamed projects.
fn renamed(mut resource: Map<String, Value>, renames: &[(String, String)]) -> Map<String, Value> {
    for field in ["name", "topic"] {
        if let Some(Value::String(name)) = resource.get_mut(field) {
            rename(name, renames);
        }
    }
    for (field, inner) in [("deadLetterPolicy", "deadLetterTopic"), ("schemaSettings", "schema")] {
        if let Some(Value::String(name)) = resource.get_mut(field).and_then(|object| object.get_mut(inner)) {
            rename(name, renames);
        }
    }
    resource
}

pub fn rename(name: &mut String, renames: &[(String, String)]) {
    let found = name.strip_prefix("projects/").and_then(|rest| {
        let (project, rest) = rest.split_once('/')?;
        let (_, new) = renames.iter().find(|(old, _)| old == project)?;
        Some(format!("projects/{new}/{rest}"))
    });
    if let Some(new) = found {
        *name = new;
    }
}

fn text<'a>(resource: &'a Map<String, Value>, field: &str) -> &'a str {
    resource.get(field).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    fn resources(list: Value) -> Vec<Map<String, Value>> {
        serde_json::from_value(list).unwrap()
    }

    #[test]
    fn what_the_server_keeps_is_carried_and_the_rest_is_named() {
        let topics = resources(json!([
            {"name": "projects/old/topics/orders", "labels": {"a": "b"}, "state": "ACTIVE", "ingestionDataSourceSettings": {"x": 1}},
            {"name": "projects/old/topics/dead", "schemaSettings": {"schema": "projects/old/schemas/s"}},
        ]));
        let subscriptions = resources(json!([
            {
                "name": "projects/old/subscriptions/billing", "topic": "projects/old/topics/orders", "state": "ACTIVE",
                "ackDeadlineSeconds": 30, "pushConfig": {}, "expirationPolicy": {}, "filter": "attributes:x", "detached": false,
                "deadLetterPolicy": {"deadLetterTopic": "projects/old/topics/dead", "maxDeliveryAttempts": 5}
            },
            {"name": "projects/old/subscriptions/export", "topic": "projects/old/topics/orders", "bigtableConfig": {"table": "t"}},
            {"name": "projects/old/subscriptions/orphan", "topic": "_deleted-topic_"},
            {"name": "projects/old/subscriptions/off", "topic": "projects/old/topics/orders", "detached": true},
            {"name": "projects/old/subscriptions/far", "topic": "projects/other/topics/t"},
        ]));
        let lists = Lists { topics, subscriptions, ..Lists::default() };
        let (document, left_out) = convert(lists, &[("old".into(), "new".into())]);
        let expected = json!({
            "topics": [{"name": "projects/new/topics/orders", "labels": {"a": "b"}}, {"name": "projects/new/topics/dead"}],
            "subscriptions": [{
                "name": "projects/new/subscriptions/billing", "topic": "projects/new/topics/orders", "ackDeadlineSeconds": 30,
                "expirationPolicy": {}, "filter": "attributes:x",
                "deadLetterPolicy": {"deadLetterTopic": "projects/new/topics/dead", "maxDeliveryAttempts": 5}
            }],
        });
        assert_eq!(document, expected);
        assert_eq!(
            left_out,
            [
                "projects/new/topics/orders: ingestionDataSourceSettings",
                "projects/new/topics/dead: schemaSettings: projects/new/schemas/s is in none of the lists",
                "projects/new/subscriptions/export: it exports to another service (bigtableConfig)",
                "projects/new/subscriptions/orphan: its topic was deleted",
                "projects/new/subscriptions/off: it is detached",
                "projects/new/subscriptions/far: its topic projects/other/topics/t is in none of the lists",
                "messages, snapshots, schemas and access policies: they are not in these lists",
            ]
        );
    }

    #[test]
    fn a_dead_letter_topic_that_is_missing_is_named() {
        let topics = resources(json!([{"name": "projects/p/topics/t"}]));
        let subscriptions = resources(json!([{
            "name": "projects/p/subscriptions/s", "topic": "projects/p/topics/t",
            "deadLetterPolicy": {"deadLetterTopic": "projects/q/topics/dead"}
        }]));
        let (document, left_out) = convert(Lists { topics, subscriptions, ..Lists::default() }, &[]);
        assert_eq!(document["subscriptions"].as_array().unwrap().len(), 1);
        assert_eq!(
            left_out[0],
            "projects/q/topics/dead: the dead-letter topic of projects/p/subscriptions/s is in none of the lists"
        );
    }

    #[test]
    fn lists_are_read_as_gcloud_and_the_rest_api_print_them() {
        let directory = tempfile::tempdir().unwrap();
        let topics = json!([{"name": "projects/p/topics/one"}, {"name": "projects/p/topics/two"}]);
        for (content, expected) in [
            (topics.to_string(), &topics),
            (json!({"topics": topics}).to_string(), &topics),
            ("---\nname: projects/p/topics/one\n---\nname: projects/p/topics/two\n".into(), &topics),
            ("{}".into(), &json!([])),
        ] {
            let path = directory.path().join("list");
            fs::write(&path, &content).unwrap();
            assert_eq!(json!(read_all(Kind::Topic, &[path]).unwrap()), *expected, "{content}");
        }
    }

    #[test]
    fn a_file_that_is_no_list_of_resources_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        for (content, why) in [
            (r#"{"name": "projects/p/subscriptions/s"}"#, "1:1: expected a resource"),
            ("name: projects/p/topics/t", "the file is not JSON"),
            ("[1]", "1:2: expected a resource"),
            ("[", "while parsing"),
            ("", "the file is empty"),
        ] {
            let path = folder.path().join("list.json");
            fs::write(&path, content).unwrap();
            let error = read_all(Kind::Topic, &[path]).unwrap_err();
            assert!(error.contains(why) && error.contains("list.json"), "{error}");
        }
    }

    #[test]
    fn schemas_are_carried_with_their_revisions_and_policies_with_known_roles() {
        let revision = |id: &str, day: &str, text: &str| {
            json!({"name": format!("projects/old/schemas/s@{id}"), "type": "AVRO", "definition": text, "revisionId": id,
                   "revisionCreateTime": format!("2026-01-{day}T00:00:00Z")})
        };
        let lists = Lists {
            topics: resources(json!([{
                "name": "projects/old/topics/t",
                "schemaSettings": {"schema": "projects/old/schemas/s", "encoding": "JSON", "firstRevisionId": "1"}
            }])),
            subscriptions: Vec::new(),
            is_complete: false,
            schemas: resources(json!([
                revision("2", "02", "newer"), revision("1", "01", "older"), revision("2", "02", "newer"),
                {"name": "projects/old/schemas/basic", "type": "AVRO", "revisionId": "9"},
            ])),
            policies: vec![(
                "projects/old/topics/t".into(),
                serde_json::from_value(json!({"etag": "x", "bindings": [
                    {"role": "roles/pubsub.publisher", "members": ["user:a@x.example"]},
                    {"role": "roles/pubsub.viewer", "members": ["user:a@x.example"], "condition": {"expression": "true"}},
                    {"role": "roles/browser", "members": ["user:a@x.example"]},
                    {"role": "roles/viewer", "members": ["projectEditor:old", "user:a@x.example"]},
                ]}))
                .unwrap(),
            )],
        };
        let (document, left_out) = convert(lists, &[("old".into(), "new".into())]);
        let expected = json!({
            "schemas": [{
                "name": "projects/new/schemas/s", "type": "AVRO",
                "revisions": [{"definition": "older"}, {"definition": "newer"}]
            }],
            "topics": [{
                "name": "projects/new/topics/t", "schemaSettings": {"schema": "projects/new/schemas/s", "encoding": "JSON"}
            }],
            "subscriptions": [],
            "policies": [{
                "resource": "projects/new/topics/t",
                "bindings": [
                    {"role": "roles/pubsub.publisher", "members": ["user:a@x.example"]},
                    {"role": "roles/viewer", "members": ["user:a@x.example"]},
                ]
            }],
        });
        assert_eq!(document, expected);
        assert_eq!(
            left_out,
            [
                "projects/new/schemas/basic: its definition; the list must be made with --view=full",
                "projects/new/topics/t: schemaSettings.firstRevisionId: ids of revisions differ from place to place",
                "projects/new/topics/t: roles/pubsub.viewer under a condition",
                "projects/new/topics/t: roles/browser: it is no predefined role of Pub/Sub",
                "projects/new/topics/t: roles/viewer for projectEditor:old: grant it to the principals themselves",
                "messages and snapshots: they are not in these lists",
            ]
        );
    }

    #[test]
    fn a_rename_is_two_names() {
        assert!(parse_policy("orders=x").is_err() && parse_policy("projects/p/topics/t=x").is_ok());
        assert_eq!(parse_rename("a=b"), Ok(("a".into(), "b".into())));
        assert!(["a", "=b", "a=", ""].into_iter().all(|text| parse_rename(text).is_err()));
    }
}
