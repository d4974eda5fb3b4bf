//! Finds the audit records that a caller may see.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, SystemTime},
};

use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    access::{Access, allows},
    http::response::Failure,
};
use crate::{
    audit::summary::{Summary, time_of},
    connector::{Connector, ConnectorError, peek::MAX_FOUND},
    model::{access::Permission, text::clipped},
    util::rfc3339,
};

const DEFAULT_LIMIT: usize = 50;
const COLLECTIONS: [&str; 4] = ["topics", "subscriptions", "snapshots", "schemas"];
/// Nodes retry publishing, so records are in the order of their times only to within this much.
const MAX_DISORDER: Duration = Duration::from_secs(600);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ActivityQuery {
    pub project: String,
    /// A full name, or its end: `ID`, `PROJECT/ID` or `COLLECTION/ID`.
    pub resource: String,
    /// A part of the principal or the display name, in any case.
    pub caller: String,
    /// A part of the RPC's name or of the word that the console shows for it, in any case.
    pub method: String,
    pub since: String,
    pub until: String,
    /// The records of reads, instead of all others.
    pub reads: bool,
    before: Option<u64>,
    limit: Option<usize>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Activity {
    /// `LogEntry` documents, newest first.
    pub entries: Vec<Value>,
    /// The value of `before` for the next page.
    pub next: Option<u64>,
}

impl ActivityQuery {
    pub async fn run(&self, connector: &Connector, access: &Access) -> Result<Activity, Failure> {
        let limit = self.limit.unwrap_or(DEFAULT_LIMIT);
        if !(1..=MAX_FOUND).contains(&limit) {
            return Err(Failure::bad(format!("limit must be from 1 to {MAX_FOUND}.")));
        }
        let since = time("since", &self.since)?;
        let until = time("until", &self.until)?;

        let resource = self.resource.trim();
        let permission = permission(resource)?;
        if let Some(permission) = permission {
            access.require(permission, resource).await?;
        }
        let log = connector.audit_log();
        let Some(subscription) = (if self.reads { log.reads_subscription() } else { log.subscription() }) else {
            let text = "Audit records are only in the nodes' logs. Set CONNECTORS_GCP_AUDIT_TOPIC to list them here.";
            return Err(Failure::new(StatusCode::NOT_FOUND, text));
        };

        let visible = HashMap::from(COLLECTIONS.map(|collection| (collection, access.visible(collection))));
        let sees_installation = access.sees_installation();
        let is_selected = |name: &str| {
            // A schema's name can end with a revision.
            let name = name.split('@').next().unwrap_or_default();
            let mut segments = name.split('/').skip(1);
            let project = segments.next();
            let visible = visible.get(segments.next().unwrap_or("topics"));

            let is_listed = sees_installation || project.zip(visible).is_some_and(|(project, visible)| visible.contains(project));
            let is_shown = if permission.is_some() { name == resource } else { is_listed && has_short_name(name, resource) };
            is_shown && (self.project.is_empty() || project == Some(self.project.as_str()))
        };

        let id = resource.rsplit('/').next().unwrap_or_default();
        let has_passed_since = AtomicBool::new(false);
        let select = |data: &[u8]| {
            let text =
                str::from_utf8(data).ok().filter(|text| (id.is_empty() || contains(text, id)) && text.contains(&self.project))?;
            let entry: Value = serde_json::from_str(text).ok()?;

            let at = time_of(&entry);
            has_passed_since.fetch_or(at.zip(since).is_some_and(|(at, since)| at + MAX_DISORDER < since), Relaxed);
            let is_in_range = at >= since && (until.is_none() || at < until);
            let name = entry["protoPayload"]["resourceName"].as_str()?;
            (is_in_range && is_selected(name) && self.has_caller(&entry) && self.has_method(&entry)).then_some(entry)
        };
        let (mut entries, next) = match connector.operations.search_newest(&subscription, self.before, limit, select).await {
            // Nobody has read a subscription yet.
            Err(ConnectorError::NotFound(_)) if self.reads => (Vec::new(), None),
            found => found?,
        };
        let next = next.filter(|_| entries.len() == limit || !has_passed_since.load(Relaxed));

        if !sees_installation {
            for entry in &mut entries {
                hide_grants(entry, access).await;
            }
        }
        Ok(Activity { entries, next })
    }

    fn has_caller(&self, entry: &Value) -> bool {
        let payload = &entry["protoPayload"];
        let identity = &payload["authenticationInfo"];
        let names = [&identity["principalEmail"], &identity["principalSubject"], &payload["metadata"]["operator"]];

        let wanted = self.caller.trim().trim_start_matches("user:");
        wanted.is_empty() || names.into_iter().filter_map(Value::as_str).any(|name| contains(name, wanted))
    }

    fn has_method(&self, entry: &Value) -> bool {
        let wanted = self.method.trim();
        wanted.is_empty()
            || entry["protoPayload"]["methodName"] == wanted
            || [Summary::of(entry), Summary::in_plain_words(entry)].iter().any(|summary| contains(&summary.method, wanted))
    }
}

fn contains(text: &str, part: &str) -> bool {
    text.to_lowercase().contains(&part.to_lowercase())
}

/// What the records of a resource need. `None` unless `resource` is a full name.
fn permission(resource: &str) -> Result<Option<Permission>, Failure> {
    let permission = match resource.split('/').collect::<Vec<_>>()[..] {
        [_] | [_, _] => return Ok(None),
        ["projects", _, collection, _] => Permission::parse(&format!("pubsub.{collection}.get")),
        _ => None,
    };
    let text = "The resource must be a name such as billing, shop/billing or projects/shop/subscriptions/billing.";
    permission.map(Some).ok_or_else(|| Failure::bad(text))
}

/// Every name has the empty short name.
fn has_short_name(name: &str, short: &str) -> bool {
    match (&name.split('/').collect::<Vec<_>>()[..], short.split_once('/')) {
        _ if short.is_empty() => true,
        ([_, _, _, id], None) => id.eq_ignore_ascii_case(short),
        ([_, project, collection, id], Some((parent, wanted))) => {
            id.eq_ignore_ascii_case(wanted) && (project.eq_ignore_ascii_case(parent) || collection.eq_ignore_ascii_case(parent))
        }
        _ => false,
    }
}

/// Also reads a date, and the value of a browser's time field, both as UTC.
fn time(parameter: &str, text: &str) -> Result<Option<SystemTime>, Failure> {
    if text.is_empty() {
        return Ok(None);
    }

    let time = ["", "Z", ":00Z", "T00:00:00Z"].into_iter().find_map(|rest| rfc3339::parse(&format!("{text}{rest}")));
    let invalid = || Failure::bad(format!("{parameter} must be a time such as 2026-01-31T12:00:00Z, not {:?}.", clipped(text)));
    time.map(Some).ok_or_else(invalid)
}

/// Removes the details of a policy change unless the caller may read that policy.
async fn hide_grants(entry: &mut Value, access: &Access) {
    let resource = entry["protoPayload"]["resourceName"].as_str().unwrap_or_default().to_owned();
    let collection = resource.split('/').nth(2).unwrap_or_default();

    if let Some(Value::Object(metadata)) = entry.pointer_mut("/protoPayload/metadata")
        && metadata.contains_key("changedGrants")
        && !allows(access.held(&resource).await, collection, "getIamPolicy")
    {
        metadata.remove("changedGrants");
    }
}
