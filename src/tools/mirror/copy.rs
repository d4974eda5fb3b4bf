//! What becomes of a message on its way.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use prost::Message;

use crate::{
    api::proto::pubsub::PubsubMessage,
    model::{
        EncodedMessage,
        limits::MAX_ATTRIBUTES,
        migration::{MARKER, SCHEMA_PREFIX, is_dead_letter, is_tagged, tagged},
    },
};

/// What to do with a message.
#[derive(Debug)]
pub enum Verdict {
    /// Publish this.
    Copy(EncodedMessage),
    /// It is a copy itself, made by the mirror of the other direction.
    Skip,
    /// It can't be read.
    Malformed,
}

/// Prepares a message from the topic `source`, where that is known, for `topic`.
///
/// A marker that names `source` is on the copies of the opposite route, but also on messages that an application republished
/// with the attributes it received. Such a message is skipped only if it is tagged, or if `is_echo` says so.
///
/// With `relabels`, the topic adds its own schema attributes. Those of a dead letter stay, because they describe another topic.
pub fn copy(message: &Bytes, source: Option<&str>, topic: &str, relabels: bool, is_echo: impl FnOnce() -> bool) -> Verdict {
    let Ok(message) = EncodedMessage::scan_system(message.clone()) else { return Verdict::Malformed };
    let marker = EncodedMessage::attribute_of(message.wire(), MARKER);
    let foreign = relabels && message.attributes().any(|(key, _)| key.starts_with(SCHEMA_PREFIX)) && !is_dead_letter(&message);
    let names_source = marker.is_some_and(|marker| source.is_none_or(|source| source == marker));
    let replace = foreign || marker.is_some();
    match (names_source && (is_tagged(&message) || is_echo()), replace) {
        (true, _) => Verdict::Skip,
        (false, false) => Verdict::Copy(message.with_attributes([(MARKER, topic)])),
        (false, true) => {
            let kept = message.attributes().filter(|(key, _)| *key != MARKER && !(foreign && key.starts_with(SCHEMA_PREFIX)));
            let attributes = kept.chain([(MARKER, topic)]);
            Verdict::Copy(EncodedMessage::encode(message.data(), attributes, message.ordering_key()))
        }
    }
}

/// Prepares a message of a backlog. It needs no marker, because no mirror subscription receives it.
///
/// Messages published after `until_ms` are left to the mirror, except those for this subscription alone, which it never sees.
pub fn copy_backlog(message: &Bytes, until_ms: u64) -> Verdict {
    let is_later = EncodedMessage::sealed(message).is_some_and(|(_, published_ms)| published_ms > until_ms);
    if is_later && EncodedMessage::recipient_of(message).is_none() {
        return Verdict::Skip;
    }
    EncodedMessage::scan_system(message.clone()).map_or(Verdict::Malformed, |message| Verdict::Copy(without_marker(&message)))
}

/// The encoding that is sent. `original` is the ID and the publish time of the message that was copied.
pub fn encode(copy: &EncodedMessage, has_tag: bool, original: Option<(&str, u64)>) -> Bytes {
    let wire = if has_tag { tagged(copy) } else { copy.wire().clone() };
    let Some((id, published_ms)) = original else { return wire };
    let publish_time = Some((UNIX_EPOCH + Duration::from_millis(published_ms)).into());
    let fields = PubsubMessage { message_id: id.to_owned(), publish_time, ..PubsubMessage::default() };
    [&wire[..], &fields.encode_to_vec()].concat().into()
}

/// Encodes a copy again, with other values for some of its attributes.
pub fn with_attributes(copy: &EncodedMessage, original: Option<(&str, u64)>, changes: &[(&str, &str)]) -> Bytes {
    let kept = copy.attributes().filter(|(key, _)| changes.iter().all(|(changed, _)| changed != key));
    let changed = EncodedMessage::encode(copy.data(), kept.chain(changes.iter().copied()), copy.ordering_key());
    encode(&changed, is_tagged(copy), original)
}

/// Removes the marker from a copy that exceeds the attribute limit with it.
pub fn fit(copy: EncodedMessage) -> EncodedMessage {
    if copy.attributes().count() > MAX_ATTRIBUTES { without_marker(&copy) } else { copy }
}

fn without_marker(message: &EncodedMessage) -> EncodedMessage {
    EncodedMessage::encode(message.data(), message.attributes().filter(|(key, _)| *key != MARKER), message.ordering_key())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Option<&str> = Some("projects/a/topics/t");
    const THERE: &str = "projects/b/topics/t";

    fn received(attributes: &[(&str, &str)]) -> Bytes {
        let message = EncodedMessage::encode(b"data", attributes.iter().copied(), "key");
        let mut wire = Vec::new();
        message.seal(7, 1_700_000_000_000, &mut wire);
        wire.into()
    }

    fn copied(attributes: &[(&str, &str)], source: Option<&str>) -> Option<Vec<(String, String)>> {
        match copy(&received(attributes), source, THERE, true, || true) {
            Verdict::Copy(message) => {
                assert_eq!((message.data(), message.ordering_key()), (&b"data"[..], "key"));
                assert!(EncodedMessage::sealed(message.wire()).is_none(), "the id stays behind");
                Some(message.attribute_map().into_iter().collect())
            }
            _ => None,
        }
    }

    #[test]
    fn a_copy_keeps_everything_and_is_marked() {
        let marked = |attributes: &[(&str, &str)]| {
            let all = attributes.iter().chain(&[(MARKER, THERE)]);
            Some(all.map(|(key, value)| (key.to_string(), value.to_string())).collect::<Vec<_>>())
        };
        assert_eq!(copied(&[("a", "b"), ("c", "")], HERE), marked(&[("a", "b"), ("c", "")]));
        assert_eq!(copied(&[], None), marked(&[]));
        assert_eq!(copied(&[("googclient_schemaname", "s"), ("a", "b")], HERE), marked(&[("a", "b")]));
    }

    #[test]
    fn a_marked_message_is_skipped_only_with_evidence() {
        let message = EncodedMessage::encode(b"data", [(MARKER, "projects/a/topics/t")], "key");
        assert!(matches!(copy(&tagged(&message), HERE, THERE, true, || false), Verdict::Skip));
        assert!(matches!(copy(message.wire(), HERE, THERE, true, || false), Verdict::Copy(_)));
    }

    #[test]
    fn a_late_redrive_belongs_to_the_backlog() {
        let message = EncodedMessage::encode(b"data", [], "");
        for (message, is_copied) in [(message.addressed_to("projects/a/subscriptions/s"), true), (message, false)] {
            let mut wire = Vec::new();
            message.seal(7, 2000, &mut wire);
            assert_eq!(matches!(copy_backlog(&wire.into(), 1000), Verdict::Copy(_)), is_copied);
        }
    }

    #[test]
    fn a_copy_goes_no_further_unless_it_came_here_another_way() {
        assert_eq!(copied(&[(MARKER, "projects/a/topics/t")], HERE), None);
        assert_eq!(copied(&[(MARKER, "projects/a/topics/other")], None), None);
        let dead_letter = copied(&[(MARKER, "projects/a/topics/orders")], HERE);
        assert_eq!(dead_letter, Some(vec![(MARKER.to_owned(), THERE.to_owned())]));
    }
}
