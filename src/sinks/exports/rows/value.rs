//! Typed values, and their text for PostgreSQL. That text has one reading whatever the server's settings, and is never rounded.

pub(super) mod interval;
pub(super) mod number;
pub(super) mod time;

use std::borrow::Cow;

use serde::de::IgnoredAny;

use self::{interval::Interval, number::Decimal, time::ZonedTime};
use super::table::Limit;

/// Errors do not quote the value, so that messages with the same problem have the same error.
pub(super) type Parsed<T> = Result<T, Cow<'static, str>>;

const OUT_OF_RANGE: &str = "the value is out of range";

pub(super) enum Value<'a> {
    Boolean(bool),
    Integer(i64),
    Float(f64),
    Numeric(Decimal<'a>),
    Text(Cow<'a, str>),
    /// Valid JSON.
    Json(Cow<'a, str>),
    Bytes(Cow<'a, [u8]>),
    /// Microseconds since 1970 in UTC.
    Timestamp(i64),
    /// Days since 1970.
    Date(i64),
    /// Microseconds since midnight.
    Time(i64),
    ZonedTime(ZonedTime),
    Interval(Interval),
}

impl<'a> Value<'a> {
    pub fn json(text: Cow<'a, str>) -> Parsed<Self> {
        serde_json::from_str::<IgnoredAny>(&text).map_err(|error| format!("invalid JSON: {error}"))?;
        Ok(Self::Json(text))
    }

    /// Appends the value to a line in `COPY`'s text format.
    pub fn put(self, line: &mut Vec<u8>, limit: Limit) -> Parsed<()> {
        match self {
            Self::Integer(number) => {
                self.check(limit)?;
                line.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
            }
            Self::Bytes(bytes) => {
                line.extend(b"\\\\x");
                put_hex(line, &bytes);
            }
            other => put_text(line, &other.into_text(limit)?)?,
        }
        Ok(())
    }

    pub fn into_text(self, limit: Limit) -> Parsed<Cow<'a, str>> {
        self.check(limit)?;
        Ok(match self {
            Self::Boolean(value) => if value { "t" } else { "f" }.into(),
            Self::Integer(number) => number.to_string().into(),
            Self::Float(number) => format!("{number:e}").into(),
            Self::Numeric(number) => number.text,
            Self::Text(text) | Self::Json(text) => text,
            Self::Bytes(bytes) => {
                let mut hex = b"\\x".to_vec();
                put_hex(&mut hex, &bytes);
                String::from_utf8(hex).map_err(|error| error.to_string())?.into()
            }
            Self::Timestamp(us) => time::timestamp_text(us)?.into(),
            Self::Date(days) => time::date_text(days)?.into(),
            Self::Time(us) => time::time_text(us)?.into(),
            Self::ZonedTime(time) => time.text()?.into(),
            Self::Interval(interval) => interval.text().into(),
        })
    }

    /// Fails unless a column with this limit stores the value unchanged.
    fn check(&self, limit: Limit) -> Parsed<()> {
        let problem = match (self, limit) {
            (Self::Integer(number), Limit::Bits(bits)) if !matches!(number >> (bits - 1), 0 | -1) => OUT_OF_RANGE.into(),
            (Self::Float(number), Limit::SinglePrecision) if !number::fits_single(*number) => {
                "the number has too many digits for the type real".into()
            }
            (Self::Numeric(number), Limit::Digits { precision, scale }) => return number.check(precision - scale, scale),
            (Self::Numeric(number), _) => return number.check(number::MAX_WHOLE_DIGITS, number::MAX_SCALE),
            (Self::Text(text), Limit::Characters(max)) if text.len() > max && text.chars().count() > max => {
                format!("the text is longer than {max} characters")
            }
            (Self::Text(text), Limit::Bytes(max)) if text.len() > max => format!("the text is longer than {max} bytes"),
            (Self::Json(json), Limit::UniqueKeys) if has_repeated_key(json) => {
                "an object has a key twice, and jsonb would keep only one value".into()
            }
            (
                Self::Timestamp(us)
                | Self::Time(us)
                | Self::ZonedTime(ZonedTime { us, .. })
                | Self::Interval(Interval { us, .. }),
                Limit::Fraction(digits),
            ) if us % 10_i64.pow(6 - digits) != 0 => format!("the seconds have more than {digits} decimal places"),
            _ => return Ok(()),
        };
        Err(problem.into())
    }
}

/// `json` is valid.
fn has_repeated_key(json: &str) -> bool {
    let bytes = json.as_bytes();
    // The keys of the open objects, and where those of each begin.
    let mut keys: Vec<Cow<'_, str>> = Vec::new();
    let mut starts = Vec::new();
    let mut last_string = "";
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        match byte {
            b'"' => {
                let start = at;
                at += 1;
                while let Some(byte) = bytes.get(at).filter(|byte| **byte != b'"') {
                    at += if *byte == b'\\' { 2 } else { 1 };
                }
                last_string = json.get(start..=at).unwrap_or_default();
            }
            b':' if last_string.contains('\\') => {
                keys.push(serde_json::from_str::<String>(last_string).unwrap_or_default().into())
            }
            b':' => keys.push(last_string.trim_matches('"').into()),
            b'{' => starts.push(keys.len()),
            b'}' => {
                let start = starts.pop().unwrap_or_default();
                keys[start..].sort_unstable();
                if keys[start..].windows(2).any(|pair| pair[0] == pair[1]) {
                    return true;
                }
                keys.truncate(start);
            }
            _ => {}
        }
        at += 1;
    }
    false
}

pub(super) fn put_text(line: &mut Vec<u8>, text: &str) -> Parsed<()> {
    let mut rest = text.as_bytes();
    while let Some(at) = rest.iter().position(|byte| *byte <= b'\r' || *byte == b'\\') {
        line.extend_from_slice(&rest[..at]);
        match rest[at] {
            0 => return Err("PostgreSQL cannot store the character NUL in text".into()),
            b'\n' => line.extend(b"\\n"),
            b'\r' => line.extend(b"\\r"),
            b'\t' => line.extend(b"\\t"),
            b'\\' => line.extend(b"\\\\"),
            other => line.push(other),
        }
        rest = &rest[at + 1..];
    }
    line.extend_from_slice(rest);
    Ok(())
}

fn put_hex(output: &mut Vec<u8>, bytes: &[u8]) {
    let (start, digit) = (output.len(), |nibble: u8| nibble + if nibble < 10 { b'0' } else { b'a' - 10 });
    output.resize(start + 2 * bytes.len(), 0);
    for (pair, byte) in output[start..].chunks_exact_mut(2).zip(bytes) {
        (pair[0], pair[1]) = (digit(byte >> 4), digit(byte & 15));
    }
}
