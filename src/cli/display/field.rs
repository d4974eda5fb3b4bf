//! Paths into a result, such as `bindings[].members` and `message.attributes."source.offset".lower()`.

use std::fmt;

use serde_json::{Map, Value};

use super::{SyntaxError, scanner::Scanner, transform::Transform};
use crate::util::text_file::scalar::same_name;

/// Characters that end a name unless it is quoted.
const RESERVED: &str = ":=!<>~()[].{},+*/%&|^#;?";
/// Fields whose keys users choose, so that `a.b` and `a_b` are different keys.
const USER_MAPS: [&str; 2] = ["attributes", "labels"];
const MAX_STEPS: usize = 64;

#[derive(Debug, Clone, PartialEq)]
enum Step {
    Name(String),
    /// Negative indexes count from the end.
    Index(isize),
    Every,
}

/// A path. The empty one, written `.`, is the whole result.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Key(Vec<Step>);

/// A key and the transforms that follow it.
#[derive(Debug, Clone, Default)]
pub(super) struct Field {
    pub key: Key,
    pub transforms: Vec<Transform>,
}

/// A field of a projection.
#[derive(Debug, Clone)]
pub(in crate::cli) struct Column {
    pub(super) field: Field,
    pub(super) label: String,
    /// A table leaves the column out if it is empty.
    pub(super) is_optional: bool,
    /// A table is sorted by the columns that have a rank, lowest first.
    pub(super) sort_rank: Option<u32>,
    pub(super) is_reversed: bool,
}

impl Column {
    /// Whether the path is, or leads into, the field with these names.
    pub fn starts_with(&self, names: &[&str]) -> bool {
        let steps = &self.field.key.0;
        steps.len() >= names.len()
            && steps.iter().zip(names).all(|pair| matches!(pair, (Step::Name(own), name) if same_name(own, name)))
    }

    pub fn depth(&self) -> usize {
        self.field.key.0.len()
    }

    pub fn path(&self) -> String {
        self.field.key.to_string()
    }

    pub fn is_empty_in(&self, record: &Value) -> bool {
        self.field.key.get(record).is_null()
    }
}

impl Field {
    /// A leading name that is the label of one of `aliases` stands for that column's key.
    pub fn read(scanner: &mut Scanner, aliases: &[Column]) -> Result<Self, SyntaxError> {
        let mut field = Self::default();
        if scanner.skip_spaces().take(".") {
            return Ok(field);
        }
        loop {
            let name = scanner.token(RESERVED)?.filter(|name| !name.is_empty());
            let name = name.ok_or_else(|| scanner.error("expected a field name"))?;
            if scanner.take("(") {
                field.transforms.push(Transform::read(&name, scanner)?);
            } else if !field.transforms.is_empty() {
                return Err(SyntaxError::FieldAfterTransform(name));
            } else {
                match aliases.iter().find(|column| field.key.0.is_empty() && column.label == name) {
                    Some(column) => field.key = column.field.key.clone(),
                    None => field.key.0.push(Step::Name(name)),
                }
                field.key.read_indexes(scanner)?;
            }
            if field.key.0.len() > MAX_STEPS {
                return Err(SyntaxError::LongPath(MAX_STEPS));
            }
            if !scanner.take(".") {
                return Ok(field);
            }
        }
    }

    pub fn get(&self, record: &Value) -> Value {
        self.transform(self.key.get(record))
    }

    fn transform(&self, value: Value) -> Value {
        self.transforms.iter().fold(value, |value, transform| transform.apply(value))
    }

    /// Copies the field from `record` to the same place in `projection`.
    pub fn project(&self, record: &Value, projection: &mut Value) {
        self.copy(&self.key.0, "", record, projection);
    }

    fn copy(&self, steps: &[Step], parent: &str, from: &Value, to: &mut Value) {
        let Some((step, rest)) = steps.split_first() else {
            *to = self.transform(from.clone());
            return;
        };
        match (step, from) {
            (Step::Name(name), Value::Object(fields)) => {
                let Some(name) = find(fields, parent, name) else { return };
                let mut child = to.get_mut(&name).map(Value::take).unwrap_or_default();
                self.copy(rest, &name, &fields[&name], &mut child);
                if !child.is_null() && (to.is_null() || to.is_object()) {
                    to[name] = child;
                }
            }
            (_, Value::Array(items)) => {
                let mut copies = to.as_array_mut().map(std::mem::take).unwrap_or_default();
                copies.resize(copies.len().max(items.len()), Value::Null);
                for (at, (item, copy)) in items.iter().zip(&mut copies).enumerate() {
                    match step {
                        Step::Name(_) => self.copy(steps, parent, item, copy),
                        Step::Index(index) if position(*index, items.len()) != Some(at) => {}
                        Step::Index(_) | Step::Every => self.copy(rest, parent, item, copy),
                    }
                }
                copies.truncate(copies.iter().rposition(|copy| !copy.is_null()).map_or(0, |last| last + 1));
                *to = if copies.is_empty() { Value::Null } else { copies.into() };
            }
            _ => {}
        }
    }
}

