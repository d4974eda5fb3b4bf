//! Explains why a subscription is not delivering, from its settings, its backlog and the observations of every node.
//!
//! This module gathers the facts; its submodules are pure functions of them. Nothing here counts as use of the subscription.

pub(crate) mod causes;
mod configuration;
mod consumption;
mod contention;
mod controls;
mod dead_letters;
mod encryption;
mod export;
mod failures;
pub(crate) mod installation;
mod labels;
mod redis_stream;
mod sample;
pub(crate) mod status;
pub(crate) mod topic;

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use self::{causes::Cause, sample::Sampled};
use super::{ConnectorConfig, NodeContext, encryption::Encryption, operations::Operations, peers::Peers, resources::Resources};
pub(crate) use crate::connector::observer::protected::Reveal;
use crate::{
    audit::AuditLog,
    broker::{Engine, Kind, QueueStats},
    connector::{
        ConnectorError,
        encryption::KeyState,
        observer::{
            activity::{Consumer, RECENT_MS, Report},
            protected::{Origin, Protected},
        },
        peers::Query,
        resources::{
            catalog::{queue_ref, topic_ref},
            dead_letter_topics::has_transforms,
            topics::StoredTopic,
        },
    },
    model::{
        Subscription, SubscriptionName, Topic,
        labels::INCOMPLETE_LABEL,
        text::{clipped, count},
    },
    rules::controls::Controls,
};

const ERROR: &str = "error";
const WARNING: &str = "warning";

/// Root causes come before the symptoms that they can produce.
const CHECKS: &[fn(&Facts) -> Option<Finding>] = &[
    configuration::attachment,
    configuration::incomplete_topic,
    encryption::topic_key,
    encryption::waiting_messages,
    failures::lost_payloads,
    controls::paused,
    controls::waiting_keys,
    failures::transform,
    failures::push,
    export::destination,
    export::messages,
    export::lag,
    redis_stream::check,
    configuration::filter,
    consumption::no_consumer,
    contention::memory_wait,
    contention::worker_wait,
    contention::memory_held,
    failures::ordering_backoff,
    configuration::dead_letter_topic,
    failures::expiring_leases,
    failures::nacks,
    dead_letters::source,
    controls::max_outstanding,
    controls::push_rate,
    consumption::in_flight_limit,
    consumption::stuck_key,
    consumption::hot_key,
    consumption::unread,
    consumption::hoarding,
    consumption::nothing_acknowledged,
    consumption::flow_control,
    configuration::retention,
];

/// A pause explains the backlog, so only these checks apply during one.
const CHECKS_WHILE_PAUSED: &[fn(&Facts) -> Option<Finding>] = &[
    configuration::attachment,
    configuration::incomplete_topic,
    encryption::topic_key,
    encryption::waiting_messages,
    failures::lost_payloads,
    controls::paused,
    configuration::dead_letter_topic,
    configuration::retention,
];

/// Audit records stay in their subscription until they expire.
const CHECKS_OF_AUDIT_RECORDS: &[fn(&Facts) -> Option<Finding>] = &[configuration::attachment];

/// Causes, and the findings that are only their symptoms. A symptom that is left out explains nothing in a later row.
const SYMPTOMS: [(&[&Cause], &[&Cause]); 3] = [
    // Only one consumer can have a key.
    (&[causes::ORDERING_KEY_STUCK, causes::HOT_ORDERING_KEY], &[causes::ONE_STREAM_HOARDING, causes::FLOW_CONTROL_LIMIT]),
    (&[causes::ONE_STREAM_HOARDING], &[causes::NOTHING_ACKNOWLEDGED]),
    // Consumers hold too many messages already, so raising a limit would do harm.
    (
        &[causes::ONE_STREAM_HOARDING, causes::NOTHING_ACKNOWLEDGED, causes::ACK_DEADLINES_EXPIRING, causes::HOLDING_MEMORY],
        &[causes::FLOW_CONTROL_LIMIT, causes::IN_FLIGHT_LIMIT, causes::MAX_OUTSTANDING_LIMIT],
    ),
];

