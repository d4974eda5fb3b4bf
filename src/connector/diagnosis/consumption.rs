//! Causes that keep consumers from receiving available messages.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{ERROR, Facts, Finding, WARNING, causes, count, dead_letters, duration, sample::Sampled};
use crate::{
    broker::{DeliveryState, LeaseStart, common::fair_share::FairShare},
    connector::{
        observer::activity::{Consumer, ConsumerKind, Wait},
        resources::redis_stream::is_labelled,
    },
    model::Subscription,
};

/// Healthy consumers reach their limits during bursts, so a limit is reported only if the backlog is this old.
const LAG_MS: u64 = 5000;
/// A push subscription can be without a worker for this long while it moves to another node.
const PUSH_HANDOVER_MS: u64 = 15_000;
/// How long streams can hold messages without any ack, unless the ack deadline is longer.
const STALL_MS: u64 = 60_000;
/// A backlog of this age is reported even if no cause is found.
const OLD_BACKLOG_MS: u64 = 300_000;
/// The fewest messages that make a key hot or a stream a hoarder.
const MIN_IMBALANCE: u64 = 10;
const MAX_LISTED_STREAMS: usize = 5;

impl Facts {
    pub(super) fn is_lagging(&self) -> bool {
        self.oldest_age_ms() >= LAG_MS
    }

    /// For how long an outstanding message may have been with its consumer. A lease does not tell when it began, but a message
    /// that has failed before can have been redelivered after the last nack and its backoff.
    fn longest_held_ms(&self) -> Option<u64> {
        let backoff_ms = self.subscription.retry_policy.map_or(0, |policy| policy.maximum_backoff_ms);
        let redelivered_ms = self.latest(|report| report.nacked_ms) + backoff_ms;

        let outstanding = self.sample.iter().filter(|message| matches!(message.standing, DeliveryState::Leased { .. }));
        let delivered_ms = outstanding.map(|message| match message.failures {
            0 => message.publish_time_ms,
            _ => message.publish_time_ms.max(redelivered_ms),
        });
        delivered_ms.min().map(|at_ms| self.since(at_ms))
    }

    fn stall_ms(&self) -> u64 {
        STALL_MS.max(u64::from(self.subscription.ack_deadline_seconds) * 1000)
    }

    pub(super) fn describe_last_ack(&self) -> String {
        match self.latest(|report| report.acked_ms) {
            0 => "No recent ack is known.".into(),
            at_ms => format!("The last ack was {} ago.", duration(self.since(at_ms))),
        }
    }
}

/// Busy ordering keys leave part of a limit to other keys, so they are throttled before they reach it.
pub(super) fn reaches(subscription: &Subscription, used: u64, limit: u64) -> bool {
    let is_ordered = subscription.enable_message_ordering;
    limit > 0 && (used >= limit || (is_ordered && FairShare::new(limit, used).unreserved == 0))
}

fn describe(stream: &Consumer) -> String {
    let Consumer { node, address, outstanding_messages, outstanding_bytes, max_outstanding_messages, .. } = stream;
    let client = if stream.client_id.is_empty() { String::new() } else { format!(" of client {:?}", stream.client_id) };
    let bytes = match stream.max_outstanding_bytes {
        0 => String::new(),
        limit => format!(" and {outstanding_bytes} of {limit} bytes"),
    };
    let unread = match stream.unread_messages {
        0 => String::new(),
        unread => format!(" Its client is busy, and has not read {unread} of them."),
    };
    format!(
        "The stream{client} from {address} on node {node} holds {outstanding_messages} of {max_outstanding_messages} \
         messages{bytes}.{unread}"
    )
}

pub(super) fn no_consumer(facts: &Facts) -> Option<Finding> {
    let is_push = !facts.subscription.push_config.endpoint.is_empty();
    let is_served = facts.export.is_some()
        || facts.connected.consumers.iter().any(|consumer| (consumer.kind == ConsumerKind::Push) == is_push);
    if is_served || facts.redis_stream.is_some() || facts.waiting() == 0 || (is_push && facts.oldest_age_ms() < PUSH_HANDOVER_MS)
    {
        return None;
    }
    if !is_push && let Some(finding) = dead_letters::holder(facts) {
        return Some(finding);
    }
    let nodes = count(facts.connected.nodes.len() as u64, "node");
    let (cause, found) = if is_push {
        (causes::NO_PUSH_WORKER, "no push worker")
    } else if !facts.redis_streams_enabled && is_labelled(&facts.subscription.labels) {
        (causes::REDIS_STREAMS_OFF, "no consumer, and the redis-stream label has no effect because REDIS_STREAMS is off")
    } else {
        (causes::NO_CONSUMER, "no open stream and no Pull request in the last minute")
    };
    Some(Finding {
        cause,
        // The consumer may be on a node that did not reply.
        severity: if facts.connected.unreachable_nodes.is_empty() { ERROR } else { WARNING },
        summary: "No consumer is connected.".into(),
        evidence: vec![facts.describe_backlog(), format!("{nodes} reported {found}."), facts.describe_last_ack()],
    })
}

