//! Waits for a node's memory or transform workers, and who holds them.

use super::{Facts, Finding, WARNING, causes};
use crate::connector::observer::contention::Contention;

fn evidence(facts: &Facts, applies: impl Fn(&Contention) -> bool) -> Option<Vec<String>> {
    let contended = facts.reports.iter().flat_map(|report| &report.contention).filter(|contention| applies(contention));
    Some(contended.flat_map(Contention::describe).collect::<Vec<_>>())
        .filter(|evidence| !evidence.is_empty() && facts.is_lagging())
        .map(
            |evidence| {
                if facts.reveal.installation { evidence } else { vec!["An administrator can see the largest holders.".into()] }
            },
        )
}

pub(super) fn memory_wait(facts: &Facts) -> Option<Finding> {
    Some(Finding {
        cause: causes::WAITING_FOR_MEMORY,
        severity: WARNING,
        summary: "Deliveries wait for a node's memory. The wait costs no delivery attempts.".into(),
        evidence: evidence(facts, |pool| pool.is_memory && pool.waits)?,
    })
}

pub(super) fn worker_wait(facts: &Facts) -> Option<Finding> {
    Some(Finding {
        cause: causes::WAITING_FOR_TRANSFORM_WORKERS,
        severity: WARNING,
        summary: "Deliveries wait for a node's transform workers.".into(),
        evidence: evidence(facts, |pool| !pool.is_memory && pool.waits)?,
    })
}

pub(super) fn memory_held(facts: &Facts) -> Option<Finding> {
    Some(Finding {
        cause: causes::HOLDING_MEMORY,
        severity: WARNING,
        summary: "This subscription holds memory that other subscriptions wait for.".into(),
        evidence: evidence(facts, |pool| pool.is_memory && pool.holds && !pool.waits)?,
    })
}
