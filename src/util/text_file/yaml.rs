//! YAML, and JSON as part of it, with the place of everything.

mod builder;
mod json;

use std::fmt;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_path_to_error::Segment;

use super::scalar::same_name;

/// Where a text is invalid, and why.
pub type Error = (Place, String);

/// The parser's error for a tab after a colon, which YAML allows.
const TAB_ERROR: &str = "':' must be followed by a valid YAML whitespace";
/// Each such tab costs another pass over the text. This bounds the bytes read for them.
const MAX_REPARSED_BYTES: usize = 256 << 20;

/// A place in a text; both count from 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub line: usize,
    pub column: usize,
}

impl Place {
    pub(crate) fn offset_in(self, text: &str) -> usize {
        let line: usize = text.split_inclusive('\n').take(self.line - 1).map(str::len).sum();
        line + text[line..].chars().take(self.column - 1).map(char::len_utf8).sum::<usize>()
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.line, self.column)
    }
}

/// A value and where it begins.
#[derive(Debug, Clone)]
pub struct Node {
    pub place: Place,
    pub content: Content,
}

#[derive(Debug, Clone)]
pub enum Content {
    /// The value by YAML's rules, and the text as written.
    Scalar {
        value: Value,
        text: String,
    },
    List(Vec<Node>),
    /// In the order of the text; each key with its place.
    Map(Vec<(String, Place, Node)>),
}

impl Node {
    /// Reads the documents of a text, except empty ones.
    pub fn documents(text: &str) -> Result<Vec<Self>, Error> {
        if serde_json::from_str::<IgnoredAny>(text).is_ok() {
            return builder::build_json(text);
        }

        let mut text = with_whole_characters(text);
        for _ in 0..MAX_REPARSED_BYTES / text.len().max(1) {
            match builder::build(&text) {
                Err((place, why)) if why == TAB_ERROR => text.insert(place.offset_in(&text), ' '),
                built => return built,
            }
        }
        builder::build(&text)
    }

    /// Reads a text as one document: the maps of several documents are joined, and their lists concatenated. An empty text
    /// is an empty map.
    pub fn read(text: &str) -> Result<Self, Error> {
        let mut documents = Self::documents(text)?.into_iter();
        let mut root =
            documents.next().unwrap_or(Self { place: Place { line: 1, column: 1 }, content: Content::Map(Vec::new()) });
        documents.try_for_each(|document| root.join(document))?;
        Ok(root)
    }

    fn join(&mut self, later: Self) -> Result<(), Error> {
        match (&mut self.content, later.content) {
            (_, Content::Scalar { value: Value::Null, .. }) => {}
            (Content::Scalar { value: Value::Null, .. }, content) => *self = Self { place: later.place, content },
            (Content::List(items), Content::List(more)) => items.extend(more),
            (Content::Map(entries), Content::Map(more)) => {
                for (key, place, node) in more {
                    match entries.iter_mut().find(|(known, ..)| *known == key) {
                        Some((.., earlier)) => earlier.join(node)?,
                        None => entries.push((key, place, node)),
                    }
                }
            }
            _ => return Err((later.place, format!("an earlier document already sets this, on line {}", self.place.line))),
        }
        Ok(())
    }

    pub fn is_null(&self) -> bool {
        matches!(self.content, Content::Scalar { value: Value::Null, .. })
    }

    /// The same without places.
    pub fn value(&self) -> Value {
        self.convert(|value, _| value.clone())
    }

    fn convert(&self, scalar: fn(&Value, &str) -> Value) -> Value {
        match &self.content {
            Content::Scalar { value, text } => scalar(value, text),
            Content::List(items) => items.iter().map(|item| item.convert(scalar)).collect(),
            Content::Map(entries) => entries.iter().map(|(key, _, node)| (key.clone(), node.convert(scalar))).collect(),
        }
    }

    /// A scalar as it was written, so that a project such as `007` keeps its zeros.
    pub fn text(&self) -> Option<&str> {
        match &self.content {
            Content::Scalar { text, .. } => Some(text),
            _ => None,
        }
    }

    /// The entries of a map.
    pub fn entries(&self) -> Option<&[(String, Place, Node)]> {
        match &self.content {
            Content::Map(entries) => Some(entries),
            _ => None,
        }
    }

    /// The items of a list.
    pub fn items(&self) -> Option<&[Node]> {
        match &self.content {
            Content::List(items) => Some(items),
            _ => None,
        }
    }

