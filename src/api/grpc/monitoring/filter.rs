//! Cloud Monitoring's filter language, for fields whose values are strings.
//!
//! ```text
//! filter = any { ["AND"] any }
//! any    = term { "OR" term }            As at Google, OR binds more tightly than AND.
//! term   = "NOT" term | "(" filter ")" | FIELD ("=" | "!=") (VALUE | FUNCTION "(" VALUE { "," VALUE } ")")
//! ```

use regex_lite::{Regex, RegexBuilder};
use tonic::Status;

use super::{invalid, metrics::SERVICE, not_served};
use crate::model::text::clipped;

pub const METRIC_TYPE: &str = "metric.type";
pub const METRIC_LABELS: &str = "metric.labels.";
pub const RESOURCE_TYPE: &str = "resource.type";
pub const RESOURCE_LABELS: &str = "resource.labels.";
pub const SYSTEM_LABELS: &str = "metadata.system_labels.";
pub const PROJECT: &str = "resource.labels.project_id";

const MAX_BYTES: usize = 2048;
/// Bounds the recursion.
const MAX_DEPTH: usize = 16;
/// The memory of one compiled regular expression.
const MAX_REGEX_BYTES: usize = 64 << 10;

/// The canonical names of a series' fields, with their values.
pub type Fields<'a> = Vec<(&'static str, &'a str)>;

pub enum Filter {
    All(Vec<Filter>),
    Any(Vec<Filter>),
    Not(Box<Filter>),
    Test(String, Pattern),
}

pub enum Pattern {
    OneOf(Vec<String>),
    Prefix(String),
    Suffix(String),
    Substring(String),
    Regex(Regex),
}

/// Google accepts `resource.labels.KEY`, `resource.label.KEY` and `resource.KEY`, each also with the key in quotes.
pub fn canonical_field(name: &str) -> String {
    let name = name.replace('"', "");
    match name.split_once('.') {
        None if name == "project" => PROJECT.into(),
        Some((object @ ("metric" | "resource"), rest)) if rest != "type" => {
            let key = rest.strip_prefix("labels.").or(rest.strip_prefix("label.")).unwrap_or(rest);
            format!("{object}.labels.{key}")
        }
        _ => name,
    }
}

/// `parameter` is the part of the request that names the field.
pub fn check_field(parameter: &str, field: &str, known: &[&str]) -> Result<(), Status> {
    if known.contains(&field) {
        return Ok(());
    }

    Err(invalid(parameter, format!("the field {} is not supported here; use {}", clipped(field), known.join(", "))))
}

impl Filter {
    /// An empty text matches everything. A filter for another service's metrics is rejected as such, whatever its syntax.
    pub fn parse(text: &str) -> Result<Self, Status> {
        if text.len() > MAX_BYTES {
            return Err(invalid("filter", format!("it has more than {MAX_BYTES} bytes")));
        }
        if text.trim().is_empty() {
            return Ok(Self::All(Vec::new()));
        }

        let mut parser = Parser { rest: text.trim_start() };
        let parsed = parser.all(0).and_then(|filter| parser.rest.is_empty().then_some(filter).ok_or("unexpected )".into()));
        parsed.map_err(|why| {
            if !text.contains(SERVICE) {
                return not_served();
            }
            invalid("filter", format!("{why} at byte {}", text.len() - parser.rest.len()))
        })
    }

    pub fn check_fields(&self, known: &[&str]) -> Result<(), Status> {
        match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().try_for_each(|part| part.check_fields(known)),
            Self::Not(inner) => inner.check_fields(known),
            Self::Test(field, _) => check_field("filter", field, known),
        }
    }

    pub fn matches(&self, fields: &Fields) -> bool {
        self.evaluate(fields) == Some(true)
    }

    /// `None` if the result depends on other fields.
    pub fn evaluate(&self, fields: &[(&str, &str)]) -> Option<bool> {
        match self {
            Self::All(parts) => Self::has_result(parts, fields, false).map(|has_false| !has_false),
            Self::Any(parts) => Self::has_result(parts, fields, true),
            Self::Not(inner) => inner.evaluate(fields).map(|matches| !matches),
            Self::Test(field, pattern) => fields.iter().find(|(name, _)| name == field).map(|(_, value)| pattern.matches(value)),
        }
    }

    /// Whether one of the parts evaluates to `result`. `None` if that depends on other fields.
    fn has_result(parts: &[Self], fields: &[(&str, &str)], result: bool) -> Option<bool> {
        let mut found = Some(false);
        for part in parts {
            match part.evaluate(fields) {
                Some(own) if own == result => return Some(true),
                Some(_) => {}
                None => found = None,
            }
        }
        found
    }

    /// If the filter limits a field to a list of values, that list. No series with another value matches.
    pub fn allowed_values(&self, field: &str) -> Option<Vec<&str>> {
        match self {
            Self::All(parts) => parts.iter().find_map(|part| part.allowed_values(field)),
            Self::Any(parts) => Some(parts.iter().map(|part| part.allowed_values(field)).collect::<Option<Vec<_>>>()?.concat()),
            Self::Test(name, Pattern::OneOf(values)) if name == field => Some(values.iter().map(String::as_str).collect()),
            Self::Test(..) | Self::Not(_) => None,
        }
    }
}

