//! The diagnosis of the broker and the nodes: the conditions of the alerts that are about no single subscription.
//!
//! It needs no working broker. A node then reports its own state, and that it could not examine the others.

mod node;
mod readiness;
#[cfg(test)]
mod tests;
mod trends;

use std::time::Duration;

use tokio::time::timeout;

pub(in crate::admin) use self::trends::{Trends, sample};
use crate::{
    admin::{Admin, access::Access},
    connector::{
        Connector,
        diagnosis::{
            causes,
            installation::{NodeChecks, NodeFinding, OtherNodes},
            status::State,
        },
    },
};

/// Longer than the nodes have to reply.
pub(crate) const FULL_WAIT: Duration = Duration::from_secs(8);
/// A caller who may not see the nodes learns only that the diagnosis is incomplete.
const MISSED_NODE: [&str; 2] = [causes::NODE_NOT_EXAMINED.name, causes::NODE_UNRESPONSIVE.name];

impl Admin {
    /// The findings that the caller may see, the most urgent first. The broker and the other nodes have `wait` to respond.
    pub(crate) async fn diagnose_installation(&self, access: &Access, wait: Duration) -> Vec<NodeFinding> {
        let ask_others = async {
            let connector = self.connector()?;
            timeout(wait, connector.diagnostics.findings_of_other_nodes()).await.ok()?.ok()
        };
        let (unready, others) = tokio::join!(readiness::check(self, wait), ask_others);

        let own_id = self.connector().map(|connector| connector.config().node_id.as_str());
        let mut findings = Vec::new();
        merge(&mut findings, own_id, unready.into_iter().chain(self.findings()));
        for (id, of_node) in others.iter().flat_map(|others| &others.findings) {
            merge(&mut findings, Some(id), of_node.iter().cloned());
        }

        let has_broker_failed = findings.iter().any(|finding| finding.cause.starts_with("broker_"));
        if self.connector().is_none_or(|connector| connector.engine().capabilities().multiple_nodes) {
            findings.extend(missing_nodes(others, has_broker_failed));
        }

        let full = findings.iter_mut().find(|finding| finding.cause == causes::BROKER_FULL.name);
        if let Some((full, connector)) = full.zip(self.connector()) {
            let largest = timeout(wait, largest_backlog(connector)).await.ok().flatten();
            full.evidence.extend(largest.map(|name| format!("The largest backlog is in {name}.")));
        }

        if !access.sees_installation() {
            let has_missed_node = findings.iter().any(|finding| MISSED_NODE.contains(&finding.cause.as_str()));
            findings.retain(|finding| finding.affects_clients);
            findings.extend(has_missed_node.then(|| not_examined(Vec::new())));
            findings.iter_mut().for_each(|finding| finding.evidence.clear());
        }
        findings.sort_by_key(|finding| finding.severity);
        findings
    }
}

/// Adds the findings of a node. Those that other nodes have too gain only evidence.
fn merge(all: &mut Vec<NodeFinding>, node: Option<&str>, findings: impl Iterator<Item = NodeFinding>) {
    let node = node.map_or_else(|| "This node".into(), |id| format!("Node {id}"));
    for mut finding in findings {
        finding.evidence.iter_mut().for_each(|evidence| *evidence = format!("{node}: {evidence}"));

        match all.iter_mut().find(|known| known.cause == finding.cause && known.summary == finding.summary) {
            Some(known) => known.evidence.append(&mut finding.evidence),
            None => all.push(finding),
        }
    }
}

fn not_examined(evidence: Vec<String>) -> NodeFinding {
    NodeFinding::new(causes::NODE_NOT_EXAMINED, State::Unknown, "Other nodes could not be examined.", evidence)
}

/// `others` is `None` if they could not be asked. Nodes reply through the broker, so they are not blamed if it has failed.
fn missing_nodes(others: Option<OtherNodes>, has_broker_failed: bool) -> Vec<NodeFinding> {
    let Some(OtherNodes { unresponsive, older, .. }) = others else { return vec![not_examined(Vec::new())] };

    let mut silent: Vec<_> = unresponsive.iter().map(|id| format!("Node {id} did not reply.")).collect();
    let mut unexamined: Vec<_> = older.iter().map(|id| format!("Node {id} runs an earlier release, or is starting.")).collect();
    if has_broker_failed {
        unexamined.append(&mut silent);
    }

    let mut findings = Vec::new();
    if !silent.is_empty() {
        findings.push(NodeFinding::new(causes::NODE_UNRESPONSIVE, State::Error, "A node does not respond.", silent));
    }
    if !unexamined.is_empty() {
        findings.push(not_examined(unexamined));
    }
    findings
}

async fn largest_backlog(connector: &Connector) -> Option<String> {
    if let Some(name) = connector.engine().largest_backlog().await {
        return Some(name);
    }

    let resources = connector.monitor.inventory.resources();
    let sizes = resources.subscriptions.values().filter_map(|item| Some((item.stats.as_ref()?.backlog_bytes, item)));
    let (_, largest) = sizes.filter(|(bytes, _)| *bytes > 0).max_by_key(|(bytes, _)| *bytes)?;
    Some(largest.summary.name.to_string())
}