    /// A map's entry.
    pub fn get(&self, key: &str) -> Option<&Node> {
        self.entries()?.iter().find(|(known, ..)| known == key).map(|(.., node)| node)
    }

    /// The place of what a path such as `push_config.attributes[x]` or `list[0]` leads to, or of the last part that is
    /// there. Names are compared whether written in camelCase or with underscores.
    pub fn find(&self, path: &str) -> Place {
        let mut node = self;
        for part in path.split(['.', '[']).map(|part| part.trim_end_matches(']').trim_matches('"')) {
            let next = match &node.content {
                Content::Map(entries) => entries.iter().find(|(key, ..)| same_name(key, part)).map(|(.., node)| node),
                Content::List(items) => part.parse::<usize>().ok().and_then(|at| items.get(at)),
                Content::Scalar { .. } => None,
            };
            let Some(next) = next else { break };
            node = next;
        }
        node.place
    }

    /// The place of the key or list item that `path` leads to, or of the last part that is there. Keys must match exactly.
    pub fn place_of(&self, path: &[impl AsRef<str>]) -> Place {
        let Some((first, rest)) = path.split_first() else { return self.place };
        let found = match &self.content {
            Content::Map(entries) => {
                entries.iter().find(|(key, ..)| key == first.as_ref()).map(|(_, place, node)| (*place, node))
            }
            Content::List(items) => {
                first.as_ref().parse::<usize>().ok().and_then(|at| items.get(at)).map(|item| (item.place, item))
            }
            Content::Scalar { .. } => None,
        };
        match found {
            None => self.place,
            Some((place, _)) if rest.is_empty() => place,
            Some((_, node)) => node.place_of(rest),
        }
    }

    /// Converts to a type whose scalars are all strings. Each keeps the text that was written.
    pub fn deserialize<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let strings = self.convert(|value, text| if value.is_null() { Value::Null } else { text.into() });
        serde_path_to_error::deserialize(strings).map_err(|error| {
            let part = |segment: &Segment| match segment {
                Segment::Seq { index } => index.to_string(),
                other => other.to_string(),
            };
            let path: Vec<_> = error.path().iter().map(part).collect();
            (self.place_of(&path), error.into_inner().to_string())
        })
    }

    /// The place of a key anywhere below.
    pub fn find_key(&self, key: &str) -> Option<Place> {
        match &self.content {
            Content::Scalar { .. } => None,
            Content::List(items) => items.iter().find_map(|item| item.find_key(key)),
            Content::Map(entries) => {
                let here = entries.iter().find(|(known, ..)| known == key).map(|(_, place, _)| *place);
                here.or_else(|| entries.iter().find_map(|(.., node)| node.find_key(key)))
            }
        }
    }
}

/// Reads YAML or JSON with [`Node::deserialize`]. The error begins with the line and column.
pub fn deserialize<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    Node::read(text).and_then(|root| root.deserialize()).map_err(|(place, why)| format!("{place}: {why}"))
}