pub(super) fn in_flight_limit(facts: &Facts) -> Option<Finding> {
    let at_limit = reaches(&facts.subscription, facts.stats.outstanding_messages, facts.max_in_flight);
    (facts.is_lagging() && facts.waiting() > 0 && at_limit).then(|| Finding {
        cause: causes::IN_FLIGHT_LIMIT,
        severity: WARNING,
        summary: format!("The subscription has reached the limit of {} in flight.", count(facts.max_in_flight, "message")),
        evidence: vec![facts.describe_backlog(), facts.describe_last_ack()],
    })
}

/// The oldest message that has held up its ordering key for long, with its lease and the later messages of the key in the sample.
fn stuck_message(facts: &Facts) -> Option<(&Sampled, LeaseStart, u64)> {
    if !facts.subscription.enable_message_ordering {
        return None;
    }
    let mut keys: BTreeMap<_, (&Sampled, u64)> = BTreeMap::new();
    for message in &facts.sample {
        let Some(key) = &message.ordering_key else { continue };
        keys.entry(key).and_modify(|(_, later)| *later += 1).or_insert((message, 0));
    }

    // The first message of a busy key may only have waited in its client's buffer. Then a message that was leased no later has
    // been acknowledged recently.
    let lowest_acked = facts.reports.iter().filter_map(|report| report.lowest_acked_lease).min();
    let stuck = keys.into_values().filter_map(|(first, later)| {
        let DeliveryState::Leased { began, .. } = first.standing else { return None };
        let is_stuck = facts.since(began.at_ms) >= facts.stall_ms() && lowest_acked.is_none_or(|lease| lease > began.lease);
        (is_stuck && later > 0).then_some((first, began, later))
    });
    stuck.min_by_key(|(first, ..)| first.place)
}

pub(super) fn stuck_key(facts: &Facts) -> Option<Finding> {
    let (message, began, later) = stuck_message(facts)?;
    let key = facts.quote(message.ordering_key.as_ref()?);
    let held = duration(facts.since(began.at_ms));

    let is_holder = |stream: &&Consumer| stream.kind == ConsumerKind::StreamingPull && stream.session == began.session;
    let holder = facts.connected.consumers.iter().find(is_holder).map(describe);
    Some(Finding {
        cause: causes::ORDERING_KEY_STUCK,
        severity: WARNING,
        summary: format!("Message {} has been outstanding for {held}, and holds up its ordering key.", message.message_id),
        evidence: vec![
            format!("It has the key {key}, as do {} among the oldest.", count(later, "later message")),
            holder.unwrap_or_else(|| {
                "No open stream has it, so it went to a Pull call, a push or a stream that has closed.".into()
            }),
        ],
    })
}

pub(super) fn hot_key(facts: &Facts) -> Option<Finding> {
    if !facts.subscription.enable_message_ordering || !facts.is_lagging() || facts.connected.consumers.is_empty() {
        return None;
    }
    // The number of messages of each key, and whether any has failed, which is a different cause.
    let mut keys: BTreeMap<_, (u64, bool)> = BTreeMap::new();
    for peeked in &facts.sample {
        let (messages, failing) = keys.entry(peeked.ordering_key.as_ref()).or_default();
        *messages += 1;
        *failing |= peeked.failures > 0;
    }
    let sampled = facts.sample.len() as u64;
    let (key, (messages, failing)) = keys.into_iter().find(|(_, (messages, _))| messages * 2 > sampled)?;
    let key = key?;
    let is_stuck = stuck_message(facts).is_some_and(|(message, ..)| message.ordering_key.as_ref() == Some(key));
    (!failing && !is_stuck && messages >= MIN_IMBALANCE).then(|| Finding {
        cause: causes::HOT_ORDERING_KEY,
        severity: WARNING,
        summary: "One ordering key dominates the backlog, and only one consumer at a time can process it.".into(),
        evidence: vec![
            format!("{messages} of the {sampled} oldest messages have the key {}.", facts.quote(key)),
            facts.describe_backlog(),
        ],
    })
}

