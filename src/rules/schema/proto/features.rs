//! Resolves the features of editions 2023 and 2024 for every field and enum.
//!
//! prost's descriptor types have no place for features. A parsed source has them as uninterpreted options; for a compiled
//! file they are read from its encoding, which is walked alongside the decoded descriptors.

use std::collections::HashMap;

use prost::encoding::decode_varint;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, UninterpretedOption};

use crate::rules::wire;

type Result<T> = std::result::Result<T, String>;

/// What a feature can be set on.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Target {
    File,
    Message,
    Field,
    Enum,
    Other,
}

/// `google.protobuf.FeatureSet` in the order of its numbers: name, values from 1, and the targets other than the file.
const FEATURES: [(&str, &[&str], &[Target]); 8] = [
    ("field_presence", &["EXPLICIT", "IMPLICIT", "LEGACY_REQUIRED"], &[Target::Field]),
    ("enum_type", &["OPEN", "CLOSED"], &[Target::Enum]),
    ("repeated_field_encoding", &["PACKED", "EXPANDED"], &[Target::Field]),
    ("utf8_validation", &["(reserved)", "VERIFY", "NONE"], &[Target::Field]),
    ("message_encoding", &["LENGTH_PREFIXED", "DELIMITED"], &[Target::Field]),
    ("json_format", &["ALLOW", "LEGACY_BEST_EFFORT"], &[Target::Message, Target::Enum]),
    ("enforce_naming_style", &["STYLE2024", "STYLE_LEGACY"], &[Target::Message, Target::Field, Target::Enum, Target::Other]),
    ("default_symbol_visibility", &["EXPORT_ALL", "EXPORT_TOP_LEVEL", "LOCAL_ALL", "STRICT"], &[]),
];

/// Field numbers and enum values of descriptor.proto.
mod number {
    pub const SET_FILES: u32 = 1;
    pub const FILE_MESSAGES: u32 = 4;
    pub const FILE_ENUMS: u32 = 5;
    pub const FILE_EXTENSIONS: u32 = 7;
    pub const FILE_EDITION: u32 = 14;
    pub const MESSAGE_FIELDS: u32 = 2;
    pub const MESSAGE_MESSAGES: u32 = 3;
    pub const MESSAGE_ENUMS: u32 = 4;
    pub const MESSAGE_EXTENSIONS: u32 = 6;
    /// `options`, then `features` within them.
    pub const FILE_FEATURES: [u32; 2] = [8, 50];
    pub const FIELD_FEATURES: [u32; 2] = [8, 21];
    pub const ENUM_FEATURES: [u32; 2] = [3, 7];
    pub const EDITION_2023: u64 = 1000;
    pub const EDITION_2024: u64 = 1001;
}

/// The features that decide whether a message is valid. The defaults are those of both editions, and of proto3.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Features {
    pub required: bool,
    pub closed_enum: bool,
    pub unchecked_utf8: bool,
    pub delimited: bool,
}

impl Features {
    pub const PROTO2: Self = Self { required: false, closed_enum: true, unchecked_utf8: true, delimited: false };

    fn set(&mut self, target: Target, name: &str, value: &str) -> Result<()> {
        let known = FEATURES.iter().find(|(known, ..)| *known == name);
        let (_, values, targets) = known.ok_or_else(|| format!("unknown feature {name:?}"))?;
        if !values.contains(&value) {
            return Err(format!("{value:?} is not a value of features.{name}"));
        }
        let allowed = if target == Target::File { value != "LEGACY_REQUIRED" } else { targets.contains(&target) };
        if !allowed {
            return Err(format!("features.{name} = {value} cannot be set on this kind of declaration"));
        }
        match name {
            "field_presence" => self.required = value == "LEGACY_REQUIRED",
            "enum_type" => self.closed_enum = value == "CLOSED",
            "utf8_validation" => self.unchecked_utf8 = value == "NONE",
            "message_encoding" => self.delimited = value == "DELIMITED",
            _ => {}
        }
        Ok(())
    }

