//! The bucket `lake` and the dataset `shop.sales` of one side.

use std::{collections::HashMap, fs, path::PathBuf};

use apache_avro::types::Value as Avro;
use base64::{Engine, prelude::BASE64_STANDARD};
use landline::api::proto::pubsub::PubsubMessage;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fixture::postgres::Postgres;

pub struct Store<'a> {
    directory: TempDir,
    database: Option<&'a Postgres>,
    schema: &'static str,
}

impl<'a> Store<'a> {
    /// The dataset is this schema of the database, if there is one.
    pub fn new(database: Option<&'a Postgres>, schema: &'static str) -> Self {
        let store = Self { directory: tempfile::tempdir().unwrap(), database, schema };
        fs::create_dir(store.bucket()).unwrap();
        let mut mapping =
            json!({"buckets": {"lake": {"url": format!("file://{}", store.bucket().display()), "projects": ["*"]}}});
        if let Some(database) = database {
            database.sql(&format!("CREATE SCHEMA {schema} AUTHORIZATION landline"));
            mapping["datasets"] = json!({"shop.sales": {"url": database.url(), "schema": schema, "projects": ["*"]}});
        }
        fs::write(store.exports_file(), mapping.to_string()).unwrap();
        store
    }

    pub fn exports_file(&self) -> String {
        self.directory.path().join("exports.json").to_str().unwrap().to_owned()
    }

    pub fn bucket(&self) -> PathBuf {
        self.directory.path().join("lake")
    }

    /// Runs statements in the dataset. Without a database, there is no output.
    pub fn sql(&self, statements: &str) -> String {
        let statements = format!("SET ROLE landline; SET search_path = {}; {statements}", self.schema);
        self.database.map(|database| database.sql(&statements)).unwrap_or_default()
    }

    /// Creates a table for an export with `writeMetadata`.
    pub fn create_table(&self, id: &str) {
        self.sql(&format!(
            "CREATE TABLE {id} (subscription_name text, message_id text, publish_time timestamptz, attributes jsonb, data bytea)"
        ));
    }

    /// The contents of the complete files under a prefix.
    pub fn files(&self, prefix: &str) -> Vec<Vec<u8>> {
        let entries = fs::read_dir(self.bucket().join(prefix)).into_iter().flatten().map(Result::unwrap);
        let complete = entries.filter(|entry| !entry.file_name().to_str().unwrap().starts_with('.'));
        complete.map(|entry| fs::read(entry.path()).unwrap()).collect()
    }

    /// The messages that were exported with their metadata, to the table or as Avro files under the prefix with this name.
    pub fn messages(&self, id: &str) -> Vec<PubsubMessage> {
        let rows = self.sql(&format!("SELECT jsonb_build_array(message_id, attributes, encode(data, 'base64')) FROM {id}"));
        let mut messages = Vec::new();
        for row in rows.lines() {
            let (message_id, attributes, data): (String, _, String) = serde_json::from_str(row).unwrap();
            let data = BASE64_STANDARD.decode(data).unwrap().into();
            messages.push(PubsubMessage { message_id, attributes, data, ..PubsubMessage::default() });
        }
        for file in self.files(id) {
            for record in apache_avro::Reader::new(&file[..]).unwrap() {
                let Avro::Record(fields) = record.unwrap() else { panic!("not a record") };
                let fields: HashMap<_, _> = fields.into_iter().collect();
                let json = |name: &str| Value::try_from(fields[name].clone()).unwrap();
                messages.push(PubsubMessage {
                    message_id: serde_json::from_value(json("message_id")).unwrap(),
                    attributes: serde_json::from_value(json("attributes")).unwrap(),
                    data: serde_json::from_value::<Vec<u8>>(json("data")).unwrap().into(),
                    ..PubsubMessage::default()
                });
            }
        }
        messages
    }
}
