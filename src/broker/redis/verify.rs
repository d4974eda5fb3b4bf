//! Checks the invariants in docs/contributing/engines.md, and removes leaked keys, while nodes are running.
//!
//! The checker takes no lock, and relies on the order of its reads. An owner is stored no later than its keys, and IDs are never
//! reused. A key has therefore leaked if it exists without an expiry both before and after a search that finds no owner.

mod inventory;
mod owners;
mod resource;
mod shared;

use std::collections::HashSet;

use tokio::sync::mpsc;

use self::{owners::Owners, resource::Check};
use super::{Options, node::Node};
use crate::broker::{
    EngineError,
    common::url_file::BrokerUrl,
    engine::verification::{Mode, Problem, Verification},
};

pub(crate) async fn verify(url: BrokerUrl<'_>, options: Options, mode: Mode) -> Result<Verification, EngineError> {
    let node = match mode {
        Mode::Verify => Node::connect_to_read(url).await?,
        Mode::Repair | Mode::RepairSnapshots => Node::connect(url, options, mpsc::unbounded_channel().0).await?,
    };

    let result = check_store(&node, mode).await;
    node.executor.shards.close();
    result
}

pub async fn check_store(node: &Node, mode: Mode) -> Result<Verification, EngineError> {
    if mode != Mode::Verify {
        node.catalog.require_no_older_nodes().await?;

        // A catalog that has lost a resource may also have lost snapshots, which would look like leaks.
        let mut report = check_keys(node, Mode::Verify).await?;
        if report.problems.iter().any(|(_, problem)| *problem == Problem::Unlisted) {
            report.problems.retain(|(_, problem)| !mode.removes(problem));
            return Ok(report);
        }
    }

    check_keys(node, mode).await
}

pub async fn check_keys(node: &Node, mode: Mode) -> Result<Verification, EngineError> {
    let mut inventory = inventory::scan(&node.executor).await?;
    let owners = Owners::read(node).await?;

    let resources: Vec<_> = inventory.keys().cloned().collect();
    let shared: Vec<_> = inventory.values_mut().map(|found| std::mem::take(&mut found.shared)).collect();
    let mut unreferenced: HashSet<u64> = shared.iter().flatten().copied().collect();

    let mut report = Verification::default();
    for (key, found) in inventory {
        let checked = Check { node, owners: &owners, key: &key, mode }.run(found, &mut unreferenced, &mut report).await;
        record(&mut report, &key, checked)?;
    }

    for (key, ids) in resources.iter().zip(shared) {
        let checked =
            Check { node, owners: &owners, key, mode }.check_shared(&ids & &unreferenced, &resources, &mut report).await;
        record(&mut report, key, checked)?;
    }
    Ok(report)
}

/// Adds the reason to the report if a resource could not be checked.
fn record(report: &mut Verification, key: &str, checked: Result<(), EngineError>) -> Result<(), EngineError> {
    match checked {
        Err(EngineError::Stale) => report.busy.push(key.to_owned()),
        Err(EngineError::Corrupt(reason)) => report.problems.push((key.to_owned(), Problem::Corrupt(reason))),
        other => return other,
    }
    Ok(())
}
