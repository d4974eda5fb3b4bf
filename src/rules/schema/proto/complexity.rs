//! Bounds what parsing and linking a definition will allocate, before each of the two steps.

use prost_reflect::ReflectMessage;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

use super::tokens::Token;
use crate::rules::{
    schema::limits::{Complexity, MAX_DECLARATIONS},
    wire,
};

/// Components of a dotted name; protoc's limit for packages.
const MAX_NAME_PARTS: usize = 101;
/// Elements of a compiled definition, which also holds options and source locations.
const MAX_ELEMENTS: usize = MAX_DECLARATIONS * 3 / 2;
/// With public imports, every file can come to list the name of every other.
const MAX_FILES: usize = 200;
const MAX_FILE_NAME_BYTES: usize = 256;
/// A message takes as much memory as this many fields while it is linked.
const MESSAGE_WEIGHT: usize = 2;
/// Source locations record the path to a declaration, so its cost grows by its own size with this many levels of nesting.
const LEVELS_PER_WEIGHT: usize = 4;

type Result = std::result::Result<(), String>;

pub(super) fn check_source(tokens: &[Token<'_>]) -> Result {
    let mut complexity = Complexity::default();
    let mut dots = 0;
    for name in tokens.chunk_by(|a, b| a.text == "." || b.text == "." || a.text == "(" || b.text == ")") {
        // A dotted name before `=` is that of an option, whose components are stored one by one.
        let declarations = if name[0].text == "=" { dots } else { 0 };
        dots = name.iter().filter(|token| token.text == ".").count();
        if dots >= MAX_NAME_PARTS {
            return Err(format!("a name has more than {MAX_NAME_PARTS} components"));
        }
        complexity
            .add(declarations, name.iter().filter(|token| token.is_identifier()).map(|token| token.text.len() + 1).sum())?;
    }
    let mut depth = 0usize;
    // Ranges of the current `extensions` statement; the parser copies the statement's options into each.
    let (mut ranges, mut brackets) = (0, 0usize);
    for token in tokens {
        match token.text {
            "{" => depth += 1,
            "}" => depth = depth.saturating_sub(1),
            "[" => brackets += 1,
            "]" => brackets = brackets.saturating_sub(1),
            "extensions" if brackets == 0 => ranges = 1,
            "," if brackets == 0 && ranges > 0 => ranges += 1,
            ";" if brackets == 0 => ranges = 0,
            _ => {}
        }
        let declarations = match token.text {
            text if brackets > 0 && ranges > 1 => ranges * text.len(),
            ";" | "," | "[" => 1,
            "{" | "<" => MESSAGE_WEIGHT,
            _ => 0,
        };
        complexity.add(declarations * (1 + depth / LEVELS_PER_WEIGHT), 0)?;
    }
    Ok(())
}

pub(super) fn check_encoded(files: &[u8]) -> Result {
    let counted = wire::count_elements(&FileDescriptorSet::default().descriptor(), files, MAX_ELEMENTS);
    counted.map(drop).ok_or_else(|| format!("too complex: compiled_bytes has more than {MAX_ELEMENTS} elements"))
}

pub(super) fn check_files(files: &[FileDescriptorProto]) -> Result {
    if files.len() > MAX_FILES {
        return Err(format!("too complex: more than {MAX_FILES} files"));
    }
    let total = &mut Complexity::default();
    for file in files {
        if file.dependency.iter().chain(&file.name).any(|name| name.len() > MAX_FILE_NAME_BYTES) {
            return Err(format!("a file name is longer than {MAX_FILE_NAME_BYTES} bytes"));
        }
        let scope = file.package().len();
        total.add(file.package().split('.').count() + file.dependency.len(), scope)?;
        members(total, scope, &file.message_type, &file.enum_type, &file.extension)?;
        for service in &file.service {
            total.add(1 + service.method.len(), scope + service.name().len())?;
        }
    }
    Ok(())
}

/// `scope` is the length of the enclosing full name.
fn members<'f>(
    total: &mut Complexity,
    scope: usize,
    messages: &'f [DescriptorProto],
    enums: &[EnumDescriptorProto],
    fields: impl IntoIterator<Item = &'f FieldDescriptorProto>,
) -> Result {
    for field in fields {
        total.add(1, scope + field.name().len().max(field.json_name().len()))?;
    }
    for symbols in enums {
        total.add(1 + symbols.reserved_range.len(), scope + symbols.name().len())?;
        symbols.value.iter().try_for_each(|value| total.add(1, scope + value.name().len()))?;
        disjoint(symbols.name(), symbols.reserved_range.iter().map(|range| (range.start(), range.end())).collect())?;
    }
    for message in messages {
        let scope = scope + 1 + message.name().len();
        total.add(MESSAGE_WEIGHT + message.reserved_range.len() + message.extension_range.len(), scope)?;
        message.oneof_decl.iter().try_for_each(|oneof| total.add(1, scope + oneof.name().len()))?;
        let reserved = message.reserved_range.iter().map(|range| (range.start(), range.end().saturating_sub(1)));
        let extensions = message.extension_range.iter().map(|range| (range.start(), range.end().saturating_sub(1)));
        disjoint(message.name(), reserved.chain(extensions).collect())?;
        members(total, scope, &message.nested_type, &message.enum_type, message.field.iter().chain(&message.extension))?;
    }
    Ok(())
}

/// protoc rejects overlapping ranges. The linker does not, and would record one error per field and range.
fn disjoint(name: &str, mut ranges: Vec<(i32, i32)>) -> Result {
    ranges.sort_unstable();
    match ranges.windows(2).find(|pair| pair[1].0 <= pair[0].1) {
        None => Ok(()),
        Some(pair) => Err(format!("ranges overlap at {} in {name}", pair[1].0)),
    }
}
