//! An audit record, as a log line and as Google's `LogEntry`.

use std::{collections::BTreeSet, net::IpAddr};

use serde_json::{Value, json};
use tonic::Code;

use super::{METHOD, TARGET, method};
use crate::{
    model::{
        access::{Binding, Permission},
        names::is_project_id,
        status::CODES,
        text::clipped,
    },
    util::rfc3339::{self, Digits},
};

/// Longer than any valid resource name.
const MAX_NAME_CHARS: usize = 600;
const MAX_FIELDS: usize = 32;
const MAX_GRANTS: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Actor {
    /// A verified principal, `password`, `anonymous`, or `system:` and a task.
    pub caller: String,
    /// The identity provider's subject, if `caller` is an email address.
    pub subject: Option<String>,
    pub key_id: Option<String>,
    /// An unverified name: the one that was entered with the password, or the identity provider's display name.
    pub operator: Option<String>,
    pub address: Option<IpAddr>,
}

impl Actor {
    pub fn system(task: &str) -> Self {
        Self { caller: format!("system:{task}"), ..Self::default() }
    }

    pub fn anonymous(address: Option<IpAddr>) -> Self {
        Self { caller: "anonymous".into(), address, ..Self::default() }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(super) actor: Actor,
    /// For a denial, the missing permission.
    pub method: &'static str,
    /// The method of a request that was denied.
    pub(super) denied_method: Option<&'static str>,
    /// The topic that a subscription is attached to or detached from.
    pub(super) topic: Option<String>,
    pub(super) resource: String,
    pub(super) status: Code,
    outcome: String,
    fields: Vec<String>,
    /// The grants that a policy change adds or removes.
    grants: Vec<String>,
    /// What the request does if its method does not say so, such as `purge`.
    pub action: Option<&'static str>,
    /// The subscription's messages and bytes before the change.
    pub backlog: Option<(u64, u64)>,
}

impl Record {
    pub fn new(actor: Actor, method: &'static str, resource: &str) -> Self {
        let resource = truncated(resource, MAX_NAME_CHARS);
        Self {
            actor,
            method,
            denied_method: None,
            topic: None,
            resource,
            status: Code::Ok,
            outcome: String::new(),
            fields: Vec::new(),
            grants: Vec::new(),
            action: None,
            backlog: None,
        }
    }

    pub fn denial(actor: Actor, permission: &'static str, resource: &str) -> Self {
        let denied_method = METHOD.try_with(|method| *method).ok().flatten();
        Self { denied_method, status: Code::PermissionDenied, ..Self::new(actor, permission, resource) }
    }

    pub fn with_topic(self, topic: &str) -> Self {
        Self { topic: Some(truncated(topic, MAX_NAME_CHARS)), ..self }
    }

    /// The record of the same request for a resource that it affects in another project, which learns only the name of this one.
    pub fn counterpart(&self, resource: &str) -> Option<Self> {
        let is_foreign = resource.split('/').nth(1) != self.resource.split('/').nth(1);
        is_foreign.then(|| Self {
            status: self.status,
            action: self.action,
            outcome: self.resource.clone(),
            ..Self::new(self.actor.clone(), self.method, resource)
        })
    }

    /// Sets the names of the changed fields. Their values can be secrets, and are never recorded.
    pub fn with_fields(self, changed: &[String]) -> Self {
        let mut fields: Vec<_> = changed.iter().take(MAX_FIELDS).map(|field| truncated(field, MAX_NAME_CHARS)).collect();
        let omitted = changed.len() - fields.len();
        fields.extend((omitted > 0).then(|| format!("{omitted} more")));

        Self { fields, ..self }
    }

