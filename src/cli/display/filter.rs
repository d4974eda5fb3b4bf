//! `--filter`. This is gcloud's language for selecting results, not that of subscription filters.

use std::cmp::Ordering;

use jiff::Timestamp;
use regex_lite::Regex;
use serde_json::Value;

use super::{
    SyntaxError,
    field::{Column, Field, Key},
    scanner::Scanner,
    transform::text,
};
use crate::cli::time;

const MAX_DEPTH: usize = 64;
/// Longer operators come before their prefixes.
const OPERATORS: [&str; 9] = ["!=", "!~", "<=", ">=", ":", "=", "~", "<", ">"];

pub(super) enum Filter {
    All(Vec<Filter>),
    Any(Vec<Filter>),
    Not(Box<Filter>),
    /// Some value of the result contains this text, which is in lower case.
    Anywhere(String),
    /// The field, or one of its items, passes one of the tests.
    Term(Field, Vec<Test>),
}

pub(super) enum Test {
    /// `:*`
    Exists,
    /// `:`, in lower case.
    Contains(String),
    /// `:` with a `*`, which stands for any text.
    Wildcard {
        prefix: String,
        suffix: String,
    },
    Equals {
        operand: Operand,
        is_negated: bool,
    },
    Matches {
        pattern: Regex,
        is_negated: bool,
    },
    Compares {
        operand: Operand,
        accepts: fn(Ordering) -> bool,
    },
}

pub(super) struct Operand {
    text: String,
    time: Option<Timestamp>,
}

impl Filter {
    pub fn parse(text: &str, aliases: &[Column]) -> Result<Self, SyntaxError> {
        let mut parser = Parser { scanner: Scanner::new(text), aliases };
        let filter = parser.expression(0)?;
        parser.scanner.expect_end().map(|()| filter)
    }

    pub fn matches(&self, record: &Value) -> bool {
        match self {
            Self::All(filters) => filters.iter().all(|filter| filter.matches(record)),
            Self::Any(filters) => filters.iter().any(|filter| filter.matches(record)),
            Self::Not(filter) => !filter.matches(record),
            Self::Anywhere(wanted) => match record {
                Value::Array(items) => items.iter().any(|item| self.matches(item)),
                Value::Object(fields) => fields.values().any(|value| self.matches(value)),
                other => !other.is_null() && text(other).to_lowercase().contains(wanted),
            },
            Self::Term(field, tests) => {
                let passes = |value: &Value| tests.iter().any(|test| test.passes(value));
                match field.get(record) {
                    Value::Array(items) if !items.is_empty() => items.iter().any(passes),
                    value => passes(&value),
                }
            }
        }
    }

    pub fn keys(&self) -> Vec<&Key> {
        match self {
            Self::All(filters) | Self::Any(filters) => filters.iter().flat_map(Self::keys).collect(),
            Self::Not(filter) => filter.keys(),
            Self::Anywhere(_) => Vec::new(),
            Self::Term(field, _) => vec![&field.key],
        }
    }
}

impl Test {
    fn new(operator: &str, text: String) -> Result<Self, SyntaxError> {
        let operand = |text: String| Operand { time: time::parse(&text, Timestamp::now()).ok(), text };
        Ok(match operator {
            ":" => match text.to_lowercase().split('*').collect::<Vec<_>>()[..] {
                ["", ""] => Self::Exists,
                [part] => Self::Contains(part.into()),
                [prefix, suffix] => Self::Wildcard { prefix: prefix.into(), suffix: suffix.into() },
                _ => return Err(SyntaxError::SeveralWildcards(text)),
            },
            "=" | "!=" => Self::Equals { operand: operand(text), is_negated: operator == "!=" },
            "~" | "!~" => {
                let pattern = Regex::new(&text).map_err(|error| SyntaxError::Regex(text, error))?;
                Self::Matches { pattern, is_negated: operator == "!~" }
            }
            "<" => Self::Compares { operand: operand(text), accepts: Ordering::is_lt },
            "<=" => Self::Compares { operand: operand(text), accepts: Ordering::is_le },
            ">" => Self::Compares { operand: operand(text), accepts: Ordering::is_gt },
            _ => Self::Compares { operand: operand(text), accepts: Ordering::is_ge },
        })
    }

    fn passes(&self, value: &Value) -> bool {
        let words = || words(value).into_iter();
        let scalar =
            || if value.is_null() { Some(String::new()) } else { (!value.is_object() && !value.is_array()).then(|| text(value)) };
        match self {
            Self::Exists => words().any(|word| !word.is_empty()),
            Self::Contains(part) => words().any(|word| word.contains(part)) || value.is_null() && is_null(part),
            Self::Wildcard { prefix, suffix } => {
                words().any(|word| word.strip_prefix(prefix).is_some_and(|rest| rest.ends_with(suffix)))
            }
            Self::Equals { operand, is_negated } => {
                let wanted = operand.text.to_lowercase();
                let is_equal = words().any(|word| word == wanted)
                    || value.is_null() && is_null(&wanted)
                    || scalar().is_some_and(|text| operand.compare(&text).is_eq());
                is_equal != *is_negated
            }
            Self::Matches { pattern, is_negated } => scalar().is_some_and(|text| pattern.is_match(&text) != *is_negated),
            Self::Compares { operand, accepts } => scalar().is_some_and(|text| accepts(operand.compare(&text))),
        }
    }
}

