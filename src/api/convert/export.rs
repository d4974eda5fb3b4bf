//! Export configurations.

use prost_types::Duration;

use super::{duration_ms, pb};
use crate::model::export::{Avro, BigQuery, CloudStorage, Export, Fault};
use pb::cloud_storage_config::{AvroConfig, OutputFormat, TextConfig};

/// An empty configuration is the same as none.
pub(super) fn export_draft(subscription: &pb::Subscription) -> Export {
    let bigquery = subscription.bigquery_config.clone().map(|config| BigQuery {
        table: config.table,
        use_topic_schema: config.use_topic_schema,
        use_table_schema: config.use_table_schema,
        write_metadata: config.write_metadata,
        drop_unknown_fields: config.drop_unknown_fields,
        service_account_email: config.service_account_email,
    });
    let millis = |Duration { seconds, nanos }| i64::saturating_mul(seconds, 1000).saturating_add(i64::from(nanos) / 1_000_000);
    let storage = subscription.cloud_storage_config.clone().map(|config| CloudStorage {
        bucket: config.bucket,
        filename_prefix: config.filename_prefix,
        filename_suffix: config.filename_suffix,
        filename_datetime_format: config.filename_datetime_format,
        text_config: matches!(config.output_format, Some(OutputFormat::TextConfig(_))),
        avro_config: match config.output_format {
            Some(OutputFormat::AvroConfig(AvroConfig { write_metadata, use_topic_schema })) => {
                Some(Avro { write_metadata, use_topic_schema })
            }
            _ => None,
        },
        max_duration: config.max_duration.map_or(0, millis),
        max_bytes: config.max_bytes,
        max_messages: config.max_messages,
        service_account_email: config.service_account_email,
    });
    Export {
        bigquery_config: bigquery.filter(|config| *config != BigQuery::default()),
        cloud_storage_config: storage.filter(|config| *config != CloudStorage::default()),
    }
}

/// A subscription that has only its export and its state.
pub(super) fn export_fields(export: Export, fault: Option<&Fault>) -> pb::Subscription {
    let state = fault.map_or("ACTIVE", |fault| fault.kind.state());
    let bigquery_config = export.bigquery_config.map(|config| pb::BigQueryConfig {
        table: config.table,
        use_topic_schema: config.use_topic_schema,
        use_table_schema: config.use_table_schema,
        write_metadata: config.write_metadata,
        drop_unknown_fields: config.drop_unknown_fields,
        service_account_email: config.service_account_email,
        state: pb::big_query_config::State::from_str_name(state).unwrap_or_default().into(),
    });
    let cloud_storage_config = export.cloud_storage_config.map(|config| pb::CloudStorageConfig {
        bucket: config.bucket,
        filename_prefix: config.filename_prefix,
        filename_suffix: config.filename_suffix,
        filename_datetime_format: config.filename_datetime_format,
        output_format: match config.avro_config {
            Some(Avro { write_metadata, use_topic_schema }) => {
                Some(OutputFormat::AvroConfig(AvroConfig { write_metadata, use_topic_schema }))
            }
            None => config.text_config.then_some(OutputFormat::TextConfig(TextConfig {})),
        },
        max_duration: Some(duration_ms(config.max_duration.unsigned_abs())),
        max_bytes: config.max_bytes,
        max_messages: config.max_messages,
        service_account_email: config.service_account_email,
        state: pb::cloud_storage_config::State::from_str_name(state).unwrap_or_default().into(),
    });
    let state = if fault.is_some() { pb::subscription::State::ResourceError } else { pb::subscription::State::Active };
    pb::Subscription { bigquery_config, cloud_storage_config, state: state.into(), ..pb::Subscription::default() }
}
