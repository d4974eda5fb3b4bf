//! The HTTP request of one message. Source: sections "wrapped" and "unwrapped" of the push documentation.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use serde::Serialize;

use crate::{
    broker::Leased,
    model::{EncodedMessage, PushWrapper, Subscription, trigger},
    util::rfc3339::{Digits, format_ms},
};

/// Attributes that become headers: bounds of the unwrapped form.
const MAX_HEADER_KEY: usize = 100;
const MAX_HEADER_VALUE: usize = 1024;
/// About the size of a wrapped message without its contents.
const WRAPPER_BYTES: usize = 256;
/// Headers an attribute must not set: they frame the request, or are the server's to say.
const OWN_HEADERS: &[&str] = &[
    "connection",
    "content-length",
    "expect",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "authorization",
];

/// Status codes that acknowledge.
pub fn acknowledges(status: u16) -> bool {
    matches!(status, 102 | 200 | 201 | 202 | 204)
}

/// Body and headers for one delivery; `None` when the stored message can't be read.
///
/// Google's service omits empty data from a wrapped message, but its emulator does not.
pub fn build(subscription: &Subscription, leased: &Leased, is_emulator: bool) -> Option<(HeaderMap, Vec<u8>)> {
    let (id, time_ms) = EncodedMessage::sealed(&leased.message)?;
    let message = EncodedMessage::scan_system(leased.message.clone()).ok()?;
    let time = rfc3339(time_ms);
    match subscription.push_config.wrapper {
        Some(PushWrapper::None { write_metadata }) => {
            let mut headers = HeaderMap::new();
            if write_metadata {
                metadata_headers(&mut headers, subscription, &message, id, &time);
            }
            Some((headers, message.data().to_vec()))
        }
        Some(PushWrapper::Pubsub) | None => {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
            if trigger::expects_cloud_events(&subscription.push_config.endpoint) {
                cloud_event_headers(&mut headers, subscription, id, &time)?;
            }
            let has_data = is_emulator || !message.data().is_empty();
            Some((headers, wrap(subscription.name.as_str(), &message, has_data, id, &time, leased.delivery_attempt).ok()?))
        }
    }
}

/// The JSON body. The ID and the time have both spellings, as in Google's.
///
/// Written by hand, so that the data is encoded in place and not searched for characters to escape.
fn wrap(
    subscription: &str,
    message: &EncodedMessage,
    has_data: bool,
    id: &str,
    time: &str,
    attempt: u32,
) -> serde_json::Result<Vec<u8>> {
    fn field(body: &mut Vec<u8>, prefix: &str, value: &(impl Serialize + ?Sized)) -> serde_json::Result<()> {
        body.extend_from_slice(prefix.as_bytes());
        serde_json::to_writer(body, value)
    }

    let mut json = String::with_capacity(message.wire().len() * 4 / 3 + subscription.len() + WRAPPER_BYTES);
    json.push_str(r#"{"message":{"#);
    let attributes: BTreeMap<_, _> = message.attributes().collect();
    if !attributes.is_empty() {
        json.extend([r#""attributes":"#, &serde_json::to_string(&attributes)?, ","]);
    }
    if has_data {
        json.push_str(r#""data":""#);
        STANDARD.encode_string(message.data(), &mut json);
        json.push_str(r#"","#);
    }
    let mut body = json.into_bytes();
    field(&mut body, r#""messageId":"#, id)?;
    field(&mut body, r#","message_id":"#, id)?;
    if !message.ordering_key().is_empty() {
        field(&mut body, r#","orderingKey":"#, message.ordering_key())?;
    }
    field(&mut body, r#","publishTime":"#, time)?;
    field(&mut body, r#","publish_time":"#, time)?;
    field(&mut body, r#"},"subscription":"#, subscription)?;
    if attempt > 0 {
        field(&mut body, r#","deliveryAttempt":"#, &attempt)?;
    }
    body.push(b'}');
    Ok(body)
}

/// Makes a wrapped push a binary-mode CloudEvent, as Eventarc delivers it.
fn cloud_event_headers(headers: &mut HeaderMap, subscription: &Subscription, id: &str, time: &str) -> Option<()> {
    let source = format!("//pubsub.googleapis.com/{}", subscription.topic);
    for (name, value) in [
        ("ce-specversion", "1.0"),
        ("ce-type", "google.cloud.pubsub.topic.v1.messagePublished"),
        ("ce-source", &source),
        ("ce-id", id),
        ("ce-time", time),
    ] {
        headers.insert(name, HeaderValue::from_str(value).ok()?);
    }
    Some(())
}

/// Attributes first, so that the server's own headers win over attributes of the same name.
fn metadata_headers(headers: &mut HeaderMap, subscription: &Subscription, message: &EncodedMessage, id: &str, time: &str) {
    for (key, value) in message.attribute_map() {
        let fits = key.len() <= MAX_HEADER_KEY && value.len() <= MAX_HEADER_VALUE && !key.starts_with("goog");
        let (Ok(name), Ok(value)) = (HeaderName::try_from(key.as_str()), HeaderValue::try_from(value)) else { continue };
        if fits && !OWN_HEADERS.contains(&name.as_str()) {
            headers.insert(name, value);
        }
    }
    let own = [
        ("x-goog-pubsub-subscription-name", subscription.name.as_str()),
        ("x-goog-pubsub-message-id", id),
        ("x-goog-pubsub-publish-time", time),
        ("x-goog-pubsub-ordering-key", message.ordering_key()),
    ];
    for (name, value) in own {
        if let Ok(value) = HeaderValue::try_from(value)
            && !value.is_empty()
        {
            headers.insert(HeaderName::from_static(name), value);
        }
    }
}

/// `2021-02-26T19:13:55.749Z`.
fn rfc3339(ms: u64) -> String {
    format_ms(ms, Digits::AutoSi)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_codes_acknowledge_and_no_others() {
        let acks: Vec<u16> = (100..600).filter(|code| acknowledges(*code)).collect();
        assert_eq!(acks, [102, 200, 201, 202, 204]);
    }

    #[test]
    fn a_wrapped_message_escapes_its_text_and_omits_empty_fields() {
        let body =
            |message, has_data, attempt| String::from_utf8(wrap("s", &message, has_data, "7", "t", attempt).unwrap()).unwrap();
        assert_eq!(
            body(EncodedMessage::encode(b"\xff?", [("b", "\n"), ("a\"", "é")], "k\\"), true, 2),
            concat!(
                r#"{"message":{"attributes":{"a\"":"é","b":"\n"},"data":"/z8=","messageId":"7","message_id":"7","#,
                r#""orderingKey":"k\\","publishTime":"t","publish_time":"t"},"subscription":"s","deliveryAttempt":2}"#
            )
        );
        assert_eq!(
            body(EncodedMessage::encode(b"", [], ""), false, 0),
            r#"{"message":{"messageId":"7","message_id":"7","publishTime":"t","publish_time":"t"},"subscription":"s"}"#
        );
    }

    #[test]
    fn times_carry_milliseconds() {
        assert_eq!(rfc3339(1_614_366_835_749), "2021-02-26T19:13:55.749Z");
    }
}
