//! Fault rules: their validation, and which one applies to a call or an ack.

use std::{
    collections::{BTreeSet, HashSet},
    sync::LazyLock,
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tonic::Code;

use crate::{
    api::proto::rpc,
    broker::{LeaseToken, QueueRef},
    model::{SchemaName, SnapshotName, SubscriptionName, TopicName, names::is_project_id, text::clipped},
};

const MAX_RULES: usize = 1000;
const MAX_COUNT: u32 = 1_000_000;
const MAX_DELAY: Duration = Duration::from_secs(600);

/// The methods of Google's Pub/Sub and IAM services. Their names are unique without the service.
static METHODS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let mut paths = crate::app::methods::methods().unwrap_or_default();
    paths.retain(|(path, _)| !path.starts_with("/google.monitoring."));
    paths.iter().filter_map(|(path, _)| Some(path.strip_prefix("/google.")?.split_once('/')?.1.to_owned())).collect()
});

/// A rule as JSON.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spec {
    #[serde(skip_serializing_if = "Option::is_none")]
    method: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resource: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    duplicate: bool,
    /// How many more times the rule applies.
    #[serde(default = "once")]
    count: u32,
}

fn once() -> u32 {
    1
}

/// What happens to a call.
#[derive(Clone, Copy)]
pub struct Fault {
    pub delay: Duration,
    pub error: Option<Code>,
}

pub struct Rule {
    spec: Spec,
    fault: Fault,
    /// The messages that this rule has duplicated, by queue and sequence. Their next ack takes effect.
    duplicated: HashSet<(u64, u64)>,
}

impl Rule {
    pub fn new(spec: Spec) -> Result<Self, String> {
        match (&spec.method, spec.error.is_some() || spec.delay.is_some(), spec.duplicate) {
            (Some(method), true, false) => check_method(method)?,
            (None, false, true) => {}
            _ => return Err("a rule needs either a method with an error or a delay, or \"duplicate\": true".into()),
        }
        if let Some(resource) = &spec.resource {
            // A duplicate follows an ack.
            check_resource(resource, spec.method.as_deref().unwrap_or("Acknowledge"))?;
        }
        if !(1..=MAX_COUNT).contains(&spec.count) {
            return Err(format!("count: must be between 1 and {MAX_COUNT}"));
        }
        let delay = spec.delay.as_deref().map_or(Ok(Duration::ZERO), |text| super::duration("delay", text))?;
        if delay > MAX_DELAY {
            return Err(format!("delay: must be at most {}s", MAX_DELAY.as_secs()));
        }
        let error = spec.error.as_deref().map(error_code).transpose()?;
        Ok(Self { spec, fault: Fault { delay, error }, duplicated: HashSet::new() })
    }

    pub fn duplicated_subscription(&self) -> Option<SubscriptionName> {
        SubscriptionName::parse(self.spec.resource.as_deref().filter(|_| self.spec.duplicate)?).ok()
    }

    /// A project covers its resources, and a schema its revisions.
    fn covers(&self, resource: &str) -> bool {
        let Some(scope) = self.spec.resource.as_deref() else { return true };
        resource.strip_prefix(scope).is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '@']))
    }
}

fn check_method(method: &str) -> Result<(), String> {
    if METHODS.contains(method) {
        return Ok(());
    }
    Err(format!("method: {:?} is not one of {}", clipped(method), Vec::from_iter(METHODS.iter().cloned()).join(", ")))
}

