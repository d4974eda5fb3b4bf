//! `google.protobuf.Any`: an object whose `@type` names a message of the schema.
//!
//! `@type` may come after the fields that it describes. The object's text is read twice, so that no tree is built.

use std::fmt;

use serde::{
    Deserialize,
    de::{DeserializeSeed, Deserializer, Error, IgnoredAny, IntoDeserializer, MapAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{Kind, Slot};
use crate::model::text::clipped;

/// Levels of nesting that one `Any` counts for, which bounds how often the innermost text is read.
const LEVELS: usize = 8;

#[derive(Deserialize)]
struct Envelope {
    #[serde(rename = "@type")]
    url: String,
}

/// Returns whether the field is present.
pub(super) fn check<'de, D: Deserializer<'de>>(slot: Slot<'_>, deserializer: D) -> Result<bool, D::Error> {
    let text = <&RawValue>::deserialize(deserializer)?.get();
    match text.strip_prefix('{').map(str::trim_start) {
        Some("}") => Ok(true),
        Some(_) => check_object(slot, text).map(|()| true).map_err(D::Error::custom),
        None if text == "null" => slot.visit_unit(),
        None => Err(D::Error::custom("a google.protobuf.Any must be an object")),
    }
}

fn check_object(slot: Slot<'_>, text: &str) -> serde_json::Result<()> {
    let Envelope { url } = serde_json::from_str(text)?;
    let id = url.rsplit_once('/').and_then(|(_, name)| slot.schema.message_named(name));
    let id =
        id.ok_or_else(|| serde_json::Error::custom(format_args!("the schema has no type for the URL {:?}", clipped(&url))))?;
    let content = Slot { kind: Kind::Message(id), depth: slot.depth + LEVELS, ..slot.element() };
    serde_json::Deserializer::from_str(text).deserialize_map(Content(content))
}

struct Content<'s>(Slot<'s>);

impl<'de> Visitor<'de> for Content<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_map<A: MapAccess<'de>>(self, object: A) -> Result<(), A::Error> {
        let mut object = WithoutType(object);
        if self.0.well_known().is_none() {
            return self.0.visit_map(object).map(drop);
        }
        if object.next_key::<String>()?.as_deref() == Some("value") {
            object.next_value_seed(self.0)?;
            if object.next_key::<IgnoredAny>()?.is_none() {
                return Ok(());
            }
        }
        Err(A::Error::custom("an Any that holds a well-known type has exactly the keys \"@type\" and \"value\""))
    }
}

/// The entries of an object other than `@type`.
struct WithoutType<A>(A);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for WithoutType<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        while let Some(key) = self.0.next_key::<String>()? {
            if key != "@type" {
                return seed.deserialize(key.into_deserializer()).map(Some);
            }
            self.0.next_value::<IgnoredAny>()?;
        }
        Ok(None)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}
