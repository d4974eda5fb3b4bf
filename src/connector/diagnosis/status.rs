//! The state of many subscriptions at once.
//!
//! One query collects the observations of all nodes. The checks then run without the broker, so they miss the causes that
//! only a subscription's messages show; [`Status::is_conclusive`] tells when a full diagnosis could add one.

use std::{collections::HashMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{
    Cause, Consumers, DeadLetterTopic, Diagnosis, Diagnostics, ERROR, Facts, Finding, Reveal, TopicState, causes,
    redis_stream::RedisStream,
};
use crate::{
    broker::QueueStats,
    connector::{
        ConnectorError,
        encryption::KeyState,
        observer::{
            ConsumerCounts, NodeReport,
            activity::{Consumer, ConsumerKind, Report},
            quotas::QuotaReport,
        },
        peers::Query,
    },
    model::Subscription,
    rules::controls::Controls,
};

/// In order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    Error,
    Warning,
    Unknown,
    Ok,
}

impl State {
    pub const ALL: [Self; 4] = [Self::Error, Self::Warning, Self::Unknown, Self::Ok];

    pub fn label(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
            Self::Unknown => "unknown",
            Self::Ok => "ok",
        }
    }

    pub fn needs_attention(self) -> bool {
        self <= Self::Warning
    }
}

/// A finding without its evidence.
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    pub cause: &'static Cause,
    pub severity: &'static str,
    pub summary: String,
}

/// The short form of a diagnosis.
#[derive(Debug, Clone)]
pub(crate) struct Status {
    pub state: State,
    pub findings: Vec<Problem>,
    pub consumer_count: usize,
    /// False if a full diagnosis could show another state.
    pub is_conclusive: bool,
}

impl Status {
    /// The finding of a subscription that lacks a key for its topic or for its messages.
    pub fn missing_key(&self) -> Option<&Problem> {
        self.findings.iter().find(|problem| causes::is_missing_key(problem.cause.name))
    }

    pub fn of(diagnosis: &Diagnosis) -> Self {
        let problem =
            |finding: &Finding| Problem { cause: finding.cause, severity: finding.severity, summary: finding.summary.clone() };
        let state = match diagnosis.findings.first() {
            Some(finding) if finding.severity == ERROR => State::Error,
            Some(_) => State::Warning,
            None => State::Ok,
        };
        let findings = diagnosis.findings.iter().map(problem).collect();
        Self { state, findings, consumer_count: diagnosis.consumers.len(), is_conclusive: true }
    }

    /// The status of a subscription that only a full diagnosis can judge.
    pub fn undecided() -> Self {
        Self { state: State::Unknown, findings: Vec::new(), consumer_count: 0, is_conclusive: false }
    }

    /// The status of a subscription whose statistics the broker does not return.
    pub fn unreadable(consumer_count: usize) -> Self {
        let problem = Problem {
            cause: causes::BACKLOG_UNREADABLE,
            severity: ERROR,
            summary: "The broker cannot read the backlog. One of its servers may be unreachable.".into(),
        };
        Self { state: State::Error, findings: vec![problem], consumer_count, is_conclusive: true }
    }
}