    /// Applies the features among the options of a source and removes them, so that the linker does not see them.
    fn with_options(mut self, target: Target, options: Option<&mut Vec<UninterpretedOption>>) -> Result<Self> {
        let Some(options) = options else { return Ok(self) };
        let is_feature = |option: &mut UninterpretedOption| {
            option.name.first().is_some_and(|part| part.name_part == "features" && !part.is_extension)
        };
        for option in options.extract_if(.., is_feature) {
            match (&option.name[1..], &option.aggregate_value) {
                ([name], None) => self.set(target, &name.name_part, option.identifier_value())?,
                ([], Some(text)) => {
                    let mut words = text.split([' ', ':', ',', ';']).filter(|word| !word.is_empty());
                    while let Some(name) = words.next() {
                        self.set(target, name, words.next().unwrap_or_default())?;
                    }
                }
                _ => return Err("only the standard features can be set, as in features.field_presence = IMPLICIT".into()),
            }
        }
        Ok(self)
    }

    /// Applies the features of a compiled declaration. Those of code generators are skipped.
    fn with_encoded(mut self, target: Target, encoded: &[u8], [options, features]: [u32; 2]) -> Result<Self> {
        let sets = children(encoded, options).flat_map(|options| children(options, features));
        for (number, mut value) in sets.flat_map(wire::fields) {
            let Some((name, values, _)) = FEATURES.get(number as usize - 1) else { continue };
            let value = decode_varint(&mut value).ok().and_then(|value| values.get((value as usize).checked_sub(1)?));
            self.set(target, name, value.unwrap_or(&"UNKNOWN"))?;
        }
        Ok(self)
    }
}

fn children(encoded: &[u8], number: u32) -> impl Iterator<Item = &[u8]> {
    wire::fields(encoded).filter(move |(found, _)| *found == number).map(|(_, content)| content)
}

/// Each declaration with its encoding, which is empty for a source.
fn paired<'a, T>(items: &'a mut [T], parent: &'a [u8], number: u32) -> impl Iterator<Item = (&'a mut T, &'a [u8])> {
    items.iter_mut().zip(children(parent, number).chain(std::iter::repeat(&[][..])))
}

/// The option types of descriptor.proto share this field but no trait.
macro_rules! options {
    ($declaration:expr) => {
        $declaration.options.as_mut().map(|options| &mut options.uninterpreted_option)
    };
}

pub(super) fn full_name(scope: &str, name: &str) -> String {
    if scope.is_empty() { name.to_owned() } else { format!("{scope}.{name}") }
}

/// The features of the fields and enums that are declared in an edition, by full name.
#[derive(Default)]
pub(super) struct Resolved(HashMap<String, Features>);

impl Resolved {
    pub fn get(&self, full_name: &str) -> Option<Features> {
        self.0.get(full_name).copied()
    }

    /// Resolves a source that [`super::edition`] has rewritten.
    pub fn of_source(file: &mut FileDescriptorProto) -> Result<Self> {
        let mut resolved = Self::default();
        resolved.file(file, &[]).map(|()| resolved)
    }

    /// Resolves the files of a set that name an edition, and marks them as proto2 for the linker.
    pub fn of_compiled(files: &mut [FileDescriptorProto], encoded: &[u8]) -> Result<Self> {
        let mut resolved = Self::default();
        for (file, encoded) in paired(files, encoded, number::SET_FILES) {
            let edition = children(encoded, number::FILE_EDITION).last().and_then(|mut value| decode_varint(&mut value).ok());
            match (file.syntax(), edition) {
                ("proto3", _) => continue,
                ("proto2" | "", _) => {}
                ("editions", Some(number::EDITION_2023 | number::EDITION_2024)) => resolved.file(file, encoded)?,
                _ => return Err(format!("{} is not proto2, proto3, edition 2023 or edition 2024", file.name())),
            }
            file.syntax = None;
        }
        Ok(resolved)
    }

