//! Inspects encoded protocol buffers without decoding them.
//!
//! An empty list element takes two bytes on the wire and up to several hundred once decoded, so a limit on the encoded size
//! does not bound memory. Callers count the elements first.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};

/// prost rejects deeper messages, so nothing below this level is allocated.
const MAX_DEPTH: usize = 101;
/// Bytes of packed numbers that count as one element: each decodes to at most eight bytes.
const PACKED_BYTES: usize = 32;
/// Published messages stay encoded, so only those large enough to be costly on their own are inspected.
const KEPT_ENCODED: &str = "google.pubsub.v1.PublishRequest";
const MAX_UNINSPECTED_BYTES: usize = 128 * 1024;

/// The number and content of each field, without its tag and length. Stops at the first malformed field, as a decoder does.
pub fn fields(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let start = rest;
        skip_field(wire_type, number, &mut rest, DecodeContext::default()).ok()?;
        let mut content = &start[..start.len() - rest.len()];
        if wire_type == WireType::LengthDelimited {
            decode_varint(&mut content).ok()?;
        }
        Some((number, content))
    })
    .fuse()
}

/// Counts the list elements, map entries and nested messages in a message. Returns `None` as soon as they exceed `limit`.
pub fn count_elements(message: &MessageDescriptor, encoded: &[u8], limit: usize) -> Option<usize> {
    let mut left = limit;
    count(message, encoded, &mut left, 0).map(|()| limit - left)
}

fn count(message: &MessageDescriptor, encoded: &[u8], left: &mut usize, depth: usize) -> Option<()> {
    let uninspected = if message.full_name() == KEPT_ENCODED { MAX_UNINSPECTED_BYTES } else { 0 };
    // Descriptors share one reference count across threads; a run of list elements looks its field up once.
    let mut current = (0, None);
    for (number, content) in fields(encoded) {
        if current.0 != number {
            current = (number, message.get_field(number).map(|field| (field.kind(), field.is_list())));
        }
        let elements = match &current.1 {
            Some((Kind::Message(inner), _)) => {
                if content.len() > uninspected && depth < MAX_DEPTH {
                    count(inner, content, left, depth + 1)?;
                }
                1
            }
            Some((Kind::String | Kind::Bytes, true)) => 1,
            Some((_, true)) => content.len() / PACKED_BYTES,
            _ => 0,
        };
        *left = left.checked_sub(elements)?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_reflect::ReflectMessage;
    use prost_types::{DescriptorProto, FileDescriptorProto};

    use super::*;

    #[test]
    fn elements_are_counted_at_every_level_and_after_unknown_fields() {
        let file = FileDescriptorProto {
            name: Some("\n\0".repeat(100)),
            dependency: vec![String::new(); 3],
            message_type: vec![DescriptorProto { field: vec![Default::default(); 4], ..Default::default() }; 2],
            ..Default::default()
        };
        let unknown_group = b"\xa3\x06\x08\x01\xa4\x06".to_vec();
        let encoded = [unknown_group, file.encode_to_vec()].concat();
        assert_eq!(count_elements(&file.descriptor(), &encoded, 13), Some(13));
        assert_eq!(count_elements(&file.descriptor(), &encoded, 12), None);
    }
}
