//! The bounds of a workload, and the verdict on its counts.

pub mod calls;
#[cfg(test)]
mod tests;

use super::{
    ledger::{Entry, starved},
    trial::Counts,
    workload::{ATTEMPTS, Delivery, Handler, Workload},
};

/// Where a failure repeats later messages of its key, for any backlog and with up to a quarter of the runs failing.
const MEAN_RUNS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bound {
    /// Every message succeeds or becomes a dead letter.
    NoLoss,
    /// A message runs until it succeeds or has used its attempts, and no more, unless it is repeated behind a failure.
    Runs,
    /// A dead letter has failed all of its own attempts.
    DeadLetters,
    /// One key's trouble keeps no other key from starting.
    OtherKeys,
    /// A key whose delivered messages are all acknowledged continues at once.
    KeyContinues,
    /// Another subscription of the topic delivers during the trouble.
    OtherSubscriptions,
    /// The broker's calls follow from the round trips that the workload needs.
    Calls,
    /// Subscriptions that wait add almost nothing to the calls of the nodes' own timers.
    IdleCalls,
}

/// A count, and the most that a bound allows.
pub struct Check {
    pub bound: Bound,
    pub what: &'static str,
    pub count: usize,
    pub most: usize,
}

/// The broken bounds that no known fault explains, and the bounds that hold although a known fault should break them.
pub fn surprises(workload: &Workload, counts: &Counts) -> Vec<String> {
    let (fault, expected) = workload.known_fault.map_or(("", &[][..]), |fault| (fault.name, fault.breaks));
    let broken = broken(workload, counts);

    let unexpected = broken.iter().filter(|check| !expected.contains(&check.bound));
    let fixed = expected.iter().filter(|bound| broken.iter().all(|check| check.bound != **bound));
    unexpected
        .map(|Check { bound, what, count, most }| format!("{workload}: {bound:?} is broken: {count} {what}, of at most {most}"))
        .chain(fixed.map(|bound| format!("{workload}: {bound:?} holds; if \"{fault}\" is fixed, remove it from the table")))
        .collect()
}

pub fn broken(workload: &Workload, counts: &Counts) -> Vec<Check> {
    let mut checks = vec![
        none(Bound::OtherSubscriptions, "other subscriptions stopped", usize::from(!counts.is_bystander_served)),
        calls::while_working(workload, &counts.usage),
    ];
    checks.extend(counts.idle_usage.map(|usage| calls::while_idle(workload, &usage)));
    checks.extend(counts.early_ledgers.iter().flat_map(|entries| flow(workload, entries)));
    checks.extend(counts.ledgers.iter().flat_map(|entries| runs(workload, entries)));
    checks.extend(counts.ledgers.iter().flat_map(|entries| fates(counts, entries)));

    checks.retain(|check| check.count > check.most);
    checks
}

fn none(bound: Bound, what: &'static str, count: usize) -> Check {
    Check { bound, what, count, most: 0 }
}

fn flow(workload: &Workload, entries: &[Entry]) -> [Check; 2] {
    let has_started = |message: &usize| entries[workload.key(*message)].runs > 0;
    let (stopped, unstarted): (Vec<_>, Vec<_>) = starved(entries, &workload.behind_trouble()).partition(has_started);

    [
        none(Bound::KeyContinues, "messages waited behind acknowledged ones", stopped.len()),
        none(Bound::OtherKeys, "messages waited for another key", unstarted.len()),
    ]
}

/// Push has one request of a key in flight, and exactly-once delivery repeats only the message that failed.
fn repeats_behind_failures(workload: &Workload) -> bool {
    workload.per_key.is_some()
        && workload.delivery != Delivery::Push
        && !workload.is_exactly_once
        && matches!(workload.handler, Handler::Fails(_) | Handler::RejectsOne)
}

fn runs(workload: &Workload, entries: &[Entry]) -> [Check; 2] {
    let (repeats, is_behind) = (repeats_behind_failures(workload), workload.behind_trouble());
    let not_repeated = (0..workload.messages).filter(|message| !(repeats && is_behind[*message]));
    let needless = not_repeated.map(|message| entries[message].runs.saturating_sub(workload.needed_runs(message))).sum();
    let count = entries.iter().map(|entry| entry.runs).sum();

    [
        none(Bound::Runs, "runs that no failure explains", needless),
        Check { bound: Bound::Runs, what: "runs", count, most: MEAN_RUNS * workload.messages },
    ]
}

fn fates(counts: &Counts, entries: &[Entry]) -> [Check; 2] {
    let is_lost = |message: &usize| !entries[*message].has_succeeded && !counts.dead_letters.contains(message);
    let undeserved = counts.dead_letters.iter().filter(|message| entries[**message].own_failures < ATTEMPTS);

    [
        none(Bound::NoLoss, "messages were lost", (0..entries.len()).filter(is_lost).count()),
        none(Bound::DeadLetters, "dead letters had attempts left", undeserved.count()),
    ]
}
