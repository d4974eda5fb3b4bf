//! Definitions: source text or compiled files to tables.

use std::collections::{HashMap, HashSet};

use prost::Message as _;
use prost_reflect::{
    Cardinality as ReflectCardinality, DescriptorPool, EnumDescriptor, ExtensionDescriptor, FieldDescriptor, FileDescriptor,
    Kind as ReflectKind, MessageDescriptor, Syntax,
};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, FieldDescriptorProto, FieldOptions, FileDescriptorProto,
    FileDescriptorSet, MessageOptions, field_descriptor_proto::Type,
};
use protox::file::File;

use super::{
    Cardinality, Enum, EnumId, Field, Kind, Message, MessageId, Schema, WellKnown, complexity, edition,
    features::{Features, Resolved, full_name},
    tokens,
};
use crate::rules::schema::limits::Origin;

/// What errors call the source.
const FILE: &str = "schema.proto";
/// The linker searches all source locations for each error and option. Beyond this many, its errors have no line numbers.
const MAX_LOCATIONS: usize = 10_000;

type Result<T> = std::result::Result<T, String>;

/// Compiles the source of one `.proto` file without imports and with exactly one message at its top level.
pub(in crate::rules::schema) fn from_source(source: &str, origin: Origin) -> Result<Schema> {
    parse_source(source, origin)?.compile()
}

pub(in crate::rules::schema) fn parse_source(source: &str, origin: Origin) -> Result<Parsed> {
    let source = source.strip_prefix('\u{feff}').unwrap_or(source);
    let tokens = tokens::split(source)?;
    if origin == Origin::Request {
        complexity::check_source(&tokens)?;
    }
    let rewritten = edition::to_proto2(source, &tokens)?;
    drop(tokens);
    // The debug form is the one that names line and column.
    let parsed = File::from_source(FILE, rewritten.as_deref().unwrap_or(source)).map_err(|e| format!("{e:?}"))?;
    let mut file = FileDescriptorProto::from(parsed);
    file.source_code_info.take_if(|info| info.location.len() > MAX_LOCATIONS);
    if !file.dependency.is_empty() {
        return Err("imports are not supported, not even of google/protobuf".into());
    }
    let root = match file.message_type.as_slice() {
        [message] => full_name(file.package(), message.name()),
        messages => return Err(format!("there must be exactly one message at the top level, not {}", messages.len())),
    };
    if origin == Origin::Request {
        complexity::check_files(std::slice::from_ref(&file))?;
    }
    let features = if rewritten.is_some() { Resolved::of_source(&mut file)? } else { Resolved::default() };
    Ok(Parsed { files: vec![file], features, root })
}

/// Compiles an encoded `FileDescriptorSet`, given the full name of a message in it.
pub(in crate::rules::schema) fn from_descriptors(encoded: &[u8], root_message: &str, origin: Origin) -> Result<Schema> {
    parse_descriptors(encoded, root_message, origin)?.compile()
}

pub(in crate::rules::schema) fn parse_descriptors(encoded: &[u8], root_message: &str, origin: Origin) -> Result<Parsed> {
    if origin == Origin::Request {
        complexity::check_encoded(encoded)?;
    }
    let mut files =
        FileDescriptorSet::decode(encoded).map_err(|e| format!("compiled_bytes is not a FileDescriptorSet: {e}"))?.file;
    files.iter_mut().for_each(strip_file);
    if origin == Origin::Request {
        complexity::check_files(&files)?;
    }
    let features = Resolved::of_compiled(&mut files, encoded)?;
    flatten_imports(&mut files);
    Ok(Parsed { files, features, root: root_message.trim_start_matches('.').to_owned() })
}

