//! Keeps the fields that a later release added to a record, when this release updates it.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{decode, encode};
use crate::broker::{Change, Engine, EngineError, Expect, Record};

/// Fields of earlier releases that are read, but never written.
const RETIRED: [&str; 2] = ["retention_guard", "later_purges"];

/// Adds the stored record's unknown fields to an update. `T` is the type of the record's resource.
pub(crate) async fn preserve_unknown_fields<T: Serialize + DeserializeOwned>(
    broker: &dyn Engine,
    mut change: Change,
) -> Result<Change, EngineError> {
    // If the stored version is not the expected one, the broker rejects the change anyway.
    if let (Expect::Version(_), Some(body)) = (change.expect, &change.body)
        && let Some(stored) = broker.get(change.kind, &change.name).await?
        && let Some(merged) = merge::<T>(&stored, body)
    {
        change.body = Some(merged);
    }
    Ok(change)
}

/// `None` if there is nothing to add.
fn merge<T: Serialize + DeserializeOwned>(stored: &Record, update: &[u8]) -> Option<Bytes> {
    // Unknown fields are those that do not survive decoding and encoding.
    let known = encode(&decode::<T>(stored).ok()?).ok().filter(|known| *known != stored.body)?;
    let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).ok();
    let mut update = parse(update)?;
    copy_unknown(&parse(&stored.body)?, &parse(&known)?, &mut update);
    Some(update.to_string().into())
}

fn copy_unknown(stored: &Value, known: &Value, update: &mut Value) {
    match (stored, known, update) {
        (Value::Object(stored), Value::Object(known), Value::Object(update)) => {
            for (name, value) in stored {
                match (known.get(name), update.get_mut(name)) {
                    (None, None) if !RETIRED.contains(&name.as_str()) => drop(update.insert(name.clone(), value.clone())),
                    (Some(known), Some(update)) => copy_unknown(value, known, update),
                    _ => {}
                }
            }
        }
        // List items have no identity, so only unchanged items keep their fields, wherever they moved.
        (Value::Array(stored), Value::Array(known), Value::Array(update)) => {
            let mut items: Vec<_> = stored.iter().zip(known).collect();
            for item in update {
                if let Some(at) = items.iter().position(|(_, known)| **known == *item) {
                    let (stored, known) = items.remove(at);
                    copy_unknown(stored, known, item);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_fields_stay_with_what_the_update_keeps() {
        let stored = json!({"x": 1, "kept": {"a": 1, "x": 2}, "cleared": {"x": 3}, "map": {"k": 1}, "list": [{"a": 1, "x": 4}, {"a": 2, "x": 5}]});
        let known = json!({"kept": {"a": 1}, "cleared": {}, "map": {"k": 1}, "list": [{"a": 1}, {"a": 2}]});
        let mut update = json!({"kept": {"a": 9}, "cleared": null, "map": {}, "list": [{"a": 2}, {"a": 3}]});
        copy_unknown(&stored, &known, &mut update);
        assert_eq!(
            update,
            json!({"x": 1, "kept": {"a": 9, "x": 2}, "cleared": null, "map": {}, "list": [{"a": 2, "x": 5}, {"a": 3}]})
        );
    }
}
