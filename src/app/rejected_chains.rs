//! Stops a rolling restart that would put a rejected certificate chain into use.
//!
//! A starting node cannot judge its chain alone: it has no working chain to compare it with, and some clients accept chains that
//! others reject. A running node therefore records in the broker which chain it has rejected, and no node starts with that chain
//! while that node is alive.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Error;
use crate::{
    admin::ListenerTls,
    broker::{Engine, EngineError, Kind},
    connector::{
        Connector,
        cluster::{
            liveness,
            records::{self, REJECTED_CHAINS},
        },
    },
    settings::keys::ENVIRONMENT_PREFIX,
    tls::{Acceptor, RejectedChain},
};

/// How often a report is checked and written again, in case it failed or the broker lost it.
const RECHECK: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Report {
    /// Identifies the node's heartbeat.
    instance: String,
    node_id: String,
    chain: RejectedChain,
}

/// Fails if a running node has rejected a chain that this node would use.
pub(super) async fn check(broker: &dyn Engine, tls: &ListenerTls) -> Result<(), Error> {
    if tls.iter().next().is_none() || !broker.capabilities().multiple_nodes {
        return Ok(());
    }

    for record in records::list(broker, REJECTED_CHAINS).await? {
        let Ok(Report { instance, node_id, chain }) = serde_json::from_slice(&record.body) else { continue };
        // The heartbeat of a killed node, such as this node's previous run, is valid for some more seconds.
        if !liveness::is_running(broker, |running| running.0 == instance).await? {
            records::delete(broker, &record.name, record.version).await;
            continue;
        }

        for (setting, acceptor) in [("TLS_CERT_FILE", &tls.api), ("ADMIN_TLS_CERT_FILE", &tls.admin)] {
            if acceptor.as_ref().is_some_and(|acceptor| acceptor.fingerprint() == chain.fingerprint) {
                return Err(Error::File(format!(
                    "{ENVIRONMENT_PREFIX}{setting}: not starting with a chain that the running node {node_id} has rejected: {}",
                    chain.reason
                )));
            }
        }
    }
    Ok(())
}

/// Reports this node's rejections from now on.
pub(super) fn start_reporting(connector: &Arc<Connector>, tls: &ListenerTls) {
    if connector.engine().capabilities().multiple_nodes {
        for (listener, acceptor) in tls.iter() {
            crate::util::task::spawn(report(connector.clone(), listener, acceptor.clone()));
        }
    }
}

async fn report(connector: Arc<Connector>, listener: &'static str, acceptor: Acceptor) {
    let instance = &connector.supervisor.membership.instance.0;
    let name = format!("{REJECTED_CHAINS}{instance}/{listener}");
    let mut rejections = acceptor.rejections();
    // The acceptor holds the sender, so waiting cannot fail.
    let _ = rejections.wait_for(Option::is_some).await;

    loop {
        let chain = rejections.borrow_and_update().clone();
        let report = chain.map(|chain| Report { instance: instance.clone(), node_id: connector.config().node_id.clone(), chain });
        if let Err(error) = store(connector.engine().as_ref(), &name, report.as_ref()).await {
            tracing::debug!(%error, "cannot update the report of a rejected certificate chain");
        }

        let _ = tokio::time::timeout(RECHECK, rejections.changed()).await;
    }
}

/// Writes or deletes the record, unless it is up to date.
async fn store(broker: &dyn Engine, name: &str, report: Option<&Report>) -> Result<(), EngineError> {
    let body: Option<Bytes> = report.map(|report| serde_json::json!(report).to_string().into());
    let stored = broker.get(Kind::System, name).await?;
    if stored.as_ref().map(|record| &record.body) == body.as_ref() {
        return Ok(());
    }

    let version = stored.map_or(records::ABSENT, |record| record.version);
    broker.change(records::change(name, version, body)).await?;

    if report.is_some() {
        tracing::warn!("no node will start with the rejected certificate chain while this node runs");
    } else {
        tracing::info!("this node no longer rejects a certificate chain");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_matches_its_fixture() {
        let stored = std::fs::read_to_string("tests/formats/rejected-chain.json").unwrap();
        let report: Report = serde_json::from_str(&stored).unwrap();
        assert_eq!(serde_json::to_string(&report).unwrap(), stored.trim_end());
    }
}
