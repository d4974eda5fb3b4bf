//! Which part of a message goes into which column.

use std::{borrow::Cow, collections::HashMap, fmt};

use bytes::Bytes;
use serde::{
    Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{
    blame::{Obstacle, Rejection},
    conversion,
    table::{ColumnType, Limit, MAX_NAME_BYTES, Table},
    value::{Parsed, Value},
};
use crate::{
    connector::schemas::export::TopicSchema,
    model::{
        export::{BigQuery, Fault, FaultKind},
        text::clipped,
    },
    rules::schema::Field,
    sinks::exports::{
        METADATA,
        outcomes::{Metadata, scan},
    },
};

const CHANGE_TYPE: &str = "_change_type";
const NO_CHANGE_DATA_CAPTURE: &str = "change data capture (_CHANGE_TYPE) is not supported";

pub(super) struct Row {
    /// A line in COPY's text format.
    pub line: Bytes,
    /// The indexes of the columns that the line omits, so that they get their defaults.
    pub defaults: Vec<usize>,
}

#[derive(Clone, Copy, PartialEq)]
enum Source {
    Field,
    Data,
    /// An index into [`METADATA`].
    Metadata(usize),
}

pub(super) struct Layout<'a> {
    config: &'a BigQuery,
    table: &'a Table,
    schema: Option<&'a TopicSchema>,
    subscription: &'a str,
    /// One for each column.
    sources: Vec<Source>,
    /// The columns that take fields, by their exact names and by their names in lowercase. An exact name takes precedence.
    by_name: HashMap<Cow<'a, str>, usize>,
    /// For each revision that was used, the field of each column.
    fields: HashMap<usize, Vec<Option<Field>>>,
}

/// The name that PostgreSQL gives a column that was created with this one.
fn shortened(name: &str) -> &str {
    (0..=MAX_NAME_BYTES).rev().find_map(|end| name.get(..end)).unwrap_or(name)
}

fn any_table(text: impl Into<String>) -> Rejection {
    Rejection::local(Obstacle::Message, text)
}

fn this_table(text: impl Into<String>) -> Rejection {
    Rejection::local(Obstacle::Columns, text)
}

impl<'a> Layout<'a> {
    /// Fails if no message could be written, or if the newest revision of the topic's schema does not fit the table.
    pub fn new(
        config: &'a BigQuery,
        table: &'a Table,
        schema: Option<&'a TopicSchema>,
        subscription: &'a str,
    ) -> Result<Self, Fault> {
        let names = || table.columns.iter().enumerate().map(|(index, column)| (Cow::from(&column.name), index));
        let mut by_name: HashMap<_, _> = names().rev().map(|(name, index)| (Cow::from(name.to_lowercase()), index)).collect();
        by_name.extend(names());
        let sources = vec![Source::Field; table.columns.len()];
        let mut layout = Self { config, table, schema, subscription, sources, by_name, fields: HashMap::new() };
        layout.assign().map_err(|why| FaultKind::SchemaMismatch.because(why))?;
        Ok(layout)
    }

    fn assign(&mut self) -> Result<(), String> {
        use ColumnType::{Bytes, Json, Text, Timestamp};
        if self.config.write_metadata {
            let types: [(&[ColumnType], &str); 4] =
                [(&[Text], "text"), (&[Text], "text"), (&[Timestamp], "timestamptz"), (&[Text, Json], "text or jsonb")];
            for (index, (kinds, expected)) in types.into_iter().enumerate() {
                self.reserve(METADATA[index], Source::Metadata(index), kinds, expected)?;
            }
        }
        match self.schema {
            Some(schema) => {
                drop(self.fields.insert(schema.newest, self.check_revision(schema, schema.newest).map_err(|why| why.text)?))
            }
            None if self.config.use_table_schema => {}
            None => self.reserve("data", Source::Data, &[Bytes, Text, Json], "bytea, text or jsonb")?,
        }
        for (index, column) in self.table.columns.iter().enumerate() {
            if column.is_required && !column.has_default && !self.may_fill(index) {
                return Err(format!("the column {} gets no value, so it must be nullable or have a default", column.name));
            }
            if !column.is_writable && self.may_fill(index) {
                return Err(format!("the role may not insert into the column {}", column.name));
            }
        }
        Ok(())
    }

