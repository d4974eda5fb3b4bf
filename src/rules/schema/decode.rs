//! Converts binary messages to JSON for display.

pub(super) mod export;

use std::io;

use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::ser::{Formatter, Serializer};

use super::{avro, limits::Origin, proto};
use crate::model::{Definition, text::clipped};

const MAX_INPUT_BYTES: usize = 1024 * 1024;
/// Field names are repeated for every value, so the size of the input does not bound the output.
const MAX_OUTPUT_BYTES: usize = 4 * 1024 * 1024;
const MAX_DEPTH: usize = 64;

/// A stored definition, prepared for decoding.
#[derive(Debug)]
pub(crate) struct Decoder(Language);

#[derive(Debug)]
enum Language {
    Avro(avro::Schema),
    Proto(MessageDescriptor),
}

impl Decoder {
    pub fn new(definition: &Definition) -> Result<Self, String> {
        Ok(Self(match definition {
            Definition::Avro(text) => Language::Avro(avro::parse(text, Origin::Store)?),
            Definition::Proto(source) => Language::Proto(proto::parse_source(source, Origin::Store)?.root_descriptor()?),
            Definition::CompiledProto { root_message, files } => {
                Language::Proto(proto::parse_descriptors(files, root_message, Origin::Store)?.root_descriptor()?)
            }
        }))
    }

    /// Returns compact JSON, or the reason why `data` cannot be decoded.
    pub fn to_json(&self, data: &[u8]) -> Result<String, String> {
        if data.len() > MAX_INPUT_BYTES {
            return Err(format!("the message exceeds the decoding limit of {MAX_INPUT_BYTES} bytes"));
        }
        let mut output = Output(Vec::new(), MAX_OUTPUT_BYTES);
        match &self.0 {
            Language::Avro(schema) => avro::write_json(schema, data, &mut output),
            Language::Proto(root) => write_proto(root, data, &mut output),
        }
        .map_err(|error| clipped(&error.to_string()).into_owned())?;
        String::from_utf8(output.0).map_err(|error| error.to_string())
    }
}

pub(super) type Written = Result<(), Box<dyn std::error::Error>>;

fn write_proto(root: &MessageDescriptor, data: &[u8], output: &mut Output) -> Written {
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut serializer = Serializer::with_formatter(output, Depth::default());
    Ok(DynamicMessage::decode(root.clone(), data)?.serialize_with_options(&mut serializer, &options)?)
}

/// A buffer and its maximum size.
struct Output(Vec<u8>, usize);

impl io::Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > self.1 {
            return Err(io::Error::other(format!("the decoded message exceeds {} bytes", self.1)));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The nesting level of a value.
#[derive(Clone, Copy, Default)]
pub(super) struct Depth(usize);

impl Depth {
    pub fn nested(self) -> io::Result<Self> {
        if self.0 == MAX_DEPTH {
            return Err(io::Error::other(format!("values are nested deeper than {MAX_DEPTH} levels")));
        }
        Ok(Self(self.0 + 1))
    }
}

/// An `Any` is decoded while it is serialized, which prost's recursion limit does not cover.
impl Formatter for Depth {
    fn begin_object<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        *self = self.nested()?;
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + io::Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 -= 1;
        writer.write_all(b"}")
    }
}
