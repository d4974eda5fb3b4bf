//! Checks that Helm reads `values.yaml` as it was written.
//!
//! Helm follows YAML 1.1 and converts every number to a float, so it reads `no` as false, `010` as 8 and `1.10` as 1.1. The chart
//! never sees the text. This check asks Helm for its reading instead of imitating those rules.

use std::{fs, path::Path};

use serde_json::Value;

use super::{InitError, manifests};
use crate::{
    tools::resource_file::{self, Kind},
    util::text_file::{
        self,
        yaml::{Content, Node},
    },
};

/// A chart that prints its values.
const ECHO_CHART: [(&str, &str); 2] =
    [("Chart.yaml", "{apiVersion: v2, name: echo, version: 1.0.0}"), ("templates/echo.yaml", "values: {{ toJson .Values }}")];

/// The sections in which the chart accepts any scalar, and passes it to the nodes. Elsewhere, the chart's schema demands quotes,
/// or YAML 1.1 is intended, as in the file mode `0440`.
const PASSED_ON: [&str; 4] = ["preload", "settings", "postgres.parameters", ATTRIBUTES];
const ATTRIBUTES: &str = "otlp.resourceAttributes";

/// Rejects what the versions of Helm read differently, or drop: a second document, and a repeated key, which a merge can leave.
pub(super) fn read(path: &Path) -> Result<Node, InitError> {
    let invalid = |(place, why): text_file::yaml::Error| InitError::Invalid(path.to_owned(), format!("{place}: {why}"));
    let text = text_file::read(path).map_err(InitError::file(path))?;

    if let Some(second) = Node::documents(&text).map_err(invalid)?.get(1) {
        let why = "a second YAML document begins here, which Helm 3 and Argo CD ignore; remove the `---` before it";
        return Err(invalid((second.place, why.to_owned())));
    }
    Node::read(&text).map_err(invalid)
}

/// `written` is the content of the file at `path`.
pub(super) fn check_reading(path: &Path, mut written: Node) -> Result<(), InitError> {
    let mut read = read_by_helm(path)?;
    resolve_preload(&mut written);
    resolve_preload(&mut read);

    let mut changes = Vec::new();
    compare("", &written, &read, &mut changes);
    if changes.is_empty() { Ok(()) } else { Err(InitError::Invalid(path.to_owned(), changes.join("\n"))) }
}

fn read_by_helm(path: &Path) -> Result<Node, InitError> {
    let chart = tempfile::tempdir().map_err(InitError::file(&std::env::temp_dir()))?;
    fs::create_dir(chart.path().join("templates")).map_err(InitError::file(chart.path()))?;
    for (name, content) in ECHO_CHART {
        fs::write(chart.path().join(name), content).map_err(InitError::file(chart.path()))?;
    }

    let output = manifests::helm_template(path, "default", "echo", chart.path())?;
    let read = Node::read(&output).ok().and_then(|root| root.get("values").cloned());
    read.ok_or_else(|| InitError::Invalid(path.to_owned(), "helm did not print the values".to_owned()))
}

/// Gives each scalar under `preload` the type of its field, so that `yes` equals `true` in a flag, but not in a label.
fn resolve_preload(root: &mut Node) {
    let Content::Map(sections) = &mut root.content else { return };
    let Some((.., preload)) = sections.iter_mut().find(|(key, ..)| key == "preload") else { return };
    let Content::Map(lists) = &mut preload.content else { return };

    for (key, _, list) in lists {
        if let Some(kind) = Kind::ALL.into_iter().find(|kind| key.eq_ignore_ascii_case(kind.list())) {
            resource_file::coerce(kind, list);
        }
    }
}

/// Adds a line for each key and value that Helm has changed. `field` is the path of both nodes, without the indexes of lists.
fn compare(field: &str, written: &Node, read: &Node, changes: &mut Vec<String>) {
    match (&written.content, &read.content) {
        (Content::Map(entries), Content::Map(_)) => {
            for (key, place, value) in entries {
                let field = if field.is_empty() { key.clone() } else { format!("{field}.{key}") };
                match read.get(key) {
                    Some(read) => compare(&field, value, read, changes),
                    None if value.is_null() => {}
                    None => changes.push(format!("{place}: {field}: Helm changes the key {key}; put it in quotes")),
                }
            }
        }
        (Content::List(items), Content::List(read)) => {
            items.iter().zip(read).for_each(|(item, read)| compare(field, item, read, changes));
        }
        (Content::Scalar { value, text }, Content::Scalar { value: read_value, text: read_text }) => {
            let is_same = match (value, read_value) {
                _ if text == read_text || !PASSED_ON.iter().any(|section| field.starts_with(section)) => true,
                _ if field.starts_with(ATTRIBUTES) => false,
                // A long integer loses digits, but equals its result as a float.
                (Value::Number(_), Value::Number(_)) if text.bytes().all(|byte| byte.is_ascii_digit()) => false,
                (Value::Number(_), Value::Number(_)) => value.as_f64() == read_value.as_f64(),
                (Value::String(_), Value::String(_) | Value::Null) => value == read_value,
                // Such as `yes` for a setting, or `1_000` for a number.
                _ => true,
            };
            if !is_same {
                changes.push(format!("{}: {field}: Helm reads {text} as {read_text}; put it in quotes", written.place));
            }
        }
        _ => {}
    }
}