    fn reserve(&mut self, name: &str, source: Source, kinds: &[ColumnType], expected: &str) -> Result<(), String> {
        let columns = &self.table.columns;
        let index =
            self.by_name.get(name).copied().filter(|index| kinds.contains(&columns[*index].kind) && !columns[*index].is_array);
        let index = index.ok_or_else(|| format!("the table needs a column {name} of type {expected}"))?;
        if matches!(columns[index].limit, Limit::Fraction(..3)) {
            return Err(format!("the column {name} must keep milliseconds"));
        }
        self.by_name.retain(|_, other| *other != index);
        self.sources[index] = source;
        Ok(())
    }

    fn may_fill(&self, index: usize) -> bool {
        let column = &self.table.columns[index];
        match self.schema {
            _ if self.sources[index] != Source::Field => true,
            Some(schema) => self.fields.get(&schema.newest).is_some_and(|fields| fields[index].is_some()),
            None => self.config.use_table_schema && column.is_writable && column.kind != ColumnType::Unsupported,
        }
    }

    /// The names of the columns that no message has a value for.
    pub fn unfilled(&self) -> Vec<String> {
        let columns = self.table.columns.iter().enumerate();
        columns.filter(|(index, _)| !self.may_fill(*index)).map(|(_, column)| column.name.clone()).collect()
    }

    /// Returns the field of each column.
    fn check_revision(&self, schema: &TopicSchema, revision: usize) -> Result<Vec<Option<Field>>, Rejection> {
        let mut fields: Vec<Option<Field>> = self.table.columns.iter().map(|_| None).collect();
        let decoder = schema.decoder(revision).map_err(any_table)?;
        for field in decoder.fields(schema.definition(revision)).map_err(any_table)? {
            let name = &field.name;
            let is_reserved = |reserved: &&str| reserved.replace('_', "").eq_ignore_ascii_case(&name.replace('_', ""));
            if self.config.write_metadata && METADATA.iter().any(is_reserved) {
                return Err(any_table(format!("the field {name} of the topic's schema is reserved for metadata")));
            }
            let Some(index) = self.column_of(name)? else { continue };
            let column = &self.table.columns[index];
            if !conversion::fits(&field.kind, column) {
                let kind = format!("{}{}", column.type_name, if column.is_array { "[]" } else { "" });
                return Err(this_table(format!("the field {name} cannot be written to a column of type {kind}")));
            }
            if field.is_optional && column.is_required && revision == schema.newest {
                return Err(this_table(format!("the field {name} is optional, so its column must be nullable")));
            }
            if let Some(other) = &fields[index] {
                return Err(this_table(format!("the fields {} and {name} have the same column", other.name)));
            }
            fields[index] = Some(field);
        }
        Ok(fields)
    }

    /// `None` if the field is dropped.
    fn column_of(&self, field: &str) -> Result<Option<usize>, Rejection> {
        if field.eq_ignore_ascii_case(CHANGE_TYPE) {
            return Err(any_table(NO_CHANGE_DATA_CAPTURE));
        }
        let name = shortened(field);
        match self.by_name.get(name).or_else(|| self.by_name.get(name.to_lowercase().as_str())) {
            None if !self.config.drop_unknown_fields => Err(this_table(format!(
                "the table has no column for the field {:?}, and drop_unknown_fields is not set",
                clipped(field)
            ))),
            found => Ok(found.copied()),
        }
    }

