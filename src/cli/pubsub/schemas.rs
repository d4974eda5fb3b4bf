//! The verbs of `landline schemas`.

use std::{ffi::OsString, path::PathBuf};

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::{Arg, builder::PossibleValuesParser, value_parser};
use http::Method;
use serde_json::{Value, json};

use super::{
    Collection, PubsubError, Verb, manage,
    session::{Session, option, resource},
};
use crate::{cli::display::Format, util::text_file};

pub(super) const LIST_TABLE: &str =
    "table(name.basename(),type,revisionId,revisionCreateTime:label=CREATE_TIME,definition:optional)";
pub(super) const REVISIONS_TABLE: &str = "table(revisionId,revisionCreateTime:label=CREATE_TIME,type,definition:optional)";

pub(super) const VERBS: [Verb; 10] = [
    Verb {
        name: "create",
        about: "Create a schema",
        arguments: |collection| [vec![resource(collection)], definition_flags(None)].concat(),
        run: |session| {
            let name = session.name()?;
            let (parent, id) = name.rsplit_once('/').unwrap_or_default();
            let query = form_urlencoded::Serializer::new(String::new()).append_pair("schemaId", id).finish();
            let schema = session.call(&Method::POST, &format!("{parent}?{query}"), Some(&definition(session)?))?;
            session.status(&format!("Created schema [{id}]."));
            session.print(schema, &Format::None)
        },
    },
    Verb {
        name: "list",
        about: "List the schemas of a project",
        arguments: |_| [vec![view()], manage::list_options()].concat(),
        run: |session| list(session, &format!("{}/schemas", session.parent()?), LIST_TABLE),
    },
    manage::DESCRIBE,
    manage::DELETE,
    Verb {
        name: "commit",
        about: "Add a revision",
        arguments: |collection| [vec![resource(collection)], definition_flags(None)].concat(),
        run: |session| {
            let mut schema = definition(session)?;
            schema["name"] = session.name()?.into();
            add_revision(session, "commit", &json!({ "schema": schema }))
        },
    },
    Verb {
        name: "rollback",
        about: "Add a revision that is a copy of an earlier one",
        arguments: |collection| vec![resource(collection), option("revision-id", "ID", "The revision to copy").required(true)],
        run: |session| add_revision(session, "rollback", &json!({ "revisionId": session.get::<String>("revision-id") })),
    },
    Verb {
        name: "list-revisions",
        about: "List the revisions of a schema",
        arguments: |collection| [vec![resource(collection), view()], manage::list_options()].concat(),
        run: |session| list(session, &format!("{}:listRevisions", session.name()?), REVISIONS_TABLE),
    },
    Verb {
        name: "delete-revision",
        about: "Delete the revision SCHEMA@REVISION",
        arguments: |collection| vec![resource(collection)],
        run: |session| {
            let name = session.name()?;
            let schema = session.call(&Method::DELETE, &format!("{name}:deleteRevision"), None)?;
            session.status(&format!("Deleted schema revision [{name}]."));
            session.print(schema, &Format::YAML)
        },
    },
    Verb {
        name: "validate-schema",
        about: "Check a definition",
        arguments: |_| definition_flags(None),
        run: |session| validate(session, "validate", &json!({ "schema": definition(session)? }), "Schema"),
    },
    Verb {
        name: "validate-message",
        about: "Check a message against a schema or a definition",
        arguments: |_| {
            let message = option("message", "TEXT", "The message data").value_parser(value_parser!(OsString));
            let own = vec![
                message.allow_hyphen_values(true).required(true),
                choice("message-encoding", "Encoding of the message", &["json", "binary"]).required(true),
                option("schema-name", "SCHEMA", "An existing schema").conflicts_with_all([
                    "type",
                    "definition",
                    "definition-file",
                ]),
            ];
            [own, definition_flags(Some("schema-name"))].concat()
        },
        run: |session| {
            let data = session.get::<OsString>("message").cloned().unwrap_or_default().into_encoded_bytes();
            let mut request = json!({"message": BASE64_STANDARD.encode(data), "encoding": chosen(session, "message-encoding")});
            match session.get::<String>("schema-name") {
                Some(name) => request["name"] = session.full_name(name, Collection::Schemas)?.into(),
                None => request["schema"] = definition(session)?,
            }
            validate(session, "validateMessage", &request, "Message")
        },
    },
];

fn choice(name: &'static str, help: &'static str, values: &'static [&'static str]) -> Arg {
    option(name, "NAME", help).value_parser(PossibleValuesParser::new(values)).ignore_case(true)
}

/// The API's name for the value of a [`choice`].
fn chosen(session: &Session, flag: &str) -> Option<String> {
    session.get::<String>(flag).map(|value| value.to_uppercase().replace('-', "_"))
}

fn view() -> Arg {
    choice("view", "Whether to include the definitions", &["basic", "full"]).default_value("basic")
}

/// The flags are required unless `alternative` is given.
fn definition_flags(alternative: Option<&'static str>) -> Vec<Arg> {
    let kind = choice("type", "Language of the definition", &["avro", "protocol-buffer", "protocol_buffer"]);
    vec![
        alternative.map_or(kind.clone().required(true), |other| kind.required_unless_present(other)),
        option("definition", "TEXT", "The definition")
            .required_unless_present_any(["definition-file"].into_iter().chain(alternative)),
        option("definition-file", "FILE", "Read the definition from this file; - is standard input")
            .value_parser(value_parser!(PathBuf))
            .conflicts_with("definition"),
    ]
}

fn definition(session: &Session) -> Result<Value, PubsubError> {
    let text = match session.get::<PathBuf>("definition-file") {
        Some(path) => text_file::read(path).map_err(PubsubError::file(path))?,
        None => session.get::<String>("definition").cloned().unwrap_or_default(),
    };
    Ok(json!({"type": chosen(session, "type"), "definition": text}))
}

fn list(session: &Session, path: &str, table: &str) -> Result<(), PubsubError> {
    let schemas = session.list(&format!("{path}?view={}", chosen(session, "view").unwrap_or_default()), "schemas")?;
    manage::print_list(session, schemas, &Format::base(table)?)
}

fn add_revision(session: &Session, method: &str, request: &Value) -> Result<(), PubsubError> {
    let schema = session.post(&session.name()?, method, request)?;
    session.status(&format!("Created schema revision [{}].", schema["name"].as_str().unwrap_or_default()));
    session.print(schema, &Format::YAML)
}

fn validate(session: &Session, method: &str, request: &Value, subject: &str) -> Result<(), PubsubError> {
    // A full schema name needs no --project.
    let project = request["name"].as_str().and_then(|name| name.split_once("/schemas/"));
    let parent = project.map_or_else(|| session.parent(), |(parent, _)| Ok(parent.to_owned()))?;
    let response = session.post(&format!("{parent}/schemas"), method, request)?;
    session.status(&format!("{subject} is valid."));
    session.print(response, &Format::None)
}
