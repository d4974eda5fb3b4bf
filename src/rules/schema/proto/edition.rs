//! Rewrites a source of edition 2023 or 2024 in the proto2 grammar, because protox does not parse editions.
//!
//! Only the grammar changes, and every token stays on its line. [`super::features`] supplies the edition's semantics.

use super::tokens::Token;

/// What a pair of braces encloses.
#[derive(Clone, Copy, PartialEq)]
enum Block {
    /// A message or an `extend` block: its fields need a label in proto2.
    Fields,
    Other,
}

/// Returns `None` for a source that names no edition.
pub(super) fn to_proto2(source: &str, tokens: &[Token<'_>]) -> Result<Option<String>, String> {
    let [keyword @ Token { text: "edition", .. }, Token { text: "=", .. }, edition, body @ ..] = tokens else { return Ok(None) };
    let has_visibility = match edition.text {
        "\"2023\"" | "'2023'" => false,
        "\"2024\"" | "'2024'" => true,
        other => return Err(format!("edition {other} is not supported; use \"2023\" or \"2024\"")),
    };
    let mut output = Output { source, copied: 0, text: String::new() };
    output.replace(keyword, "syntax");
    output.replace(edition, "\"proto2\"");
    let mut blocks = Vec::new();
    let mut rest = body;
    while !rest.is_empty() {
        let mut statement;
        (statement, rest) = rest.split_at(statement_length(rest));
        if let [visibility @ Token { text: "export" | "local", .. }, Token { text: "message" | "enum", .. }, _, _] = statement
            && has_visibility
        {
            output.replace(visibility, "");
            statement = &statement[1..];
        }
        let (first, last) = (&statement[0], &statement[statement.len() - 1]);
        let error = |text: &str| Err(format!("line {}: {text}", 1 + source[..first.at].matches('\n').count()));
        let in_fields = blocks.last() == Some(&Block::Fields);
        match (first.text, last.text) {
            (_, "}") => drop(blocks.pop()),
            ("message" | "extend", "{") => blocks.push(Block::Fields),
            ("group" | "repeated", "{") => return error("editions have no groups; use features.message_encoding"),
            ("optional" | "required", _) if in_fields => {
                return error("editions have no 'optional' and 'required' labels; use features.field_presence");
            }
            (_, "{") => blocks.push(Block::Other),
            ("reserved", _) => match statement.get(1) {
                Some(name) if name.text.starts_with(['"', '\'']) => return error("reserved names take no quotes in editions"),
                Some(name) if name.is_identifier() => {
                    for name in statement[1..].iter().filter(|token| token.is_identifier()) {
                        output.replace(name, &format!("\"{}\"", name.text));
                    }
                }
                _ => {}
            },
            ("option" | "extensions" | "repeated" | ";", _) => {}
            ("map", _) if statement.get(1).is_some_and(|token| token.text == "<") => {}
            _ if in_fields => output.replace(first, &format!("optional {}", first.text)),
            _ => {}
        }
    }
    Ok(Some(output.text + &source[output.copied..]))
}

/// Tokens up to and including the next `;`, `{` or `}` that is not part of an option's value.
fn statement_length(tokens: &[Token<'_>]) -> usize {
    let is_option = tokens[0].text == "option";
    let mut depth = 0usize;
    for (index, token) in tokens.iter().enumerate() {
        match token.text {
            "[" => depth += 1,
            "{" if is_option || depth > 0 => depth += 1,
            "]" | "}" if depth > 0 => depth -= 1,
            ";" | "{" | "}" if depth == 0 => return index + 1,
            _ => {}
        }
    }
    tokens.len()
}

struct Output<'s> {
    source: &'s str,
    copied: usize,
    text: String,
}

impl Output<'_> {
    fn replace(&mut self, token: &Token<'_>, text: &str) {
        self.text.push_str(&self.source[self.copied..token.at]);
        self.text.push_str(text);
        self.copied = token.at + token.text.len();
    }
}
