//! Causes that make deliveries fail.

use super::{Cause, ERROR, Facts, Finding, WARNING, causes, count, duration, sample::Sampled};
use crate::{
    broker::DeliveryState,
    connector::observer::{
        activity::{Failure, Report},
        meters::PushAnswer,
    },
};

/// Fewer failures of one message are ordinary retries.
const REPEATED_FAILURES: u32 = 3;
const MAX_LISTED_KEYS: usize = 5;

impl Facts {
    fn most_failed(&self) -> Option<&Sampled> {
        self.sample.iter().rev().filter(|message| message.failures > 0).max_by_key(|message| message.failures)
    }

    /// The latest failure under the current settings, with the count of all nodes, unless delivery has recovered.
    fn unresolved(&self, field: fn(&Report) -> &Failure) -> Option<(&Failure, u64)> {
        let current =
            self.reports.iter().map(field).filter(|failure| failure.version == self.version && self.is_recent(failure.at_ms));
        let latest = current.clone().max_by_key(|failure| failure.at_ms)?;
        // With a dead-letter policy, failing messages leave no backlog.
        let may_fail = self.subscription.dead_letter_policy.is_some() || self.stats.undelivered_messages > 0;
        let is_last_outcome = may_fail && latest.at_ms > self.latest(|report| report.acked_ms);
        (is_last_outcome || self.most_failed().is_some()).then(|| (latest, current.map(|failure| failure.count).sum()))
    }

    fn describe_series(&self, latest: &Failure, failures: u64) -> String {
        format!("{}, most recently {} ago.", count(failures, "failure"), duration(self.since(latest.at_ms)))
    }

    fn describe_message(&self, message: &Sampled) -> String {
        let key = message.ordering_key.as_ref().map(|key| format!(" with ordering key {}", self.quote(key))).unwrap_or_default();
        format!("Message {}{key} has failed {}.", message.message_id, count(message.failures.into(), "time"))
    }

    fn recent_nacks(&self) -> u64 {
        self.reports.iter().filter(|report| self.is_recent(report.nacked_ms)).map(|report| report.nacks).sum()
    }
}

pub(super) fn lost_payloads(facts: &Facts) -> Option<Finding> {
    (facts.lost_messages > 0).then(|| Finding {
        cause: causes::PAYLOADS_LOST,
        severity: ERROR,
        summary: "The broker has lost the contents of some messages, so they cannot be delivered.".into(),
        evidence: vec![format!("The payloads of at least {} are missing.", count(facts.lost_messages, "message"))],
    })
}

pub(super) fn transform(facts: &Facts) -> Option<Finding> {
    let (latest, failures) = facts.unresolved(|report| &report.transform)?;
    Some(Finding {
        cause: causes::TRANSFORM_FAILING,
        severity: ERROR,
        summary: format!("The message transform {} fails, so messages do not reach consumers.", latest.subject),
        evidence: vec![
            facts.describe_series(latest, failures),
            format!("The error for message {} was {}.", latest.message_id, facts.quote(&latest.error)),
        ],
    })
}

pub(super) fn push(facts: &Facts) -> Option<Finding> {
    let (latest, failures) = facts.unresolved(|report| &report.push)?;
    let (cause, summary) = match latest.status {
        Some(status) => (cause_of_status(status), format!("The push endpoint responds with HTTP {status}.")),
        None if latest.subject == PushAnswer::Unreachable.label() => {
            (causes::PUSH_UNREACHABLE, "The push endpoint is unreachable.".into())
        }
        None if latest.subject == PushAnswer::DeadlineExceeded.label() => (
            causes::PUSH_TIMEOUT,
            format!("The push endpoint does not respond within {} seconds.", facts.subscription.ack_deadline_seconds),
        ),
        None => (causes::PUSH_NOT_SENT, "Push requests cannot be sent.".into()),
    };
    let is_partial = facts.latest(|report| report.acked_ms) > latest.at_ms;
    let error = latest.public_error.clone().unwrap_or_else(|| facts.quote(&latest.error));
    let mut evidence = vec![facts.describe_series(latest, failures), format!("The last error was: {error}")];
    evidence.extend(facts.most_failed().map(|message| facts.describe_message(message)));
    evidence.extend(is_partial.then(|| "Other requests have succeeded since then.".to_owned()));
    Some(Finding { cause, severity: if is_partial { WARNING } else { ERROR }, summary, evidence })
}

fn cause_of_status(status: u16) -> &'static Cause {
    match status {
        300..=399 => causes::PUSH_REDIRECTED,
        401 | 403 => causes::PUSH_DENIED,
        404 | 405 => causes::PUSH_NOT_FOUND,
        429 | 503 => causes::PUSH_OVERLOADED,
        _ => causes::PUSH_REJECTED,
    }
}

pub(super) fn ordering_backoff(facts: &Facts) -> Option<Finding> {
    let keys = facts.stats.blocked_ordering_keys;
    if keys == 0 {
        return None;
    }
    let describe = |head: &Sampled| {
        let key = head.ordering_key.as_ref()?;
        let DeliveryState::Delayed { until_ms } = head.standing else { return None };
        let behind =
            facts.sample.iter().filter(|other| other.place > head.place && other.ordering_key.as_ref() == Some(key)).count();
        let bound = if (facts.sample.len() as u64) < facts.stats.undelivered_messages { "at least " } else { "" };
        let (behind, wait) = (count(behind as u64, "later message"), duration(until_ms.saturating_sub(facts.now_ms)));
        Some(format!("{} It blocks {bound}{behind} and is retried in {wait}.", facts.describe_message(head)))
    };
    Some(Finding {
        cause: causes::ORDERING_KEY_IN_BACKOFF,
        severity: ERROR,
        summary: format!("Retry backoff is blocking {}.", count(keys, "ordering key")),
        evidence: facts.sample.iter().filter_map(describe).take(MAX_LISTED_KEYS).chain([facts.describe_backlog()]).collect(),
    })
}

pub(super) fn expiring_leases(facts: &Facts) -> Option<Finding> {
    let (message, expired) = (facts.most_failed()?, facts.total(|report| report.expired_leases));
    // Expirations have no timestamps, so they are blamed only if nothing else explains the failed deliveries better.
    (expired > facts.recent_nacks() && transform(facts).is_none() && push(facts).is_none()).then(|| Finding {
        cause: causes::ACK_DEADLINES_EXPIRING,
        severity: WARNING,
        summary: "Ack deadlines expire, so messages are redelivered.".into(),
        evidence: vec![
            format!("{} expired since the nodes started.", count(expired, "ack deadline")),
            facts.describe_message(message),
            format!("The ack deadline is {} seconds, unless a stream sets its own.", facts.subscription.ack_deadline_seconds),
        ],
    })
}

pub(super) fn nacks(facts: &Facts) -> Option<Finding> {
    let (message, nacks) = (facts.most_failed()?, facts.recent_nacks());
    let delayed = facts.stats.delayed_messages.saturating_sub(facts.stats.blocked_ordering_keys);
    let is_stuck = message.failures >= REPEATED_FAILURES || delayed * 2 > facts.stats.undelivered_messages;
    (nacks > 0 && is_stuck).then(|| Finding {
        cause: causes::MESSAGES_NACKED,
        severity: WARNING,
        summary: "Consumers nack messages.".into(),
        evidence: vec![
            format!("{} received; {} in retry backoff.", count(nacks, "nack"), count(facts.stats.delayed_messages, "message")),
            facts.describe_message(message),
        ],
    })
}
