//! Interprets the scalars of a resource file by the type of their field.
//!
//! YAML alone cannot tell the label `1.10` from the number 1.1, or the flag `yes` from a word. A value that does not fit its
//! field is left as it is, for the API's own validation to report.

use std::sync::LazyLock;

use bytesize::ByteSize;
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind as FieldKind};
use serde_json::Value;

use super::Kind;
use crate::{
    api::proto::FILE_DESCRIPTOR_SET,
    model::labels::PAUSED_LABEL,
    util::text_file::{
        scalar::{self, same_name},
        yaml::{Content, Node},
    },
};

const DURATION: &str = "google.protobuf.Duration";
const EXPIRATION_POLICY: &str = "google.pubsub.v1.ExpirationPolicy";

static API: LazyLock<DescriptorPool> = LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap_or_default());

/// Rewrites the field names and scalars of a resource, or of a list of resources, to the API's JSON form.
pub(crate) fn coerce(kind: Kind, node: &mut Node) {
    if let Some(message) = API.get_message_by_name(kind.message_name()) {
        coerce_to(&FieldKind::Message(message), node);
    }
}

/// The field that was probably meant by the unknown name `key` in the message at `path`, such as `message_transforms[0]`.
pub(super) fn suggestion(kind: Kind, path: &str, key: &str) -> Option<String> {
    let mut message = API.get_message_by_name(kind.message_name())?;
    for part in path.split('.').filter_map(|part| part.split('[').next()).filter(|part| !part.is_empty() && *part != key) {
        let field = message.fields().find(|field| same_name(field.name(), part))?;
        message = field.kind().as_message()?.clone();
    }
    let key = key.to_ascii_lowercase().replace(['_', '-'], "");
    let candidates = message.fields().filter_map(|field| {
        let name = field.json_name().to_ascii_lowercase();
        let distance = strsim::damerau_levenshtein(&name, &key);
        let is_close = distance <= key.len().div_ceil(4) || key.len() > 4 && name.contains(&key);
        // A distance of 0 is a second spelling of a field that is already there.
        (is_close && distance > 0).then(|| (distance, field.json_name().to_owned()))
    });
    candidates.min().map(|(_, name)| name)
}

fn coerce_to(kind: &FieldKind, node: &mut Node) {
    if kind.as_message().is_some_and(|message| message.full_name() == EXPIRATION_POLICY) {
        // The API has no value for "never": the policy has no ttl. gcloud writes `never`, and Terraform an empty string.
        let is_never = |node: &Node| node.value().as_str().is_some_and(|text| text.is_empty() || same_name(text, "never"));
        if is_never(node) {
            node.content = Content::Map(Vec::new());
        } else if let Content::Map(entries) = &mut node.content {
            entries.retain(|(key, _, value)| !(same_name(key, "ttl") && is_never(value)));
        }
    }
    match (&mut node.content, kind) {
        (Content::List(items), _) => items.iter_mut().for_each(|item| coerce_to(kind, item)),
        (Content::Map(entries), FieldKind::Message(map)) if map.is_map_entry() => {
            for (key, _, entry) in entries {
                coerce_to(&map.map_entry_value_field().kind(), entry);
                if let (PAUSED_LABEL, Content::Scalar { value, text }) = (key.as_str(), &mut entry.content)
                    && let Some(is_paused) = scalar::boolean(text)
                {
                    *value = is_paused.to_string().into();
                }
            }
        }
        (Content::Map(entries), FieldKind::Message(message)) => {
            for field in message.fields() {
                // Only one spelling of a field is renamed, so that a second one is reported instead of replacing the first.
                let exact = entries.iter().position(|(key, ..)| key == field.json_name());
                if let Some(at) = exact.or_else(|| entries.iter().position(|(key, ..)| same_name(key, field.name()))) {
                    field.json_name().clone_into(&mut entries[at].0);
                    coerce_to(&field.kind(), &mut entries[at].2);
                    if let Content::Scalar { value: value @ Value::String(_), text } = &mut entries[at].2.content
                        && let Some(number) = quantity(&field, text)
                    {
                        *value = number.into();
                    }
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

/// Reads `30s` or `10GB` for an integer field whose name gives its unit.
fn quantity(field: &FieldDescriptor, text: &str) -> Option<u64> {
    match (field.kind(), field.name().rsplit('_').next()?) {
        (FieldKind::Int32 | FieldKind::Int64, "seconds") => scalar::seconds(text),
        (FieldKind::Int32 | FieldKind::Int64, "bytes") if text.ends_with(char::is_alphabetic) => {
            text.parse::<ByteSize>().ok().map(|size| size.as_u64())
        }
        _ => None,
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

    use crate::tools::resource_file::Document;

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

    fn subscription(fields: &str) -> Result<serde_json::Value, String> {
        let text = format!("subscriptions: [{{name: projects/p/subscriptions/billing, {fields}}}]");
        Document::parse("file", &text).map(|file| file.resources[0].fields.clone().into()).map_err(|errors| errors.join("\n"))
    }

    #[test]
    fn never_and_units_are_understood() {
        for policy in ["{ttl: never}", "{TTL: Never}", "{ttl: ''}", "never", "{}"] {
            assert_eq!(subscription(&format!("expirationPolicy: {policy}")).unwrap()["expirationPolicy"], json!({}), "{policy}");
        }
        let fields =
            subscription("expirationPolicy: {ttl: 2d}, ackDeadlineSeconds: 2m, cloudStorageConfig: {maxBytes: 10GB}").unwrap();
        assert_eq!(fields["expirationPolicy"]["ttl"], "172800s");
        assert_eq!(fields["ackDeadlineSeconds"], 120);
        assert_eq!(fields["cloudStorageConfig"]["maxBytes"], "10000000000");
        assert!(subscription("ackDeadlineSeconds: 1500ms").unwrap_err().contains("1500ms"));
        assert!(subscription("messageRetentionDuration: never").is_err());
    }

    #[test]
    fn a_misspelled_field_gets_a_suggestion() {
        for (fields, ending) in [
            ("ackDeadline: 30", "Did you mean ackDeadlineSeconds?"),
            ("retryPolicy: {minimum_bakoff: 5s}", "Did you mean minimumBackoff?"),
            ("messageTransforms: [{javascriptUdf: {functionNmae: f}}]", "Did you mean functionName?"),
            ("colour: red", "Cannot find field."),
            ("ackDeadlineSeconds: \u{a0}30", "has a no-break space; replace it with a regular space)"),
        ] {
            let error = subscription(fields).unwrap_err();
            assert!(error.ends_with(ending), "{error}");
        }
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