/// Replaces public imports with direct ones. prost-reflect 0.16 does not follow a chain of them, and overflows the stack on
/// a cycle.
fn flatten_imports(files: &mut [FileDescriptorProto]) {
    let names: HashSet<String> = files.iter().map(|file| file.name().to_owned()).collect();
    let mut public = HashMap::new();
    for file in files.iter_mut() {
        file.weak_dependency.clear();
        let indexes = std::mem::take(&mut file.public_dependency).into_iter();
        let imports = indexes.filter_map(|index| names.get(file.dependency.get(index as usize)?));
        public.insert(file.name().to_owned(), imports.collect::<HashSet<_>>());
    }
    for file in files {
        let mut seen: HashSet<&String> = file.dependency.iter().filter_map(|name| names.get(name)).collect();
        let mut pending: Vec<&String> = seen.iter().copied().collect();
        while let Some(name) = pending.pop() {
            for &import in public.get(name).into_iter().flatten() {
                if seen.insert(import) {
                    pending.push(import);
                    file.dependency.push(import.clone());
                }
            }
        }
    }
}

/// The files of a definition, not yet linked.
pub(in crate::rules::schema) struct Parsed {
    files: Vec<FileDescriptorProto>,
    features: Resolved,
    root: String,
}

impl Parsed {
    fn compile(self) -> Result<Schema> {
        tabulate(&link(self.files)?, self.features, &self.root)
    }

    /// The root message type, for decoding with prost-reflect.
    pub fn root_descriptor(self) -> Result<MessageDescriptor> {
        let pool = link(self.files)?;
        let schema = tabulate(&pool, self.features, &self.root)?;
        let mut files: Vec<_> = pool.file_descriptor_protos().cloned().collect();
        for file in &mut files {
            strip_file(file);
            mark_groups(&schema, file.package.as_deref().unwrap_or_default(), &mut file.message_type);
        }
        link(files)?.get_message_by_name(&self.root).ok_or_else(|| unknown(&self.root))
    }
}

/// prost-reflect does not support editions, so it must see delimited fields as proto2 groups.
fn mark_groups(schema: &Schema, scope: &str, messages: &mut [DescriptorProto]) {
    for message in messages {
        let name = full_name(scope, message.name());
        let Some(table) = schema.message_named(&name).map(|id| schema.message(id)) else { continue };
        for field in &mut message.field {
            let index = table.by_number.get(&field.number().cast_unsigned());
            if index.is_some_and(|index| matches!(table.fields[*index].kind, Kind::Group(_))) {
                field.set_type(Type::Group);
            }
        }
        mark_groups(schema, &name, &mut message.nested_type);
    }
}

fn link(file: Vec<FileDescriptorProto>) -> Result<DescriptorPool> {
    DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file }).map_err(|e| format!("{e:?}"))
}

/// Keeps what a message check needs. Source locations and custom options are often large and never needed.
fn strip_file(file: &mut FileDescriptorProto) {
    file.source_code_info = None;
    file.options = None;
    file.service.clear();
    file.message_type.iter_mut().for_each(strip_message);
    file.enum_type.iter_mut().for_each(strip_enum);
    file.extension.iter_mut().for_each(strip_field);
}

fn strip_message(message: &mut DescriptorProto) {
    message.options = message.options.take().map(|o| MessageOptions {
        map_entry: o.map_entry,
        message_set_wire_format: o.message_set_wire_format,
        ..MessageOptions::default()
    });
    message.extension_range.iter_mut().for_each(|range| range.options = None);
    message.oneof_decl.iter_mut().for_each(|oneof| oneof.options = None);
    message.field.iter_mut().for_each(strip_field);
    message.extension.iter_mut().for_each(strip_field);
    message.enum_type.iter_mut().for_each(strip_enum);
    // Decoding has bounded how deep this goes.
    message.nested_type.iter_mut().for_each(strip_message);
}

fn strip_field(field: &mut FieldDescriptorProto) {
    // Validation does not use defaults, and prost-reflect overflows on an octal escape above 255 in one.
    field.default_value = None;
    field.options = field.options.take().map(|o| FieldOptions { packed: o.packed, ..FieldOptions::default() });
}

