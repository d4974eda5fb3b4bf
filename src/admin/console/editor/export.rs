//! The BigQuery and Cloud Storage parts of a subscription's form.

use super::{Field, Form, Problem, Role};
use crate::{
    connector::error::UnusableDestination,
    model::export::{Avro, BigQuery, CloudStorage, Export, FaultKind},
};

const COLUMNS: &[&str] = &["The payload in the column data", "Use the topic schema", "Use the table schema"];
const FORMATS: &[&str] = &["Text", "Avro", "Avro with the topic schema"];

pub fn fields(current: Option<&Export>) -> Vec<Field> {
    let current = current.cloned().unwrap_or_default();
    let table = table_fields(current.bigquery_config.unwrap_or_default()).map(|field| field.updates("bigquery_config"));
    let bucket =
        bucket_fields(current.cloud_storage_config.unwrap_or_default()).map(|field| field.updates("cloud_storage_config"));
    table.into_iter().chain(bucket).collect()
}

fn table_fields(config: BigQuery) -> [Field; 4] {
    let columns = usize::from(config.use_topic_schema) + 2 * usize::from(config.use_table_schema);
    [
        Field::text("table", "BigQuery table", Some(config.table))
            .hint("PROJECT.DATASET.TABLE. The dataset must be in EXPORTS_FILE.")
            .role(Role::Destination)
            .section("Export to BigQuery"),
        Field::select("columns", "Columns", COLUMNS, columns),
        Field::checkbox("table_metadata", "Write metadata columns", config.write_metadata),
        Field::checkbox("drop_unknown_fields", "Drop unknown fields", config.drop_unknown_fields),
    ]
}

fn bucket_fields(config: CloudStorage) -> [Field; 9] {
    let limit = |limit: i64| (limit != 0).then(|| limit.to_string());
    let format = config.avro_config.map_or(0, |avro| 1 + usize::from(avro.use_topic_schema));
    [
        Field::text("bucket", "Cloud Storage bucket", Some(config.bucket))
            .hint("The bucket must be in EXPORTS_FILE.")
            .role(Role::Destination)
            .section("Export to Cloud Storage"),
        Field::text("filename_prefix", "File name prefix", Some(config.filename_prefix)),
        Field::text("filename_suffix", "File name suffix", Some(config.filename_suffix)),
        Field::text("filename_datetime_format", "File name date and time format", Some(config.filename_datetime_format))
            .hint("The default is YYYY-MM-DDThh:mm:ss+00:00."),
        Field::select("file_format", "File format", FORMATS, format),
        Field::checkbox(
            "file_metadata",
            "Write metadata to Avro files",
            config.avro_config.is_some_and(|avro| avro.write_metadata),
        ),
        Field::duration("max_duration", "Maximum file duration", Some(config.max_duration.unsigned_abs()).filter(|ms| *ms > 0))
            .hint("1m to 10m, and no more than the ack deadline. The default is 5m."),
        Field::text("max_bytes", "Maximum bytes per file", limit(config.max_bytes)).hint("At least 1000, or empty."),
        Field::text("max_messages", "Maximum messages per file", limit(config.max_messages)).hint("At least 1000, or empty."),
    ]
}

/// What the form has no field for is taken from `current`.
pub fn parse(form: &Form, current: Option<&Export>) -> Result<Export, Problem> {
    form.check_requires(&["columns", "table_metadata", "drop_unknown_fields"], "table")?;
    let file_options = [
        "filename_prefix",
        "filename_suffix",
        "filename_datetime_format",
        "file_format",
        "file_metadata",
        "max_duration",
        "max_bytes",
        "max_messages",
    ];
    form.check_requires(&file_options, "bucket")?;
    let current = current.cloned().unwrap_or_default();
    let is_set = |name| !form.text(name).is_empty();
    Ok(Export {
        bigquery_config: is_set("table").then(|| table(form, current.bigquery_config.unwrap_or_default())).transpose()?,
        cloud_storage_config: is_set("bucket")
            .then(|| bucket(form, current.cloud_storage_config.unwrap_or_default()))
            .transpose()?,
    })
}

fn table(form: &Form, stored: BigQuery) -> Result<BigQuery, Problem> {
    let columns = form.choice("columns")?;
    Ok(BigQuery {
        table: form.text("table").into(),
        use_topic_schema: columns == 1,
        use_table_schema: columns == 2,
        write_metadata: form.flag("table_metadata")?,
        drop_unknown_fields: form.flag("drop_unknown_fields")?,
        ..stored
    })
}

fn bucket(form: &Form, stored: CloudStorage) -> Result<CloudStorage, Problem> {
    let (format, write_metadata) = (form.choice("file_format")?, form.flag("file_metadata")?);
    if format == 0 && write_metadata {
        return Err(form.invalid("file_format", "text files cannot have metadata"));
    }
    let max_duration = form.nonzero("max_duration", form.duration("max_duration")?.map(|span| span.whole_ms()))?;
    Ok(CloudStorage {
        bucket: form.text("bucket").into(),
        filename_prefix: form.verbatim("filename_prefix").into(),
        filename_suffix: form.verbatim("filename_suffix").into(),
        filename_datetime_format: form.text("filename_datetime_format").into(),
        text_config: stored.text_config && format == 0,
        avro_config: (format > 0).then_some(Avro { write_metadata, use_topic_schema: format == 2 }),
        max_duration: max_duration.try_into().unwrap_or(i64::MAX),
        max_bytes: form.limit("max_bytes")?,
        max_messages: form.limit("max_messages")?,
        ..stored
    })
}

/// Only administrators may see where a destination is, or whether it is mapped for another project.
pub fn rejected(form: &Form, unusable: &UnusableDestination, is_admin: bool) -> Problem {
    let is_shown = is_admin || unusable.kind == FaultKind::SchemaMismatch;
    let reason = if is_shown { &unusable.reason } else { "it is unavailable, or not mapped for this project" };
    let field = if unusable.export_type == "bigquery" { "table" } else { "bucket" };
    form.invalid(field, &format!("Cannot export to {}: {reason}", unusable.name))
}
