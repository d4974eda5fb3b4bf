//! The file: lists of schemas, topics, subscriptions and policies.

use std::{collections::BTreeMap, path::Path};

use serde_json::{Map, Value, json};

use super::{
    coerce::{coerce, suggestion},
    compare::{KEEPS_OWN_LABELS, KEEPS_UNLISTED_POLICIES, restore_defaults},
};
use crate::{
    api::{proto::rpc::bad_request::FieldViolation, rest::Shape},
    util::text_file::{
        self, NO_BREAK_SPACE_ADVICE, NO_BREAK_SPACES,
        yaml::{Content, Node, Place},
    },
};

/// A wrong file could have millions of errors.
const MAX_ERRORS: usize = 1000;
/// Fields that the service sets and shows; a file made from what it shows may have them, and they mean nothing.
const SHOWN_ONLY: [&str; 7] = [
    "state",
    "satisfiesPzs",
    "topicMessageRetentionDuration",
    "analyticsHubSubscriptionInfo",
    "revisionId",
    "revisionCreateTime",
    "etag",
];
/// Fields that `null` takes away.
const CLEARABLE: [&str; 7] = [
    "bigqueryConfig",
    "cloudStorageConfig",
    "deadLetterPolicy",
    "retryPolicy",
    "pushConfig",
    "schemaSettings",
    "messageStoragePolicy",
];
/// With this top-level key, a file leaves the `landline-` labels that it omits. Earlier releases ignore the key.
pub(super) const KEEP_LABELS_KEY: &str = "x-keep-landline-labels";
/// What the texts about the form of a request begin with.
const REQUEST_PREFIX: &str = "Invalid JSON payload received. ";

/// Kinds of resources, in the order they are made in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Schema,
    Topic,
    Subscription,
    Policy,
}

impl Kind {
    pub const ALL: [Self; 4] = [Self::Schema, Self::Topic, Self::Subscription, Self::Policy];

    /// The list of the file, and of the API.
    pub fn list(self) -> &'static str {
        match self {
            Self::Schema => "schemas",
            Self::Topic => "topics",
            Self::Subscription => "subscriptions",
            Self::Policy => "policies",
        }
    }

    /// One of them, in texts.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Schema => "schema",
            Self::Topic => "topic",
            Self::Subscription => "subscription",
            Self::Policy => "policy of",
        }
    }

    /// The API's message for one of them.
    pub(super) fn message_name(self) -> &'static str {
        match self {
            Self::Schema => "google.pubsub.v1.Schema",
            Self::Topic => "google.pubsub.v1.Topic",
            Self::Subscription => "google.pubsub.v1.Subscription",
            Self::Policy => "google.iam.v1.Policy",
        }
    }

    /// The field that has the name.
    fn name_field(self) -> &'static str {
        if self == Self::Policy { "resource" } else { "name" }
    }

    pub(super) fn is_name(self, name: &str) -> bool {
        let parts: Vec<_> = name.split('/').collect();
        let collection = match self {
            Self::Policy => parts.get(2).is_some_and(|c| ["topics", "subscriptions", "snapshots", "schemas"].contains(c)),
            kind => parts.get(2) == Some(&kind.list()),
        };
        parts.len() == 4 && parts[0] == "projects" && collection && !parts[1].is_empty() && !parts[3].is_empty()
    }
}

/// A resource as the file has it.
#[derive(Debug, Clone)]
pub struct Resource {
    pub kind: Kind,
    /// The full name.
    pub name: String,
    /// `resources.yaml:12:5`, or what else asks for it.
    pub place: String,
    /// Its fields in the API's spelling, without defaults.
    pub fields: Map<String, Value>,
    /// The fields that the file names, those with a default value included.
    pub named: Vec<String>,
    /// The definitions of a schema, the oldest first.
    pub revisions: Vec<Value>,
}

impl Resource {
    /// The project's id.
    pub fn project(&self) -> &str {
        self.name.split('/').nth(1).unwrap_or_default()
    }

