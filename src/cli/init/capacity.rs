//! Kubernetes's limit on the data of a ConfigMap or a Secret.

use serde_json::Value;

const MAX_BYTES: usize = 1 << 20;

/// `bytes` is the sum of the lengths of the object's values.
pub(super) fn check(kind: &str, name: &str, bytes: usize) -> Result<(), String> {
    if bytes <= MAX_BYTES {
        return Ok(());
    }
    Err(format!("the {kind} {name} would have {bytes} bytes, but Kubernetes accepts at most {MAX_BYTES}"))
}

/// Accepts objects of other kinds.
pub(super) fn check_object(object: &Value) -> Result<(), String> {
    let values = |field: &str| object[field].as_object().into_iter().flat_map(|map| map.values()).filter_map(Value::as_str);
    let (kind, plain, base64) = match object["kind"].as_str() {
        Some(kind @ "ConfigMap") => (kind, "data", "binaryData"),
        Some(kind @ "Secret") => (kind, "stringData", "data"),
        _ => return Ok(()),
    };

    let decoded = values(base64).map(|text| text.trim_end_matches('=').len() * 3 / 4);
    check(kind, object["metadata"]["name"].as_str().unwrap_or_default(), values(plain).map(str::len).chain(decoded).sum())
}
