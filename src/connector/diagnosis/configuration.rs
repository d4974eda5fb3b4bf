//! Causes in a subscription's settings.

use super::{DeadLetterTopic, ERROR, Facts, Finding, TopicState, WARNING, causes, clipped, count, duration};
use crate::{
    connector::publish::deduplication::MAX_KEYS,
    model::{MessageTransform, labels::INCOMPLETE_LABEL},
    rules::{filter::Filter, transform::UnsupportedCall},
};

/// A filter that has matched before is reported only after this long and this many messages without a match.
const UNMATCHED_MS: u64 = 3_600_000;
const UNMATCHED_MESSAGES: u64 = 100;
/// The similarity from which a difference is reported as a probable typo.
const TYPO_SIMILARITY: f64 = 0.7;
const RETENTION_PERCENT: u64 = 80;

pub(super) fn attachment(facts: &Facts) -> Option<Finding> {
    let topic = &facts.subscription.topic;
    let without_topic = "The subscription has no topic and receives no new messages.";
    let (cause, summary, evidence) = match facts.topic {
        _ if facts.subscription.detached => (
            facts.by_undo(causes::DETACHED, causes::DETACHED_WITHOUT_UNDO),
            without_topic,
            format!("It was detached from {topic}."),
        ),
        TopicState::Exists => return None,
        TopicState::Deleted => (
            facts.by_undo(causes::TOPIC_DELETED, causes::TOPIC_DELETED_WITHOUT_UNDO),
            without_topic,
            format!("{topic} was deleted. A new topic with the same name is a different topic."),
        ),
        TopicState::Recreated => (
            facts.by_undo(causes::TOPIC_RECREATED, causes::TOPIC_RECREATED_WITHOUT_UNDO),
            "The subscription's topic was deleted and created again, so it receives no new messages.",
            format!("{topic} is a different topic than the one that the subscription was created on."),
        ),
    };
    Some(Finding { cause, severity: ERROR, summary: summary.into(), evidence: vec![evidence] })
}

pub(super) fn incomplete_topic(facts: &Facts) -> Option<Finding> {
    let is_attached = facts.topic == TopicState::Exists && !facts.subscription.detached;
    (is_attached && facts.is_topic_incomplete).then(|| Finding {
        cause: causes::TOPIC_INCOMPLETE,
        severity: ERROR,
        summary: "The topic rejects publishes until an undo, a restore or an apply has finished.".into(),
        evidence: vec![format!("{} has the label {INCOMPLETE_LABEL}, which names the command.", facts.subscription.topic)],
    })
}

pub(super) fn filter(facts: &Facts) -> Option<Finding> {
    let (excluded, matched_ms) = (facts.total(|report| report.excluded), facts.latest(|report| report.matched_ms));
    let threshold = if matched_ms == 0 { 1 } else { UNMATCHED_MESSAGES };
    if excluded < threshold || facts.since(matched_ms) < UNMATCHED_MS || facts.stats.undelivered_messages + facts.scheduled > 0 {
        return None;
    }
    let text = &facts.subscription.filter;
    let mut evidence =
        vec![format!("The filter is: {text}"), format!("It has excluded {} in a row.", count(excluded, "message"))];
    let sample = facts.reports.iter().find_map(|report| report.excluded_sample.as_ref());
    // A role on a new topic of the same name says nothing about the messages of the deleted one.
    let sample = sample.filter(|_| facts.topic == TopicState::Exists).and_then(|sample| sample.reveal(&facts.reveal));
    if let (Some(sample), Ok(filter)) = (sample, Filter::parse(text)) {
        evidence.push(format!("A recent message had the attributes {sample:?}."));
        let is_typo = |a: &str, b: &str| {
            a != b && strsim::normalized_damerau_levenshtein(&a.to_lowercase(), &b.to_lowercase()) >= TYPO_SIMILARITY
        };
        for (key, value) in filter.operands() {
            let typo = match sample.get(key) {
                None => sample.keys().find(|actual| is_typo(key, actual)).map(|actual| (key, actual)),
                Some(actual) => value.filter(|value| is_typo(value, actual)).map(|value| (value, actual)),
            };
            evidence.extend(
                typo.map(|(written, actual)| format!("Possible typo: the filter has {written:?}, the message {actual:?}.")),
            );
        }
    }
    Some(Finding {
        cause: causes::FILTER_MATCHES_NOTHING,
        severity: WARNING,
        summary: "The filter matches none of the published messages.".into(),
        evidence,
    })
}

