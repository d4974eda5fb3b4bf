//! Builds document trees from the parser's events: aliases, merge keys and the limits on both.

use std::{
    cell::Cell,
    collections::{HashMap, HashSet},
};

use serde::de::IgnoredAny;
use serde_json::Value;
use yaml_rust2::{
    Yaml,
    parser::{Event, Parser},
    scanner::{Marker, TScalarStyle},
};

use super::{Content, Error, Node, Place, json};
use crate::util::text_file::{self, NO_BREAK_SPACE_ADVICE, NO_BREAK_SPACES};

/// The deepest nesting of lists and maps, after aliases are expanded.
const MAX_DEPTH: usize = 64;
/// The most memory that the trees of one file may take. Aliases let a short file expand exponentially.
const MAX_TREE_BYTES: usize = 128 << 20;
/// The parser queues the tokens of a list or map in brackets until its end, at about 100 bytes each. Every token there is next to
/// one of `MARKS`, so this many of them without an event bound the queue.
pub(super) const MAX_PENDING_MARKS: usize = 1 << 19;
const MARKS: [char; 14] = [',', '[', ']', '{', '}', ':', '?', '&', '*', '!', '#', '-', '"', '\''];
const MERGE_KEY: &str = "<<";

/// Returns the root of each document that is not empty.
pub(super) fn build(text: &str) -> Result<Vec<Node>, Error> {
    let pending = Cell::new(0);
    let characters = text.chars().take_while(|character| {
        pending.set(pending.get() + usize::from(MARKS.contains(character)));
        pending.get() <= MAX_PENDING_MARKS
    });
    let mut parser = Parser::new(characters);
    let (mut builder, mut last) = (Builder::default(), Place { line: 1, column: 1 });

    loop {
        let next = parser.next_token();
        if pending.take() > MAX_PENDING_MARKS {
            return Err((last, too_long(text)));
        }

        let (event, marker) = next.map_err(|error| (place(*error.marker()), explain(text, error.info())))?;
        if event == Event::StreamEnd {
            return Ok(builder.roots);
        }
        last = place(marker);
        builder.handle(event, last)?;
    }
}

/// The same for valid JSON.
pub(super) fn build_json(text: &str) -> Result<Vec<Node>, Error> {
    let mut builder = Builder::default();
    json::read(text, |event, place| builder.handle(event, place))?;
    Ok(builder.roots)
}

fn too_long(text: &str) -> String {
    let as_json = serde_json::from_str::<IgnoredAny>(text).err().map(|error| format!(" ({error})")).unwrap_or_default();
    format!("the next value is too long for YAML; write lists and maps without brackets, or make the file valid JSON{as_json}")
}

fn explain(text: &str, error: &str) -> String {
    if error.starts_with("mapping values are not allowed") {
        let advice = "a value that ends in a colon, such as \"memory:\", or has a colon before a space must be in quotes";
        return text_file::explain(text, &format!("unexpected colon: {advice}; otherwise check the indentation"));
    }
    text_file::explain(text, error)
}

/// Whether an unquoted scalar has a no-break space where YAML needs a regular one: as indentation, or after `-` or `key:`.
fn has_misplaced_space(text: &str, is_key: bool) -> bool {
    text.split_once(NO_BREAK_SPACES).is_some_and(|(before, _)| {
        let is_word = |word: &str| word.chars().all(|character| character.is_ascii_alphanumeric() || "_-.".contains(character));
        before == "-" || before.strip_suffix(':').is_some_and(is_word) || is_key && before.is_empty()
    })
}

fn place(marker: Marker) -> Place {
    Place { line: marker.line(), column: marker.col() + 1 }
}

/// A list or map whose end has not been read yet.
struct Open {
    node: Node,
    anchor: usize,
    keys: HashSet<String>,
    /// The key whose value comes next.
    key: Option<(String, Place)>,
}

#[derive(Default)]
struct Builder {
    roots: Vec<Node>,
    open: Vec<Open>,
    anchors: HashMap<usize, Node>,
    bytes: usize,
}

