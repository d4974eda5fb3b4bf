//! Resource records: JSON of the model's structs, wrapped with a format version.

mod newer;
mod unknown_fields;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(crate) use self::{newer::NewerRecords, unknown_fields::preserve_unknown_fields};
use super::{ConnectorError, cluster::records::SECRET};
use crate::broker::Record;

/// Format written by this version. Raise it when older servers must not read a record, and migrate in [`decode`].
const FORMAT: u32 = 1;
/// The format of the cluster secret once the broker may hold encrypted messages. Every node reads that record before it serves.
pub(super) const ENCRYPTED_STORE_FORMAT: u32 = 2;

#[derive(Serialize)]
struct Written<'a, T> {
    format: u32,
    resource: &'a T,
}

#[derive(Deserialize)]
struct Format {
    format: u32,
}

#[derive(Deserialize)]
struct Read<T> {
    resource: T,
}

/// The newest format of this record that this release reads.
fn newest_format(record: &Record) -> u32 {
    if record.name == SECRET { ENCRYPTED_STORE_FORMAT } else { FORMAT }
}

/// `None` if the record is corrupt.
pub(super) fn format_of(record: &Record) -> Option<u32> {
    serde_json::from_slice(&record.body).ok().map(|Format { format }| format)
}

/// Encodes a resource for the store.
pub(crate) fn encode<T: Serialize>(resource: &T) -> Result<Bytes, ConnectorError> {
    serde_json::to_vec(&Written { format: FORMAT, resource })
        .map(Bytes::from)
        .map_err(|e| ConnectorError::Internal(format!("a record can't be encoded: {e}")))
}

/// Decodes a stored resource.
///
/// # Errors
/// [`ConnectorError::Internal`] naming the record when it is damaged or of a newer format.
pub(crate) fn decode<T: DeserializeOwned>(record: &Record) -> Result<T, ConnectorError> {
    let damaged = |e: serde_json::Error| ConnectorError::Internal(format!("the record {} can't be read: {e}", record.name));
    let Format { format } = serde_json::from_slice(&record.body).map_err(damaged)?;
    if format > newest_format(record) {
        newer::SEEN.notify_waiters();
        return Err(newer::unsupported(record, format).into());
    }
    serde_json::from_slice::<Read<T>>(&record.body).map(|read| read.resource).map_err(damaged)
}

/// A field beside `format` and `resource`. Releases that do not know it still read the record, and restore an archive with it.
pub(crate) fn field<T: DeserializeOwned>(record: &Record, name: &str) -> Option<T> {
    let document: serde_json::Value = serde_json::from_slice(&record.body).ok()?;
    T::deserialize(document.get(name)?).ok()
}

/// The body of a record with such a [`field`].
pub(crate) fn with_field(body: &[u8], name: &str, value: &impl Serialize) -> Result<Bytes, ConnectorError> {
    let failed = |error: serde_json::Error| ConnectorError::Internal(format!("cannot set the field {name} of a record: {error}"));
    let mut document: serde_json::Map<String, serde_json::Value> = serde_json::from_slice(body).map_err(failed)?;
    document.insert(name.to_owned(), serde_json::to_value(value).map_err(failed)?);
    Ok(serde_json::Value::Object(document).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(body: &str) -> Record {
        Record { name: "projects/p/topics/t1".into(), version: 1, body: Bytes::copy_from_slice(body.as_bytes()) }
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let written = encode(&vec![1, 2, 3]).unwrap();
        let read: Vec<u32> = decode(&Record { name: "n".into(), version: 1, body: written }).unwrap();
        assert_eq!(read, [1, 2, 3]);
    }

    #[test]
    fn a_newer_format_is_refused_by_name_even_if_its_content_has_another_shape() {
        let Err(ConnectorError::Internal(text)) = decode::<u32>(&record(r#"{"format":2,"thing":{}}"#)) else {
            panic!("not refused")
        };
        assert!(text.starts_with("unsupported version: record projects/p/topics/t1 has format 2"), "{text}");
    }

    #[test]
    fn a_damaged_record_is_refused_by_name() {
        for body in ["", "{", "[]", r#"{"format":1}"#, r#"{"format":1,"resource":"x"}"#] {
            let Err(ConnectorError::Internal(text)) = decode::<u32>(&record(body)) else { panic!("not refused: {body}") };
            assert!(text.contains("projects/p/topics/t1"), "{text}");
        }
    }
}