    /// Reads a file that has one field of the resource `name`, or without `field` all of them, by the rules of a resource file.
    /// The error has a line for each mistake.
    pub(crate) fn read_part(path: &Path, kind: Kind, name: &str, field: Option<&str>) -> Result<Value, String> {
        let source = path.display().to_string();
        let text = text_file::read_data(path).map_err(|error| format!("{source}: {error}"))?;
        if Node::documents(&text).is_ok_and(|documents| documents.is_empty()) {
            return Err(format!("{source}: the file is empty"));
        }
        let root = Node::read(&text).map_err(|(place, why)| format!("{source}:{place}: {why}"))?;
        let (place, etag) = (root.place, root.get("etag").map(Node::value));
        let mut entries = match field {
            Some(field) => vec![(field.to_owned(), place, root)],
            None => root.entries().ok_or_else(|| format!("{source}:{place}: must be a map"))?.to_vec(),
        };
        let own_name = Node { place, content: Content::Scalar { value: name.into(), text: name.into() } };
        entries.insert(0, (kind.name_field().to_owned(), place, own_name));
        let mut reader = Reader::new(&source, &text)?;
        let resource = reader.resource(kind, &Node { place, content: Content::Map(entries) });
        let mut fields = resource.ok_or_else(|| reader.wrong.join("\n"))?.fields;
        fields.extend(etag.map(|etag| ("etag".to_owned(), etag)));
        Ok(match field {
            Some(field) => fields.remove(field).unwrap_or_default(),
            None => fields.into(),
        })
    }
}

/// What a file asks for, in the order it is made in.
#[derive(Debug, Clone, Default)]
pub struct Document {
    pub resources: Vec<Resource>,
}

impl Document {
    /// Reads a file.
    ///
    /// # Errors
    /// Everything that is wrong with it, each with its place, resource, field and value.
    pub fn read(path: &Path) -> Result<Self, Vec<String>> {
        let source = path.display().to_string();
        let text = text_file::read_data(path).map_err(|e| vec![format!("{source}: {e}")])?;
        Self::parse(&source, &text)
    }

    /// Reads a text; `source` is what errors call it.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn parse(source: &str, text: &str) -> Result<Self, Vec<String>> {
        let root = Node::read(text).map_err(|(place, why)| vec![format!("{source}:{place}: {why}")])?;
        let mut reader = Reader::new(source, text).map_err(|error| vec![error])?;
        let mut document = Self::default();
        match root.entries() {
            None => reader.refuse(root.place, "must be a map with the lists schemas, topics, subscriptions and policies"),
            Some(lists) => {
                for (key, place, list) in lists {
                    match Kind::ALL.into_iter().find(|kind| key.eq_ignore_ascii_case(kind.list())) {
                        Some(kind) => document.resources.extend(reader.list(kind, list)),
                        // As in a Compose file, such a key only holds anchors.
                        None if key.starts_with("x-") => {}
                        None => reader
                            .refuse(*place, &format!("unknown key {key:?}; expected schemas, topics, subscriptions or policies")),
                    }
                }
                document.resources.sort_by_key(|resource| resource.kind);
                for (key, mark) in [(KEEP_LABELS_KEY, KEEPS_OWN_LABELS), (KEEPS_UNLISTED_POLICIES, KEEPS_UNLISTED_POLICIES)] {
                    if root.get(key).is_some_and(|keeps| reader.flag(key, keeps)) {
                        document.resources.iter_mut().for_each(|resource| resource.named.push(mark.into()));
                    }
                }
            }
        }
        if reader.wrong.is_empty() { Ok(document) } else { Err(reader.wrong) }
    }

    /// Leaves the subscriptions paused that are paused now, whatever their labels in the file.
    pub(crate) fn keep_pauses(&mut self) {
        self.resources.iter_mut().for_each(|resource| resource.named.push(super::compare::KEEPS_PAUSE.into()));
    }

    /// Adds a resource that something else than a file asks for, after those of its kind.
    pub fn push(&mut self, kind: Kind, name: &str, place: &str, fields: Map<String, Value>) {
        let at = self.resources.iter().take_while(|resource| resource.kind <= kind).count();
        let named = fields.keys().cloned().collect();
        let (name, place) = (name.to_owned(), place.to_owned());
        if !self.resources.iter().any(|resource| resource.kind == kind && resource.name == name) {
            self.resources.insert(at, Resource { kind, name, place, fields, named, revisions: Vec::new() });
        }
    }
}

