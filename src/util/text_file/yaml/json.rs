//! Turns JSON into the YAML parser's events. That parser would hold every token of the text in memory first.

use yaml_rust2::{parser::Event, scanner::TScalarStyle};

use super::{Error, Place};

/// `text` must be valid JSON.
pub(super) fn read(text: &str, mut handle: impl FnMut(Event, Place) -> Result<(), Error>) -> Result<(), Error> {
    let (mut rest, mut place) = (text, Place { line: 1, column: 1 });

    while let Some(first) = rest.bytes().next() {
        let (length, event) = match first {
            b'[' => (1, Some(Event::SequenceStart(0, None))),
            b']' => (1, Some(Event::SequenceEnd)),
            b'{' => (1, Some(Event::MappingStart(0, None))),
            b'}' => (1, Some(Event::MappingEnd)),
            b',' | b':' | b' ' | b'\t' | b'\r' | b'\n' => (1, None),
            b'"' => {
                let mut strings = serde_json::Deserializer::from_str(rest).into_iter::<String>();
                let string = strings.next().and_then(Result::ok);
                let string = string.ok_or_else(|| (place, "the string has an invalid Unicode escape".to_owned()))?;
                (strings.byte_offset(), Some(Event::Scalar(string, TScalarStyle::DoubleQuoted, 0, None)))
            }
            _ => {
                let length = rest.find([',', ']', '}', ' ', '\t', '\r', '\n']).unwrap_or(rest.len());
                (length, Some(Event::Scalar(rest[..length].to_owned(), TScalarStyle::Plain, 0, None)))
            }
        };
        if let Some(event) = event {
            handle(event, place)?;
        }

        place = match first {
            b'\n' => Place { line: place.line + 1, column: 1 },
            _ => Place { column: place.column + rest[..length].chars().count(), ..place },
        };
        rest = &rest[length..];
    }
    Ok(())
}
