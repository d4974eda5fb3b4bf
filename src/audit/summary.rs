//! A `LogEntry` as a row of the Activity page or of `landline audit`.

use std::time::{Duration, SystemTime};

use serde_json::Value;

use super::method;
use crate::util::rfc3339;

/// A client purges by seeking to its own clock's time, which is at most about this long before the record's.
const PURGE_WINDOW: Duration = Duration::from_secs(5);

pub(crate) struct Summary {
    pub time: String,
    pub caller: String,
    /// Unverified.
    pub display_name: Option<String>,
    pub address: String,
    pub method: String,
    pub resource: String,
    pub status: String,
    pub details: String,
}

impl Summary {
    pub fn of(entry: &Value) -> Self {
        let text = |pointer: &str| entry["protoPayload"].pointer(pointer).and_then(Value::as_str);
        let metadata = &entry["protoPayload"]["metadata"];

        let caller =
            text("/authenticationInfo/principalEmail").or(text("/authenticationInfo/principalSubject")).unwrap_or_default();
        let method = text("/methodName").unwrap_or_default();
        let short_method = method.rsplit('.').next().filter(|name| name.starts_with(char::is_uppercase));

        // The method of a purge is Seek.
        let purge = text("/metadata/action").filter(|action| *action == "purge");
        let lists = ["changedFields", "changedGrants"].into_iter().filter_map(|name| metadata[name].as_array());
        let fields = purge.into_iter().chain(lists.flatten().filter_map(Value::as_str));
        let backlog = metadata["backlogMessages"].as_u64().map(|messages| format!("backlog: {messages}"));
        let missing = text("/authorizationInfo/0/permission").filter(|_| text("/status/message") == Some("PERMISSION_DENIED"));
        let missing = missing.filter(|permission| *permission != method);
        let details: Vec<_> = fields.chain(missing).chain(backlog.as_deref()).chain(text("/metadata/outcome")).collect();

        Self {
            time: entry["timestamp"].as_str().and_then(|time| Some(format!("{}Z", time.split_once('.')?.0))).unwrap_or_default(),
            caller: caller.into(),
            display_name: text("/metadata/operator").map(str::to_owned),
            address: text("/requestMetadata/callerIp").unwrap_or_default().into(),
            method: short_method.unwrap_or(method).into(),
            resource: text("/resourceName").unwrap_or_default().into(),
            status: text("/status/message").unwrap_or("OK").into(),
            details: details.join("; "),
        }
    }

    /// The same, but calls a purge, a pause and a resume by those names instead of their RPCs'.
    pub fn in_plain_words(entry: &Value) -> Self {
        let summary = Self::of(entry);
        let (method, implied) = match entry["protoPayload"]["metadata"]["action"].as_str() {
            Some("pause") => ("Pause", "labels"),
            Some("resume") => ("Resume", "labels"),
            Some("purge") => ("Purge", "purge"),
            _ if seeks_to_the_present(entry) => ("Purge", "purge"),
            _ => return summary,
        };

        let details: Vec<_> = summary.details.split("; ").filter(|detail| *detail != implied).collect();
        Self { method: method.into(), details: details.join("; "), ..summary }
    }
}

pub(crate) fn time_of(entry: &Value) -> Option<SystemTime> {
    rfc3339::parse(entry["timestamp"].as_str()?)
}

fn seeks_to_the_present(entry: &Value) -> bool {
    let payload = &entry["protoPayload"];
    let target = payload["metadata"]["changedFields"][0].as_str().and_then(|field| rfc3339::parse(field.strip_prefix("time=")?));
    payload["methodName"] == method::SEEK && target.zip(time_of(entry)).is_some_and(|(target, at)| target + PURGE_WINDOW >= at)
}