    fn file(&mut self, file: &mut FileDescriptorProto, encoded: &[u8]) -> Result<()> {
        let features = Features::default().with_options(Target::File, options!(file))?;
        let features = features.with_encoded(Target::File, encoded, number::FILE_FEATURES)?;
        let scope = file.package().to_owned();
        for (message, encoded) in paired(&mut file.message_type, encoded, number::FILE_MESSAGES) {
            self.message(&scope, message, encoded, features)?;
        }
        for (symbols, encoded) in paired(&mut file.enum_type, encoded, number::FILE_ENUMS) {
            self.enumeration(&scope, symbols, encoded, features)?;
        }
        for (field, encoded) in paired(&mut file.extension, encoded, number::FILE_EXTENSIONS) {
            self.field(&scope, field, encoded, features)?;
        }
        Ok(())
    }

    fn message(&mut self, scope: &str, message: &mut DescriptorProto, encoded: &[u8], inherited: Features) -> Result<()> {
        let scope = full_name(scope, message.name());
        let features = inherited.with_options(Target::Message, options!(message))?;
        for oneof in &mut message.oneof_decl {
            features.with_options(Target::Other, options!(oneof))?;
        }
        let mut by_type = HashMap::new();
        let extensions = paired(&mut message.extension, encoded, number::MESSAGE_EXTENSIONS);
        for (field, encoded) in paired(&mut message.field, encoded, number::MESSAGE_FIELDS).chain(extensions) {
            let own = self.field(&scope, field, encoded, features)?;
            by_type.insert(field.type_name().rsplit('.').next().unwrap_or_default().to_owned(), own);
        }
        for (nested, encoded) in paired(&mut message.nested_type, encoded, number::MESSAGE_MESSAGES) {
            // The key and value of a map inherit from the map field, and are always length-prefixed.
            let map = by_type.get(nested.name()).filter(|_| nested.options.as_ref().is_some_and(|options| options.map_entry()));
            let features = map.map_or(features, |map| Features { unchecked_utf8: map.unchecked_utf8, ..Features::default() });
            self.message(&scope, nested, encoded, features)?;
        }
        for (symbols, encoded) in paired(&mut message.enum_type, encoded, number::MESSAGE_ENUMS) {
            self.enumeration(&scope, symbols, encoded, features)?;
        }
        Ok(())
    }

    fn field(&mut self, scope: &str, field: &mut FieldDescriptorProto, encoded: &[u8], inherited: Features) -> Result<Features> {
        let features = inherited.with_options(Target::Field, options!(field))?;
        let features = features.with_encoded(Target::Field, encoded, number::FIELD_FEATURES)?;
        let name = full_name(scope, field.name());
        let is_repeated = field.label() == prost_types::field_descriptor_proto::Label::Repeated;
        if features.required && (is_repeated || field.oneof_index.is_some() || field.extendee.is_some()) {
            return Err(format!("{name}: repeated fields, oneof fields and extensions cannot be required"));
        }
        self.0.insert(name, features);
        Ok(features)
    }

    fn enumeration(&mut self, scope: &str, symbols: &mut EnumDescriptorProto, encoded: &[u8], inherited: Features) -> Result<()> {
        let features = inherited.with_options(Target::Enum, options!(symbols))?;
        let features = features.with_encoded(Target::Enum, encoded, number::ENUM_FEATURES)?;
        for value in &mut symbols.value {
            features.with_options(Target::Other, options!(value))?;
        }
        let name = full_name(scope, symbols.name());
        if !features.closed_enum && symbols.value.first().is_some_and(|value| value.number() != 0) {
            return Err(format!("the first value of the open enum {name} must be 0"));
        }
        self.0.insert(name, features);
        Ok(())
    }
}
