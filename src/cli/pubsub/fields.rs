//! Turns a table of flags into command line arguments, and their values into the fields of a request.

use std::path::Path;

use clap::{Arg, ArgAction, builder::PossibleValuesParser};
use serde_json::{Value, json};

use super::{
    Collection, PubsubError,
    session::{Session, option, switch},
    values,
};
use crate::{
    cli::global_flags::negation,
    tools::resource_file::{Kind, Resource},
};

const KEY_RING: &str = "topic-encryption-key-keyring";
const KEY_LOCATION: &str = "topic-encryption-key-location";
const KEY_PROJECT: &str = "topic-encryption-key-project";

/// How a flag's value is written.
#[derive(Clone, Copy)]
pub(super) enum Input {
    /// The value's name in the help, and its parser.
    Parsed(&'static str, fn(&str) -> Result<Value, String>),
    Choice(&'static [&'static str]),
    /// A resource of this collection, and the flag that gives its project.
    Name(&'static str, &'static str),
    /// An encryption key: its full name, or its ID with flags for the other parts.
    Key,
    List,
    Pairs,
    /// A switch whose `--no-` form sets the field to false.
    Boolean,
    /// A switch that sets the field to an empty message.
    Present,
    /// A switch that removes the field.
    Clear,
    Transforms,
}

#[derive(Clone, Copy)]
pub(super) struct Flag {
    name: &'static str,
    /// The field's path in the resource's JSON form.
    path: &'static str,
    input: Input,
    help: &'static str,
    requires: Option<&'static str>,
    is_required: bool,
}

pub(super) const fn flag(name: &'static str, path: &'static str, input: Input, help: &'static str) -> Flag {
    Flag { name, path, input, help, requires: None, is_required: false }
}

impl Flag {
    pub const fn requires(self, other: &'static str) -> Self {
        Self { requires: Some(other), ..self }
    }

    pub const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// The flag's argument, and its companions.
    fn arguments(&self, all: &[Self]) -> Vec<Arg> {
        let Self { name, help, .. } = *self;
        let argument = match self.input {
            Input::Parsed(value_name, parser) => option(name, value_name, help).value_parser(parser),
            Input::Choice(choices) => {
                option(name, "NAME", help).value_parser(PossibleValuesParser::new(choices)).ignore_case(true)
            }
            Input::Name(..) | Input::Key => option(name, "NAME", help),
            Input::List => list(name, "VALUE,...", help),
            Input::Pairs => pairs(name, help),
            Input::Boolean | Input::Present => switch(name, help),
            Input::Clear => {
                let setters = all.iter().filter(|other| other.name != name && other.path.starts_with(self.path));
                switch(name, help).conflicts_with_all(setters.map(|other| other.name))
            }
            Input::Transforms => option(name, "FILE", help),
        };
        let part = |flag, value_name, noun: &str| option(flag, value_name, "").help(format!("{noun} of --{name}")).requires(name);
        let companions = match self.input {
            Input::Name(_, project) => vec![part(project, "PROJECT", "Project")],
            Input::Key => vec![
                part(KEY_RING, "RING", "Key ring"),
                part(KEY_LOCATION, "LOCATION", "Location"),
                part(KEY_PROJECT, "PROJECT", "Project"),
            ],
            Input::Boolean => vec![negation(name)],
            _ => Vec::new(),
        };
        let complete = move |argument: Arg| self.requires.into_iter().fold(argument, Arg::requires);
        [argument.required(self.is_required)].into_iter().chain(companions).map(complete).collect()
    }

    /// `None` if the flag was not given, and null if it removes the field.
    fn value(&self, session: &Session, owner: &str) -> Result<Option<Value>, PubsubError> {
        if session.matches.value_source(self.name).is_none() {
            return Ok(None);
        }
        let text = || session.get::<String>(self.name).map_or("", String::as_str);
        Ok(match self.input {
            Input::Parsed(..) => session.get::<Value>(self.name).cloned(),
            Input::Choice(choices) => {
                choices.iter().find(|choice| choice.eq_ignore_ascii_case(text())).map(|choice| json!(choice))
            }
            Input::Name(collection, project) => Some(session.reference(text(), collection, project, owner)?.into()),
            Input::Key => Some(key_name(session, text(), owner)?.into()),
            Input::List => Some(session.items::<String>(self.name).into()),
            Input::Pairs => Some(session.items::<(String, String)>(self.name).into_iter().collect()),
            Input::Boolean if session.is_set(&format!("no-{}", self.name)) => Some(false.into()),
            Input::Boolean => session.is_set(self.name).then_some(true.into()),
            Input::Present => session.is_set(self.name).then(|| json!({})),
            Input::Clear => session.is_set(self.name).then_some(Value::Null),
            Input::Transforms => {
                let kind = if session.collection == Collection::Topics { Kind::Topic } else { Kind::Subscription };
                Some(Resource::read_part(Path::new(text()), kind, owner, Some(self.path)).map_err(PubsubError::ResourceFile)?)
            }
        })
    }
}

/// As in gcloud, a full name overrides the flags for its parts. An empty one clears the field.
fn key_name(session: &Session, key: &str, owner: &str) -> Result<String, PubsubError> {
    if key.is_empty() || key.contains('/') {
        return Ok(key.to_owned());
    }

    let part = |flag| session.get::<String>(flag).ok_or(PubsubError::IncompleteKey(flag));
    let (ring, location) = (part(KEY_RING)?, part(KEY_LOCATION)?);
    let project = session.project_of_reference(KEY_PROJECT, owner).ok_or(PubsubError::IncompleteKey(KEY_PROJECT))?;
    Ok(format!("projects/{project}/locations/{location}/keyRings/{ring}/cryptoKeys/{key}"))
}

/// An option whose value is a list. It can be repeated.
pub(super) fn list(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    option(name, value_name, help).action(ArgAction::Append).value_parser(values::list)
}

/// An option whose value is a map. It can be repeated.
pub(super) fn pairs(name: &'static str, help: &'static str) -> Arg {
    option(name, "KEY=VALUE,...", help).action(ArgAction::Append).value_parser(values::pairs)
}

pub(super) fn arguments(flags: &[Flag]) -> Vec<Arg> {
    flags.iter().flat_map(|flag| flag.arguments(flags)).collect()
}

/// The fields that the given flags set on the resource `name`, and their update mask. As in gcloud, a flag replaces its whole
/// top-level field.
pub(super) fn collect(session: &Session, flags: &[Flag], name: &str) -> Result<(Value, Vec<&'static str>), PubsubError> {
    let (mut fields, mut mask) = (json!({}), Vec::new());
    for flag in flags {
        let Some(value) = flag.value(session, name)? else { continue };
        let top = flag.path.split('.').next().unwrap_or_default();
        if !mask.contains(&top) {
            mask.push(if value.is_null() { flag.path } else { top });
        }
        if !value.is_null() {
            *flag.path.split('.').fold(&mut fields, |outer, part| &mut outer[part]) = value;
        }
    }
    if let Some(Value::Object(config)) = fields.get_mut("cloudStorageConfig") {
        // The API has one message for each output format instead of a field that names it.
        let avro = config.remove("avroConfig");
        if config.remove("outputFormat").is_some_and(|format| format == "avro") {
            config.insert("avroConfig".into(), avro.unwrap_or_else(|| json!({})));
        } else {
            config.insert("textConfig".into(), json!({}));
            if avro.is_some() {
                eprintln!("landline: warning: the Avro options have no effect without --cloud-storage-output-format=avro");
            }
        }
    }
    Ok((fields, mask))
}
