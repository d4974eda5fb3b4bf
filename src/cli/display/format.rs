//! `--format`: `NAME[ATTRIBUTE,...](FIELD:ATTRIBUTE,...)`.

use serde_json::Value;

use super::{
    Order, SyntaxError,
    field::{Column, Field},
    scanner::Scanner,
    sort,
    table::Table,
    transform::{Transform, is_false, text},
    yaml,
};
use crate::cli::terminal::printable;

/// JSON and YAML show the whole result if they have no columns.
#[derive(Debug, Clone)]
pub(in crate::cli) enum Format {
    None,
    Json(Vec<Column>),
    Yaml(Vec<Column>),
    Table(Vec<Column>, Table),
    /// `csv`, `value` and `get`.
    Lines(Vec<Column>, Lines),
}

#[derive(Debug, Clone)]
pub(in crate::cli) struct Lines {
    has_heading: bool,
    quotes: bool,
    /// Between fields.
    separator: String,
    /// Between the items of a list or map.
    delimiter: String,
    terminator: String,
}

impl Format {
    pub const YAML: Self = Self::Yaml(Vec::new());

    /// Parses a command's default table, which may be empty.
    pub fn base(text: &str) -> Result<Self, SyntaxError> {
        if text.is_empty() { Ok(Self::None) } else { Self::parse(text, &Self::None) }
    }

    pub(super) fn parse(text: &str, base: &Self) -> Result<Self, SyntaxError> {
        let mut scanner = Scanner::new(text);
        let name = scanner.token("[(:")?.unwrap_or_default();
        let mut attributes = Vec::new();
        let mut columns = Vec::new();
        loop {
            if scanner.skip_spaces().take("[") {
                attributes.extend(scanner.list("]", |scanner| scanner.attribute(",]"))?);
            } else if columns.is_empty() && scanner.take("(") {
                // gcloud shows data as it is stored, not as its default table would, in these formats.
                let inherits = ["table", "csv", "value"].contains(&name.as_str());
                scanner.list(")", |scanner| {
                    read_column(scanner, &columns, base.columns(), inherits).map(|column| columns.push(column))
                })?;
            } else {
                break;
            }
        }
        scanner.expect_end()?;
        let mut format = Self::named(&name, columns)?;
        for (attribute, value) in attributes {
            format.set(&attribute, value).ok_or_else(|| SyntaxError::UnknownAttribute { format: name.clone(), attribute })?;
        }
        Ok(format)
    }

    fn named(name: &str, columns: Vec<Column>) -> Result<Self, SyntaxError> {
        let lines = |is_csv: bool| Lines {
            has_heading: is_csv,
            quotes: is_csv,
            separator: if is_csv { "," } else { "\t" }.into(),
            delimiter: ";".into(),
            terminator: "\n".into(),
        };
        match name {
            "none" | "disable" => Ok(Self::None),
            "json" => Ok(Self::Json(columns)),
            "yaml" | "default" => Ok(Self::Yaml(columns)),
            "table" | "csv" | "value" | "get" if columns.is_empty() => Err(SyntaxError::NoFields(name.to_owned())),
            "table" => Ok(Self::Table(columns, Table::PLAIN)),
            "csv" | "value" | "get" => Ok(Self::Lines(columns, lines(name == "csv"))),
            _ => Err(SyntaxError::UnknownFormat(name.to_owned())),
        }
    }

    /// `None` if the format has no such attribute.
    fn set(&mut self, attribute: &str, value: Option<String>) -> Option<()> {
        let is_on = !attribute.starts_with("no-");
        let value = value.map(|text| text.replace("\\n", "\n").replace("\\t", "\t"));
        match (self, attribute.trim_start_matches("no-"), value) {
            (Self::Table(_, table), "heading", None) => table.has_heading = is_on,
            (Self::Table(_, table), "box", None) => table.has_box = is_on,
            (Self::Lines(_, lines), "heading", None) => lines.has_heading &= is_on,
            (Self::Lines(_, lines), "quote", None) => lines.quotes = is_on,
            (Self::Lines(_, lines), "separator", Some(text)) if is_on => lines.separator = text,
            (Self::Lines(_, lines), "delimiter", Some(text)) if is_on => lines.delimiter = text,
            (Self::Lines(_, lines), "terminator", Some(text)) if is_on => lines.terminator = text,
            _ => return None,
        }
        Some(())
    }

    pub fn columns(&self) -> &[Column] {
        match self {
            Self::None => &[],
            Self::Json(columns) | Self::Yaml(columns) | Self::Table(columns, _) | Self::Lines(columns, _) => columns,
        }
    }