#[derive(Debug, Clone)]
pub(crate) struct Finding {
    pub cause: &'static Cause,
    /// `error` or `warning`.
    pub severity: &'static str,
    pub summary: String,
    pub evidence: Vec<String>,
}

impl Finding {
    pub fn suggests_redrive(&self) -> bool {
        self.cause.name == causes::DEAD_LETTERS_WAITING.name
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Backlog {
    pub messages: u64,
    pub bytes: u64,
    pub in_flight: u64,
    pub in_backoff: u64,
    /// Messages that wait for their delivery time. They are not among `messages`.
    pub scheduled: u64,
    pub dead_letters: u64,
    pub oldest_age_seconds: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Diagnosis {
    pub subscription: String,
    pub findings: Vec<Finding>,
    pub backlog: Backlog,
    pub consumers: Vec<Consumer>,
    pub nodes: Vec<String>,
    pub unreachable_nodes: Vec<String>,
    /// Whether the evidence has anything that was taken from a message.
    pub quotes_messages: bool,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Consumers {
    pub consumers: Vec<Consumer>,
    pub nodes: Vec<String>,
    pub unreachable_nodes: Vec<String>,
}

/// A dead-letter topic that exists.
#[derive(Clone, Copy)]
pub(crate) struct DeadLetterTopic {
    pub retention_ms: Option<u64>,
    pub subscriptions: usize,
    pub has_transforms: bool,
}

/// What has become of a subscription's topic.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TopicState {
    Exists,
    Deleted,
    /// Another topic has its name.
    Recreated,
}

impl TopicState {
    /// `current` is the incarnation of the topic that has the name now.
    pub fn of(subscription: &Subscription, current: Option<u64>) -> Self {
        match current {
            None => Self::Deleted,
            Some(incarnation) if incarnation == subscription.topic_incarnation => Self::Exists,
            Some(_) => Self::Recreated,
        }
    }
}

struct Facts {
    subscription: Arc<Subscription>,
    version: u64,
    retention_ms: u64,
    topic: TopicState,
    has_undo: bool,
    is_topic_incomplete: bool,
    topic_key: KeyState,
    retains_audit_records: bool,
    controls: Controls,
    dead_letter_topic: Option<DeadLetterTopic>,
    /// Whether another subscription dead-letters to this one's topic. Known, and needed, only if there is no sample.
    is_on_dead_letter_topic: bool,
    redis_stream: Option<redis_stream::RedisStream>,
    redis_streams_enabled: bool,
    export: Option<export::Export>,
    /// Without the scheduled messages.
    stats: QueueStats,
    scheduled: u64,
    is_throttled: bool,
    /// Known only in the diagnosis of a single subscription.
    lost_messages: u64,
    /// The oldest unacknowledged messages that are due.
    sample: Vec<Sampled>,
    reports: Vec<Report>,
    connected: Consumers,
    max_in_flight: u64,
    now_ms: u64,
    reveal: Reveal,
}

impl Facts {
    fn since(&self, at_ms: u64) -> u64 {
        self.now_ms.saturating_sub(at_ms)
    }

    fn is_recent(&self, at_ms: u64) -> bool {
        self.since(at_ms) < RECENT_MS
    }

    /// The case of a cause whose remedy works on this installation.
    fn by_undo(&self, with: &'static Cause, without: &'static Cause) -> &'static Cause {
        if self.has_undo { with } else { without }
    }

    fn oldest_age_ms(&self) -> u64 {
        self.stats.oldest_unacked_ms.map_or(0, |at_ms| self.since(at_ms))
    }

    fn waiting(&self) -> u64 {
        self.stats.waiting()
    }

    fn total(&self, field: fn(&Report) -> u64) -> u64 {
        self.reports.iter().map(field).sum()
    }

    fn latest(&self, field: fn(&Report) -> u64) -> u64 {
        self.reports.iter().map(field).max().unwrap_or_default()
    }

    fn quote<O: Origin>(&self, text: &Protected<String, O>) -> String {
        text.reveal(&self.reveal).map_or_else(|| O::PLACEHOLDER.into(), |text| format!("{:?}", clipped(text)))
    }

    fn describe_backlog(&self) -> String {
        let (messages, age) = (count(self.stats.undelivered_messages, "message"), duration(self.oldest_age_ms()));
        format!("The backlog has {messages}, with {} in flight. The oldest is {age} old.", self.stats.outstanding_messages)
    }

    fn diagnose(self) -> Diagnosis {
        let checks = match self.controls.is_paused {
            _ if self.retains_audit_records => CHECKS_OF_AUDIT_RECORDS,
            true => CHECKS_WHILE_PAUSED,
            false => CHECKS,
        };

        let mut findings: Vec<_> = checks.iter().filter_map(|check| check(&self)).collect();
        for (causes, symptoms) in SYMPTOMS {
            if findings.iter().any(|finding| causes.contains(&finding.cause)) {
                findings.retain(|finding| !symptoms.contains(&finding.cause));
            }
        }
        if findings.is_empty() && self.export.is_none() && !self.retains_audit_records {
            findings.extend(consumption::slow_consumers(&self));
        }
        // These say nothing about why a backlog grows, so they must not hide slow consumers.
        findings.extend(controls::unreadable_times(&self));
        findings.extend(controls::times_beyond_retention(&self));
        findings.extend(configuration::skipped_transforms(&self));
        findings.extend(configuration::unsupported_locale(&self.subscription.message_transforms));
        findings.extend(configuration::deduplication_limit(&self));
        findings.extend(labels::misspelled(&self));
        findings.sort_by_key(|finding| finding.severity != ERROR);
        let backlog = Backlog {
            messages: self.stats.undelivered_messages,
            bytes: self.stats.backlog_bytes,
            in_flight: self.stats.outstanding_messages,
            in_backoff: self.stats.delayed_messages,
            scheduled: self.scheduled,
            dead_letters: self.stats.dead_letters,
            oldest_age_seconds: self.oldest_age_ms() / 1000,
        };
        let Consumers { consumers, nodes, unreachable_nodes } = self.connected;
        Diagnosis {
            subscription: self.subscription.name.to_string(),
            findings,
            backlog,
            consumers,
            nodes,
            unreachable_nodes,
            quotes_messages: self.reveal.is_used.get(),
        }
    }
}

fn duration(ms: u64) -> String {
    humantime::format_duration(Duration::from_secs(ms / 1000)).to_string()
}

/// Gathers the facts from the broker and from the other nodes.
pub(crate) struct Diagnostics {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    encryption: Arc<Encryption>,
    audit_log: AuditLog,
    resources: Arc<Resources>,
    operations: Arc<Operations>,
    peers: Arc<Peers>,
}

impl Diagnostics {
    pub(super) fn new(node: &NodeContext, resources: Arc<Resources>, operations: Arc<Operations>, peers: Arc<Peers>) -> Self {
        Self {
            broker: node.broker.clone(),
            options: node.options.clone(),
            encryption: node.encryption.clone(),
            audit_log: node.audit_log.clone(),
            resources,
            operations,
            peers,
        }
    }

    pub(crate) async fn diagnose(&self, name: &SubscriptionName, reveal: Reveal) -> Result<Diagnosis, ConnectorError> {
        let (stored, version) = self.resources.records.read_stored_subscription(name).await?;
        let (retention_ms, subscription) = (stored.retention_ms(), stored.subscription);
        let (connected, reports) = self.reports(&subscription).await?;
        let topic = self.resources.catalog.read::<StoredTopic>(Kind::Topic, subscription.topic.as_str()).await?;
        let topic = topic.map(|(stored, _)| stored);
        let attached = topic.as_ref().filter(|stored| stored.topic.incarnation == subscription.topic_incarnation);
        let backlog = self.operations.backlog(name).await?;
        let now_ms = self.broker.now_ms();
        let sample = if backlog.stats.undelivered_messages == 0 { Vec::new() } else { self.sample(&subscription).await? };
        let is_empty = backlog.stats.undelivered_messages + backlog.scheduled == 0;
        let lost_messages = match self.broker.redis_extras() {
            Some(redis) if !is_empty => redis.lost_messages(&queue_ref(&subscription)).await?,
            _ => 0,
        };
        let facts = Facts {
            controls: Controls::of(&subscription.labels),
            is_topic_incomplete: topic.as_ref().is_some_and(|stored| stored.topic.labels.contains_key(INCOMPLETE_LABEL)),
            topic_key: attached.map_or(KeyState::Plain, |stored| self.encryption.state_of(&stored.key())),
            topic: TopicState::of(&subscription, topic.as_ref().map(|stored| stored.topic.incarnation)),
            has_undo: !self.options.undo_window.is_zero(),
            dead_letter_topic: self.dead_letter_topic_of(&subscription).await?,
            is_on_dead_letter_topic: false,
            retains_audit_records: self.retains_audit_records(name),
            redis_stream: redis_stream::RedisStream::of(self, &subscription).await,
            redis_streams_enabled: self.options.redis_streams,
            export: export::Export::of(self, name).await?,
            max_in_flight: self.options.max_inflight_per_subscription,
            subscription: Arc::new(subscription),
            version,
            retention_ms,
            stats: backlog.stats,
            scheduled: backlog.scheduled,
            is_throttled: backlog.is_throttled,
            lost_messages,
            sample,
            reports,
            connected,
            now_ms,
            reveal,
        };
        Ok(facts.diagnose())
    }

    fn retains_audit_records(&self, name: &SubscriptionName) -> bool {
        crate::audit::is_reserved(name.id()) && self.audit_log.subscriptions().contains(name)
    }

    /// Lists a subscription's consumers on all nodes.
    pub(crate) async fn consumers(&self, name: &SubscriptionName) -> Result<Consumers, ConnectorError> {
        Ok(self.reports(&self.resources.records.read_subscription(name).await?.0).await?.0)
    }

    async fn reports(&self, subscription: &Subscription) -> Result<(Consumers, Vec<Report>), ConnectorError> {
        let replies = self.peers.query::<Report>(&Query::Report(queue_ref(subscription))).await?;
        let (nodes, mut reports): (Vec<String>, Vec<Report>) = replies.received.into_iter().unzip();
        for report in &mut reports {
            report.consumers.iter_mut().zip(&report.sessions).for_each(|(consumer, session)| consumer.session = *session);
        }
        let mut consumers: Vec<Consumer> = reports.iter_mut().flat_map(|report| std::mem::take(&mut report.consumers)).collect();
        export::name_workers(subscription, &mut consumers);
        // A node's report does not take message ordering into account.
        for stream in &mut consumers {
            stream.at_limit |= consumption::reaches(subscription, stream.outstanding_messages, stream.max_outstanding_messages)
                || consumption::reaches(subscription, stream.outstanding_bytes, stream.max_outstanding_bytes);
        }
        Ok((Consumers { consumers, nodes, unreachable_nodes: replies.unreachable }, reports))
    }

    async fn dead_letter_topic_of(&self, subscription: &Subscription) -> Result<Option<DeadLetterTopic>, ConnectorError> {
        let Some(name) = subscription.dead_letter_policy.as_ref().and_then(|policy| policy.dead_letter_topic.as_ref()) else {
            return Ok(None);
        };
        let Some((topic, _)) = self.resources.catalog.read::<Topic>(Kind::Topic, name.as_str()).await? else { return Ok(None) };
        let route = self.broker.route(&topic_ref(name, topic.incarnation)).await?;
        Ok(Some(DeadLetterTopic {
            retention_ms: topic.message_retention_ms,
            subscriptions: route.subscriptions.len(),
            has_transforms: has_transforms(&topic),
        }))
    }
}