fn strip_enum(symbols: &mut EnumDescriptorProto) {
    symbols.options = symbols.options.take().map(|o| EnumOptions { allow_alias: o.allow_alias, ..EnumOptions::default() });
    symbols.value.iter_mut().for_each(|value| value.options = None);
}

fn tabulate(pool: &DescriptorPool, features: Resolved, root: &str) -> Result<Schema> {
    let mut sorted: Vec<_> = pool.all_messages().collect();
    sorted.sort_unstable_by(|a, b| a.full_name().cmp(b.full_name()));
    let messages: HashMap<_, _> = sorted.iter().enumerate().map(|(i, m)| (m.full_name().to_owned(), MessageId(i))).collect();
    let enums: HashMap<_, _> = pool.all_enums().enumerate().map(|(i, e)| (e.full_name().to_owned(), EnumId(i))).collect();
    let root = *messages.get(root).ok_or_else(|| format!("there is no message {root:?}"))?;
    let index = Index { messages, enums, features };
    let schema = Schema {
        messages: sorted.iter().map(|message| index.message(message)).collect::<Result<_>>()?,
        enums: pool
            .all_enums()
            .map(|symbols| enumeration(&symbols, index.features(symbols.full_name(), &symbols.parent_file())))
            .collect(),
        root,
    };
    pool.all_messages().filter(|message| message.is_map_entry()).try_for_each(|entry| check_map_entry(&entry))?;
    Ok(schema)
}

/// Types by full name.
struct Index {
    messages: HashMap<String, MessageId>,
    enums: HashMap<String, EnumId>,
    features: Resolved,
}

impl Index {
    fn features(&self, full_name: &str, file: &FileDescriptor) -> Features {
        let implied = if file.syntax() == Syntax::Proto2 { Features::PROTO2 } else { Features::default() };
        self.features.get(full_name).unwrap_or(implied)
    }

    fn message(&self, message: &MessageDescriptor) -> Result<Message> {
        let name = message.full_name();
        if message.descriptor_proto().options.as_ref().is_some_and(|o| o.message_set_wire_format()) {
            return Err(format!("{name}: the message set format is not supported"));
        }
        let mut table = Message {
            name: name.to_owned(),
            fields: Vec::with_capacity(message.fields().len()),
            by_number: HashMap::new(),
            by_name: HashMap::new(),
            required: 0,
            well_known: well_known(name),
        };
        for field in message.fields() {
            let names = [field.name().to_owned(), field.json_name().to_owned()];
            add(&mut table, self.field(&field)?, names);
        }
        for extension in message.extensions() {
            let name = extension.json_name().to_owned();
            add(&mut table, self.extension(&extension)?, [name]);
        }
        Ok(table)
    }

    fn field(&self, field: &FieldDescriptor) -> Result<Field> {
        let cardinality = if field.is_map() { Cardinality::Map } else { cardinality(field.cardinality()) };
        let oneof = field.containing_oneof().filter(|oneof| !oneof.is_synthetic()).map(|oneof| oneof.name().to_owned());
        let features = self.features(field.full_name(), &field.parent_file());
        let kind = self.kind(&field.kind(), field.is_group(), features)?;
        let cardinality = if features.required { Cardinality::Required } else { cardinality };
        Ok(Field { name: field.name().to_owned(), number: field.number(), kind, cardinality, oneof })
    }

    fn extension(&self, field: &ExtensionDescriptor) -> Result<Field> {
        let cardinality = if field.is_map() { Cardinality::Map } else { cardinality(field.cardinality()) };
        let features = self.features(field.full_name(), &field.parent_file());
        let kind = self.kind(&field.kind(), field.is_group(), features)?;
        Ok(Field { name: field.full_name().to_owned(), number: field.number(), kind, cardinality, oneof: None })
    }

