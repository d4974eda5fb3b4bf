//! Indents JSON without changing any token. Parsing it into values would round numbers, reorder keys and drop duplicates.

use serde::de::IgnoredAny;

/// Returns `None` unless `text` is a JSON object or array. Stops once the result is longer than `limit` bytes.
pub fn indent(text: &str, limit: usize) -> Option<String> {
    if !text.trim_start().starts_with(['{', '[']) || serde_json::from_str::<IgnoredAny>(text).is_err() {
        return None;
    }
    let mut output = String::new();
    let (mut depth, mut previous, mut in_string, mut escaped) = (0, ' ', false, false);
    for character in text.chars() {
        if output.len() > limit {
            break;
        }
        if in_string {
            in_string = escaped || character != '"';
            escaped = !escaped && character == '\\';
        } else if character.is_ascii_whitespace() {
            continue;
        } else {
            let (opened, closes) = (matches!(previous, '{' | '['), matches!(character, '}' | ']'));
            depth = depth + usize::from(opened) - usize::from(closes);
            if opened != closes || previous == ',' {
                output.push('\n');
                output.extend(std::iter::repeat_n("  ", depth));
            } else if previous == ':' {
                output.push(' ');
            }
            (previous, in_string) = (character, character == '"');
        }
        output.push(character);
    }
    Some(output)
}
