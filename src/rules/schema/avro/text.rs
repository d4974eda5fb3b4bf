//! The JSON of a definition, with the extensions that Apache's libraries read: comments, and `NaN` and `Infinity` as numbers.

use serde_json::Value;

const NON_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

/// Replaces the extensions with standard JSON of the same length, so that errors keep their positions, and parses it.
pub(super) fn parse(text: &str) -> serde_json::Result<Value> {
    let mut rest = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut json = String::with_capacity(rest.len());
    while let Some(first) = rest.chars().next() {
        let mut length = first.len_utf8();
        if rest.starts_with("//") || rest.starts_with("/*") {
            let line = || Some(rest.find(['\n', '\r']).unwrap_or(rest.len()));
            let end = if rest.starts_with("//") { line() } else { rest[2..].find("*/").map(|at| at + 4) };
            let Some(end) = end else { break };
            length = end;
            json.extend(rest[..length].bytes().map(|byte| if byte == b'\n' { '\n' } else { ' ' }));
        } else if let Some(word) = NON_FINITE.iter().find(|word| rest.starts_with(**word)) {
            // Only the type of a default value matters here, never the value.
            length = word.len();
            json.push_str(&format!("{:length$}", "0.5"));
        } else {
            if first == '"' {
                length = string_length(rest);
            }
            json.push_str(&rest[..length]);
        }
        rest = &rest[length..];
    }
    serde_json::from_str(&(json + rest))
}

fn string_length(text: &str) -> usize {
    let mut at = 1;
    while let Some(byte) = text.as_bytes().get(at) {
        match byte {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    text.len()
}
