//! Collects the given values of each source, in the table's names, without judging them.

use std::path::Path;

use config::{File, FileFormat, Source, ValueKind};
use serde_json::Value;

use super::{
    Origin, Wrong,
    keys::{ENVIRONMENT_PREFIX, KEYS},
    masked, shown,
};
use crate::util::text_file::{
    self,
    scalar::same_name,
    yaml::{Content, Node, Place},
};

/// One value as it was given.
#[derive(Debug, Clone)]
pub struct Given {
    /// The key as the table names it, if the table knows it.
    pub(super) key: String,
    pub(super) value: String,
    /// How the file format reads an unquoted scalar, such as 1000000 for `1e6`.
    pub(super) typed: Option<String>,
    pub(super) origin: Origin,
    /// Where it was given, and by what name, for errors.
    pub(super) place: String,
}

/// Variables `PUBSUB_PROJECT1`, `PUBSUB_PROJECT2`, ... are read as further items of `PRELOAD`: compose files in use
/// name the topics of an emulator this way.
pub(super) const PRELOAD_ALIAS: &str = "PUBSUB_PROJECT";

pub(super) const PRODUCT_PREFIX: &str = "LANDLINE_";

/// These settings can also have the prefix `LANDLINE_`. The Helm chart uses it, because its image may be of an earlier release,
/// which rejects an unknown variable with the usual prefix.
pub(super) const CHART_KEYS: [&str; 3] = ["BROKER_URL_FILE", "OTLP_HEADERS_FILE", "SIGNING_SECRET_FILE"];

/// Whether Kubernetes has set the variable for a Service, as in `LANDLINE_PORT=tcp://10.0.0.1:8085`.
pub(super) fn is_service_link(name: &str, value: &str) -> bool {
    name.ends_with("PORT") && value.contains("://")
}

/// Values of the environment's variables with the prefix.
pub(super) fn environment(variables: impl IntoIterator<Item = (String, String)>, given: &mut Vec<Given>) {
    let mut projects: Vec<(u64, String, String)> = Vec::new();
    let mut variables: Vec<_> = variables.into_iter().collect();
    variables.sort();
    for (name, value) in variables {
        let chart_key = name.strip_prefix(PRODUCT_PREFIX).filter(|key| CHART_KEYS.contains(key));
        if let Some(key) = name.strip_prefix(ENVIRONMENT_PREFIX).or(chart_key) {
            given.push(Given { key: canonical(key), value, typed: None, origin: Origin::Environment, place: name.clone() });
        } else if let Some(number) = name.strip_prefix(PRELOAD_ALIAS).and_then(|number| number.parse().ok()) {
            projects.push((number, name, value));
        }
    }
    if projects.is_empty() {
        return;
    }
    projects.sort();
    let own = given.iter().rposition(|g| g.key == "PRELOAD" && g.origin == Origin::Environment).map(|at| given.remove(at));
    let (mut places, mut values) = own.map(|g| (vec![g.place], vec![g.value])).unwrap_or_default();
    for (_, name, value) in projects {
        places.push(name);
        values.push(value);
    }
    let (value, place) = (values.join(";"), places.join("+"));
    given.push(Given { key: "PRELOAD".into(), value, typed: None, origin: Origin::Environment, place });
}

/// `KEY=VALUE` texts; the key may carry the environment's prefix and be in any case.
pub(super) fn command_line(overrides: &[String], given: &mut Vec<Given>, wrong: &mut Vec<Wrong>) {
    for text in overrides {
        let Some((key, value)) = text.split_once('=') else {
            wrong.push(Wrong(format!("--set {:?}: must be KEY=VALUE", masked(text))));
            continue;
        };
        let place = format!("--set {}", masked(key));
        given.push(Given { key: canonical(key), value: value.to_owned(), typed: None, origin: Origin::CommandLine, place });
    }
}

/// Values of a YAML or TOML file.
pub(super) fn file(path: &Path, given: &mut Vec<Given>, wrong: &mut Vec<Wrong>) {
    let shown_path = path.display().to_string();
    match parse(path).as_ref().map(Node::entries) {
        Ok(Some(entries)) => flatten(&shown_path, "", entries, given, wrong),
        Ok(None) => wrong.push(Wrong(format!("{shown_path}: must be a map of settings, such as `port: 8085`"))),
        Err(error) => wrong.push(Wrong(format!("{shown_path}: {}", masked(&one_line(error))))),
    }
}

