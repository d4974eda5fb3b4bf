//! Audit records of changes to resources.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, timeout_at};

use super::{catalog::Catalog, records::Records};
use crate::{
    audit::{self, Actor, AuditLog, Record, method},
    connector::ConnectorError,
    model::SubscriptionName,
    rules::controls::Controls,
};

/// A subscription whose backlog cannot be read must remain deletable.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(2);

/// Adds what is stored about a resource to the audit record of its change.
pub(crate) struct Auditor {
    pub(super) audit_log: AuditLog,
    pub(super) catalog: Arc<Catalog>,
    pub(super) records: Arc<Records>,
}

impl Auditor {
    /// Whether the subscription that a request is about to update is paused. `None` for other requests.
    pub(crate) async fn is_paused_before(&self, record: &Record) -> Option<bool> {
        let name = SubscriptionName::parse(record.resource()).ok().filter(|_| record.method == method::UPDATE_SUBSCRIPTION)?;
        let (stored, _) = self.records.read_stored_subscription(&name).await.ok()?;
        Some(Controls::of(&stored.subscription.labels).is_paused)
    }

    /// Adds the size of the backlog if the change can discard it, and the topic that the subscription leaves. Call this before the
    /// change.
    pub(crate) async fn with_backlog(&self, mut record: Record) -> Record {
        let name = SubscriptionName::parse(record.resource()).ok().filter(|_| method::WITH_BACKLOG.contains(&record.method));
        let Some(name) = name else { return record };
        let deadline = Instant::now() + BACKLOG_TIMEOUT;

        if record.method != method::SEEK
            && let Ok(Ok(Some(entry))) = timeout_at(deadline, self.catalog.subscription(&name)).await
            && !entry.subscription.detached
        {
            record = record.with_topic(entry.subscription.topic.as_str());
        }
        if let Ok(Ok(stats)) = timeout_at(deadline, self.records.backlog(&name)).await {
            record.backlog = Some((stats.undelivered_messages, stats.backlog_bytes));
        }
        record
    }

    /// Deletes an expired resource, and records that unless another node was first.
    pub(in crate::connector) async fn expire(
        &self,
        method: &'static str,
        name: &str,
        delete: impl Future<Output = Result<bool, ConnectorError>>,
    ) -> Result<(), ConnectorError> {
        let record = self.with_backlog(Record::new(Actor::system("expiration"), method, name)).await;
        if audit::acting(&record, delete).await? {
            self.audit_log.record(&record);
        }
        Ok(())
    }
}
