//! The responses of the admin API, as the node writes them and the commands read them.
//!
//! A command can be newer than its node, so a new field must be an `Option`: a default would be printed as a fact.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(crate) use crate::admin::{
    activity::Activity,
    diagnosis::storage::{ListedHolder, ProjectStorage},
};
use crate::{
    admin::diagnosis::quotas::QuotaStatus,
    connector::{
        diagnosis::{
            self, Backlog,
            causes::Cause,
            installation::NodeFinding,
            status::{self, Node, State},
        },
        observer::activity::Consumer,
    },
};

/// The body of every response with an error status.
#[derive(Serialize, Deserialize)]
pub(crate) struct ErrorBody {
    pub error: String,
}

/// `GET /subscriptions/PROJECT/ID/diagnosis`.
#[derive(Serialize, Deserialize)]
pub(crate) struct SubscriptionDiagnosis {
    pub subscription: String,
    pub findings: Vec<Finding>,
    pub backlog: Backlog,
    pub consumers: Vec<Consumer>,
    pub nodes: Vec<String>,
    pub unreachable_nodes: Vec<String>,
    pub storage: Vec<ProjectStorage>,
}

/// A finding without its evidence.
#[derive(Serialize, Deserialize)]
pub(crate) struct Problem {
    pub cause: String,
    pub severity: String,
    pub summary: String,
    pub remedy: String,
}

impl Problem {
    fn new(cause: &Cause, severity: &str, summary: String) -> Self {
        Self { cause: cause.name.into(), severity: severity.into(), summary, remedy: cause.remedy.into() }
    }
}

impl From<&status::Problem> for Problem {
    fn from(problem: &status::Problem) -> Self {
        Self::new(problem.cause, problem.severity, problem.summary.clone())
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Finding {
    #[serde(flatten)]
    pub problem: Problem,
    pub evidence: Vec<String>,
}

impl From<diagnosis::Finding> for Finding {
    fn from(diagnosis::Finding { cause, severity, summary, evidence }: diagnosis::Finding) -> Self {
        Self { problem: Problem::new(cause, severity, summary), evidence }
    }
}

impl From<NodeFinding> for Finding {
    fn from(NodeFinding { cause, severity, summary, remedy, evidence, .. }: NodeFinding) -> Self {
        Self { problem: Problem { cause, severity: severity.label().into(), summary, remedy }, evidence }
    }
}

/// `GET /topics/PROJECT/ID/diagnosis`.
#[derive(Serialize, Deserialize)]
pub(crate) struct TopicDiagnosis {
    pub topic: String,
    pub findings: Vec<Finding>,
    pub expiry: Option<ExpiryForecast>,
    pub quotas: Vec<Quota>,
    pub storage: Vec<ProjectStorage>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ExpiryForecast {
    pub after_seconds: u64,
    pub prefix: String,
    pub restart_time: Option<String>,
    pub omitted: usize,
    pub subscriptions: Vec<ExpiringSubscription>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ExpiringSubscription {
    pub subscription: String,
    pub in_use: bool,
    pub last_use_time: Option<String>,
    pub expire_time: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Quota {
    pub project: String,
    pub quota: String,
    pub limit: u64,
    pub usage: u64,
    pub refusals: u64,
    pub state: State,
    pub summary: String,
}

impl From<QuotaStatus> for Quota {
    fn from(QuotaStatus { project, quota, limit, usage, refusals, state, summary, .. }: QuotaStatus) -> Self {
        Self { project, quota: quota.into(), limit, usage, refusals, state, summary }
    }
}

/// `GET /diagnosis`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Survey {
    pub checked: usize,
    pub may_list: bool,
    /// Subscriptions whose messages could not be examined.
    pub incomplete: usize,
    /// Only those that need attention.
    pub subscriptions: Vec<SubscriptionStatus>,
    pub topics: Vec<TopicFindings>,
    pub quotas: Vec<Quota>,
    pub storage: Vec<ProjectStorage>,
    pub nodes: Vec<Node>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SubscriptionStatus {
    pub subscription: String,
    pub state: State,
    pub findings: Vec<Problem>,
    pub consumer_count: usize,
    /// These two are `None` if the backlog cannot be read.
    pub backlog_messages: Option<u64>,
    pub scheduled_messages: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct TopicFindings {
    pub topic: String,
    pub findings: Vec<Finding>,
}

/// `GET /storage`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Storage {
    pub storage: Vec<ProjectStorage>,
    pub may_list: bool,
}

/// `GET /installation`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Installation<F = NodeFinding> {
    pub findings: Vec<F>,
    /// What the durability of the responding node's broker rests on, without being verified.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub declared: Vec<String>,
}

/// `GET /nodes`.
#[derive(Serialize)]
pub(crate) struct Nodes {
    pub nodes: Vec<Node>,
}

/// `GET /subscriptions/PROJECT/ID/messages`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Messages<M = BacklogMessage> {
    pub messages: Vec<M>,
    /// The value of `from` for the next page.
    pub next: Option<u64>,
    pub scanned: usize,
    /// The scanned messages that could match, but whose data the node cannot decrypt.
    #[serde(default)]
    pub unsearched: usize,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Message {
    pub message_id: String,
    pub publish_time: String,
    pub ordering_key: String,
    pub attributes: BTreeMap<String, String>,
    /// In base64.
    pub data: String,
    pub size: usize,
    /// The data, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decoded: Option<Decoded>,
    /// The key version that the node needs to decrypt the data, which is then empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_key: Option<String>,
}

/// The data as its schema describes it. It has either `json` or `error`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Decoded {
    pub format: String,
    pub schema: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub json: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct BacklogMessage {
    #[serde(flatten)]
    pub message: Message,
    pub state: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_until: Option<String>,
    pub failed_attempts: u32,
    pub position: u64,
}

/// A line of `GET /subscriptions/PROJECT/ID/tail` or `GET /topics/PROJECT/ID/tail`.
#[derive(Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(crate) enum TailEvent<M = Box<Message>> {
    Ready,
    Message {
        message: M,
    },
    Skipped {
        count: u64,
    },
    Unsearched {
        count: u64,
    },
    Unreachable {
        node: String,
    },
    Error {
        error: String,
    },
    /// An event of a later release is read as a heartbeat, which readers ignore.
    #[serde(other)]
    Heartbeat,
}

/// `GET /sessions`.
#[derive(Serialize)]
pub(crate) struct Sessions {
    pub sessions: Vec<Session>,
}

#[derive(Serialize)]
pub(crate) struct Session {
    pub id: String,
    pub principals: Vec<String>,
    pub display_name: Option<String>,
    /// These two are in seconds since the epoch.
    pub started: u64,
    pub checked: u64,
    pub check_error: Option<String>,
}

/// `GET /drained`, with status 200 or 504.
#[derive(Serialize, Deserialize)]
pub(crate) struct Drained {
    pub drained: bool,
    pub subscriptions: Vec<Remaining>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Remaining {
    pub subscription: String,
    pub waiting: u64,
    pub leased: u64,
    pub scheduled: u64,
}