impl Key {
    pub fn parse(text: &str, aliases: &[Column]) -> Result<Self, SyntaxError> {
        let mut scanner = Scanner::new(text);
        let field = Field::read(&mut scanner, aliases)?;
        scanner.expect_end()?;
        if field.transforms.is_empty() { Ok(field.key) } else { Err(SyntaxError::TransformInKey(text.to_owned())) }
    }

    fn read_indexes(&mut self, scanner: &mut Scanner) -> Result<(), SyntaxError> {
        while scanner.take("[") {
            let is_quoted = scanner.is_at("'") || scanner.is_at("\"");
            self.0.push(match scanner.token("]")? {
                None => Step::Every,
                Some(name) if is_quoted => Step::Name(name),
                Some(range) if range.contains([':', '*']) => return Err(SyntaxError::Range(range)),
                Some(text) => text.parse().map_or(Step::Name(text), Step::Index),
            });
            scanner.expect("]")?;
        }
        Ok(())
    }

    /// Null if the record has no such field. A path through a list gives a list.
    pub fn get(&self, record: &Value) -> Value {
        get(&self.0, "", record)
    }

    /// As [`get`](Self::get), for a path that does not run through a list.
    pub fn get_mut<'a>(&self, record: &'a mut Value) -> Option<&'a mut Value> {
        let mut parent = "";
        self.0.iter().try_fold(record, |value, step| match (step, value) {
            (Step::Name(name), Value::Object(fields)) => {
                let found = find(fields, parent, name)?;
                parent = name;
                fields.get_mut(&found)
            }
            (Step::Index(index), Value::Array(items)) => position(*index, items.len()).map(|at| &mut items[at]),
            _ => None,
        })
    }

    /// The lists that `--flatten` expands in turn: `a[].b` names `a`, and then `a.b`.
    pub fn lists(&self) -> Vec<Self> {
        let mut path = Self::default();
        let mut lists = Vec::new();
        for steps in self.0.split(|step| *step == Step::Every).filter(|steps| !steps.is_empty()) {
            path.0.extend_from_slice(steps);
            lists.push(path.clone());
        }
        lists
    }

    /// The headings that gcloud tries in turn for `a.b.cD`: `C_D`, `B_C_D` and `A_B_C_D`.
    pub fn labels(&self) -> Vec<String> {
        let name = |step: &Step| if let Step::Name(name) = step { Some(snake_case(name).to_uppercase()) } else { None };
        let names: Vec<_> = self.0.iter().filter_map(name).collect();
        (0..names.len()).rev().map(|first| names[first..].join("_")).collect()
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().enumerate().try_for_each(|(at, step)| match step {
            Step::Name(name) => write!(f, "{}{name}", if at == 0 { "" } else { "." }),
            Step::Index(index) => write!(f, "[{index}]"),
            Step::Every => f.write_str("[]"),
        })
    }
}

fn get(steps: &[Step], parent: &str, value: &Value) -> Value {
    let Some((step, rest)) = steps.split_first() else { return value.clone() };
    match (step, value) {
        (Step::Name(name), Value::Object(fields)) => {
            find(fields, parent, name).map_or(Value::Null, |name| get(rest, &name, &fields[&name]))
        }
        (Step::Name(name), Value::Array(items)) => {
            if let Ok(index) = name.parse::<usize>() {
                return items.get(index).map_or(Value::Null, |item| get(rest, parent, item));
            }
            let found: Vec<_> = items.iter().map(|item| get(steps, parent, item)).collect();
            if found.iter().all(Value::is_null) { Value::Null } else { found.into() }
        }
        (Step::Index(index), Value::Array(items)) => {
            position(*index, items.len()).map_or(Value::Null, |at| get(rest, parent, &items[at]))
        }
        (Step::Every, Value::Array(items)) => items.iter().map(|item| get(rest, parent, item)).collect(),
        // After --flatten, one item stands in place of its list.
        (Step::Every, _) => get(rest, parent, value),
        _ => Value::Null,
    }
}

fn position(index: isize, length: usize) -> Option<usize> {
    usize::try_from(index).ok().or_else(|| length.checked_add_signed(index)).filter(|at| *at < length)
}

/// The key of `fields` that `name` means. Names can be written in camelCase or snake_case.
fn find(fields: &Map<String, Value>, parent: &str, name: &str) -> Option<String> {
    let is_meant = |key: &&String| {
        if USER_MAPS.contains(&parent) { **key == snake_case(name) || **key == camel_case(name) } else { same_name(key, name) }
    };
    if fields.contains_key(name) { Some(name.to_owned()) } else { fields.keys().find(is_meant).cloned() }
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    let mut follows_lowercase = false;
    for character in name.chars() {
        snake.extend((follows_lowercase && character.is_ascii_uppercase()).then_some('_'));
        snake.push(character.to_ascii_lowercase());
        follows_lowercase = character.is_ascii_lowercase() || character.is_ascii_digit();
    }
    snake
}

fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let mut camel = words.next().unwrap_or_default().to_owned();
    for mut letters in words.map(str::chars) {
        camel.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        camel.extend(letters);
    }
    camel
}
