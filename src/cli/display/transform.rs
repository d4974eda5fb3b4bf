//! The functions that can end a field, such as `basename()`, and values as text.

use base64::{Engine, prelude::BASE64_STANDARD};
use chrono::{DateTime, Local};
use serde_json::Value;

use super::{SyntaxError, scanner::Scanner};

pub(super) const SUPPORTED: &str = "basename, date, decode, flatten, join, len, list, lower, scope, segment, upper and yesno";
/// The `strftime` conversions that mean the same here as in gcloud.
const DATE_CONVERSIONS: &str = "aAbBdFHIjmMpsSTyYz%";

#[derive(Debug, Clone)]
pub(super) enum Transform {
    Basename,
    Date {
        format: String,
        is_local: bool,
    },
    /// Data that is not UTF-8 stays in base64.
    DecodeBase64,
    /// Decoded data is text already.
    DecodeText,
    Len,
    List {
        show: String,
        separator: String,
        is_recursive: bool,
    },
    Lower,
    Scope(Vec<String>),
    Segment(isize),
    Upper,
    YesNo {
        yes: Option<String>,
        no: String,
    },
}

impl Transform {
    /// Reads the arguments, after the opening parenthesis.
    pub fn read(name: &str, scanner: &mut Scanner) -> Result<Self, SyntaxError> {
        let mut given = scanner.list(")", |scanner| {
            let is_empty = scanner.is_at("''") || scanner.is_at("\"\"");
            scanner.token(",)")?.filter(|text| is_empty || !text.is_empty()).ok_or_else(|| scanner.error("expected an argument"))
        })?;
        // Removes a parameter, which can be named or come next by position.
        let mut argument = |parameter: &str, is_positional: bool| {
            let prefix = format!("{parameter}=");
            if let Some(at) = given.iter().position(|text| text.starts_with(&prefix)) {
                return Some(given.remove(at).split_off(prefix.len()));
            }
            given.first().is_some_and(|text| is_positional && !text.contains('=')).then(|| given.remove(0))
        };
        let unsupported = |value: &str| SyntaxError::UnsupportedArgument { transform: name.to_owned(), value: value.to_owned() };
        let transform = match name {
            "basename" => Self::Basename,
            "date" => {
                let format = argument("format", true).unwrap_or_else(|| "%Y-%m-%dT%H:%M:%S".into());
                let mut characters = format.chars();
                while characters.any(|character| character == '%') {
                    characters.next().filter(|next| DATE_CONVERSIONS.contains(*next)).ok_or_else(|| unsupported(&format))?;
                }
                match argument("tz", false).as_deref() {
                    None | Some("UTC") => Self::Date { format, is_local: false },
                    Some("LOCAL") => Self::Date { format, is_local: true },
                    Some(other) => return Err(unsupported(other)),
                }
            }
            "decode" => match argument("encoding", true).unwrap_or_default().to_lowercase().as_str() {
                "base64" => Self::DecodeBase64,
                "utf-8" | "utf8" => Self::DecodeText,
                other => return Err(unsupported(other)),
            },
            "flatten" | "list" => {
                let show = argument("show", true).unwrap_or_default();
                if !["", "keys", "values"].contains(&show.as_str()) {
                    return Err(unsupported(&show));
                }
                let separator = argument("separator", false).unwrap_or_else(|| ",".into());
                Self::List { show, separator, is_recursive: name == "flatten" }
            }
            "join" => Self::List {
                show: "keys".into(),
                separator: argument("sep", true).unwrap_or_else(|| "/".into()),
                is_recursive: false,
            },
            "len" => Self::Len,
            "lower" => Self::Lower,
            "scope" => Self::Scope(std::mem::take(&mut given)),
            "segment" => {
                let index = argument("index", true).unwrap_or_else(|| "-1".into());
                Self::Segment(index.parse().map_err(|_| unsupported(&index))?)
            }
            "upper" => Self::Upper,
            "yesno" => Self::YesNo { yes: argument("yes", true), no: argument("no", true).unwrap_or_else(|| "No".into()) },
            _ => return Err(SyntaxError::UnknownTransform(name.to_owned())),
        };
        given.first().map_or(Ok(transform), |extra| Err(unsupported(extra)))
    }

