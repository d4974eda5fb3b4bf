//! The syntax of gcloud's flag values. The errors complete clap's "invalid value" message.

use bytesize::ByteSize;
use serde_json::Value;

use crate::util::text_file::scalar;

/// `a,b`, or with another delimiter `^;^a;b`.
pub(super) fn list(text: &str) -> Result<Vec<String>, String> {
    let (delimiter, items) = text.strip_prefix('^').and_then(|rest| rest.split_once('^')).unwrap_or((",", text));
    if delimiter.is_empty() {
        return Err("the delimiter between the two ^ is empty".into());
    }
    Ok(items.split(delimiter).filter(|item| !item.is_empty()).map(str::to_owned).collect())
}

/// A [`list`] of `KEY=VALUE`.
pub(super) fn pairs(text: &str) -> Result<Vec<(String, String)>, String> {
    let pair = |item: &String| match item.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("{item:?} is not KEY=VALUE; if a value has commas, choose another delimiter, as in ^;^a=1,2;b=3")),
    };
    list(text)?.iter().map(pair).collect()
}

pub(super) fn integer(text: &str) -> Result<Value, String> {
    text.parse::<u64>().map(Value::from).map_err(|_| "expected a whole number".into())
}

pub(super) fn seconds(text: &str) -> Result<Value, String> {
    scalar::seconds(text).map(Value::from).ok_or_else(|| "expected whole seconds, such as 30, 30s or 2m".into())
}

pub(super) fn duration(text: &str) -> Result<Value, String> {
    let duration = scalar::duration(text).and_then(|duration| prost_types::Duration::try_from(duration).ok());
    duration.map(|duration| duration.to_string().into()).ok_or_else(|| "expected a duration such as 30s, 10m or 7d".into())
}

/// In gcloud, `KB` and `KiB` are both 1,024 bytes, and that is the default unit.
pub(super) fn size(text: &str) -> Result<Value, String> {
    let (number, unit) = text.split_at(text.find(|character: char| character.is_alphabetic()).unwrap_or(text.len()));
    let unit = match unit.to_ascii_uppercase().as_str() {
        "" => "KiB".to_owned(),
        unit @ ("K" | "KB" | "M" | "MB" | "G" | "GB" | "T" | "TB") => format!("{}iB", &unit[..1]),
        unit => unit.to_owned(),
    };
    let size = format!("{number}{unit}").parse::<ByteSize>();
    size.map(|size| size.as_u64().into()).map_err(|_| "expected a size such as 500KB or 1GB".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_pairs_follow_gcloud() {
        for (text, bytes) in [("2", 2048), ("2000B", 2000), ("1kb", 1024), ("3MiB", 3 << 20), ("1GB", 1 << 30)] {
            assert_eq!(size(text).unwrap(), bytes, "{text}");
        }
        assert_eq!(pairs("^;^a=1,2;b=x=y").unwrap(), [("a".into(), "1,2".into()), ("b".into(), "x=y".into())]);
        assert!(pairs("a=1,2").unwrap_err().contains("\"2\" is not KEY=VALUE"));
    }
}
