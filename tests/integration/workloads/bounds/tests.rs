//! Each bound notices a fault that is planted in the counts of a correct run.

use std::time::Duration;

use super::{Bound, broken, surprises};
use crate::workloads::{
    ledger::Entry,
    meter::{Broker, Usage},
    trial::Counts,
    workload::{ATTEMPTS, Delivery, Handler, KnownFault, Workload},
};

const MESSAGES: usize = 200;

/// Two keys. The first message of the first becomes a dead letter.
fn correct_run() -> (Workload, Counts) {
    let workload = Workload::new(Delivery::Pull, Handler::RejectsOne, MESSAGES).ordered(MESSAGES / 2).dead_letters();
    let mut entries = vec![Entry { runs: 1, own_failures: 0, has_succeeded: true }; MESSAGES];
    entries[0] = Entry { runs: ATTEMPTS, own_failures: ATTEMPTS, has_succeeded: false };
    let usage = Usage { broker: Broker::Redis, calls: 20, elapsed: Duration::from_secs(3), scrapes: 2, nodes: 1 };

    let counts = Counts {
        ledgers: vec![entries.clone()],
        early_ledgers: vec![entries],
        dead_letters: [0].into(),
        is_bystander_served: true,
        usage,
        idle_usage: Some(usage),
    };
    (workload, counts)
}

fn broken_by(plant: impl FnOnce(&mut Counts)) -> Vec<Bound> {
    let (workload, mut counts) = correct_run();
    plant(&mut counts);
    broken(&workload, &counts).iter().map(|check| check.bound).collect()
}

#[test]
fn each_planted_fault_breaks_its_own_bound() {
    let (other_key, last) = (MESSAGES / 2, MESSAGES - 1);

    assert_eq!(broken_by(|_| {}), []);
    assert_eq!(broken_by(|counts| counts.dead_letters.clear()), [Bound::NoLoss]);
    assert_eq!(broken_by(|counts| counts.ledgers[0][last] = Entry::default()), [Bound::NoLoss]);
    assert_eq!(broken_by(|counts| counts.ledgers[0][0].runs += 1), [Bound::Runs]);
    assert_eq!(broken_by(|counts| counts.ledgers[0][last].runs += 1), [Bound::Runs]);
    assert_eq!(broken_by(|counts| counts.ledgers[0][1].runs += 1), []);
    assert_eq!(broken_by(|counts| counts.ledgers[0][1].runs += 2 * MESSAGES), [Bound::Runs]);
    assert_eq!(broken_by(|counts| counts.ledgers[0][0].own_failures -= 1), [Bound::DeadLetters]);
    assert_eq!(broken_by(|counts| counts.early_ledgers[0][other_key..].fill(Entry::default())), [Bound::OtherKeys]);
    assert_eq!(broken_by(|counts| counts.early_ledgers[0][last] = Entry::default()), [Bound::KeyContinues]);
    assert_eq!(broken_by(|counts| counts.early_ledgers[0][1] = Entry::default()), []);
    assert_eq!(broken_by(|counts| counts.is_bystander_served = false), [Bound::OtherSubscriptions]);
    assert_eq!(broken_by(|counts| counts.usage.calls += 10 * MESSAGES), [Bound::Calls]);
    assert_eq!(broken_by(|counts| counts.idle_usage.as_mut().unwrap().calls += 100), [Bound::IdleCalls]);
}

#[test]
fn a_known_fault_must_break_its_bounds_and_no_other() {
    let (workload, mut counts) = correct_run();
    let workload = workload.known_fault(KnownFault { name: "planted", breaks: &[Bound::OtherSubscriptions] });
    assert!(surprises(&workload, &counts).concat().contains("OtherSubscriptions holds"));

    counts.is_bystander_served = false;
    assert!(surprises(&workload, &counts).is_empty());

    counts.dead_letters.clear();
    assert!(surprises(&workload, &counts).concat().contains("NoLoss is broken"));
}
