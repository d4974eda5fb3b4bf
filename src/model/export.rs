//! The configuration and state of export subscriptions. Field names are those of the API.

use serde::{Deserialize, Serialize};

/// At most one is set in a stored subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Export {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bigquery_config: Option<BigQuery>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cloud_storage_config: Option<CloudStorage>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BigQuery {
    pub table: String,
    pub use_topic_schema: bool,
    pub use_table_schema: bool,
    pub write_metadata: bool,
    pub drop_unknown_fields: bool,
    pub service_account_email: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CloudStorage {
    pub bucket: String,
    pub filename_prefix: String,
    pub filename_suffix: String,
    pub filename_datetime_format: String,
    /// The caller chose text, which is also the default.
    pub text_config: bool,
    pub avro_config: Option<Avro>,
    /// In milliseconds. 0 in a request means the default.
    pub max_duration: i64,
    /// 0 means no limit, here and below.
    pub max_bytes: i64,
    pub max_messages: i64,
    pub service_account_email: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Avro {
    pub write_metadata: bool,
    pub use_topic_schema: bool,
}

impl Export {
    pub fn is_none(&self) -> bool {
        self.bigquery_config.is_none() && self.cloud_storage_config.is_none()
    }

    /// The `delivery_type` in metrics, and the bucket or table.
    pub fn destination(&self) -> Option<(&'static str, &str)> {
        let table = self.bigquery_config.as_ref().map(|config| ("bigquery", config.table.as_str()));
        table.or(self.cloud_storage_config.as_ref().map(|config| ("cloud_storage", config.bucket.as_str())))
    }

    pub fn service_account(&self) -> &str {
        let of_table = self.bigquery_config.as_ref().map(|config| &config.service_account_email);
        of_table.or(self.cloud_storage_config.as_ref().map(|config| &config.service_account_email)).map_or("", String::as_str)
    }
}

impl BigQuery {
    /// Splits the name into `project.dataset` and the table.
    pub fn dataset_and_table(&self) -> Option<(String, &str)> {
        let (rest, table) = self.table.rsplit_once('.')?;
        let (project, dataset) = rest.rsplit_once(['.', ':'])?;
        [project, dataset, table].iter().all(|part| !part.is_empty()).then(|| (format!("{project}.{dataset}"), table))
    }
}

/// Why a destination cannot be written to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fault {
    pub kind: FaultKind,
    /// May name hosts and paths, so API callers see it only for a schema mismatch.
    pub reason: String,
    /// The destination's own words. They can quote messages and credentials, so they need the admin password and are not logged.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

impl Fault {
    pub fn quoting(self, detail: &str) -> Self {
        Self { detail: super::text::clipped(detail).into_owned(), ..self }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FaultKind {
    /// The operator has not mapped the destination for the subscription's project.
    Unmapped,
    NotFound,
    PermissionDenied,
    SchemaMismatch,
    /// The export is new, and one failure of the destination would lose what it has confirmed.
    NotDurable,
    #[serde(other)]
    Unavailable,
}

impl FaultKind {
    pub fn because(self, reason: impl ToString) -> Fault {
        Fault { kind: self, reason: reason.to_string(), detail: String::new() }
    }

    /// The name of the configuration's state in the API, which has none for an unreachable destination.
    pub fn state(self) -> &'static str {
        match self {
            Self::Unmapped | Self::PermissionDenied => "PERMISSION_DENIED",
            Self::NotFound | Self::NotDurable | Self::Unavailable => "NOT_FOUND",
            Self::SchemaMismatch => "SCHEMA_MISMATCH",
        }
    }
}