struct Reader<'s> {
    source: &'s str,
    /// The numbers of the lines that have a no-break space, in order.
    suspect_lines: Vec<usize>,
    shapes: [Shape; 4],
    wrong: Vec<String>,
    seen: BTreeMap<(Kind, String), Place>,
}

impl<'s> Reader<'s> {
    fn new(source: &'s str, text: &str) -> Result<Self, String> {
        let shapes = Shape::of(Kind::ALL.map(Kind::message_name)).map_err(|error| error.to_string())?;
        let suspect_lines =
            (1..).zip(text.lines()).filter(|(_, line)| line.contains(NO_BREAK_SPACES)).map(|(at, _)| at).collect();
        Ok(Self { source, suspect_lines, shapes, wrong: Vec::new(), seen: BTreeMap::new() })
    }

    fn refuse(&mut self, place: Place, why: &str) {
        if self.wrong.len() >= MAX_ERRORS {
            return;
        }

        let why = text_file::brief(why);
        let is_suspect = self.suspect_lines.binary_search(&place.line).is_ok();
        let advice = if is_suspect { format!(" (the line {NO_BREAK_SPACE_ADVICE})") } else { String::new() };
        self.wrong.push(format!("{}:{place}: {why}{advice}", self.source));
    }

    fn flag(&mut self, key: &str, node: &Node) -> bool {
        node.value().as_bool().unwrap_or_else(|| {
            self.refuse(node.place, &format!("{key} must be true or false"));
            false
        })
    }

    fn list(&mut self, kind: Kind, list: &Node) -> Vec<Resource> {
        if list.is_null() {
            return Vec::new();
        }
        match list.items() {
            Some(items) => items.iter().filter_map(|item| self.resource(kind, item)).collect(),
            None => {
                self.refuse(list.place, &format!("{} must be a list", kind.list()));
                Vec::new()
            }
        }
    }

    fn resource(&mut self, kind: Kind, node: &Node) -> Option<Resource> {
        if self.wrong.len() >= MAX_ERRORS {
            return None;
        }

        let mut coerced = node.clone();
        coerce(kind, &mut coerced);
        let node = &coerced;
        let field = kind.name_field();
        let Some(name) = node.get(field).map(|name| name.value()) else {
            let why = format!("an item of {} has no {field}: {}", kind.list(), clipped(&node.value()));
            self.refuse(node.place, &why);
            return None;
        };
        let at = node.find(field);
        let Some(name) = name.as_str().filter(|name| kind.is_name(name)).map(str::to_owned) else {
            let like = if kind == Kind::Policy { "topics" } else { kind.list() };
            self.refuse(at, &format!("{field}: {name} is not a valid name; expected projects/PROJECT/{like}/ID"));
            return None;
        };
        if let Some(first) = self.seen.insert((kind, name.clone()), at) {
            self.refuse(at, &format!("{name} is already defined on line {}", first.line));
            return None;
        }
        let place = format!("{}:{at}", self.source);
        let mut resource = Resource { kind, name, place, fields: Map::new(), named: Vec::new(), revisions: Vec::new() };
        let before = self.wrong.len();
        match kind {
            Kind::Schema => self.schema(&mut resource, node),
            _ => self.fields(&mut resource, node),
        }
        (self.wrong.len() == before).then_some(resource)
    }

