//! Interprets the scalars of a resource file by the type of their field.
//!
//! YAML alone cannot tell the label `1.10` from the number 1.1, or the flag `yes` from a word. A value that does not fit its
//! field is left as it is, for the API's own validation to report.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, Kind as FieldKind};
use serde_json::Value;

use super::Kind;
use crate::{
    api::proto::FILE_DESCRIPTOR_SET,
    text_file::{
        scalar::{self, same_name},
        yaml::{Content, Node},
    },
};

const DURATION: &str = "google.protobuf.Duration";

/// Rewrites the field names and scalars of a resource, or of a list of resources, to the API's JSON form.
pub(super) fn coerce(kind: Kind, node: &mut Node) {
    static API: LazyLock<DescriptorPool> = LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap_or_default());
    if let Some(message) = API.get_message_by_name(kind.message_name()) {
        coerce_to(&FieldKind::Message(message), node);
    }
}

fn coerce_to(kind: &FieldKind, node: &mut Node) {
    match (&mut node.content, kind) {
        (Content::List(items), _) => items.iter_mut().for_each(|item| coerce_to(kind, item)),
        (Content::Map(entries), FieldKind::Message(map)) if map.is_map_entry() => {
            entries.iter_mut().for_each(|(.., value)| coerce_to(&map.map_entry_value_field().kind(), value));
        }
        (Content::Map(entries), FieldKind::Message(message)) => {
            for field in message.fields() {
                // Only one spelling of a field is renamed, so that a second one is reported instead of replacing the first.
                let exact = entries.iter().position(|(key, ..)| key == field.json_name());
                if let Some(at) = exact.or_else(|| entries.iter().position(|(key, ..)| same_name(key, field.name()))) {
                    field.json_name().clone_into(&mut entries[at].0);
                    coerce_to(&field.kind(), &mut entries[at].2);
                }
            }
        }
        (Content::Scalar { value, text }, _) if !value.is_null() => {
            if let Some(typed) = typed(kind, text) {
                *value = typed;
            }
        }
        _ => {}
    }
}

fn typed(kind: &FieldKind, text: &str) -> Option<Value> {
    match kind {
        FieldKind::String => Some(text.into()),
        FieldKind::Bool => scalar::boolean(text).map(Value::Bool),
        FieldKind::Enum(values) => values.values().find(|value| same_name(value.name(), text)).map(|value| value.name().into()),
        FieldKind::Message(message) if message.full_name() == DURATION => {
            Some(prost_types::Duration::try_from(scalar::duration(text)?).ok()?.to_string().into())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::resources::Document;

    #[test]
    fn scalars_are_read_by_the_type_of_their_field() {
        let text = "
Topics:
  - Name: projects/p/topics/orders
    labels: {version: 2, build: 007, stable: yes, 010: true}
    schema-settings: {schema: projects/p/schemas/order, encoding: json}
    messageRetentionDuration: 7D
subscriptions:
  - name: projects/p/subscriptions/billing
    enable_message_ordering: Yes
    retryPolicy: {minimumBackoff: 15, maximumBackoff: 1m30s}
    pushConfig: {attributes: {release: 1.10}}
";
        let resources = Document::parse("file", text).unwrap().resources;
        let (topic, subscription) = (&resources[0].fields, &resources[1].fields);
        assert_eq!(topic["labels"], json!({"version": "2", "build": "007", "stable": "yes", "010": "true"}));
        assert_eq!(topic["schemaSettings"]["encoding"], "JSON");
        assert_eq!(topic["messageRetentionDuration"], "604800s");
        assert_eq!(subscription["enableMessageOrdering"], true);
        assert_eq!(subscription["retryPolicy"], json!({"minimumBackoff": "15s", "maximumBackoff": "90s"}));
        assert_eq!(subscription["pushConfig"]["attributes"], json!({"release": "1.10"}));
    }

    #[test]
    fn a_value_that_does_not_fit_is_reported() {
        for (field, named) in [("retainAckedMessages: maybe", "maybe"), ("messageRetentionDuration: 7q", "retention")] {
            let text = format!("subscriptions: [{{name: projects/p/subscriptions/billing, {field}}}]");
            let errors = Document::parse("file", &text).unwrap_err();
            assert!(errors[0].contains(named), "{errors:?}");
        }
    }
}
