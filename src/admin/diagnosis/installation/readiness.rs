//! Why a node is not ready.

use std::time::Duration;

use tokio::time::timeout;

use super::node::broker_full;
use crate::{
    admin::Admin,
    broker::{Engine, EngineError},
    connector::diagnosis::{
        causes::{self, Cause},
        installation::NodeFinding,
        status::State,
    },
};

/// The states that have a remedy of their own, each with its summary and the words by which the brokers and the engines report it.
const STATES: [(&Cause, &str, &[&str]); 2] = [
    (
        causes::BROKER_READ_ONLY,
        "The broker is read-only, so requests fail.",
        &["read-only", "read only", "READONLY", "is a replica", "no longer the primary"],
    ),
    (
        causes::BROKER_LACKS_REPLICAS,
        "The broker lacks the replicas that must confirm its writes, so requests fail.",
        &["replicas are", "replicas have", "good replicas", "standbys", "synchronous standby"],
    ),
];

pub(super) async fn check(admin: &Admin, wait: Duration) -> Option<NodeFinding> {
    let Some(connector) = admin.connector() else {
        let error = admin.observed.start_error.lock().clone();
        return Some(unavailable(error.unwrap_or_else(|| "the broker has not been opened yet".into())));
    };

    let check_broker = || async {
        match timeout(wait, ready_with_space(connector.engine().as_ref())).await {
            Err(_) => Some(unavailable(format!("the broker did not respond within {} seconds", wait.as_secs()))),
            Ok(Err(EngineError::Full(error))) => Some(broker_full(error)),
            Ok(Err(error)) => Some(unavailable(error.to_string())),
            Ok(Ok(())) => None,
        }
    };

    // The probe has a short timeout, so one failure can be due to load.
    let finding = check_broker().await;
    if finding.is_some() || (admin.ready)().await || (admin.ready)().await {
        return finding;
    }

    // The broker may have failed in the meantime.
    check_broker().await.or_else(|| {
        let evidence = vec!["its readiness check fails".into()];
        Some(NodeFinding::new(causes::NODE_NOT_READY, State::Error, "The node is not ready.", evidence).affecting_clients())
    })
}

/// A full broker stays ready, and can be full before it has rejected a publish.
async fn ready_with_space(engine: &dyn Engine) -> Result<(), EngineError> {
    engine.ready().await?;

    let bulk = engine.bulk();
    match bulk.used_percent().await {
        Ok(percent @ 100..) => Err(EngineError::Full(format!("the broker uses {percent}% of its capacity"))),
        _ => Ok(()),
    }
}

fn unavailable(error: String) -> NodeFinding {
    let state = STATES.iter().find(|(.., words)| words.iter().any(|words| error.contains(words)));
    let (cause, summary) = match state {
        Some((cause, summary, _)) => (*cause, *summary),
        None => (causes::BROKER_UNAVAILABLE, "The broker is unavailable, so requests fail."),
    };
    NodeFinding::new(cause, State::Error, summary, vec![error]).affecting_clients()
}