/// The consumer with the most outstanding messages, and for how long it can have held one.
fn largest_consumer(facts: &Facts) -> Option<(&Consumer, u64)> {
    let holders = facts.connected.consumers.iter().filter(|stream| stream.outstanding_messages > 0);
    let largest = holders.max_by_key(|stream| stream.outstanding_messages)?;
    Some((largest, facts.longest_held_ms()?.min(largest.connected_seconds * 1000)))
}

pub(super) fn hoarding(facts: &Facts) -> Option<Finding> {
    let (largest, held_ms) = largest_consumer(facts)?;
    let is_idle = |consumer: &&Consumer| consumer.kind == ConsumerKind::StreamingPull && consumer.outstanding_messages == 0;
    let idle = facts.connected.consumers.iter().filter(is_idle).count() as u64;
    (idle > 0 && largest.outstanding_messages >= MIN_IMBALANCE && held_ms >= LAG_MS).then(|| Finding {
        cause: causes::ONE_STREAM_HOARDING,
        severity: WARNING,
        summary: format!(
            "One stream holds {} messages, leaving {} idle.",
            largest.outstanding_messages,
            count(idle, "other stream")
        ),
        evidence: vec![describe(largest), facts.describe_last_ack(), facts.describe_backlog()],
    })
}

pub(super) fn nothing_acknowledged(facts: &Facts) -> Option<Finding> {
    let (largest, held_ms) = largest_consumer(facts)?;
    (held_ms.min(facts.since(facts.latest(|report| report.acked_ms))) >= facts.stall_ms()).then(|| Finding {
        cause: causes::NOTHING_ACKNOWLEDGED,
        severity: WARNING,
        summary: "Consumers hold messages without acknowledging any.".into(),
        evidence: vec![describe(largest), facts.describe_last_ack(), facts.describe_backlog()],
    })
}

pub(super) fn flow_control(facts: &Facts) -> Option<Finding> {
    let streams: Vec<_> =
        facts.connected.consumers.iter().filter(|consumer| consumer.kind == ConsumerKind::StreamingPull).collect();
    let all_limited = !streams.is_empty() && streams.iter().all(|stream| stream.at_limit);
    (all_limited && facts.is_lagging() && facts.waiting() > 0).then(|| Finding {
        cause: causes::FLOW_CONTROL_LIMIT,
        severity: WARNING,
        summary: "Every stream is at its flow control limit.".into(),
        evidence: streams
            .into_iter()
            .take(MAX_LISTED_STREAMS)
            .map(describe)
            .chain([facts.describe_last_ack(), facts.describe_backlog()])
            .collect(),
    })
}

pub(super) fn unread(facts: &Facts) -> Option<Finding> {
    let mut waits: Vec<_> = facts.reports.iter().flat_map(|report| &report.waits).collect();
    waits.sort_by_key(|wait| Reverse(wait.longest_ms));
    let is_another_idle = facts.connected.consumers.iter().any(Consumer::is_idle);
    if waits.first()?.longest_ms < OLD_BACKLOG_MS && !is_another_idle {
        return None;
    }

    let describe = |wait: &&Wait| {
        let Wait { address, library, remedy, .. } = wait;
        let (messages, longest) = (count(wait.messages, "message"), duration(wait.longest_ms));
        format!("The {library} client at {address} has left {messages} unread for up to {longest}. To prevent that, {remedy}.")
    };
    let messages = count(waits.iter().map(|wait| wait.messages).sum(), "message");
    Some(Finding {
        cause: causes::MESSAGES_UNREAD,
        severity: WARNING,
        summary: format!("Busy clients have {messages} in their buffers, which no other consumer can get."),
        evidence: waits.iter().take(MAX_LISTED_STREAMS).map(describe).chain([facts.describe_backlog()]).collect(),
    })
}

pub(super) fn slow_consumers(facts: &Facts) -> Option<Finding> {
    (facts.oldest_age_ms() >= OLD_BACKLOG_MS).then(|| Finding {
        cause: causes::SLOW_CONSUMERS,
        severity: WARNING,
        summary: format!("Consumers are {} behind.", duration(facts.oldest_age_ms())),
        evidence: vec![facts.describe_backlog(), facts.describe_last_ack()],
    })
}
