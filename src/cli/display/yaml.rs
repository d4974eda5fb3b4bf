//! YAML in gcloud's layout. The YAML library's emitter would leave C1 control characters unescaped.

use serde_json::Value;

use crate::{
    cli::terminal::printable,
    util::text_file::{NO_BREAK_SPACES, scalar},
};

/// A document that is one of several begins with `---`.
pub(super) fn document(value: &Value, is_one_of_several: bool) -> String {
    let indent = if value.is_object() || value.is_array() { "" } else { "  " };
    let text: String = lines(value).iter().map(|line| format!("{indent}{line}\n")).collect();
    if is_one_of_several { format!("---\n{text}") } else { text }
}

fn lines(value: &Value) -> Vec<String> {
    let indented = |line: String| if line.is_empty() { line } else { format!("  {line}") };
    let mut result = Vec::new();
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (key, value) in fields {
                let key = inline(key);
                let mut nested = lines(value).into_iter();
                let is_list = value.as_array().is_some_and(|items| !items.is_empty());
                if is_list || value.as_object().is_some_and(|fields| !fields.is_empty()) {
                    result.push(format!("{key}:"));
                } else {
                    result.push(format!("{key}: {}", nested.next().unwrap_or_default()));
                }
                result.extend(nested.map(|line| if is_list { line } else { indented(line) }));
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for mut nested in items.iter().map(|item| lines(item).into_iter()) {
                result.push(format!("- {}", nested.next().unwrap_or_default()));
                result.extend(nested.map(indented));
            }
        }
        Value::String(text) => result = block(text).unwrap_or_else(|| vec![inline(text)]),
        other => result.push(other.to_string()),
    }
    result
}

/// A text of several lines as a literal block, unless it needs escapes or its outer spaces would be lost.
fn block(text: &str) -> Option<Vec<String>> {
    let body = text.strip_suffix('\n').unwrap_or(text);
    let is_literal =
        text.contains('\n') && !body.is_empty() && body.trim() == body && body.split('\n').all(|line| printable(line) == line);
    let header = if text.ends_with('\n') { "|" } else { "|-" };
    is_literal.then(|| [header].into_iter().chain(body.split('\n')).map(str::to_owned).collect())
}

fn inline(text: &str) -> String {
    if printable(text) != text {
        printable(&Value::from(text).to_string())
    } else if is_plain(text) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "''"))
    }
}

/// Whether readers of YAML 1.1 and 1.2 take the text for a string without quotes.
fn is_plain(text: &str) -> bool {
    let is_numeric = text.starts_with(|first: char| first.is_ascii_digit())
        && (text.replace('_', "").parse::<f64>().is_ok()
            || ["0x", "0o", "0b"].iter().any(|prefix| text.starts_with(prefix))
            || text.chars().all(|character| "0123456789-+:.TZ ".contains(character)));
    text.starts_with(|first: char| first.is_alphanumeric() || "/_(".contains(first))
        && !is_numeric
        && !text.ends_with([':', ' '])
        && !text.contains(": ")
        && !text.contains(" #")
        && !text.contains(NO_BREAK_SPACES)
        && !text.eq_ignore_ascii_case("null")
        && (text.len() == 1 || scalar::boolean(text).is_none())
}