    pub fn row(&mut self, stored: &Bytes) -> Result<Row, Rejection> {
        let message = scan(stored).map_err(any_table)?;
        let (mut decoded, mut revision) = (None, None);
        if let Some(schema) = self.schema {
            let (index, encoding) = schema.revision_of(&message).map_err(any_table)?;
            if !self.fields.contains_key(&index) {
                self.fields.insert(index, self.check_revision(schema, index)?);
            }
            let json = schema.decoder(index).and_then(|decoder| decoder.to_row(message.data(), encoding));
            decoded =
                Some(json.map_err(|why| any_table(format!("the message cannot be decoded with the topic's schema: {why}")))?);
            revision = Some(index);
        }
        let values = match decoded.as_deref().or(self.config.use_table_schema.then(|| message.data())) {
            Some(json) => self.values(json)?,
            None => Vec::new(),
        };
        let fields = revision.and_then(|revision| self.fields.get(&revision));
        let metadata = self.config.write_metadata.then(|| Metadata::of(stored, &message)).transpose().map_err(any_table)?;

        let (mut line, mut defaults) = (Vec::with_capacity(stored.len() + 64), Vec::new());
        for (index, (column, source)) in self.table.columns.iter().zip(&self.sources).enumerate() {
            let field = fields.and_then(|fields| fields[index].as_ref());
            let is_unset =
                |json: &&str| field.is_some_and(|field| field.is_empty_when_unset) && conversion::is_unset(json, column);
            let json = values.get(index).copied().flatten().map(RawValue::get).filter(|json| !is_unset(json));
            let put = match (source, &metadata) {
                (Source::Data, _) => conversion::put_data(&mut line, column, message.data()),
                (Source::Metadata(which), Some(metadata)) => {
                    self.metadata_value(*which, metadata).and_then(|value| value.put(&mut line, column.limit))
                }
                _ if json.is_none() && (column.has_default || !column.is_writable) => {
                    defaults.push(index);
                    continue;
                }
                _ => conversion::put_field(&mut line, column, json.unwrap_or("null"), field.map(|field| &field.kind)),
            };
            put.map_err(|why| this_table(format!("column {}: {why}", column.name)))?;
            line.push(b'\t');
        }
        line.pop();
        line.push(b'\n');
        Ok(Row { line: line.into(), defaults })
    }

    /// `which` is an index into [`METADATA`].
    fn metadata_value<'m>(&'m self, which: usize, metadata: &Metadata<'m>) -> Parsed<Value<'m>> {
        Ok(match which {
            0 => Value::Text(self.subscription.into()),
            1 => Value::Text(metadata.id.into()),
            2 => Value::Timestamp(metadata.publish_time_us),
            _ => Value::Text(serde_json::to_string(&metadata.attributes).map_err(|error| error.to_string())?.into()),
        })
    }

    /// Splits a JSON object into the values of the columns.
    fn values<'j>(&self, json: &'j [u8]) -> Result<Vec<Option<&'j RawValue>>, Rejection> {
        let mut parser = serde_json::Deserializer::from_slice(json);
        let values = parser.deserialize_map(self).and_then(|values| parser.end().map(|()| values));
        values.map_err(|error| match error.is_data() {
            true => any_table("the message is not a JSON object"),
            false => any_table(format!("the message is not valid JSON: {error}")),
        })?
    }
}

impl<'j> Visitor<'j> for &Layout<'_> {
    type Value = Result<Vec<Option<&'j RawValue>>, Rejection>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'j>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let (mut values, mut rejection) = (vec![None; self.table.columns.len()], None);
        while let Some((name, value)) = object.next_entry::<String, &RawValue>()? {
            if rejection.is_none() {
                rejection = match self.column_of(&name) {
                    Ok(Some(index)) if values[index].replace(value).is_some() => {
                        Some(any_table(format!("the field {:?} appears twice", clipped(&name))))
                    }
                    found => found.err(),
                };
            }
        }
        Ok(rejection.map_or(Ok(values), Err))
    }
}
