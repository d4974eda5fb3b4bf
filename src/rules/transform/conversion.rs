//! Converts a message to the arguments of a function, and the function's result to a message.

use rquickjs::{Atom, CString, Ctx, Object, Persistent, Value, object::Property};

use super::{MAX_OUTPUT_BYTES, Metadata, TransformError};
use crate::model::{EncodedMessage, text::clipped};

/// What an attribute counts toward [`MAX_OUTPUT_BYTES`] in addition to its text.
const ATTRIBUTE_BYTES: usize = 64;

/// The name of a property, as one interpreter knows it.
struct Name(Persistent<Atom<'static>>);

impl Name {
    fn new(ctx: &Ctx<'_>, name: &str) -> rquickjs::Result<Self> {
        Ok(Self(Persistent::save(ctx, Atom::from_str(ctx.clone(), name)?)))
    }

    fn atom<'js>(&self, ctx: &Ctx<'js>) -> rquickjs::Result<Atom<'js>> {
        self.0.clone().restore(ctx)
    }
}

/// Keeps what the calls of one interpreter have in common. Making it anew would take a quarter of a short call.
pub(super) struct Conversion {
    data: Name,
    attributes: Name,
    message_id: Name,
    publish_time: Name,
    ordering_key: Name,
    /// The latest publish time in seconds, and as `2026-01-31T12:00:00Z`.
    latest_time: Option<(u64, String)>,
}

impl Conversion {
    pub fn new(ctx: &Ctx<'_>) -> rquickjs::Result<Self> {
        Ok(Self {
            data: Name::new(ctx, "data")?,
            attributes: Name::new(ctx, "attributes")?,
            message_id: Name::new(ctx, "message_id")?,
            publish_time: Name::new(ctx, "publish_time")?,
            ordering_key: Name::new(ctx, "ordering_key")?,
            latest_time: None,
        })
    }

    /// The message, whose data is `data` as text, and its metadata. Properties are defined instead of assigned, so that a name such as
    /// `__proto__` means nothing special.
    pub fn arguments<'js>(
        &mut self,
        ctx: &Ctx<'js>,
        message: &EncodedMessage,
        data: &str,
        metadata: &Metadata,
    ) -> rquickjs::Result<(Object<'js>, Object<'js>)> {
        let attributes = Object::new(ctx.clone())?;
        for (key, value) in message.attributes() {
            attributes.prop(key, changeable(value))?;
        }

        let given = Object::new(ctx.clone())?;
        given.prop(self.data.atom(ctx)?, changeable(data))?;
        given.prop(self.attributes.atom(ctx)?, changeable(attributes))?;

        let about = Object::new(ctx.clone())?;
        if let Some(id) = &metadata.message_id {
            about.prop(self.message_id.atom(ctx)?, Property::from(id.as_str()).enumerable())?;
        }
        about.prop(self.publish_time.atom(ctx)?, Property::from(self.time_text(metadata.publish_time_ms / 1000)).enumerable())?;
        about.prop(self.ordering_key.atom(ctx)?, Property::from(message.ordering_key()).enumerable())?;
        Ok((given, about))
    }

    fn time_text(&mut self, seconds: u64) -> &str {
        self.latest_time.take_if(|(latest, _)| *latest != seconds);
        let format = || (seconds, prost_types::Timestamp { seconds: seconds as i64, nanos: 0 }.to_string());
        &self.latest_time.get_or_insert_with(format).1
    }

    /// Reads what a function returned for `original`, whose data it received as `given`. The outer error is JavaScript's.
    pub fn result(
        &self,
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
        let data: Value<'_> = object.get(self.data.atom(object.ctx())?)?;
        let Some(data) = data.as_string() else {
            return shape(format!("the data of the returned message is of the type {}, not a string", data.type_name()));
        };

        let too_large = || shape(format!("the returned message is larger than {MAX_OUTPUT_BYTES} bytes"));
        let text = data.clone().to_cstring()?;
        // Binary data grows up to threefold as text.
        if text.len() > MAX_OUTPUT_BYTES && text.len() != given.len() {
            return too_large();
        }
        let Some(text) = unicode(&text) else { return shape("the data of the returned message is not valid Unicode".into()) };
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

        let attributes: Value<'_> = object.get(self.attributes.atom(object.ctx())?)?;
        let mut pairs = Vec::new();
        if let Some(attributes) = attributes.as_object() {
            for pair in attributes.props::<String, Value<'_>>() {
                let (key, value) = pair?;
                let Some(value) = value.as_string() else {
                    let kind = value.type_name();
                    return shape(format!(
                        "the attribute '{}' of the returned message is of the type {kind}, not a string",
                        clipped(&key)
                    ));
                };

                // Counted before it is copied: many attributes can share one large string inside the interpreter.
                let value = value.clone().to_cstring()?;
                bytes += ATTRIBUTE_BYTES + key.len() + value.len();
                if bytes > MAX_OUTPUT_BYTES {
                    return too_large();
                }
                match unicode(&value) {
                    Some(value) => pairs.push((key, value.to_owned())),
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
}

fn changeable<T>(value: T) -> Property<T> {
    Property::from(value).writable().enumerable().configurable()
}

/// `None` if the string has a lone surrogate, which `as_str` does not check.
fn unicode<'a>(string: &'a CString<'_>) -> Option<&'a str> {
    str::from_utf8(string.as_str().as_bytes()).ok()
}
