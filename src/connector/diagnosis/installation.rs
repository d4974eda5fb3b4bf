//! Findings about the broker and the nodes, as nodes send them to each other.

use std::sync::Weak;

use serde::{Deserialize, Serialize};

use super::{Diagnostics, causes::Cause, status::State};
use crate::connector::{ConnectorError, peers::Query};

/// It owns its texts, so that a node can pass on a cause that only a later release knows.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct NodeFinding {
    pub cause: String,
    /// A warning is about something that has not failed yet.
    pub severity: State,
    /// The same on every node. It names no file, host or resource.
    pub summary: String,
    pub remedy: String,
    pub evidence: Vec<String>,
    /// Whether it can affect the clients of any subscription. Every caller may see such a finding, without its evidence.
    pub affects_clients: bool,
}

impl NodeFinding {
    pub fn new(cause: &Cause, severity: State, summary: impl Into<String>, evidence: Vec<String>) -> Self {
        let (name, remedy) = (cause.name.into(), cause.remedy.into());
        Self { cause: name, severity, summary: summary.into(), remedy, evidence, affects_clients: false }
    }

    pub fn affecting_clients(self) -> Self {
        Self { affects_clients: true, ..self }
    }
}

/// The part of a node that knows its files, its certificates and its counters.
pub(crate) trait NodeChecks: Send + Sync {
    /// Makes no request to the broker.
    fn findings(&self) -> Vec<NodeFinding>;
}

/// The replies of the other nodes that have a heartbeat.
#[derive(Default)]
pub(crate) struct OtherNodes {
    /// By node ID.
    pub findings: Vec<(String, Vec<NodeFinding>)>,
    pub unresponsive: Vec<String>,
    /// They do not know the query.
    pub older: Vec<String>,
}

impl Diagnostics {
    /// Makes this node tell the others what these checks find.
    pub(crate) fn report_from(&self, checks: Weak<dyn NodeChecks>) {
        let _ = self.peers.checks.set(Box::new(move || serde_json::json!(checks.upgrade().map(|checks| checks.findings()))));
    }

    pub(crate) async fn findings_of_other_nodes(&self) -> Result<OtherNodes, ConnectorError> {
        let mut replies = self.peers.poll::<Vec<NodeFinding>>(&Query::Findings).await?;
        replies.received.retain(|(node, _)| *node != self.options.node_id);
        replies.unreachable.retain(|node| !replies.unsupported.contains(node));
        replies.unsupported.retain(|node| *node != self.options.node_id);

        Ok(OtherNodes { findings: replies.received, unresponsive: replies.unreachable, older: replies.unsupported })
    }
}
