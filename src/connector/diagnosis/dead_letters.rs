//! Dead letters: the subscription that produces them has the problem, and the one that holds them needs a review.

use std::collections::BTreeSet;

use super::{ERROR, Facts, Finding, WARNING, causes, count, duration, export, failures};
use crate::connector::observer::{activity::DeadLetters, protected::Protected};

/// Fewer dead letters are the occasional bad message that a dead-letter policy is for.
const MIN_DEAD_LETTERS: u64 = 3;
/// Acks and dead letters within this time of each other show that only some messages fail.
const OVERLAP_MS: u64 = 60_000;
const MAX_LISTED_SOURCES: usize = 5;

/// Reports a subscription that keeps dead-lettering, unless another check knows why.
pub(super) fn source(facts: &Facts) -> Option<Finding> {
    let policy = facts.subscription.dead_letter_policy.as_ref()?;
    let topic = policy.dead_letter_topic.as_ref()?;
    let recent = facts.reports.iter().map(|report| &report.dead_letters).filter(|series| facts.is_recent(series.last_ms));
    let series = recent.copied().reduce(DeadLetters::merge)?;
    let acked_ms = facts.latest(|report| report.acked_ms);
    let has_recovered = acked_ms > series.last_ms && facts.since(series.last_ms) >= OVERLAP_MS;
    let is_explained = [failures::transform, failures::push, export::messages].iter().any(|check| check(facts).is_some());
    if series.count < MIN_DEAD_LETTERS || has_recovered || is_explained {
        return None;
    }
    let is_total = acked_ms < series.first_ms || acked_ms + OVERLAP_MS <= series.last_ms;
    let summary =
        if is_total { "Messages are dead-lettered, and none are acknowledged." } else { "Some messages are dead-lettered." };
    Some(Finding {
        cause: causes::MESSAGES_DEAD_LETTERED,
        severity: if is_total { ERROR } else { WARNING },
        summary: summary.into(),
        evidence: vec![
            format!(
                "{} went to {topic} after {} delivery attempts, most recently {} ago.",
                count(series.count, "message"),
                policy.max_delivery_attempts,
                duration(facts.since(series.last_ms))
            ),
            facts.describe_last_ack(),
        ],
    })
}

/// Describes a backlog of dead letters. Such a subscription usually has no consumer by design.
pub(super) fn holder(facts: &Facts) -> Option<Finding> {
    let sources: Vec<_> = facts.sample.iter().filter_map(|sampled| sampled.source.as_ref()).collect();
    let holds_dead_letters =
        if facts.sample.is_empty() { facts.is_on_dead_letter_topic } else { sources.len() * 2 > facts.sample.len() };
    if !holds_dead_letters {
        return None;
    }
    let shown = sources.iter().filter_map(|source| {
        let known = facts.reveal.dead_letter_sources.iter().find(|known| Protected::from((*known).clone()) == **source);
        known.or_else(|| source.reveal(&facts.reveal))
    });
    let names: BTreeSet<_> = shown.map(|source| source.as_str()).collect();
    let names: Vec<_> = names.into_iter().take(MAX_LISTED_SOURCES).collect();
    let mut evidence = vec![facts.describe_backlog()];
    evidence.extend((!names.is_empty()).then(|| format!("The oldest come from {}.", names.join(", "))));
    Some(Finding {
        cause: causes::DEAD_LETTERS_WAITING,
        severity: WARNING,
        summary: "Dead letters are waiting for review.".into(),
        evidence,
    })
}
