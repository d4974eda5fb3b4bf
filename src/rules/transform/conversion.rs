//! Converts a message to the arguments of a function, and the function's result to a message.

use rquickjs::{Ctx, Object, Value, object::Property};

use super::{MAX_OUTPUT_BYTES, Metadata, TransformError};
use crate::model::{EncodedMessage, text::clipped};

/// What an attribute counts toward [`MAX_OUTPUT_BYTES`] in addition to its text.
const ATTRIBUTE_BYTES: usize = 64;

/// The message, whose data is `data` as text, and its metadata. Properties are defined instead of assigned, so that a name such as
/// `__proto__` means nothing special.
pub(super) fn arguments<'js>(
    ctx: &Ctx<'js>,
    message: &EncodedMessage,
    data: &str,
    metadata: &Metadata,
) -> rquickjs::Result<(Object<'js>, Object<'js>)> {
    let attributes = Object::new(ctx.clone())?;
    for (key, value) in message.attributes() {
        // Given as bytes, the key `é` would name the property `Ã©` if the interpreter knows that one.
        let key = rquickjs::String::from_str(ctx.clone(), key)?.into_value();
        attributes.prop(key, changeable(value))?;
    }

    let given = Object::new(ctx.clone())?;
    given.prop("data", changeable(data))?;
    given.prop("attributes", changeable(attributes))?;

    let about = Object::new(ctx.clone())?;
    if let Some(id) = &metadata.message_id {
        about.prop("message_id", Property::from(id.as_str()).enumerable())?;
    }
    let publish_time = prost_types::Timestamp { seconds: (metadata.publish_time_ms / 1000) as i64, nanos: 0 };
    about.prop("publish_time", Property::from(publish_time.to_string()).enumerable())?;
    about.prop("ordering_key", Property::from(message.ordering_key()).enumerable())?;
    Ok((given, about))
}

/// Reads what a function returned for `original`, whose data it received as `given`. The outer error is JavaScript's.
pub(super) fn result(
    returned: &Value<'_>,
    original: &EncodedMessage,
    given: &str,
) -> rquickjs::Result<Result<Option<EncodedMessage>, TransformError>> {
    let shape = |text: String| Ok(Err(TransformError::Shape(text)));
    if returned.is_null() {
        return Ok(Ok(None));
    }
    if returned.is_undefined() {
        return shape("the function returned nothing, not a message or null".into());
    }
    let Some(object) = returned.as_object().filter(|_| !returned.is_function()) else {
        return shape(format!("the function returned {}, not a message or null", returned.type_name()));
    };
    if returned.is_promise() {
        return shape("the function returned a promise, not a message or null".into());
    }
    let data: Value<'_> = object.get("data")?;
    let Some(data) = data.as_string() else {
        return shape(format!("the data of the returned message is of the type {}, not a string", data.type_name()));
    };

    let too_large = || shape(format!("the returned message is larger than {MAX_OUTPUT_BYTES} bytes"));
    let length = data.clone().to_cstring()?.len();
    // Binary data grows up to threefold as text.
    if length > MAX_OUTPUT_BYTES && length != given.len() {
        return too_large();
    }
    let Some(text) = unicode(data)? else { return shape("the data of the returned message is not valid Unicode".into()) };
    let data = if text == given {
        original.data()
    } else if given.as_bytes() != original.data() && text.contains(char::REPLACEMENT_CHARACTER) {
        return shape("the function changed data that is not UTF-8, which would corrupt it".into());
    } else {
        text.as_bytes()
    };
    let mut bytes = data.len();
    if bytes > MAX_OUTPUT_BYTES {
        return too_large();
    }

    let attributes: Value<'_> = object.get("attributes")?;
    let mut pairs = Vec::new();
    if let Some(attributes) = attributes.as_object() {
        // The library's own conversion of a key is unchecked, and ends at a NUL.
        for pair in attributes.props::<rquickjs::String<'_>, Value<'_>>() {
            let (key, value) = pair?;
            let Some(key) = unicode(&key)? else { return shape("the key of an attribute is not valid Unicode".into()) };
            let Some(value) = value.as_string() else {
                let kind = value.type_name();
                return shape(format!(
                    "the attribute '{}' of the returned message is of the type {kind}, not a string",
                    clipped(&key)
                ));
            };

            // Counted before it is copied: many attributes can share one large string inside the interpreter.
            bytes += ATTRIBUTE_BYTES + key.len() + value.clone().to_cstring()?.len();
            if bytes > MAX_OUTPUT_BYTES {
                return too_large();
            }
            match unicode(value)? {
                Some(value) => pairs.push((key, value)),
                None => return shape(format!("the attribute '{}' is not valid Unicode", clipped(&key))),
            }
        }
    } else if !attributes.is_null() && !attributes.is_undefined() {
        return shape(format!("the attributes of the returned message are of the type {}", attributes.type_name()));
    }

    if data.is_empty() && pairs.is_empty() {
        return shape("the returned message has neither data nor attributes".into());
    }
    let pairs = pairs.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    Ok(Ok(Some(EncodedMessage::encode(data, pairs, original.ordering_key()))))
}

fn changeable<T>(value: T) -> Property<T> {
    Property::from(value).writable().enumerable().configurable()
}

/// `None` if the string has a lone surrogate.
fn unicode(string: &rquickjs::String<'_>) -> rquickjs::Result<Option<String>> {
    match string.to_string() {
        Err(rquickjs::Error::Utf8(_)) => Ok(None),
        text => text.map(Some),
    }
}