    pub fn apply(&self, value: Value) -> Value {
        match (self, value) {
            (Self::Len, Value::Array(items)) => items.len().into(),
            (Self::Len, Value::Object(fields)) => fields.len().into(),
            (Self::Len, value) => value.as_str().map_or(0, |text| text.chars().count()).into(),
            (Self::YesNo { no, .. }, value) if is_false(&value) => no.as_str().into(),
            (Self::YesNo { yes, .. }, value) => yes.as_deref().map_or(value, Value::from),
            (_, Value::Null) => "".into(),
            (Self::List { show, separator, is_recursive }, value) => {
                let item = |item: &Value| if *is_recursive { text(&self.apply(item.clone())) } else { text(item) };
                let entry = |(key, value): (&String, &Value)| match show.as_str() {
                    "keys" => key.clone(),
                    "values" => item(value),
                    _ => format!("{key}={}", item(value)),
                };
                match &value {
                    Value::Array(items) => items.iter().map(item).collect::<Vec<_>>().join(separator).into(),
                    Value::Object(fields) => fields.iter().map(entry).collect::<Vec<_>>().join(separator).into(),
                    _ => value,
                }
            }
            (_, Value::Array(items)) => items.into_iter().map(|item| self.apply(item)).collect(),
            (_, Value::String(text)) => self.apply_to_text(&text).unwrap_or(text).into(),
            (_, other) => other,
        }
    }

    /// `None` leaves the text unchanged.
    fn apply_to_text(&self, text: &str) -> Option<String> {
        match self {
            Self::Basename => text.rsplit('/').next().map(str::to_owned),
            Self::Date { format, is_local } => {
                let Ok(time) = DateTime::parse_from_rfc3339(text) else { return Some(String::new()) };
                Some(if *is_local { time.with_timezone(&Local).format(format) } else { time.format(format) }.to_string())
            }
            Self::DecodeBase64 => String::from_utf8(BASE64_STANDARD.decode(text).ok()?).ok(),
            Self::Lower => Some(text.to_lowercase()),
            Self::Upper => Some(text.to_uppercase()),
            Self::Scope(scopes) => scopes.iter().find_map(|scope| Some(text.rsplit_once(&format!("/{scope}/"))?.1.to_owned())),
            Self::Segment(index) => {
                let mut segments = text.split('/');
                let found =
                    if *index < 0 { segments.nth_back(index.unsigned_abs() - 1) } else { segments.nth(index.unsigned_abs()) };
                Some(found.unwrap_or_default().to_owned())
            }
            Self::DecodeText | Self::Len | Self::List { .. } | Self::YesNo { .. } => None,
        }
    }
}

/// Whether a value is missing, false, zero or empty.
pub(super) fn is_false(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        other => other.is_null() || *other == false || *other == 0 || *other == "",
    }
}

/// A value as gcloud prints it, which is Python's notation for everything but a string.
pub(super) fn text(value: &Value) -> String {
    let quoted = |text: &str| {
        let escaped = text.replace('\\', "\\\\").replace('\n', "\\n").replace('\r', "\\r").replace('\t', "\\t");
        if text.contains('\'') && !text.contains('"') {
            format!("\"{escaped}\"")
        } else {
            format!("'{}'", escaped.replace('\'', "\\'"))
        }
    };
    let nested = |value: &Value| value.as_str().map_or_else(|| text(value), quoted);
    match value {
        Value::Null => "None".into(),
        Value::Bool(true) => "True".into(),
        Value::Bool(false) => "False".into(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(nested).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            let entries: Vec<_> = fields.iter().map(|(key, value)| format!("{}: {}", quoted(key), nested(value))).collect();
            format!("{{{}}}", entries.join(", "))
        }
    }
}
