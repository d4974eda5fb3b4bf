//! Writes the response to a Pull as JSON. The general way, through reflection, takes as long as all the rest of a delivery.

use std::{collections::BTreeMap, io};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost::Message;
use serde::{Serialize, Serializer};
use serde_json::ser::{CompactFormatter, Formatter, PrettyFormatter};
use tower::BoxError;

use super::query::Format;
use crate::api::proto::pubsub::{PubsubMessage, PullResponse};

pub const TYPE_NAME: &str = "google.pubsub.v1.PullResponse";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Response<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    received_messages: Vec<Received<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Received<'a> {
    ack_id: &'a str,
    message: Content<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delivery_attempt: Option<i32>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Content<'a> {
    #[serde(skip_serializing_if = "<[u8]>::is_empty", serialize_with = "as_bytes")]
    data: &'a [u8],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: &'a BTreeMap<String, String>,
    message_id: &'a str,
    publish_time: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    ordering_key: &'a str,
}

fn as_bytes<S: Serializer>(data: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(data)
}

pub fn to_json(answer: Bytes, format: Format) -> Result<Vec<u8>, BoxError> {
    let mut text = Vec::with_capacity(answer.len() * 3 / 2);
    let received = PullResponse::decode(answer)?.received_messages;
    let messages = received.iter().map(|it| PubsubMessage::decode(it.message.clone())).collect::<Result<Vec<_>, _>>()?;

    // Messages that were published together have the same time.
    let mut times = BTreeMap::new();
    let time_of = |message: &PubsubMessage| message.publish_time.map(|time| (time.seconds, time.nanos));
    for message in &messages {
        times.entry(time_of(message)).or_insert_with(|| message.publish_time.unwrap_or_default().to_string());
    }

    let received_messages = received.iter().zip(&messages).map(|(received, message)| Received {
        ack_id: &received.ack_id,
        message: Content {
            data: &message.data,
            attributes: &message.attributes,
            message_id: &message.message_id,
            publish_time: &times[&time_of(message)],
            ordering_key: &message.ordering_key,
        },
        delivery_attempt: Some(received.delivery_attempt).filter(|attempt| *attempt != 0),
    });
    let response = Response { received_messages: received_messages.collect() };

    if format.one_line {
        response.serialize(&mut serde_json::Serializer::with_formatter(&mut text, WithBase64(CompactFormatter)))?;
    } else {
        response.serialize(&mut serde_json::Serializer::with_formatter(&mut text, WithBase64(PrettyFormatter::new())))?;
        text.push(b'\n');
    }
    Ok(text)
}

/// Writes bytes as base64. As a string, that text would also be searched for characters to escape.
struct WithBase64<F>(F);

macro_rules! forward {
    ($($method:ident($($first:ident)?)),*) => {$(
        fn $method<W: ?Sized + io::Write>(&mut self, writer: &mut W $(, $first: bool)?) -> io::Result<()> {
            self.0.$method(writer $(, $first)?)
        }
    )*};
}

impl<F: Formatter> Formatter for WithBase64<F> {
    forward!(begin_array(), end_array(), begin_array_value(first), end_array_value());
    forward!(begin_object(), end_object(), begin_object_key(first), begin_object_value(), end_object_value());

    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, bytes: &[u8]) -> io::Result<()> {
        write!(writer, "\"{}\"", STANDARD.encode(bytes))
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::{DescriptorPool, DynamicMessage};
    use prost_types::Timestamp;

    use super::*;
    use crate::api::proto::{FILE_DESCRIPTOR_SET, pubsub::ReceivedMessage};

    fn received(data: &'static [u8], attribute: Option<&str>, ordering_key: &str, nanos: i32, attempt: i32) -> ReceivedMessage {
        let message = PubsubMessage {
            data: data.into(),
            attributes: attribute.map(|text| (text.into(), text.into())).into_iter().collect(),
            message_id: "17".into(),
            publish_time: Some(Timestamp { seconds: 1_800_000_000, nanos }),
            ordering_key: ordering_key.into(),
        };
        ReceivedMessage { ack_id: "id".into(), message: message.encode_to_vec().into(), delivery_attempt: attempt }
    }

    #[test]
    fn the_text_is_the_same_as_through_reflection() {
        let descriptor = DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap().get_message_by_name(TYPE_NAME).unwrap();
        let all = vec![
            received(b"\xff\xfe\xfd?", None, "", 0, 0),
            received(b"", Some("\"\\\n\u{0}é😀"), "key \"1\"", 120_000_000, 3),
            received(b"x", Some(""), "", 1_000_000, 1),
        ];

        for received_messages in [Vec::new(), all] {
            let answer = Bytes::from(PullResponse { received_messages }.encode_to_vec());
            let reflected = DynamicMessage::decode(descriptor.clone(), answer.clone()).unwrap();
            for one_line in [false, true] {
                let format = Format { one_line, ..Format::default() };
                let expected = super::super::to_json(&reflected, format).unwrap();
                assert_eq!(String::from_utf8(to_json(answer.clone(), format).unwrap()), String::from_utf8(expected));
            }
        }
    }
}
