//! Causes in a subscription's labels for delayed delivery, pause and limits.

use super::{ERROR, Facts, Finding, WARNING, causes, consumption::reaches, count, duration, failures};
use crate::{
    connector::observer::activity::{MissedTimes, Report},
    model::labels::{MAX_OUTSTANDING_LABEL, PAUSED_LABEL, PUSH_RATE_LABEL},
};

pub(super) fn paused(facts: &Facts) -> Option<Finding> {
    facts.controls.is_paused.then(|| Finding {
        cause: causes::PAUSED,
        severity: WARNING,
        summary: "The subscription is paused.".into(),
        evidence: vec![format!("It has the label {PAUSED_LABEL}=true."), facts.describe_backlog()],
    })
}

pub(super) fn max_outstanding(facts: &Facts) -> Option<Finding> {
    let limit = facts.controls.max_outstanding.filter(|limit| *limit < facts.max_in_flight)?;
    let at_limit = reaches(&facts.subscription, facts.stats.outstanding_messages, limit);
    (facts.is_lagging() && facts.waiting() > 0 && at_limit).then(|| Finding {
        cause: causes::MAX_OUTSTANDING_LIMIT,
        severity: WARNING,
        summary: format!("The subscription has reached its limit of {}.", count(limit, "outstanding message")),
        evidence: vec![
            format!("It has the label {MAX_OUTSTANDING_LABEL}={limit}."),
            facts.describe_backlog(),
            facts.describe_last_ack(),
        ],
    })
}

pub(super) fn push_rate(facts: &Facts) -> Option<Finding> {
    let rate = facts.controls.push_rate?;
    let needed_ms = (rate.interval.as_secs_f64() * 1000.0 * facts.waiting() as f64) as u64;
    let is_pushing = !facts.subscription.push_config.endpoint.is_empty() && !facts.connected.consumers.is_empty();
    let is_limited = is_pushing && facts.is_lagging() && needed_ms >= 1000;
    // A higher rate helps neither an endpoint that fails nor one that has all the requests that it may have at once.
    (is_limited && failures::push(facts).is_none() && max_outstanding(facts).is_none()).then(|| Finding {
        cause: causes::PUSH_RATE_LIMIT,
        severity: WARNING,
        summary: format!("Push is limited to {} per {}.", count(u64::from(rate.count), "request"), rate.unit),
        evidence: vec![
            format!("It has the label {PUSH_RATE_LABEL}={rate}."),
            facts.describe_backlog(),
            format!("At this rate, the available messages take at least {}.", duration(needed_ms)),
        ],
    })
}

/// The recent series of all nodes as one.
fn recent(facts: &Facts, field: fn(&Report) -> &MissedTimes) -> Option<MissedTimes> {
    let series = facts.reports.iter().map(field).filter(|series| facts.is_recent(series.last_ms));
    let latest = series.clone().max_by_key(|series| series.last_ms)?;
    Some(MissedTimes { count: series.map(|series| series.count).sum(), ..latest.clone() })
}

fn describe(facts: &Facts, series: &MissedTimes) -> String {
    format!("This affected {}, most recently {} ago.", count(series.count, "message"), duration(facts.since(series.last_ms)))
}

pub(super) fn unreadable_times(facts: &Facts) -> Option<Finding> {
    facts.controls.delay.as_ref()?;
    let series = recent(facts, |report| &report.unreadable_times)?;
    Some(Finding {
        cause: causes::DELIVERY_TIME_UNREADABLE,
        severity: WARNING,
        summary: "Messages with an unreadable delivery time are delivered at once.".into(),
        evidence: vec![describe(facts, &series), format!("The last value was {}.", facts.quote(&series.last_value))],
    })
}

pub(super) fn times_beyond_retention(facts: &Facts) -> Option<Finding> {
    facts.controls.delay.as_ref()?;
    let series = recent(facts, |report| &report.times_beyond_retention)?;
    let seen = match series.count {
        0 => format!("Such a message was scheduled {} ago.", duration(facts.since(series.last_ms))),
        _ => describe(facts, &series),
    };
    Some(Finding {
        cause: causes::DELIVERY_TIME_BEYOND_RETENTION,
        severity: WARNING,
        summary: "Messages are delivered before their time, because it is more than 366 days after their publish time.".into(),
        evidence: vec![seen],
    })
}

pub(super) fn waiting_keys(facts: &Facts) -> Option<Finding> {
    facts.is_throttled.then(|| Finding {
        cause: causes::WAITING_KEYS_LIMIT,
        severity: ERROR,
        summary: "New messages are not delivered, because the waiting ones have used up the subscription's memory.".into(),
        evidence: vec![format!("It has {}.", count(facts.scheduled, "scheduled message")), facts.describe_backlog()],
    })
}
