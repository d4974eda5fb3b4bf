//! What the worker of an export subscription reports to the other nodes. The record is written only when something fails or
//! recovers.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::catalog::Catalog;
use crate::{
    broker::{Engine, Kind},
    connector::{
        ConnectorError,
        cluster::{liveness, records},
        record,
    },
    model::{
        Subscription,
        export::{Fault, FaultKind},
    },
};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    pub fault: Option<Fault>,
    /// When a message last failed, and why. The reason may quote the message.
    pub failure: Option<(u64, String)>,
    /// The ID of that message. An older record can lack it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub failed_message_id: String,
    /// The export was created without contacting its new database, so its worker must first find that database durable.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
}

fn record_name(incarnation: u64) -> String {
    format!("{}{incarnation:016x}", records::EXPORT_STATUS)
}

/// The statuses of all exports.
pub(crate) struct ExportStatuses {
    broker: Arc<dyn Engine>,
    catalog: Arc<Catalog>,
    /// Whether this node can run exports.
    has_destinations: bool,
}

impl ExportStatuses {
    pub(super) fn new(broker: Arc<dyn Engine>, catalog: Arc<Catalog>, has_destinations: bool) -> Self {
        Self { broker, catalog, has_destinations }
    }

    pub(crate) async fn read(&self, subscription: &Subscription) -> Result<Status, ConnectorError> {
        if !self.has_destinations && !liveness::is_any_exporting(self.broker.as_ref()).await? {
            return Ok(Status {
                fault: Some(FaultKind::Unmapped.because("no running node has EXPORTS_FILE")),
                ..Status::default()
            });
        }
        let found = self.catalog.read(Kind::System, &record_name(subscription.incarnation)).await?;
        Ok(found.map(|(status, _)| status).unwrap_or_default())
    }

    /// The default status deletes the record.
    pub(crate) async fn write(&self, incarnation: u64, status: &Status) -> Result<(), ConnectorError> {
        let (broker, name) = (self.broker.as_ref(), record_name(incarnation));
        let version = self.catalog.version(Kind::System, &name).await?;
        if *status != Status::default() || version.is_some() {
            let body = (*status != Status::default()).then(|| record::encode(status)).transpose()?;
            broker.change(records::change(&name, version.unwrap_or(records::ABSENT), body)).await?;
        }
        Ok(())
    }
}
