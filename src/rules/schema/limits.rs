//! Limits on the complexity of a definition.
//!
//! Its size alone does not bound the memory needed to compile it: a namespace is written once and copied into the full name
//! of everything inside it.

/// Types, fields, enum values, ranges and options of one definition: one for every 15 bytes of the largest.
pub const MAX_DECLARATIONS: usize = 20_000;
/// The number of declarations multiplied by the length of the longest full name.
const MAX_NAME_BYTES: usize = 4 * 1024 * 1024;

/// Where a definition comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Request,
    /// Accepted earlier, possibly by a release with other limits. It must keep compiling.
    Store,
}

/// The declarations seen so far.
#[derive(Default)]
pub struct Complexity {
    declarations: usize,
    longest_name: usize,
}

impl Complexity {
    /// Adds declarations whose full names have up to `name_bytes` bytes.
    pub fn add(&mut self, declarations: usize, name_bytes: usize) -> Result<(), String> {
        self.declarations = self.declarations.saturating_add(declarations);
        self.longest_name = self.longest_name.max(name_bytes);
        let Self { declarations, longest_name } = *self;
        if declarations > MAX_DECLARATIONS {
            return Err(format!("too complex: more than {MAX_DECLARATIONS} declarations"));
        }
        if declarations.saturating_mul(longest_name) > MAX_NAME_BYTES {
            return Err(format!(
                "too complex: {declarations} declarations with full names of up to {longest_name} bytes exceed the limit of \
                 {MAX_NAME_BYTES} bytes for names"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::{FileDescriptorProto, FileDescriptorSet};
    use serde_json::json;

    use crate::{
        model::{Definition, Encoding},
        rules::schema::CompiledSchema,
    };

    fn fields(count: usize) -> String {
        (1..=count).map(|n| format!("optional int32 field_{n} = {n};")).collect()
    }

    fn compiled(file: Vec<FileDescriptorProto>) -> Definition {
        Definition::CompiledProto { root_message: "M".into(), files: FileDescriptorSet { file }.encode_to_vec() }
    }

    #[test]
    fn definitions_that_multiply_their_size_are_rejected() {
        let long = "a".repeat(100_000);
        let proto = Definition::Proto;
        let aliased = json!({"type": "record", "name": "R", "namespace": long, "aliases": vec!["b"; 9000], "fields": []});
        for (definition, expected) in [
            (proto(format!("package {}a; message M {{}}", "a.".repeat(60_000))), "components"),
            (proto(format!("package {long}; message M {{ {} }}", fields(3000))), "bytes for names"),
            (proto(format!("message M {{ extend {long} {{ {} }} }}", fields(3000))), "bytes for names"),
            (proto(format!("message M {{ reserved {}1; }}", "1,".repeat(100_000))), "declarations"),
            (proto(format!("message M {{ extensions {}1 [a = '{long}']; }}", "1,".repeat(9000))), "declarations"),
            (proto(format!("message M {{ reserved {}1; {} }}", "1 to max,".repeat(3000), fields(3000))), "overlap"),
            (proto(format!("option {}a = 1;", "a.".repeat(99)).repeat(1400)), "declarations"),
            (compiled(vec![Default::default(); 150_000]), "elements"),
            (compiled(vec![FileDescriptorProto { package: Some("a.".repeat(9000)), ..Default::default() }]), "bytes for names"),
            (Definition::Avro(aliased.to_string()), "bytes for names"),
        ] {
            let error = CompiledSchema::compile(&definition).map(drop).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }

    #[test]
    fn an_ordinary_definition_of_the_largest_size_is_accepted() {
        let source = format!("package com.example.billing.events.v1; message M {{ {} }}", fields(9000));
        let schema = CompiledSchema::compile(&Definition::Proto(source)).unwrap();
        assert_eq!(schema.validate(br#"{"field9000": 1}"#, Encoding::Json), Ok(()));
    }

    #[test]
    fn stored_definitions_are_exempt() {
        let long = "a".repeat(50_000);
        let aliased = json!({"type": "record", "name": "R", "namespace": long, "aliases": vec!["b"; 100], "fields": []});
        for definition in [
            Definition::Proto(format!("package {long}; message M {{ {} }}", fields(100))),
            Definition::Proto("message M { reserved 1 to 5, 3; }".into()),
            Definition::Avro(aliased.to_string()),
        ] {
            assert!(CompiledSchema::compile(&definition).is_err());
            assert_eq!(CompiledSchema::compile_stored(&definition).unwrap().validate(b"{}", Encoding::Json), Ok(()));
        }
    }
}