/// JSON writes characters beyond the first plane as two escapes, which YAML does not know.
fn with_whole_characters(text: &str) -> String {
    let mut whole = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find("\\u") {
        let escape = |from: usize| {
            let digits = rest.get(from..from + 6)?.strip_prefix("\\u")?;
            u16::from_str_radix(digits, 16).ok()
        };
        let pair = [escape(at), escape(at + 6)].into_iter().flatten().collect::<Vec<_>>();
        match String::from_utf16(&pair) {
            Ok(character) if pair.len() == 2 && character.chars().count() == 1 => {
                whole.push_str(&rest[..at]);
                whole.push_str(&character);
                rest = &rest[at + 12..];
            }
            _ => {
                whole.push_str(&rest[..at + 2]);
                rest = &rest[at + 2..];
            }
        }
    }
    whole + rest
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_and_json_read_alike_with_places() {
        let yaml = "topics:\n  - name: a\n    labels: {x: '1', y: no}\n    n: 10\n    f: \"s:\\\"\"\n";
        let expected = json!({"topics": [{"name": "a", "labels": {"x": "1", "y": "no"}, "n": 10, "f": "s:\""}]});
        assert_eq!(Node::read(yaml).unwrap().value(), expected);
        let text = serde_json::to_string_pretty(&expected).unwrap();
        let node = Node::read(&text).unwrap();
        assert_eq!(node.value(), expected);
        assert_eq!(Node::read(&expected.to_string()).unwrap().value(), expected);
        assert_eq!(text.lines().nth(node.find("topics[0].n").line - 1).unwrap().trim_end_matches(',').trim(), "\"n\": 10");
        assert_eq!(node.find("topics[0].labels.nothing"), node.find("topics[0].labels"));
        assert_eq!(Node::read("a:\n  deadLetter: {z: 1}").unwrap().find("a.dead_letter.z"), Place { line: 2, column: 19 });
        assert_eq!(Node::read(r#"{"s": "\ud83d\ude00 \u00e9 \\u0041"}"#).unwrap().value(), json!({"s": "😀 é \\u0041"}));
        assert_eq!(Node::read("").unwrap().value(), json!({}));
        assert_eq!(Node::read("a: &x {b: 1}\nc: *x").unwrap().value(), json!({"a": {"b": 1}, "c": {"b": 1}}));
    }

    #[test]
    fn merge_keys_documents_and_tabs_are_accepted() {
        let value = |text| Node::read(text).unwrap().value();
        assert_eq!(
            value("a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc: {<<: [*a, *b], x: 3}")["c"],
            json!({"x": 3, "y": 1, "z": 2})
        );
        assert_eq!(value("---\na: [1]\nb:\n---\n---\na: [2]\nb: [3]\n---\n"), json!({"a": [1, 2], "b": [3]}));
        assert_eq!(value("é:\t1\nb: 'x:\ty'\nc:\t\tword"), json!({"é": 1, "b": "x:\ty", "c": "word"}));
        assert_eq!(deserialize::<Vec<String>>("[1.10, 007, true]").unwrap(), ["1.10", "007", "true"]);
    }

    #[test]
    fn an_omitted_value_is_on_the_line_of_its_key() {
        assert_eq!(Node::read("a: 1\nb:\n\n# c\nd: 1").unwrap().find("b"), Place { line: 2, column: 1 });
    }

    #[test]
    fn a_no_break_space_is_text_within_a_value() {
        assert_eq!(Node::read("a: 1\u{a0}kg\nb: 'c:\u{a0}d'").unwrap().value(), json!({"a": "1\u{a0}kg", "b": "c:\u{a0}d"}));
    }

    #[test]
    fn aliases_cannot_expand_without_bound() {
        let mut text = format!("a0: &a0 {}\n", "x".repeat(10_000));
        for level in 1..40 {
            text += &format!("a{level}: &a{level} [*a{0}, *a{0}]\n", level - 1);
        }
        assert_eq!(Node::read(&text).unwrap_err().1, "the file expands to more than 128 MiB");
    }

    #[test]
    fn json_has_the_values_and_places_of_the_yaml_parser() {
        let text = "{\"é\": [1.50, -2, 1e3, true, null, \"a\\\"\\n\\u00e9\", {}],\n  \"<<\": {\"b\":[[], \"\"]}}";
        assert_eq!(format!("{:?}", builder::build_json(text).unwrap()), format!("{:?}", builder::build(text).unwrap()));
        assert_eq!(
            Node::read(r#"{"a": 1, "a": 2}"#).unwrap_err(),
            (Place { line: 1, column: 10 }, r#"duplicate key "a""#.into())
        );
    }

    #[test]
    fn only_json_can_have_a_very_long_list_in_brackets() {
        let items = "[],".repeat(builder::MAX_PENDING_MARKS / 3 + 1);
        assert!(Node::read(&format!("[{items} 1]")).is_ok());

        let (_, why) = Node::read(&format!("[{items} one]")).unwrap_err();
        assert!(why.contains("is too long") && why.contains("expected value at line 1"), "{why}");
    }

    #[test]
    fn what_is_wrong_is_placed() {
        for (text, line, why) in [
            ("a: 1\nb: [", 2, ""),
            ("a: 1\nb: 2\na: 3", 3, "duplicate key"),
            ("a: 1\n---\na: 2", 3, "already sets this, on line 1"),
            ("a:\n  <<: 1", 2, "must be followed by a map"),
            (&"- ".repeat(100_000), 1, "more than 64 levels"),
            ("port: 1\nbroker_url: memory:\n", 2, "must be in quotes"),
            ("port:\u{a0}1", 1, "no-break space"),
            ("port: 1\nlog:\u{a0}info\nbind: x", 2, "no-break space"),
            ("a:\n\u{a0}\u{a0}b: 1", 2, "no-break space"),
            ("a:\n  -\u{a0}b: 1", 2, "no-break space"),
            ("? [x]\n: 1", 1, "can't be a key"),
        ] {
            let (place, text) = Node::read(text).unwrap_err();
            assert!(place.line >= line && text.contains(why), "{place} {text}");
        }
    }
}