impl Builder {
    fn handle(&mut self, event: Event, place: Place) -> Result<(), Error> {
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                let is_key = self.open.last().is_some_and(|open| open.node.entries().is_some() && open.key.is_none());
                if style == TScalarStyle::Plain && has_misplaced_space(&text, is_key) {
                    return Err((place, format!("the line {NO_BREAK_SPACE_ADVICE}")));
                }
                // The parser places an omitted value at whatever follows it, which can be many lines below.
                let key = self.open.last().and_then(|open| open.key.as_ref());
                let place = key.filter(|_| style == TScalarStyle::Plain && text.is_empty()).map_or(place, |(_, place)| *place);
                // Quotes, or a tag such as !!str, make a string of anything.
                let value = if style == TScalarStyle::Plain && tag.is_none() { scalar(&text) } else { text.as_str().into() };
                let node = Node { place, content: Content::Scalar { value, text } };
                self.charge(measure(&node), place)?;
                self.add(node, anchor)
            }
            Event::SequenceStart(anchor, _) => self.begin(Node { place, content: Content::List(Vec::new()) }, anchor),
            Event::MappingStart(anchor, _) => self.begin(Node { place, content: Content::Map(Vec::new()) }, anchor),
            Event::SequenceEnd | Event::MappingEnd => self.end(),
            Event::Alias(anchor) => {
                let node =
                    self.anchors.get(&anchor).ok_or_else(|| (place, "the alias refers to no earlier anchor".to_owned()))?;
                self.charge(measure(node), place)?;
                self.add(Node { place, content: self.anchors[&anchor].content.clone() }, 0)
            }
            _ => Ok(()),
        }
    }

    fn charge(&mut self, (bytes, depth): (usize, usize), place: Place) -> Result<(), Error> {
        self.bytes += bytes;
        if self.bytes > MAX_TREE_BYTES {
            return Err((place, format!("the file expands to more than {} MiB", MAX_TREE_BYTES >> 20)));
        }
        if self.open.len() + depth > MAX_DEPTH {
            return Err((place, format!("lists and maps are nested more than {MAX_DEPTH} levels deep")));
        }
        Ok(())
    }

    fn begin(&mut self, node: Node, anchor: usize) -> Result<(), Error> {
        self.charge(measure(&node), node.place)?;
        self.open.push(Open { node, anchor, keys: HashSet::new(), key: None });
        Ok(())
    }

    fn end(&mut self) -> Result<(), Error> {
        let Some(Open { mut node, anchor, keys, .. }) = self.open.pop() else { return Ok(()) };
        if let Content::Map(entries) = &mut node.content {
            // The parser places a block map at its first value; it begins with the key.
            node.place = entries.first().map_or(node.place, |(_, first, _)| node.place.min(*first));
            expand_merge_key(entries, keys)?;
        }
        self.add(node, anchor)
    }

    fn add(&mut self, node: Node, anchor: usize) -> Result<(), Error> {
        if anchor > 0 {
            self.charge(measure(&node), node.place)?;
            self.anchors.insert(anchor, node.clone());
        }
        let Some(Open { node: parent, key, keys, .. }) = self.open.last_mut() else {
            self.roots.extend((!node.is_null()).then_some(node));
            return Ok(());
        };
        match (&mut parent.content, key.take()) {
            (Content::List(items), _) => items.push(node),
            (Content::Map(entries), Some((key, place))) => entries.push((key, place, node)),
            _ => {
                let Content::Scalar { text, .. } = node.content else {
                    return Err((node.place, "a list or a map can't be a key".into()));
                };
                if !keys.insert(text.clone()) {
                    return Err((node.place, format!("duplicate key {text:?}")));
                }
                *key = Some((text, node.place));
            }
        }
        Ok(())
    }
}

/// Replaces `<<` with the entries of the maps that it names. The map's own keys override those, and earlier maps later ones.
fn expand_merge_key(entries: &mut Vec<(String, Place, Node)>, mut keys: HashSet<String>) -> Result<(), Error> {
    let Some(at) = entries.iter().position(|(key, ..)| key == MERGE_KEY) else { return Ok(()) };
    let sources = match entries.remove(at).2 {
        Node { content: Content::List(items), .. } => items,
        single => vec![single],
    };
    for source in sources {
        let Content::Map(inherited) = source.content else {
            return Err((source.place, format!("{MERGE_KEY} must be followed by a map or a list of maps")));
        };
        entries.extend(inherited.into_iter().filter(|(key, ..)| keys.insert(key.clone())));
    }
    Ok(())
}

/// The approximate memory and the depth of a tree.
fn measure(node: &Node) -> (usize, usize) {
    let own = (size_of::<Node>(), 1);
    let include = |(bytes, depth): (usize, usize), (key_bytes, child): (usize, &Node)| {
        let (child_bytes, child_depth) = measure(child);
        (bytes + key_bytes + child_bytes, depth.max(child_depth + 1))
    };
    match &node.content {
        Content::Scalar { text, .. } => (own.0 + 2 * text.len(), 0),
        Content::List(items) => items.iter().map(|item| (0, item)).fold(own, include),
        Content::Map(entries) => entries.iter().map(|(key, _, value)| (own.0 + key.len(), value)).fold(own, include),
    }
}

fn scalar(text: &str) -> Value {
    match Yaml::from_str(text) {
        Yaml::Null => Value::Null,
        Yaml::Boolean(value) => Value::Bool(value),
        Yaml::Integer(value) => Value::from(value),
        Yaml::Real(number) => number.parse().ok().and_then(serde_json::Number::from_f64).map_or(text.into(), Value::Number),
        _ => text.into(),
    }
}