fn parse(path: &Path) -> Result<Node, String> {
    let yaml = |text: &str| Node::read(text).map_err(|(place, why)| format!("{place}: {why}"));
    let toml = |text: &str| {
        text_file::check_small(text, "TOML")?;
        let table =
            File::from_str(text, FileFormat::Toml).collect().map_err(|error| text_file::explain(text, &error.to_string()));
        table.map(|table| toml_node(text, "", ValueKind::Table(table)))
    };
    let text = text_file::read(path).map_err(|error| error.to_string())?;
    match path.extension().map(|extension| extension.to_string_lossy().to_lowercase()).as_deref() {
        Some("yaml" | "yml") => yaml(&text),
        Some("toml") => toml(&text),
        // Standard input, or a pipe such as /dev/fd/63.
        None => toml(&text).or_else(|_| yaml(&text)),
        Some(_) => Err("the name must end in .yaml, .yml or .toml".into()),
    }
}

/// Converts the value of the key `name` in a TOML file.
fn toml_node(source: &str, name: &str, kind: ValueKind) -> Node {
    let place = Place::default();
    let content = match kind {
        ValueKind::Table(table) => {
            let mut entries: Vec<_> =
                table.into_iter().map(|(key, value)| (key.clone(), place, toml_node(source, &key, value.kind))).collect();
            entries.sort_by(|a, b| a.0.cmp(&b.0));
            Content::Map(entries)
        }
        ValueKind::Array(items) => Content::List(items.into_iter().map(|item| toml_node(source, name, item.kind)).collect()),
        ValueKind::Float(number) => {
            // The parser drops the spelling, which matters where the setting is a string: `1.10` is not `1.1`.
            let lines = source.lines().filter_map(|line| line.split('#').next()).filter(|line| line.contains(name));
            let written = lines.flat_map(|line| line.split(['=', ' ', '\t', ',', '}'])).find(|word| word.parse() == Ok(number));
            Content::Scalar { value: number.to_string().into(), text: written.map_or_else(|| number.to_string(), str::to_owned) }
        }
        scalar => Content::Scalar { value: scalar.to_string().into(), text: scalar.to_string() },
    };
    Node { place, content }
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Nested tables join their names with `_`, so `connectors.gcp.port` is `CONNECTORS_GCP_PORT` and thus `PORT`.
fn flatten(file: &str, outer: &str, entries: &[(String, Place, Node)], given: &mut Vec<Given>, wrong: &mut Vec<Wrong>) {
    for (name, _, node) in entries {
        let name = if outer.is_empty() { name.clone() } else { format!("{outer}_{name}") };
        if let Some(inner) = node.entries() {
            flatten(file, &name, inner, given, wrong);
        } else if let Some(value) = plain(node) {
            let typed = match node.value() {
                Value::String(text) => Some(text),
                other => other.as_f64().map(|number| number.to_string()),
            };
            given.push(Given { key: canonical(&name), value, typed, origin: Origin::File, place: format!("{file}: {name}") });
        } else {
            wrong.push(Wrong(format!("{file}: {name}: must be a number, a string, a boolean or a list of them")));
        }
    }
}

/// A scalar as text; a list joined with semicolons.
fn plain(node: &Node) -> Option<String> {
    match &node.content {
        Content::Scalar { value: Value::Null, .. } => Some(String::new()),
        Content::Scalar { text, .. } => Some(text.clone()),
        Content::List(items) => Some(items.iter().map(plain).collect::<Option<Vec<_>>>()?.join(";")),
        Content::Map(_) => None,
    }
}

/// The table's spelling of a key.
fn canonical(name: &str) -> String {
    let name = name.trim().to_ascii_uppercase().replace(['-', '.'], "_");
    let name = name.strip_prefix(ENVIRONMENT_PREFIX).unwrap_or(&name);
    KEYS.iter().map(|key| key.name).find(|known| same_name(known, name)).unwrap_or(name).to_owned()
}

/// The error for a key that the table does not know.
pub(super) fn unknown(given: &Given) -> String {
    let nearest = KEYS.iter().map(|key| (strsim::damerau_levenshtein(key.name, &given.key), key.name)).min();
    let value = shown(&given.key, &given.value);
    let keys = KEYS.iter().map(|key| key.name).collect::<Vec<_>>().join(", ");
    match nearest {
        Some((distance, name)) if distance <= 3 => {
            format!("{}={value:?}: unknown key; did you mean {name}? The keys are {keys}", given.place)
        }
        _ => format!("{}={value:?}: unknown key; the keys are {keys}", given.place),
    }
}