impl Pattern {
    fn of_function(name: &str, mut arguments: Vec<String>) -> Result<Self, String> {
        match (name, &mut arguments[..]) {
            ("one_of", _) => Ok(Self::OneOf(arguments)),
            ("starts_with", [text]) => Ok(Self::Prefix(std::mem::take(text))),
            ("ends_with", [text]) => Ok(Self::Suffix(std::mem::take(text))),
            ("has_substring", [text]) => Ok(Self::Substring(std::mem::take(text))),
            ("monitoring.regex.full_match", [text]) => {
                let regex = RegexBuilder::new(&format!("^(?:{text})$")).size_limit(MAX_REGEX_BYTES).build();
                regex.map(Self::Regex).map_err(|error| format!("invalid regular expression ({error})"))
            }
            _ => {
                Err("expected one_of, or starts_with, ends_with, has_substring or monitoring.regex.full_match with one argument"
                    .into())
            }
        }
    }

    fn matches(&self, value: &str) -> bool {
        match self {
            Self::OneOf(values) => values.iter().any(|allowed| allowed == value),
            Self::Prefix(text) => value.starts_with(text),
            Self::Suffix(text) => value.ends_with(text),
            Self::Substring(text) => value.contains(text),
            Self::Regex(regex) => regex.is_match(value),
        }
    }
}

struct Parser<'a> {
    /// Never begins with white space.
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn all(&mut self, depth: usize) -> Result<Filter, String> {
        let mut parts = vec![self.any(depth)?];
        while !self.rest.is_empty() && !self.rest.starts_with(')') {
            self.accept_keyword("AND");
            parts.push(self.any(depth)?);
        }
        Ok(Filter::All(parts))
    }

    fn any(&mut self, depth: usize) -> Result<Filter, String> {
        let mut parts = vec![self.term(depth)?];
        while self.accept_keyword("OR") {
            parts.push(self.term(depth)?);
        }
        Ok(Filter::Any(parts))
    }

    fn term(&mut self, depth: usize) -> Result<Filter, String> {
        if depth > MAX_DEPTH {
            return Err(format!("more than {MAX_DEPTH} levels of nesting"));
        }

        if self.accept_keyword("NOT") {
            return Ok(Filter::Not(Box::new(self.term(depth + 1)?)));
        }
        if self.accept("(") {
            let inner = self.all(depth + 1)?;
            return self.expect(")").map(|()| inner);
        }
        self.comparison()
    }

    fn comparison(&mut self) -> Result<Filter, String> {
        let mut field = self.value()?;
        if field.ends_with('.') {
            field += &self.value()?;
        }

        let is_negated = self.accept("!=");
        if !is_negated && !self.accept("=") {
            return Err("expected = or !=".into());
        }

        let test = Filter::Test(canonical_field(&field), self.pattern()?);
        Ok(if is_negated { Filter::Not(Box::new(test)) } else { test })
    }

    fn pattern(&mut self) -> Result<Pattern, String> {
        let is_quoted = self.rest.starts_with('"');
        let first = self.value()?;
        if is_quoted || !self.accept("(") {
            return Ok(Pattern::OneOf(vec![first]));
        }

        let mut arguments = vec![self.value()?];
        while self.accept(",") {
            arguments.push(self.value()?);
        }
        self.expect(")")?;
        Pattern::of_function(&first, arguments)
    }

    /// A word, or a string in double quotes.
    fn value(&mut self) -> Result<String, String> {
        let Some(quoted) = self.rest.strip_prefix('"') else {
            let word = self.next_word();
            return if !word.is_empty() && self.accept(word) {
                Ok(word.into())
            } else {
                Err("expected a name or a string".into())
            };
        };

        let mut text = String::new();
        let mut characters = quoted.chars();
        while let Some(character) = characters.next() {
            match character {
                '"' => {
                    self.rest = characters.as_str().trim_start();
                    return Ok(text);
                }
                // Other escapes stay as they are, for regular expressions.
                '\\' if characters.as_str().starts_with(['"', '\\']) => text.extend(characters.next()),
                other => text.push(other),
            }
        }
        Err("unterminated string".into())
    }

    fn next_word(&self) -> &'a str {
        let is_part = |character: char| character.is_ascii_alphanumeric() || "_-.~+%/".contains(character);
        self.rest.split(|character| !is_part(character)).next().unwrap_or_default()
    }

    fn accept(&mut self, text: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(text) else { return false };
        self.rest = rest.trim_start();
        true
    }

    fn accept_keyword(&mut self, keyword: &str) -> bool {
        self.next_word() == keyword && self.accept(keyword)
    }

    fn expect(&mut self, text: &str) -> Result<(), String> {
        if self.accept(text) { Ok(()) } else { Err(format!("expected {text}")) }
    }
}
