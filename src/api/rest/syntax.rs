//! Parses the JSON of request bodies as Google's front end does, and stops at limits that bound the size of the tree.
//!
//! Beyond standard JSON it accepts what shell scripts send: single quotes, keys without quotes, a trailing comma, line breaks
//! inside strings (`base64` wraps its output), and a backslash before any character.

use serde_json::{Map, Value};

use crate::model::limits::MAX_REQUEST_ELEMENTS;

/// An object takes several times the memory of any other value. A publish needs 2,001 at most, and an IAM policy 3,002.
const MAX_OBJECTS: usize = 10_000;
const MAX_DEPTH: usize = 100;

type Result<T> = std::result::Result<T, String>;

/// The error names the cause, the line and the column.
pub fn parse(body: &[u8]) -> Result<Value> {
    let text = std::str::from_utf8(body).map_err(|error| format!("Invalid UTF-8 at byte {}.", error.valid_up_to()))?;
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut parser = Parser { rest: text, values: 0, objects: 0 };
    parser.document().map_err(|cause| {
        let before = &text[..text.len() - parser.rest.len()];
        let column = 1 + before.rsplit('\n').next().unwrap_or_default().chars().count();
        format!("{cause} at line {} column {column}.", 1 + before.matches('\n').count())
    })
}

struct Parser<'t> {
    rest: &'t str,
    values: usize,
    objects: usize,
}

impl<'t> Parser<'t> {
    fn document(&mut self) -> Result<Value> {
        let value = self.value(0)?;
        if self.peek().is_none() { Ok(value) } else { Err("Unexpected text after the value".into()) }
    }

    /// The next character after white space.
    fn peek(&mut self) -> Option<char> {
        self.rest = self.rest.trim_ascii_start();
        self.rest.chars().next()
    }

    fn skip(&mut self, symbol: char) -> bool {
        let found = self.peek() == Some(symbol);
        self.take(usize::from(found));
        found
    }

    fn take(&mut self, length: usize) -> &'t str {
        let taken;
        (taken, self.rest) = self.rest.split_at(length);
        taken
    }

    /// The letters, digits and `others` that come next.
    fn word(&self, others: &[u8]) -> &'t str {
        &self.rest[..self.rest.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || others.contains(byte)).count()]
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.values += 1;
        if self.values > MAX_REQUEST_ELEMENTS {
            return Err(format!("The request has more than {MAX_REQUEST_ELEMENTS} values"));
        }
        if depth > MAX_DEPTH {
            return Err(format!("The request has more than {MAX_DEPTH} levels of nesting"));
        }
        match self.peek() {
            Some('{') => self.object(depth),
            Some('[') => {
                let mut items = Vec::new();
                self.sequence(']', |parser| parser.value(depth + 1).map(|item| items.push(item)))?;
                Ok(Value::Array(items))
            }
            Some(quote @ ('"' | '\'')) => self.string(quote).map(Value::String),
            _ => {
                let word = self.word(b"+-.");
                let value = serde_json::from_str(word).map_err(|_| "Expected a value")?;
                self.take(word.len());
                Ok(value)
            }
        }
    }

    fn object(&mut self, depth: usize) -> Result<Value> {
        self.objects += 1;
        if self.objects > MAX_OBJECTS {
            return Err(format!("The request has more than {MAX_OBJECTS} objects"));
        }
        let mut entries = Map::new();
        self.sequence('}', |parser| {
            let key = match parser.peek() {
                Some(quote @ ('"' | '\'')) => parser.string(quote)?,
                Some('a'..='z' | 'A'..='Z' | '_' | '$') => parser.take(parser.word(b"_$").len()).to_owned(),
                _ => return Err("Expected an object key or }".into()),
            };
            if !parser.skip(':') {
                return Err("Expected : after an object key".into());
            }
            entries.insert(key, parser.value(depth + 1)?);
            Ok(())
        })?;
        Ok(Value::Object(entries))
    }

    /// Reads from an opening bracket to `close`.
    fn sequence(&mut self, close: char, mut item: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        self.take(1);
        while !self.skip(close) {
            item(self)?;
            if !self.skip(',') && self.peek() != Some(close) {
                return Err(format!("Expected , or {close}"));
            }
        }
        Ok(())
    }

    fn string(&mut self, quote: char) -> Result<String> {
        self.take(1);
        let mut text = String::new();
        loop {
            // Searching for one character at a time is several times faster on long payloads than testing each for both.
            let from_quote = self.rest.len() - self.rest.find(quote).ok_or("Expected a closing quote")?;
            // An escape may consume that quote, and then the next one is searched.
            while let Some(length) = self.rest.len().checked_sub(from_quote) {
                let backslash = self.rest[..length].find('\\');
                text.push_str(self.take(backslash.unwrap_or(length)));
                self.take(1);
                if backslash.is_none() {
                    return Ok(text);
                }
                text.push(self.escape().ok_or("Invalid escape sequence")?);
            }
        }
    }

    fn escape(&mut self) -> Option<char> {
        let letter = self.rest.chars().next()?;
        self.take(letter.len_utf8());
        Some(match letter {
            'b' => '\u{8}',
            'f' => '\u{c}',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\u{b}',
            'u' => match self.code_unit()? {
                high @ 0xD800..0xDC00 => {
                    self.rest = self.rest.strip_prefix("\\u")?;
                    char::decode_utf16([high, self.code_unit()?]).next()?.ok()?
                }
                unit => char::from_u32(unit.into())?,
            },
            other => other,
        })
    }

    fn code_unit(&mut self) -> Option<u16> {
        self.rest.get(..4).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        u16::from_str_radix(self.take(4), 16).ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn standard_json_is_read_as_serde_reads_it() {
        let text =
            r#" {"a\"'": [1, -2.5e+3, 18446744073709551615, true, null, {}, []], "é": "\\\"\/\b\f\n\r\t\u00e9\ud83d\ude00\\"} "#;
        assert_eq!(parse(text.as_bytes()).unwrap(), serde_json::from_str::<Value>(text).unwrap());
    }

    #[test]
    fn the_json_of_shell_scripts_is_accepted() {
        let parsed = parse(b"{ack_ids: ['it\\'s \"x\"', \"a\nb\\!\",], 'n': 1,}");
        assert_eq!(parsed, Ok(json!({"ack_ids": ["it's \"x\"", "a\nb!"], "n": 1})));
    }

    #[test]
    fn errors_name_the_cause_and_the_place() {
        assert_eq!(parse(b"{\n a: b}").unwrap_err(), "Expected a value at line 2 column 5.");
        for text in ["[,]", "[1,,]", "{,}", "[1 2]", "{1:2}", "{a 1}", "'a\"", "'a\\'", "'\\u12'", "'\\udc00'", "01", "1 1", "é"]
        {
            assert!(parse(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn limits_are_inclusive() {
        for (item, most) in [("0,", MAX_REQUEST_ELEMENTS - 1), ("{},", MAX_OBJECTS)] {
            let list = |count| parse(format!("[{}]", item.repeat(count)).as_bytes());
            assert!(list(most).is_ok());
            assert!(list(most + 1).unwrap_err().starts_with("The request has more than"));
        }
    }
}