    /// An array is a list of results. Control characters in them are escaped for a terminal, and always in JSON and YAML, where
    /// that does not change their value.
    pub fn render(&self, result: &Value, is_terminal: bool) -> String {
        let records = result.as_array().map_or(std::slice::from_ref(result), Vec::as_slice);
        let shown = |text: String| if is_terminal { printable(&text) } else { text };
        match self {
            Self::None => String::new(),
            Self::Json(columns) => {
                let projected = if result.is_array() {
                    records.iter().map(|one| project(one, columns)).collect()
                } else {
                    project(result, columns)
                };
                format!("{projected:#}").lines().map(|line| printable(line) + "\n").collect()
            }
            Self::Yaml(columns) => {
                records.iter().map(|record| yaml::document(&project(record, columns), result.is_array())).collect()
            }
            Self::Table(columns, table) => {
                let mut records = records.to_vec();
                sort(&mut records, &orders(columns));
                let cell = |value: Value| if value.is_null() { String::new() } else { text(&value) };
                // A table has room for line breaks, also on a terminal.
                let lines = |text: String| text.split('\n').map(|line| shown(line.to_owned())).collect::<Vec<_>>().join("\n");
                let row = |record: &Value| columns.iter().map(|column| lines(cell(column.field.get(record)))).collect();
                let headings: Vec<_> = columns.iter().map(|column| (column.label.as_str(), column.is_optional)).collect();
                table.render(&headings, &records.iter().map(row).collect::<Vec<_>>())
            }
            Self::Lines(columns, lines) => {
                let heading: Vec<_> = columns.iter().map(|column| Value::from(column.label.to_lowercase())).collect();
                let heading = (lines.has_heading && !records.is_empty()).then_some(heading);
                let rows = records.iter().map(|record| columns.iter().map(|column| column.field.get(record)).collect());
                heading.into_iter().chain(rows).map(|row| lines.line(&row, shown)).collect()
            }
        }
    }
}

impl Lines {
    fn line(&self, row: &[Value], shown: impl Fn(String) -> String) -> String {
        let quoted = |text: String| {
            let text = shown(text);
            let is_ambiguous =
                [&self.separator, &self.delimiter, &self.terminator, "\"", "\r"].iter().any(|part| text.contains(part));
            if self.quotes && (is_ambiguous || text.trim() != text) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
        };
        let field = |value: &Value| {
            let items: Vec<_> = match value {
                Value::Null => Vec::new(),
                Value::Array(items) => items.iter().map(|item| if is_false(item) { String::new() } else { text(item) }).collect(),
                Value::Object(fields) => fields.iter().map(|(key, value)| format!("{key}={}", text(value))).collect(),
                other => vec![text(other)],
            };
            items.into_iter().map(quoted).collect::<Vec<_>>().join(&self.delimiter)
        };
        row.iter().map(field).collect::<Vec<_>>().join(&self.separator) + &self.terminator
    }
}

/// With `inherits`, a field without transforms gets those that it has in `base`.
fn read_column(scanner: &mut Scanner, earlier: &[Column], base: &[Column], inherits: bool) -> Result<Column, SyntaxError> {
    let mut field = Field::read(scanner, base)?;
    let inherited = base.iter().find(|column| column.field.key == field.key);
    let has_own = field.transforms.iter().any(|transform| !matches!(transform, Transform::DecodeText));
    if let Some(inherited) = inherited.filter(|_| inherits && !has_own) {
        field.transforms.clone_from(&inherited.field.transforms);
    }
    let mut labels = field.key.labels();
    let unused = labels.iter().position(|label| earlier.iter().all(|column| column.label != *label));
    labels.truncate(unused.map_or(usize::MAX, |at| at + 1));
    let label = inherited.map(|column| column.label.clone()).or(labels.pop()).unwrap_or_default();
    let mut column = Column { field, label, is_optional: false, sort_rank: None, is_reversed: false };
    while scanner.skip_spaces().take(":") {
        let (name, value) = scanner.attribute(":,)")?;
        match (name.as_str(), value) {
            ("label", Some(label)) => column.label = label,
            ("sort", Some(rank)) => column.sort_rank = Some(rank.parse().map_err(|_| SyntaxError::SortRank(rank))?),
            ("reverse", None) => column.is_reversed = true,
            ("optional", None) => column.is_optional = true,
            _ => return Err(SyntaxError::UnknownColumnAttribute(name)),
        }
    }
    Ok(column)
}

fn orders(columns: &[Column]) -> Vec<Order> {
    let mut sorted: Vec<_> = columns.iter().filter(|column| column.sort_rank.is_some() || column.is_reversed).collect();
    sorted.sort_by_key(|column| column.sort_rank.unwrap_or(u32::MAX));
    sorted.iter().map(|column| Order { key: column.field.key.clone(), is_reversed: column.is_reversed }).collect()
}

fn project(record: &Value, columns: &[Column]) -> Value {
    if columns.is_empty() {
        return record.clone();
    }
    let mut projection = Value::Null;
    columns.iter().for_each(|column| column.field.project(record, &mut projection));
    projection
}
