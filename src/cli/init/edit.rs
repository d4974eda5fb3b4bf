//! Changes a YAML file that the user may have edited, and keeps its comments and layout.
//!
//! Each change tries a few edits of the text, and accepts the first whose result has exactly the intended content.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::{InitError, directory::Directory};
use crate::util::text_file::yaml::Node;

pub(super) struct Document {
    path: PathBuf,
    text: String,
    root: Node,
    has_crlf: bool,
}

impl Document {
    pub fn read(directory: &Directory, name: &str) -> Result<Self, InitError> {
        Self::parse(directory.join(name), &directory.read(name)?)
    }

    fn parse(path: PathBuf, original: &str) -> Result<Self, InitError> {
        let text = original.replace("\r\n", "\n");
        let root = Node::read(&text).map_err(|(place, why)| InitError::Invalid(path.clone(), format!("{place}: {why}")))?;
        Ok(Self { path, text, root, has_crlf: original.contains("\r\n") })
    }

    pub fn value(&self) -> Value {
        self.root.value()
    }

    pub fn text(&self) -> String {
        if self.has_crlf { self.text.replace('\n', "\r\n") } else { self.text.clone() }
    }

    /// Sets the values that `lines` has, apart from existing ones whose key is in `kept`. A new top-level key is copied with its
    /// comments, and follows the previous key of `lines` where the layout allows.
    pub fn merge(&mut self, lines: &str, kept: &[&str]) -> Result<(), InitError> {
        let wanted = Self::parse(self.path.clone(), lines)?;
        let entries = wanted.root.entries().unwrap_or_default();
        let mut next_line = usize::MAX;

        for (index, (key, place, node)) in entries.iter().enumerate() {
            let end = entries.get(index + 1).map_or(lines.len(), |(_, next, _)| line_start(lines, next.line));
            let entry = &lines[line_start(lines, place.line)..end];

            if self.root.get(key).is_none() {
                let mut intended = self.value();
                *self.slot(&mut intended, &[key])? = node.value();

                let candidates = vec![self.with_lines(next_line, entry), self.with_lines(usize::MAX, entry)];
                self.accept(candidates, &intended);
            }
            self.merge_value(&[key], node, kept)?;
            next_line = self.root.place_of(&[key]).line + entry.lines().count();
        }
        Ok(())
    }

    fn merge_value(&mut self, path: &[&str], wanted: &Node, kept: &[&str]) -> Result<(), InitError> {
        let Some(entries) = wanted.entries() else {
            let is_kept = path.last().is_some_and(|key| kept.contains(key)) && self.node(path).is_some();
            return if is_kept { Ok(()) } else { self.set(path, &wanted.value()) };
        };
        entries.iter().try_for_each(|(key, _, node)| self.merge_value(&[path, &[key.as_str()]].concat(), node, kept))
    }

    pub fn set(&mut self, path: &[&str], value: &Value) -> Result<(), InitError> {
        let mut intended = self.value();
        *self.slot(&mut intended, path)? = value.clone();

        if intended == self.value() || self.write(path, value, &intended) {
            return Ok(());
        }
        Err(self.unknown_layout(format!("set {} to {value}", path.join("."))))
    }

    /// Adds an item, given in flow style, to the front of a list, unless the list has it.
    pub fn include(&mut self, path: &[&str], item: &str) -> Result<(), InitError> {
        let value = Self::parse(self.path.clone(), item)?.value();
        let items = self.node(path).and_then(Node::items).unwrap_or_default();
        let Some(first) = items.first() else { return self.set(path, &json!([value])) };
        if items.iter().any(|known| known.value() == value) {
            return Ok(());
        }

        let mut intended = self.value();
        *self.slot(&mut intended, path)? = std::iter::once(value).chain(items.iter().map(Node::value)).collect();

        let line = &self.text[line_start(&self.text, first.place.line)..];
        let indentation = " ".repeat(line.len() - line.trim_start_matches(' ').len());
        let (before, after) = self.text.split_at(first.place.offset_in(&self.text));
        let candidates =
            vec![self.with_lines(first.place.line, &format!("{indentation}- {item}\n")), format!("{before}{item}, {after}")];

        if self.accept(candidates, &intended) {
            Ok(())
        } else {
            Err(self.unknown_layout(format!("add {item} to {}", path.join("."))))
        }
    }

