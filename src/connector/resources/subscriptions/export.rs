//! The export configuration of a subscription: how it is updated and checked.

use std::{collections::BTreeSet, sync::Arc};

use async_trait::async_trait;
use serde_json::Value;

use super::Stored;
use crate::{
    broker::{Engine, Findings},
    budget::Pools,
    connector::{
        ConnectorConfig, ConnectorError,
        draft::SubscriptionDraft,
        error::UnusableDestination,
        resources::{
            export_status::{ExportStatuses, Status},
            records::Records,
            schemas::TopicSchemas,
            validate,
        },
    },
    model::{
        PushConfig, Subscription,
        export::{Export, Fault, FaultKind},
        labels::HELPER_LABEL,
    },
};

const BIGQUERY: &str = "bigquery_config";
const CLOUD_STORAGE: &str = "cloud_storage_config";

/// The destinations that the operator has mapped.
#[async_trait]
pub(crate) trait Destinations: Send + Sync {
    /// Whether the subscription could be exported now. A database that `is_new` to it must also be durable. Returns the status
    /// that the export starts with.
    async fn check(
        &self,
        broker: &dyn Engine,
        schemas: &TopicSchemas,
        pools: &Pools,
        stored: &Stored,
        is_new: bool,
    ) -> Result<Status, Fault>;

    /// The durability of the databases that this node's exports write to.
    fn findings(&self) -> Vec<Findings>;
}

/// For servers that only validate requests.
pub(crate) struct AnyDestination;

#[async_trait]
impl Destinations for AnyDestination {
    async fn check(&self, _: &dyn Engine, _: &TopicSchemas, _: &Pools, _: &Stored, _: bool) -> Result<Status, Fault> {
        Ok(Status::default())
    }

    fn findings(&self) -> Vec<Findings> {
        Vec::new()
    }
}

/// `landline cutover` keeps an export configuration in such a subscription. It has no messages, and its topic has no schema.
pub(crate) fn is_cutover_record(subscription: &Subscription) -> bool {
    subscription.labels.get(HELPER_LABEL).is_some_and(|purpose| purpose == "cutover")
        && subscription.topic.id() == "landline-cutover"
}

/// Checks the configuration of an export, and its destination.
pub(crate) struct ExportChecks {
    pub(in crate::connector::resources) broker: Arc<dyn Engine>,
    pub(in crate::connector::resources) options: Arc<ConnectorConfig>,
    pub(in crate::connector::resources) pools: Arc<Pools>,
    pub(in crate::connector::resources) destinations: Option<Arc<dyn Destinations>>,
    pub(in crate::connector::resources) export_statuses: Arc<ExportStatuses>,
    pub(in crate::connector::resources) records: Arc<Records>,
    pub(in crate::connector::resources) topic_schemas: Arc<TopicSchemas>,
}

impl ExportChecks {
    /// Takes the export out of a draft. The emulator has no exports, and lists it as unsupported instead.
    pub(super) fn take_export(&self, draft: &mut SubscriptionDraft) -> Export {
        let export = std::mem::take(&mut draft.export);
        if !self.options.emulator {
            return export;
        }

        draft.exports.extend(export.bigquery_config.map(|_| BIGQUERY));
        draft.exports.extend(export.cloud_storage_config.map(|_| CLOUD_STORAGE));
        Export::default()
    }

    /// Ways in which confirmed messages can be lost, by the broker or by an export's destination.
    pub(crate) fn durability_risks(&self) -> BTreeSet<String> {
        let of_exports = self.export_findings().flat_map(|findings| findings.risks);
        self.broker.guarantee().risks.into_iter().chain(of_exports).collect()
    }

    /// Whether one of those risks would keep a new installation or export from starting.
    pub(crate) fn has_durability_objection(&self) -> bool {
        self.broker.has_objection() || self.export_findings().any(|findings| findings.objection.is_some())
    }

    fn export_findings(&self) -> impl Iterator<Item = Findings> {
        self.destinations.iter().flat_map(|destinations| destinations.findings())
    }

