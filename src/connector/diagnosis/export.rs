//! Causes that stop or slow an export subscription.

use super::{Diagnostics, ERROR, Facts, Finding, WARNING, causes, duration};
use crate::{
    connector::{
        ConnectorError,
        observer::{
            activity::{Consumer, ConsumerKind},
            protected::{FromBacklog, FromDestination, Protected},
        },
    },
    model::{Subscription, SubscriptionName, export::FaultKind},
};

/// How long a failed message is reported. Longer than the longest retry backoff.
const FAILURE_MS: u64 = 660_000;
/// How much older than a file's `max_duration` the backlog of a healthy export can be.
const LAG_MS: u64 = 300_000;

pub(super) struct Export {
    destination: String,
    max_duration_ms: u64,
    fault: Option<Fault>,
    failure: Option<Failure>,
}

struct Fault {
    kind: FaultKind,
    /// The reason, if it names nothing of the installation.
    public_reason: Option<String>,
    reason: Protected<String, FromDestination>,
    detail: Option<Protected<String, FromDestination>>,
}

/// The last message that could not be exported.
struct Failure {
    at_ms: u64,
    message_id: String,
    reason: Protected<String, FromBacklog>,
}

impl Export {
    /// `None` unless it is an export subscription.
    pub async fn of(diagnostics: &Diagnostics, name: &SubscriptionName) -> Result<Option<Self>, ConnectorError> {
        let (stored, _) = diagnostics.resources.records.read_stored_subscription(name).await?;
        let Some((_, destination)) = stored.export.destination() else { return Ok(None) };
        let status = diagnostics.resources.export_statuses.read(&stored.subscription).await?;

        let fault = status.fault.map(|fault| Fault {
            kind: fault.kind,
            public_reason: matches!(fault.kind, FaultKind::Unmapped | FaultKind::SchemaMismatch | FaultKind::NotDurable)
                .then(|| fault.reason.clone()),
            reason: fault.reason.into(),
            detail: (!fault.detail.is_empty()).then(|| fault.detail.into()),
        });
        let failure =
            status.failure.map(|(at_ms, reason)| Failure { at_ms, message_id: status.failed_message_id, reason: reason.into() });

        Ok(Some(Self {
            destination: destination.to_owned(),
            max_duration_ms: stored.export.cloud_storage_config.as_ref().map_or(0, |config| config.max_duration.unsigned_abs()),
            fault,
            failure,
        }))
    }
}

/// Nodes report push and export workers alike.
pub(super) fn name_workers(subscription: &Subscription, consumers: &mut [Consumer]) {
    if subscription.push_config.endpoint.is_empty() {
        consumers.iter_mut().filter(|one| one.kind == ConsumerKind::Push).for_each(|worker| worker.kind = ConsumerKind::Export);
    }
}

pub(super) fn destination(facts: &Facts) -> Option<Finding> {
    let export = facts.export.as_ref()?;
    let fault = export.fault.as_ref()?;
    let reason = fault.public_reason.as_ref().or_else(|| fault.reason.reveal(&facts.reveal));
    let reason = reason.cloned().unwrap_or_else(|| format!("The cause is: {}", facts.quote(&fault.reason)));
    let detail = fault.detail.as_ref().map(|detail| format!("The error was: {}", facts.quote(detail)));
    Some(Finding {
        cause: match fault.kind {
            FaultKind::Unmapped => causes::EXPORT_UNMAPPED,
            FaultKind::NotFound => causes::EXPORT_NOT_FOUND,
            FaultKind::PermissionDenied => causes::EXPORT_DENIED,
            FaultKind::SchemaMismatch => causes::EXPORT_SCHEMA_MISMATCH,
            FaultKind::NotDurable => causes::EXPORT_NOT_DURABLE,
            FaultKind::Unavailable => causes::EXPORT_UNAVAILABLE,
        },
        severity: ERROR,
        summary: format!("Export to {} is paused in the state {}.", export.destination, fault.kind.state()),
        evidence: [Some(reason), detail, Some(facts.describe_backlog())].into_iter().flatten().collect(),
    })
}

pub(super) fn messages(facts: &Facts) -> Option<Finding> {
    let Failure { at_ms, message_id, reason } = facts.export.as_ref()?.failure.as_ref()?;
    let message = match message_id.as_str() {
        "" => "A message".into(),
        id => format!("Message {id}"),
    };
    (facts.since(*at_ms) < FAILURE_MS).then(|| Finding {
        cause: causes::EXPORT_MESSAGES_FAILING,
        severity: WARNING,
        summary: "Some messages cannot be exported.".into(),
        evidence: vec![
            format!("{message} failed {} ago: {}", duration(facts.since(*at_ms)), facts.quote(reason)),
            facts.describe_backlog(),
        ],
    })
}

pub(super) fn lag(facts: &Facts) -> Option<Finding> {
    let export = facts.export.as_ref().filter(|export| export.fault.is_none())?;
    (facts.waiting() > 0 && facts.oldest_age_ms() > export.max_duration_ms + LAG_MS).then(|| Finding {
        cause: causes::EXPORT_LAGGING,
        severity: WARNING,
        summary: format!("Export to {} is behind.", export.destination),
        evidence: vec![facts.describe_backlog()],
    })
}