    /// Everything but a schema: fields of the API, and for a policy the name of its resource.
    fn fields(&mut self, resource: &mut Resource, node: &Node) {
        let shape = self.shapes[resource.kind as usize].clone();
        let mut object = Map::new();
        for (key, place, value) in node.entries().unwrap_or_default() {
            let name = shape.json_name(key).unwrap_or_else(|| key.clone());
            let skipped = SHOWN_ONLY.contains(&name.as_str()) || key == "resource" && resource.kind == Kind::Policy;
            if skipped || name == "detached" && value.value() == json!(false) {
                continue;
            }
            if name == "detached" {
                self.refuse(
                    *place,
                    &format!("{}: detached: a subscription cannot be detached by a resource file", resource.name),
                );
            }
            let content = value.value();
            if content.is_null() && !CLEARABLE.contains(&name.as_str()) {
                let why = format!(
                    "{}: {key} has no value; leave the field out to keep what is there, or write an empty one",
                    resource.name
                );
                self.refuse(*place, &why);
            }
            object.insert(key.clone(), content);
            resource.named.push(name);
        }
        let written = Value::Object(object);
        resource.fields = self.canonical(resource, node, &written);
        restore_defaults(&mut resource.fields, &written);
    }

    /// A schema: one definition, or a list of them.
    fn schema(&mut self, resource: &mut Resource, node: &Node) {
        let shape = self.shapes[Kind::Schema as usize].clone();
        let mut common = Map::new();
        for (key, _, value) in node.entries().unwrap_or_default().iter().filter(|(key, ..)| key != "revisions") {
            if !SHOWN_ONLY.contains(&shape.json_name(key).unwrap_or_default().as_str()) {
                common.insert(key.clone(), value.value());
            }
        }
        let Some(revisions) = node.get("revisions") else {
            let revision = self.canonical(resource, node, &Value::Object(common));
            resource.revisions = vec![definition(revision)];
            return;
        };
        let items = revisions.items().unwrap_or_default();
        if items.is_empty() || common.contains_key("definition") {
            let why = format!(
                "{}: revisions must be a list of definitions, oldest first, and cannot be combined with definition",
                resource.name
            );
            self.refuse(revisions.place, &why);
        }
        for item in items {
            let mut object = common.clone();
            match item.value() {
                Value::Object(fields) => {
                    object.extend(
                        fields
                            .into_iter()
                            .filter(|(key, _)| !SHOWN_ONLY.contains(&shape.json_name(key).unwrap_or_default().as_str())),
                    );
                }
                text => _ = object.insert("definition".into(), text),
            }
            let revision = self.canonical(resource, item, &Value::Object(object));
            resource.revisions.push(definition(revision));
        }
    }

    fn canonical(&mut self, resource: &Resource, node: &Node, object: &Value) -> Map<String, Value> {
        match self.shapes[resource.kind as usize].canonical(object) {
            Ok(Value::Object(fields)) => fields,
            Ok(_) => Map::new(),
            Err(violations) => {
                for FieldViolation { field, description, .. } in violations {
                    let text = description.strip_prefix(REQUEST_PREFIX).unwrap_or(&description);
                    let unknown = text.strip_prefix("Unknown name \"").and_then(|rest| rest.split('"').next());
                    let place = unknown.and_then(|key| node.find_key(key)).unwrap_or_else(|| node.find(&field));
                    let meant = unknown.and_then(|key| suggestion(resource.kind, &field, key));
                    let advice = meant.map(|field| format!(" Did you mean {field}?")).unwrap_or_default();
                    self.refuse(place, &format!("{}: {text}{advice}", resource.name));
                }
                Map::new()
            }
        }
    }
}

/// What makes a revision: everything but the schema's name.
fn definition(mut revision: Map<String, Value>) -> Value {
    revision.remove("name");
    Value::Object(revision)
}

fn clipped(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(60) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}
