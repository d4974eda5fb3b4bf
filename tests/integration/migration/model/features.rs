//! The features that the model combines at random.
//!
//! A feature is one line of [`FEATURES`]. It needs no rule for what it does to a message, because the
//! [reference](super::reference) runs the same settings without a migration.

use rand::{Rng, rngs::StdRng};
use serde_json::{Value, json};

use crate::migration::harness::transform;

/// Each subscription and its topic.
pub const SUBSCRIPTIONS: [(&str, &str); 5] =
    [("billing", "orders"), ("audit", "orders"), ("archive", "orders"), ("feed", "events"), ("parked", "dead")];
pub const TOPICS: [&str; 3] = ["orders", "events", "dead"];
pub const MAX_ATTEMPTS: u32 = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
enum On {
    Topic,
    Subscription,
    /// A subscription has at most one of these.
    Export,
}

/// A name, where it applies, and its settings. In those, `ID` stands for the resource's ID.
type Feature = (&'static str, On, fn() -> Value);

#[rustfmt::skip]
const FEATURES: &[Feature] = &[
    ("schemas", On::Topic, || json!({"schemaSettings": {"schema": "projects/shop/schemas/ID", "encoding": "BINARY"}})),
    ("topic transforms", On::Topic, || json!({"messageTransforms": transform("/*GUARD*/ message.attributes.steps += 't'")})),
    ("duplicate detection", On::Topic, || json!({"labels": {"landline-deduplicate-by": "key", "landline-deduplicate-for": "1s"}})),
    ("topic retention", On::Topic, || json!({"messageRetentionDuration": "3600s"})),
    ("transforms", On::Subscription, || json!({"messageTransforms": transform("message.attributes.steps += 's'")})),
    ("filters", On::Subscription, || json!({"filter": "attributes.kind != \"noise\""})),
    ("ordering", On::Subscription, || json!({"enableMessageOrdering": true})),
    ("delayed delivery", On::Subscription, || json!({"labels": {"landline-deliver-at": "due"}})),
    ("dead letters", On::Subscription, dead_letters),
    ("row exports", On::Export, || json!({"bigqueryConfig": {"table": "shop.sales.ID", "writeMetadata": true}})),
    ("file exports", On::Export, || json!({"cloudStorageConfig": {"bucket": "lake", "filenamePrefix": "ID/", "maxBytes": 1000, "avroConfig": {"writeMetadata": true}}})),
];

/// The line that keeps another service from transforming a mirrored message again.
const GUARD: &str = "if (message.attributes['landline-mirror'] === 'projects/shop/topics/ID') return message;";

fn dead_letters() -> Value {
    json!({"deadLetterPolicy": {"deadLetterTopic": "projects/shop/topics/dead", "maxDeliveryAttempts": MAX_ATTEMPTS}})
}

pub fn is_export(subscription: &Value) -> bool {
    subscription["bigqueryConfig"].is_object() || subscription["cloudStorageConfig"].is_object()
}

/// Every revision has the same binary encoding, and gives its second field another name.
pub fn revision(number: usize) -> Value {
    let optional = json!({"name": format!("field{number}"), "type": ["null", "string"], "default": null});
    let record = json!({"type": "record", "name": "Order", "fields": [{"name": "text", "type": "string"}, optional]});
    json!({"type": "AVRO", "definition": record.to_string()})
}

fn merge(resource: &mut Value, settings: Value) {
    match settings {
        Value::Object(fields) if resource.is_object() => {
            fields.into_iter().for_each(|(key, value)| merge(&mut resource[key], value))
        }
        value => *resource = value,
    }
}

/// The resources of the project `shop`.
pub struct Project {
    pub resources: Value,
    /// The name of a feature, once for each resource that has it.
    pub features: Vec<&'static str>,
}

impl Project {
    pub fn random(random: &mut StdRng, source_is_landline: bool, has_database: bool) -> Self {
        let mut features = Vec::new();
        let mut with_features = |id: &str, mut resource: Value, places: &[On]| {
            for (name, on, settings) in FEATURES.iter().filter(|(_, on, _)| places.contains(on)) {
                let settings = settings().to_string().replace("/*GUARD*/", if source_is_landline { "" } else { GUARD });
                let settings: Value = serde_json::from_str(&settings.replace("ID", id)).unwrap();
                let is_possible = (*on != On::Export || !is_export(&resource))
                    && (has_database || settings["bigqueryConfig"].is_null())
                    && (id != "dead" || settings["messageTransforms"].is_null());
                if random.random_bool(if *on == On::Export { 0.35 } else { 0.6 }) && is_possible {
                    merge(&mut resource, settings);
                    features.push(*name);
                }
            }
            resource
        };
        let topics = TOPICS.map(|id| {
            // Only Landline lets a mirrored dead letter skip the settings of its topic.
            let places: &[On] = if id != "dead" || source_is_landline { &[On::Topic] } else { &[] };
            with_features(id, json!({"name": format!("projects/shop/topics/{id}"), "labels": {"team": "shop"}}), places)
        });
        let subscriptions = SUBSCRIPTIONS.map(|(id, topic)| {
            let mut subscription =
                json!({"name": format!("projects/shop/subscriptions/{id}"), "topic": format!("projects/shop/topics/{topic}")});
            let places: &[On] = match id {
                "parked" => &[],
                "billing" => {
                    merge(&mut subscription, dead_letters());
                    &[On::Subscription]
                }
                _ => &[On::Subscription, On::Export],
            };
            with_features(id, subscription, places)
        });
        let schemas = TOPICS.map(|id| {
            let mut schema = revision(0);
            schema["name"] = format!("projects/shop/schemas/{id}").into();
            schema
        });
        Self { resources: json!({"schemas": schemas, "topics": topics, "subscriptions": subscriptions}), features }
    }

    pub fn subscription(&self, id: &str) -> &Value {
        &self.resources["subscriptions"][SUBSCRIPTIONS.iter().position(|(own, _)| *own == id).unwrap()]
    }

    /// The resources without the labels that only Landline acts on.
    pub fn without_landline_labels(&self) -> Value {
        let mut resources = self.resources.clone();
        for list in ["topics", "subscriptions"] {
            for labels in resources[list].as_array_mut().unwrap().iter_mut().filter_map(|item| item.get_mut("labels")) {
                labels.as_object_mut().unwrap().retain(|key, _| !key.starts_with("landline-"));
            }
        }
        resources
    }
}
