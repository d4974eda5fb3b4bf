//! Parses what users type into forms.

use std::collections::BTreeMap;

use super::{changes::full, problem::Problem};
use crate::model::names::{Collection, Name};

/// Completes a sentence about an ID.
pub const ID_RULE: &str = "must have 3 to 255 letters, digits or -_.~+%, start with a letter, and not start with goog";

/// Parses a field that holds a full name, or an ID in `project`.
pub fn parse_name<K: Collection>(field: &str, label: &str, text: &str, project: &str) -> Result<Name<K>, Problem> {
    Name::parse(&full(text, project, K::SEGMENT)).map_err(|_| {
        let shape = format!("must be an ID, or a full name such as projects/PROJECT/{}/ID", K::SEGMENT);
        Problem::at(field, label, &if text.contains('/') { shape } else { format!("the ID {ID_RULE}") })
    })
}

/// Parses labels or attributes: one `key=value` on each line. Spaces around a key or a value are not part of it.
pub fn parse_pairs(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut pairs = BTreeMap::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (key, value) = line.split_once('=').ok_or_else(|| format!("the line {line:?} must be key=value"))?;
        let (key, value) = (key.trim_end(), value.trim_start());
        if pairs.insert(key.to_owned(), value.to_owned()).is_some_and(|earlier| earlier != value) {
            return Err(format!("the key {key:?} has two values"));
        }
    }
    Ok(pairs)
}