/// Rejects a resource that no request of the method names, because the rule would never apply.
fn check_resource(name: &str, method: &str) -> Result<(), String> {
    let is_topic = TopicName::parse(name).is_ok();
    let is_subscription = SubscriptionName::parse(name).is_ok();
    let is_snapshot = SnapshotName::parse(name).is_ok();
    let is_schema = SchemaName::parse(name).is_ok();
    let (matches, kind) = match method {
        "ListTopics" | "ListSubscriptions" | "ListSnapshots" | "ListSchemas" | "ValidateSchema" | "ValidateMessage" => {
            (false, None)
        }
        _ if method.contains("Iam") => (is_topic || is_subscription || is_snapshot || is_schema, Some("resource")),
        _ if method.contains("Topic") || method == "Publish" => (is_topic, Some("topic")),
        _ if method.contains("Snapshot") => (is_snapshot, Some("snapshot")),
        _ if method.contains("Schema") => (is_schema, Some("schema")),
        _ => (is_subscription, Some("subscription")),
    };
    if matches || name.strip_prefix("projects/").is_some_and(is_project_id) {
        return Ok(());
    }
    let other = kind.map(|kind| format!(" or the full name of a {kind}")).unwrap_or_default();
    Err(format!("resource: {:?} must be projects/PROJECT{other} for this rule", clipped(name)))
}

fn error_code(name: &str) -> Result<Code, String> {
    match rpc::Code::from_str_name(&name.to_ascii_uppercase()) {
        None | Some(rpc::Code::Ok) => Err(format!("error: {:?} is not a gRPC error code such as UNAVAILABLE", clipped(name))),
        Some(code) => Ok(Code::from(code as i32)),
    }
}

/// The rules that have uses left, oldest first.
#[derive(Default)]
pub struct Faults {
    rules: Mutex<Vec<Rule>>,
}

impl Faults {
    pub fn add(&self, rule: Rule) -> Result<(), String> {
        let mut rules = self.rules.lock();
        if rules.len() >= MAX_RULES {
            return Err(format!("there are already {MAX_RULES} rules; DELETE /emulator/faults removes them"));
        }
        rules.push(rule);
        Ok(())
    }

    pub fn clear(&self) {
        self.rules.lock().clear();
    }

    pub fn remaining(&self) -> Vec<Spec> {
        self.rules.lock().iter().map(|rule| rule.spec.clone()).collect()
    }

    pub fn has_rule_for(&self, method: &str) -> bool {
        self.rules.lock().iter().any(|rule| rule.spec.method.as_deref() == Some(method))
    }

    pub fn take_fault(&self, method: &str, resource: &str) -> Option<Fault> {
        self.take(|rule| rule.spec.method.as_deref() == Some(method) && rule.covers(resource))
    }

    pub fn take_duplicate(&self, queue: &QueueRef, token: &LeaseToken) -> bool {
        let message = (queue.incarnation, token.sequence);
        self.take(|rule| rule.spec.duplicate && rule.covers(&queue.subscription_name()) && rule.duplicated.insert(message))
            .is_some()
    }

    /// Uses the oldest matching rule once.
    fn take(&self, matches: impl FnMut(&mut Rule) -> bool) -> Option<Fault> {
        let mut rules = self.rules.lock();
        let at = rules.iter_mut().position(matches)?;
        rules[at].spec.count -= 1;
        Some(if rules[at].spec.count == 0 { rules.remove(at).fault } else { rules[at].fault })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_takes_the_resources_that_its_requests_name() {
        let methods = |collection: &str| {
            let name = format!("projects/shop/{collection}/one");
            let methods = METHODS.iter().filter(|method| check_resource(&name, method).is_ok() && !method.contains("Iam"));
            Vec::from_iter(methods.cloned()).join(" ")
        };
        assert_eq!(
            methods("topics"),
            "CreateTopic DeleteTopic GetTopic ListTopicSnapshots ListTopicSubscriptions Publish UpdateTopic"
        );
        assert_eq!(
            methods("subscriptions"),
            "Acknowledge CreateSubscription DeleteSubscription DetachSubscription GetSubscription ModifyAckDeadline \
             ModifyPushConfig Pull Seek StreamingPull UpdateSubscription"
        );
        assert_eq!(methods("snapshots"), "CreateSnapshot DeleteSnapshot GetSnapshot UpdateSnapshot");
        assert_eq!(
            methods("schemas"),
            "CommitSchema CreateSchema DeleteSchema DeleteSchemaRevision GetSchema ListSchemaRevisions RollbackSchema"
        );
        assert!(METHODS.iter().all(|method| check_resource("projects/shop", method).is_ok()));
        assert!(check_resource("projects/shop/snapshots/one", "SetIamPolicy").is_ok());
    }
}