    /// Whether the subscription does not yet write to the dataset that it names.
    async fn has_new_dataset(&self, next: &Stored) -> Result<bool, ConnectorError> {
        fn dataset(stored: &Stored) -> Option<String> {
            Some(stored.export.bigquery_config.as_ref()?.dataset_and_table()?.0)
        }

        if dataset(next).is_none() {
            return Ok(false);
        }
        match self.records.read_stored_subscription(&next.subscription.name).await {
            Ok((before, _)) => {
                Ok(dataset(&before) != dataset(next) || self.export_statuses.read(&before.subscription).await?.is_new)
            }
            Err(ConnectorError::NotFound(_)) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns the status that the export starts with.
    pub(super) async fn check_destination(&self, stored: &Stored) -> Result<Status, ConnectorError> {
        let checked = match &self.destinations {
            _ if stored.export.is_none() => Ok(Status::default()),
            Some(destinations) => {
                let is_new = self.has_new_dataset(stored).await?;
                destinations.check(self.broker.as_ref(), &self.topic_schemas, &self.pools, stored, is_new).await
            }
            None => Err(FaultKind::Unmapped.because("this node has no EXPORTS_FILE")),
        };
        match checked {
            Err(fault) if fault.kind != FaultKind::SchemaMismatch || !is_cutover_record(&stored.subscription) => {
                tracing::info!(subscription = %stored.subscription.name, reason = fault.reason, "rejected an export destination");
                Err(ConnectorError::Destination(Box::new(UnusableDestination::new(&stored.export, fault))))
            }
            checked => Ok(checked.unwrap_or_default()),
        }
    }

    pub(super) fn check_combination(&self, Stored { subscription, export, .. }: &Stored) -> Result<(), ConnectorError> {
        if export.is_none() {
            return Ok(());
        }
        let has_both = export.bigquery_config.is_some() && export.cloud_storage_config.is_some();
        if has_both || !subscription.push_config.endpoint.is_empty() || self.options.is_bridged(subscription) {
            let text =
                "A subscription can have only one of push_config, bigquery_config, cloud_storage_config and a Redis stream.";
            return Err(ConnectorError::Text(text.into()));
        }
        if subscription.enable_exactly_once_delivery {
            return Err(ConnectorError::argument("enable_exactly_once_delivery", "must not be true for an export subscription"));
        }
        let seconds = min_ack_deadline_seconds(export);
        if subscription.ack_deadline_seconds < seconds {
            let why = format!("must be at least cloud_storage_config.max_duration, which is {seconds} seconds");
            return Err(ConnectorError::argument("ack_deadline_seconds", why));
        }
        Ok(())
    }
}

pub(super) fn min_ack_deadline_seconds(export: &Export) -> u32 {
    export.cloud_storage_config.as_ref().map_or(0, |config| config.max_duration.unsigned_abs().div_ceil(1000) as u32)
}

/// Copies the masked parts of `given`. A delivery type that the mask sets replaces one that it does not name.
pub(super) fn update(stored: &mut Stored, given: &Export, mask: &[String]) -> Result<(), ConnectorError> {
    let is_under = |path: &str, field: &str| path.split('.').next() == Some(field);
    let names = |field: &str| mask.iter().any(|path| is_under(path, field));
    let internal = |error: serde_json::Error| ConnectorError::Internal(format!("cannot merge an export configuration: {error}"));
    let (mut merged, from) =
        (serde_json::to_value(&stored.export).map_err(internal)?, serde_json::to_value(given).map_err(internal)?);
    for path in mask.iter().filter(|path| is_under(path, BIGQUERY) || is_under(path, CLOUD_STORAGE)) {
        copy_path(&mut merged, &from, path);
    }
    let export = &mut stored.export;
    *export = serde_json::from_value(merged).map_err(internal)?;
    if let Some(config) = export.cloud_storage_config.as_mut().filter(|config| config.text_config && config.avro_config.is_some())
    {
        config.text_config = given.cloud_storage_config.as_ref().is_some_and(|given| given.text_config);
        config.avro_config.take_if(|_| config.text_config);
    }
    let push = &mut stored.subscription.push_config;
    let is_replaced = (names("push_config") && !push.endpoint.is_empty())
        || (names(BIGQUERY) && export.bigquery_config.is_some())
        || (names(CLOUD_STORAGE) && export.cloud_storage_config.is_some());
    if is_replaced && !names("push_config") {
        *push = PushConfig::default();
    }
    export.bigquery_config.take_if(|_| is_replaced && !names(BIGQUERY));
    export.cloud_storage_config.take_if(|_| is_replaced && !names(CLOUD_STORAGE));
    validate::export(export)
}

/// Both values are objects or null.
fn copy_path(to: &mut Value, from: &Value, path: &str) {
    match path.split_once('.') {
        Some((first, _)) if to[first].is_null() && from[first].is_null() => {}
        Some((first, rest)) => copy_path(&mut to[first], &from[first], rest),
        None if from[path].is_null() => drop(to.as_object_mut().map(|fields| fields.remove(path))),
        None => to[path] = from[path].clone(),
    }
}