pub(super) fn dead_letter_topic(facts: &Facts) -> Option<Finding> {
    let policy = facts.subscription.dead_letter_policy.as_ref()?;
    let (name, attempts) = (policy.dead_letter_topic.as_ref()?, policy.max_delivery_attempts);
    match &facts.dead_letter_topic {
        None => Some(Finding {
            cause: facts.by_undo(causes::DEAD_LETTER_TOPIC_MISSING, causes::DEAD_LETTER_TOPIC_MISSING_WITHOUT_UNDO),
            severity: ERROR,
            summary: "The dead-letter topic does not exist.".into(),
            evidence: vec![format!(
                "Messages that fail {attempts} times cannot be forwarded to {name} and keep being redelivered."
            )],
        }),
        Some(DeadLetterTopic { retention_ms, subscriptions: 0, .. }) => {
            let when = retention_ms.map_or("immediately".into(), |ms| format!("after {}", duration(ms)));
            Some(Finding {
                cause: causes::DEAD_LETTER_TOPIC_UNSUBSCRIBED,
                severity: WARNING,
                summary: "The dead-letter topic has no subscription.".into(),
                evidence: vec![format!("Messages that fail {attempts} times go to {name}, which discards them {when}.")],
            })
        }
        Some(_) => None,
    }
}

pub(super) fn skipped_transforms(facts: &Facts) -> Option<Finding> {
    let name = facts.subscription.dead_letter_policy.as_ref()?.dead_letter_topic.as_ref()?;
    (facts.dead_letter_topic?.has_transforms && !facts.subscription.detached).then(|| Finding {
        cause: causes::DEAD_LETTERS_SKIP_TRANSFORMS,
        severity: ERROR,
        summary: "Dead letters skip the transforms of the dead-letter topic.".into(),
        evidence: vec![format!("{name} has a transform, but its subscribers receive the original messages.")],
    })
}

/// `transforms` belong to a topic or a subscription.
pub(super) fn unsupported_locale(transforms: &[MessageTransform]) -> Option<Finding> {
    let describe = |transform: &MessageTransform| {
        Some(format!("In the function {}, {}.", clipped(&transform.function_name), UnsupportedCall::of_enabled(transform)?))
    };
    let evidence: Vec<_> = transforms.iter().filter_map(describe).collect();

    (!evidence.is_empty()).then(|| Finding {
        cause: causes::TRANSFORM_LOCALE_UNSUPPORTED,
        severity: WARNING,
        summary: "A transform ignores a locale or an option, so its results differ from Google's.".into(),
        evidence,
    })
}

pub(super) fn deduplication_limit(facts: &Facts) -> Option<Finding> {
    let (forgotten, at_ms) = (facts.total(|report| report.forgotten_keys), facts.latest(|report| report.forgot_keys_ms));
    (forgotten > 0 && facts.is_recent(at_ms)).then(|| Finding {
        cause: causes::DEDUPLICATION_KEY_LIMIT,
        severity: WARNING,
        summary: "The topic forgets deduplication keys before their window ends, so late duplicates are delivered.".into(),
        evidence: vec![
            format!(
                "{} has forgotten {}, last {} ago.",
                facts.subscription.topic,
                count(forgotten, "key"),
                duration(facts.since(at_ms))
            ),
            format!("A topic keeps at most {MAX_KEYS} keys, and on the embedded broker only as many as fit its share of memory."),
        ],
    })
}

pub(super) fn retention(facts: &Facts) -> Option<Finding> {
    let retention_ms = facts.retention_ms;
    let age_ms = facts.oldest_age_ms();
    (age_ms * 100 >= retention_ms * RETENTION_PERCENT).then(|| Finding {
        cause: causes::BACKLOG_NEAR_RETENTION,
        severity: ERROR,
        summary: format!("Unacknowledged messages will be deleted in {}.", duration(retention_ms.saturating_sub(age_ms))),
        evidence: vec![facts.describe_backlog(), format!("The retention period is {}.", duration(retention_ms))],
    })
}
