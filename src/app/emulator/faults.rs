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

/// The methods of Google's services. Their names are unique without the service.
static METHODS: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let paths = crate::app::methods().unwrap_or_default();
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
            check_resource(resource, spec.duplicate)?;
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

fn check_resource(name: &str, duplicate: bool) -> Result<(), String> {
    let can_receive = name.strip_prefix("projects/").is_some_and(is_project_id) || SubscriptionName::parse(name).is_ok();
    let is_other = TopicName::parse(name).is_ok() || SnapshotName::parse(name).is_ok() || SchemaName::parse(name).is_ok();
    if can_receive || (is_other && !duplicate) {
        return Ok(());
    }
    let kind = if duplicate { "subscription" } else { "resource" };
    Err(format!("resource: {:?} is neither projects/PROJECT nor the full name of a {kind}", clipped(name)))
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
        let name = || format!("projects/{}", queue.channel.replacen('/', "/subscriptions/", 1));
        let message = (queue.incarnation, token.sequence);
        self.take(|rule| rule.spec.duplicate && rule.covers(&name()) && rule.duplicated.insert(message)).is_some()
    }

    /// Uses the oldest matching rule once.
    fn take(&self, matches: impl FnMut(&mut Rule) -> bool) -> Option<Fault> {
        let mut rules = self.rules.lock();
        let at = rules.iter_mut().position(matches)?;
        rules[at].spec.count -= 1;
        Some(if rules[at].spec.count == 0 { rules.remove(at).fault } else { rules[at].fault })
    }
}