/// What the caller already knows about a subscription.
pub(crate) struct Subject {
    pub subscription: Arc<Subscription>,
    pub version: u64,
    pub retention_ms: u64,
    pub topic: TopicState,
    pub is_topic_incomplete: bool,
    pub topic_key: KeyState,
    pub dead_letter_topic: Option<DeadLetterTopic>,
    pub is_on_dead_letter_topic: bool,
    pub stats: QueueStats,
    pub scheduled: u64,
    pub is_throttled: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Node {
    pub id: String,
    /// `None` if the node did not reply.
    pub version: Option<String>,
    pub uptime_seconds: Option<u64>,
    /// `None` if the node did not report its consumers and failures.
    pub consumer_count: Option<usize>,
}

impl Node {
    pub fn unreachable(id: String) -> Self {
        Self { id, version: None, uptime_seconds: None, consumer_count: None }
    }
}

/// What all nodes have observed of all subscriptions.
pub(crate) struct Observations {
    pub nodes: Vec<Node>,
    pub quotas: Vec<QuotaReport>,
    /// The IDs of the nodes whose observations are missing.
    missing: Vec<String>,
    subscriptions: HashMap<u64, (ConsumerCounts, Vec<Report>)>,
}

impl Observations {
    pub fn consumer_count(&self, incarnation: u64) -> usize {
        self.subscriptions.get(&incarnation).map_or(0, |(counts, _)| total(counts))
    }
}

fn total(counts: &[(ConsumerKind, usize)]) -> usize {
    counts.iter().map(|(_, count)| count).sum()
}

impl Diagnostics {
    /// Queries every node once.
    pub(crate) async fn observations(&self) -> Result<Observations, ConnectorError> {
        let replies = self.peers.query::<NodeReport>(&Query::Survey).await?;
        let mut all = Observations {
            nodes: Vec::new(),
            quotas: Vec::new(),
            missing: replies.unreachable.clone(),
            subscriptions: HashMap::new(),
        };
        for (id, NodeReport { version, uptime_seconds, subscriptions, quotas }) in replies.received {
            all.quotas.extend(quotas);
            let consumer_count = Some(subscriptions.iter().map(|(_, counts, _)| total(counts)).sum());
            all.nodes.push(Node { id, version: Some(version), uptime_seconds: Some(uptime_seconds), consumer_count });
            for (incarnation, counts, report) in subscriptions {
                let (all_counts, reports) = all.subscriptions.entry(incarnation).or_default();
                all_counts.extend(counts);
                reports.push(report);
            }
        }
        all.nodes.extend(replies.unreachable.into_iter().map(Node::unreachable));
        all.nodes.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(all)
    }

    /// Runs the checks without a request to the broker. Removes the subscription's part of `observations`.
    pub(crate) fn status(&self, subject: Subject, observations: &mut Observations) -> Status {
        let Subject {
            subscription,
            version,
            retention_ms,
            topic,
            is_topic_incomplete,
            topic_key,
            dead_letter_topic,
            is_on_dead_letter_topic,
            stats,
            scheduled,
            is_throttled,
        } = subject;
        let (counts, reports) = observations.subscriptions.remove(&subscription.incarnation).unwrap_or_default();
        let consumers = counts.iter().map(|&(kind, _)| Consumer { kind, ..Consumer::default() }).collect();
        let facts = Facts {
            redis_stream: RedisStream::unread(self, &subscription),
            redis_streams_enabled: self.options.redis_streams,
            export: None,
            has_undo: !self.options.undo_window.is_zero(),
            retains_audit_records: self.retains_audit_records(&subscription.name),
            controls: Controls::of(&subscription.labels),
            max_in_flight: self.options.max_inflight_per_subscription,
            subscription,
            version,
            retention_ms,
            topic,
            is_topic_incomplete,
            dead_letter_topic,
            is_on_dead_letter_topic,
            stats,
            scheduled,
            is_throttled,
            lost_messages: 0,
            topic_key,
            sample: Vec::new(),
            reports,
            connected: Consumers { consumers, nodes: Vec::new(), unreachable_nodes: observations.missing.clone() },
            now_ms: self.broker.now_ms(),
            reveal: Reveal::default(),
        };
        let is_lagging = facts.is_lagging();
        let may_be_encrypted = facts.stats.undelivered_messages > 0 && self.encryption.has_begun();
        let status = Status::of(&facts.diagnose());
        let lacks_key = status.missing_key().is_some();
        let is_conclusive = match status.state {
            // Only the messages show that a key version is missing, which would be the cause of the other findings.
            State::Error | State::Warning if may_be_encrypted && !lacks_key => false,
            State::Error => true,
            // A node that missed the survey may reply to a query about one subscription.
            State::Warning if !observations.missing.is_empty() => false,
            _ => !is_lagging,
        };
        Status { consumer_count: total(&counts), is_conclusive, ..status }
    }
}