impl Operand {
    /// Compares a value with the operand: as times or numbers if both are, and otherwise as text.
    fn compare(&self, value: &str) -> Ordering {
        let as_times = || Some(value.parse::<Timestamp>().ok()?.cmp(&self.time?));
        // Message IDs have more digits than a float.
        let as_integers = || Some(value.parse::<i128>().ok()?.cmp(&self.text.parse().ok()?));
        let as_floats = || value.parse::<f64>().ok()?.partial_cmp(&self.text.parse().ok()?);
        as_times().or_else(as_integers).or_else(as_floats).unwrap_or_else(|| value.cmp(&self.text))
    }
}

fn is_null(operand: &str) -> bool {
    operand.is_empty() || operand == "null"
}

/// What `:` and `=` look at, in lower case: a value, the items of a list, or the keys and values of a map.
fn words(value: &Value) -> Vec<String> {
    let words = match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items.iter().map(text).collect(),
        Value::Object(fields) => fields.keys().cloned().chain(fields.values().map(text)).collect(),
        other => vec![text(other)],
    };
    words.iter().map(|word| word.to_lowercase()).collect()
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    aliases: &'a [Column],
}

impl Parser<'_> {
    /// Adjacent terms must all match, and bind less tightly than `OR`.
    fn expression(&mut self, depth: usize) -> Result<Filter, SyntaxError> {
        let mut groups = Vec::new();
        let mut keyword = None;
        while !self.scanner.skip_spaces().is_at_end() && !self.scanner.is_at(")") {
            let mut terms = vec![self.term(depth)?];
            while let Some(next) = ["AND", "OR"].into_iter().find(|word| self.scanner.take_keyword(word)) {
                if *keyword.get_or_insert(next) != next {
                    return Err(SyntaxError::MixedOperators);
                }
                terms.push(self.term(depth)?);
            }
            groups.push(if keyword == Some("OR") { Filter::Any(terms) } else { Filter::All(terms) });
        }
        Ok(Filter::All(groups))
    }

    fn term(&mut self, depth: usize) -> Result<Filter, SyntaxError> {
        if depth > MAX_DEPTH {
            return Err(SyntaxError::DeepNesting(MAX_DEPTH));
        }
        if self.scanner.take_keyword("NOT") || self.scanner.take("-") {
            return Ok(Filter::Not(Box::new(self.term(depth + 1)?)));
        }
        if self.scanner.take("(") {
            let inner = self.expression(depth + 1)?;
            return self.scanner.expect(")").map(|()| inner);
        }
        let mut bare = self.scanner;
        let word = bare.token(":=!<>~()")?.filter(|word| word != "AND" && word != "OR");
        let word = word.ok_or_else(|| self.scanner.error("expected a term"))?;
        if !bare.is_at("(") && !OPERATORS.iter().any(|operator| bare.skip_spaces().is_at(operator)) {
            self.scanner = bare;
            return Ok(Filter::Anywhere(word.to_lowercase()));
        }
        let field = Field::read(&mut self.scanner, self.aliases)?;
        let operator = OPERATORS.into_iter().find(|operator| self.scanner.skip_spaces().take(operator));
        let operator = operator.ok_or_else(|| self.scanner.error("expected an operator"))?;
        let tests = self.operands(operator)?.into_iter().map(|operand| Test::new(operator, operand));
        Ok(Filter::Term(field, tests.collect::<Result<_, _>>()?))
    }

    /// One operand or, after `:` and `=`, a list such as `(a b)` or `(a, b)`.
    fn operands(&mut self, operator: &str) -> Result<Vec<String>, SyntaxError> {
        let scanner = &mut self.scanner;
        if OPERATORS.iter().any(|other| scanner.is_at(other)) {
            return Err(scanner.error(&format!("unknown operator: {operator} is followed by another")));
        }
        if !(matches!(operator, ":" | "=") && scanner.skip_spaces().take("(")) {
            let start = *scanner;
            if ["AND", "OR", "NOT"].iter().any(|word| scanner.take_keyword(word)) {
                return Err(start.error("expected a value"));
            }
            return Ok(vec![scanner.token("()")?.ok_or_else(|| scanner.error("expected a value"))?]);
        }
        let mut operands = Vec::new();
        while !scanner.skip_spaces().take(")") {
            if !scanner.take(",") && !scanner.take_keyword("OR") {
                let start = *scanner;
                if scanner.take_keyword("AND") || scanner.take_keyword("NOT") {
                    return Err(start.error("a list of values supports only OR"));
                }
                operands.push(scanner.token(",()")?.ok_or_else(|| scanner.error("expected a value or )"))?);
            }
        }
        Ok(operands)
    }
}