    fn kind(&self, kind: &ReflectKind, is_group: bool, features: Features) -> Result<Kind> {
        Ok(match kind {
            ReflectKind::Double => Kind::Double,
            ReflectKind::Float => Kind::Float,
            ReflectKind::Int32 => Kind::Int32,
            ReflectKind::Int64 => Kind::Int64,
            ReflectKind::Uint32 => Kind::Uint32,
            ReflectKind::Uint64 => Kind::Uint64,
            ReflectKind::Sint32 => Kind::Sint32,
            ReflectKind::Sint64 => Kind::Sint64,
            ReflectKind::Fixed32 => Kind::Fixed32,
            ReflectKind::Fixed64 => Kind::Fixed64,
            ReflectKind::Sfixed32 => Kind::Sfixed32,
            ReflectKind::Sfixed64 => Kind::Sfixed64,
            ReflectKind::Bool => Kind::Bool,
            ReflectKind::String => Kind::String { utf8: !features.unchecked_utf8 },
            ReflectKind::Bytes => Kind::Bytes,
            ReflectKind::Message(message) => {
                let id = *self.messages.get(message.full_name()).ok_or_else(|| unknown(message.full_name()))?;
                if is_group || features.delimited && !message.is_map_entry() { Kind::Group(id) } else { Kind::Message(id) }
            }
            ReflectKind::Enum(symbols) => {
                Kind::Enum(*self.enums.get(symbols.full_name()).ok_or_else(|| unknown(symbols.full_name()))?)
            }
        })
    }
}

fn unknown(name: &str) -> String {
    format!("the type {name:?} is not defined")
}

fn add(message: &mut Message, field: Field, names: impl IntoIterator<Item = String>) {
    let index = message.fields.len();
    message.required += usize::from(field.cardinality == Cardinality::Required);
    message.by_number.insert(field.number, index);
    message.by_name.extend(names.into_iter().map(|name| (name, index)));
    message.fields.push(field);
}

fn cardinality(cardinality: ReflectCardinality) -> Cardinality {
    match cardinality {
        ReflectCardinality::Optional => Cardinality::Optional,
        ReflectCardinality::Required => Cardinality::Required,
        ReflectCardinality::Repeated => Cardinality::Repeated,
    }
}

fn enumeration(symbols: &EnumDescriptor, features: Features) -> Enum {
    Enum {
        name: symbols.full_name().to_owned(),
        values: symbols.values().map(|value| (value.name().to_owned(), value.number())).collect(),
        numbers: symbols.values().map(|value| value.number()).collect(),
        closed: features.closed_enum,
    }
}

/// A map entry in compiled files may be anything; one from a source is made by the parser.
fn check_map_entry(entry: &MessageDescriptor) -> Result<()> {
    let single = |number| entry.get_field(number).filter(|field| field.cardinality() == ReflectCardinality::Optional);
    let legal_key = |kind: ReflectKind| {
        use ReflectKind::{Bytes, Double, Enum, Float, Message};
        !matches!(kind, Double | Float | Bytes | Message(_) | Enum(_))
    };
    match (single(1), single(2)) {
        (Some(key), Some(_)) if legal_key(key.kind()) && entry.fields().len() == 2 => Ok(()),
        _ => Err(format!("{} is not the entry of a map", entry.full_name())),
    }
}

fn well_known(name: &str) -> Option<WellKnown> {
    Some(match name.strip_prefix("google.protobuf.")? {
        "Any" => WellKnown::Any,
        "Timestamp" => WellKnown::Timestamp,
        "Duration" => WellKnown::Duration,
        "FieldMask" => WellKnown::FieldMask,
        "Struct" => WellKnown::Struct,
        "Value" => WellKnown::Value,
        "ListValue" => WellKnown::ListValue,
        "DoubleValue" | "FloatValue" | "Int64Value" | "UInt64Value" | "Int32Value" | "UInt32Value" | "BoolValue"
        | "StringValue" | "BytesValue" => WellKnown::Wrapper,
        _ => return None,
    })
}