    /// Writes the value into the map that should have it, or else replaces that map with one that has only this value.
    fn write(&mut self, path: &[&str], value: &Value, intended: &Value) -> bool {
        let Some((key, parent)) = path.split_last() else { return false };
        let entries = self.node(parent).and_then(Node::entries).unwrap_or_default();
        let Some((_, first, _)) = entries.first() else { return self.write(parent, &json!({(*key): value}), intended) };

        let existing = entries.iter().find(|(known, ..)| known == key).map(|(_, place, _)| *place);
        let (before, after) = self.text.split_at(existing.unwrap_or(*first).offset_in(&self.text));

        // The rest of the text after the new entry. An old entry ends somewhere on its line, before a comment or another entry.
        let rests: Vec<String> = if existing.is_some() {
            let line = after.lines().next().unwrap_or_default();
            let ends = line.match_indices([' ', ',', '}']).map(|(at, _)| at).chain([line.len()]);
            ends.map(|end| after[end..].to_owned()).collect()
        } else {
            vec![format!("\n{}{after}", " ".repeat(first.column - 1)), format!(", {after}")]
        };

        // YAML 1.1, which Helm follows, reads some shorter words as booleans.
        let word = value.as_str().filter(|text| text.len() > 5 && text.bytes().all(|byte| byte.is_ascii_lowercase()));
        let written = word.map_or_else(|| value.to_string(), str::to_owned);
        let candidates = rests.iter().map(|rest| format!("{before}{key}: {written}{rest}")).collect();
        self.accept(candidates, intended)
    }

    fn accept(&mut self, candidates: Vec<String>, intended: &Value) -> bool {
        for text in candidates {
            if let Ok(root) = Node::read(&text)
                && root.value() == *intended
            {
                (self.text, self.root) = (text, root);
                return true;
            }
        }
        false
    }

    /// The text with more lines before the line of this number, or at its end.
    fn with_lines(&self, number: usize, lines: &str) -> String {
        let (before, after) = self.text.split_at(line_start(&self.text, number));
        let separator = if before.is_empty() || before.ends_with('\n') { "" } else { "\n" };
        format!("{before}{separator}{lines}{after}")
    }

    fn node(&self, path: &[&str]) -> Option<&Node> {
        path.iter().try_fold(&self.root, |node, key| node.get(key))
    }

    /// The value at a path, which is created if necessary.
    fn slot<'v>(&self, root: &'v mut Value, path: &[&str]) -> Result<&'v mut Value, InitError> {
        path.iter().try_fold(root, |value, key| {
            if value.is_object() || value.is_null() {
                Ok(&mut value[*key])
            } else {
                Err(self.unknown_layout(format!("make it possible to set {}", path.join("."))))
            }
        })
    }

    fn unknown_layout(&self, change: String) -> InitError {
        InitError::Layout { path: self.path.clone(), change }
    }
}

fn line_start(text: &str, number: usize) -> usize {
    text.split_inclusive('\n').take(number - 1).map(str::len).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(text: &str) -> Document {
        Document::parse("values.yaml".into(), text).unwrap()
    }

    #[test]
    fn a_merge_keeps_comments_line_endings_and_kept_values() {
        for (before, after) in [
            ("mode: embedded  # why\nz: 1\n", "mode: postgres  # why\ndb:\n  port: 1  # new\n  size: 2\nz: 1\n"),
            ("mode: 'embedded'\r\ndb: {size: 9}", "mode: postgres\r\ndb: {port: 1, size: 9}"),
            ("db:\n    port: 7\nmode: embedded\n", "db:\n    size: 2\n    port: 1\nmode: postgres\n"),
            ("mode: embedded\ndb: {}\n", "mode: postgres\ndb: {size: 2, \"port\":1}\n"),
        ] {
            let mut edited = document(before);
            edited.merge("mode: postgres\ndb:\n  port: 1  # new\n  size: 2\n", &["size"]).unwrap();
            assert_eq!(edited.text(), after);
        }
    }

    #[test]
    fn an_item_is_added_once_to_a_list_in_any_style() {
        for before in ["list:\n  - {b: 2}\n", "list:\n- b: 2  # mine\n", "list: [{b: 2}]\n", "list: []\n", "other: 1\n"] {
            let mut edited = document(before);
            edited.include(&["list"], "{a: 1}").unwrap();
            edited.include(&["list"], "{a: 1}").unwrap();

            let expected = if before.contains("b: 2") { json!([{"a": 1}, {"b": 2}]) } else { json!([{"a": 1}]) };
            assert_eq!(edited.value()["list"], expected, "{before}");
        }
    }
}