    /// Sets the difference between two policies. Each binding comes with the name of its resource.
    pub fn with_grants<'a>(
        self,
        before: impl Iterator<Item = (&'a str, &'a Binding)>,
        after: impl Iterator<Item = (&'a str, &'a Binding)>,
    ) -> Self {
        let before = grants(before);
        let after = grants(after);
        let added = after.difference(&before).map(|grant| ('+', grant));
        let removed = before.difference(&after).map(|grant| ('-', grant));

        let mut changes = added.chain(removed);
        let mut grants = Vec::new();
        for (sign, grant) in changes.by_ref().take(MAX_GRANTS) {
            grants.push(format!("{sign}{}", grant.map(|part| truncated(part, MAX_NAME_CHARS)).join(" ")));
        }

        let omitted = changes.count();
        grants.extend((omitted > 0).then(|| format!("{omitted} more")));
        Self { grants, ..self }
    }

    pub fn with_outcome(self, status: Code, outcome: &str) -> Self {
        Self { status, outcome: clipped(outcome).into_owned(), ..self }
    }

    pub fn resource(&self) -> &str {
        &self.resource
    }

    /// For a resource whose name the server has generated.
    pub fn set_resource(&mut self, name: &str) {
        name.clone_into(&mut self.resource);
    }

    /// The status as gRPC spells it, such as `NOT_FOUND`.
    fn status_name(&self) -> &'static str {
        CODES[self.status as usize]
    }

    /// Text is passed as strings, which both log formats quote and escape. With `%`, a user could forge a line.
    pub(super) fn log(&self) {
        let Actor { caller, subject, key_id, operator, address } = &self.actor;
        tracing::event!(
            target: TARGET,
            parent: None,
            tracing::Level::INFO,
            caller = caller.as_str(),
            subject,
            key_id,
            operator,
            peer = address.map(tracing::field::display),
            method = self.method,
            denied_method = self.denied_method,
            action = self.action,
            resource = self.resource,
            topic = self.topic,
            fields = (!self.fields.is_empty()).then(|| self.fields.join(",")),
            grants = (!self.grants.is_empty()).then(|| self.grants.join(",")),
            backlog_messages = self.backlog.map(|(messages, _)| messages),
            backlog_bytes = self.backlog.map(|(_, bytes)| bytes),
            status = self.status_name(),
            outcome = Some(&self.outcome).filter(|outcome| !outcome.is_empty()),
            "audit"
        );
    }

    /// Google's `AuthorizationInfo`: the permission that was missing, or those that allowed the request.
    fn authorization(&self) -> Option<Value> {
        let is_granted = self.status != Code::PermissionDenied;
        // The owner of a topic can delete a snapshot that blocks it.
        let resource = self.topic.as_ref().filter(|_| self.method == method::DELETE_SNAPSHOT).unwrap_or(&self.resource);
        let permission = if is_granted {
            let collection = resource.split('/').nth(2).unwrap_or_default();
            method::permission(self.method, collection).filter(|_| !self.actor.caller.starts_with("system:"))?.name()
        } else {
            Some(self.method).filter(|method| method.starts_with("pubsub.") || method.starts_with("iam."))?
        };
        let mut entries = vec![json!({"resource": resource, "permission": permission, "granted": is_granted})];

        if let Some(topic) = self.topic.as_ref().filter(|_| is_granted && self.method == method::CREATE_SUBSCRIPTION) {
            entries.push(json!({"resource": topic, "permission": Permission::TopicsAttachSubscription.name(), "granted": true}));
        }
        Some(entries.into())
    }

    /// Google's record has the whole request. This one has only the names, because the settings can hold secrets.
    fn request(&self) -> Option<Value> {
        let topic = self.topic.as_ref().filter(|_| self.method == method::CREATE_SUBSCRIPTION)?;
        Some(json!({"@type": "type.googleapis.com/google.pubsub.v1.Subscription", "name": self.resource, "topic": topic}))
    }

    /// A record without a project of its own is logged in `default_project`.
    pub(super) fn log_entry(&self, default_project: &str) -> Value {
        let Actor { caller, subject, key_id, operator, address } = &self.actor;
        let email = caller.strip_prefix("user:").or_else(|| caller.strip_prefix("serviceAccount:"));
        let key = email.zip(key_id.as_ref());
        let key = key.map(|(email, id)| format!("//iam.googleapis.com/projects/-/serviceAccounts/{email}/keys/{id}"));

        let mut segments = self.resource.split('/').skip(1);
        let project = segments.next().filter(|project| *project != "-" && is_project_id(project)).unwrap_or(default_project);
        let resource = match segments.next().and_then(|collection| collection.strip_suffix('s')) {
            Some(kind @ ("topic" | "subscription" | "snapshot" | "schema")) => {
                let labels = json!({"project_id": project, format!("{kind}_id"): self.resource});
                json!({"type": format!("pubsub_{kind}"), "labels": labels})
            }
            _ => json!({"type": "project", "labels": {"project_id": project}}),
        };

        let (log, severity) = match self.method {
            method::PULL | method::STREAMING_PULL => ("data_access", "INFO"),
            _ if caller.starts_with("system:") => ("system_event", "NOTICE"),
            _ => ("activity", "NOTICE"),
        };
        let time = rfc3339::now(Digits::Micros);
        let is_ok = self.status == Code::Ok;
        let mut entry = json!({
            "insertId": format!("{:016x}", rand::random::<u64>()),
            "logName": format!("projects/{project}/logs/cloudaudit.googleapis.com%2F{log}"),
            "timestamp": time,
            "receiveTimestamp": time,
            "severity": if is_ok { severity } else { "ERROR" },
            "resource": resource,
            "protoPayload": {
                "@type": "type.googleapis.com/google.cloud.audit.AuditLog",
                "serviceName": "pubsub.googleapis.com",
                "methodName": self.denied_method.unwrap_or(self.method),
                "resourceName": self.resource,
                "authenticationInfo": {
                    "principalEmail": email,
                    "principalSubject": subject.as_ref().unwrap_or(caller),
                    "serviceAccountKeyName": key,
                },
                "authorizationInfo": self.authorization(),
                "request": self.request(),
                "requestMetadata": {"callerIp": address},
                "status": if is_ok { json!({}) } else { json!({"code": self.status as i32, "message": self.status_name()}) },
                "metadata": {
                    "action": self.action,
                    "operator": operator,
                    "changedFields": Some(&self.fields).filter(|fields| !fields.is_empty()),
                    "changedGrants": Some(&self.grants).filter(|grants| !grants.is_empty()),
                    "backlogMessages": self.backlog.map(|(messages, _)| messages),
                    "backlogBytes": self.backlog.map(|(_, bytes)| bytes),
                    "outcome": Some(&self.outcome).filter(|outcome| !outcome.is_empty()),
                },
            },
        });
        remove_nulls(&mut entry);
        entry
    }
}

/// Each member with its role and resource.
fn grants<'a>(bindings: impl Iterator<Item = (&'a str, &'a Binding)>) -> BTreeSet<[&'a str; 3]> {
    let mut grants = BTreeSet::new();
    for (resource, Binding { role, members }) in bindings {
        // Comparing the names of an invalid request could take very long.
        if resource.len().max(role.len()) <= MAX_NAME_CHARS {
            grants.extend(members.iter().map(|member| [member.as_str(), role.as_str(), resource]));
        }
    }
    grants
}

fn truncated(text: &str, chars: usize) -> String {
    text.chars().take(chars).collect()
}

fn remove_nulls(value: &mut Value) {
    if let Value::Object(members) = value {
        members.retain(|_, member| !member.is_null());
        members.values_mut().for_each(remove_nulls);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_keep_whole_names_and_count_the_omitted_ones() {
        let field = format!("snapshot=projects/shop/snapshots/{}", "x".repeat(255));
        let record = Record::new(Actor::default(), "Seek", "").with_fields(&vec![field.clone(); MAX_FIELDS + 3]);
        assert_eq!(record.fields[MAX_FIELDS - 1..], [field, "3 more".to_owned()]);
    }
}
