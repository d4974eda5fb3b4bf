//! What every verb shares: the connection, resource names and the output format.

use std::io::IsTerminal;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, parser::ValueSource};
use http::Method;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use tonic_types::StatusExt;

use super::{Collection, PubsubError, fields};
use crate::{
    api::proto::pubsub::{PublishRequest, SeekRequest, publisher_client::PublisherClient, subscriber_client::SubscriberClient},
    cli::{
        CommandError,
        destination::Destination,
        display::{Display, DisplayError, Flags, Format},
        finality, global_flags,
        terminal::{self, printable},
    },
    model::{labels::Holder, migration::PURGED_SCHEDULED_HEADER, names::is_project_id},
    rules::misspelled_labels,
    tools::{
        client::{Connection, Target},
        resource_file::{Caller, Failure, Remote},
    },
    util::task,
};

/// The ID of the positional argument that names the resource.
const NAME: &str = "name";

pub(super) fn option(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name).help(help)
}

pub(super) fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

pub(super) fn resource(collection: Collection) -> Arg {
    let value_name = match collection {
        Collection::Topics => "TOPIC",
        Collection::Subscriptions => "SUBSCRIPTION",
        Collection::Snapshots => "SNAPSHOT",
        Collection::Schemas => "SCHEMA",
    };
    Arg::new(NAME).value_name(value_name).required(true).help("ID, PROJECT/ID or the full resource name")
}

pub(super) fn with_common_options(command: Command) -> Command {
    let command = command.next_help_heading("Common options").args([
        option("project", "PROJECT", "Project of the names that have none").env("CLOUDSDK_CORE_PROJECT"),
        option("format", "FORMAT", "json, yaml, table, csv, value or none, with fields as in value(name,labels)"),
        fields::list("flatten", "FIELD,...", "Print a result for each item of this list, such as bindings[].members"),
    ]);
    let command = command.args(global_flags::hidden());
    let endpoint = "Pub/Sub endpoint: a URL or HOST:PORT. Defaults to CLOUDSDK_API_ENDPOINT_OVERRIDES_PUBSUB, \
                    PUBSUB_EMULATOR_HOST, or the BIND and PORT settings";
    Destination::augment_args(command)
        .mut_arg("endpoint", |argument| argument.help(endpoint).hide_default_value(true))
        .arg(switch("google-auth", "Use Google's Application Default Credentials").conflicts_with("key_file"))
}

/// The flags that select among several results.
pub(super) fn selection_options() -> Vec<Arg> {
    vec![
        option("filter", "EXPRESSION", "Print only the results that match, such as 'name:orders labels.team=a'")
            .allow_hyphen_values(true),
        fields::list("sort-by", "FIELD,...", "Sort by these fields; ~FIELD reverses the order"),
    ]
}

pub(super) fn display(matches: &ArgMatches, verb: &str, base: &str) -> Result<Display, DisplayError> {
    let text = |id| matches.try_get_one::<String>(id).ok().flatten().map(String::as_str);
    let flags = Flags {
        format: text("format"),
        filter: text("filter"),
        flatten: items(matches, "flatten"),
        sort_by: items(matches, "sort-by"),
        // The limit of a pull is part of its request.
        limit: if verb == "pull" { None } else { matches.try_get_one("limit").ok().flatten().copied() },
    };
    Display::parse(&flags, base)
}

fn items<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Vec<T> {
    matches.try_get_many::<Vec<T>>(id).ok().flatten().into_iter().flatten().flatten().cloned().collect()
}

pub(super) struct Session {
    pub collection: Collection,
    pub matches: ArgMatches,
    pub display: Display,
    pub target: Target,
    connection: Connection,
    caller: Remote,
    runtime: Runtime,
}

impl Session {
    pub fn open(collection: Collection, matches: ArgMatches, display: Display) -> Result<Self, CommandError> {
        let destination = Destination::from_arg_matches(&matches).map_err(PubsubError::Arguments)?;
        let target = destination.resolve().map_err(PubsubError::Settings)?;

        // The worker answers the server's pings while the main thread waits for input.
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().map_err(CommandError::System)?;

        let google_auth = matches.get_flag("google-auth");
        let connection = task::block_on(&runtime, async { target.dialer(google_auth).await.map(|dialer| dialer.open()) });
        let connection = connection.map_err(PubsubError::Target)?;
        let caller = Caller::remote(connection.clone()).map_err(PubsubError::Descriptors)?;
        Ok(Self { collection, matches, display, target, connection, caller, runtime })
    }

    /// The value of an argument, if the verb has that argument and it was given.
    pub fn get<T: Clone + Send + Sync + 'static>(&self, id: &str) -> Option<&T> {
        self.matches.try_get_one(id).ok().flatten()
    }

    pub fn is_set(&self, id: &str) -> bool {
        self.get(id) == Some(&true)
    }

    /// The items of all occurrences of a list argument.
    pub fn items<T: Clone + Send + Sync + 'static>(&self, id: &str) -> Vec<T> {
        items(&self.matches, id)
    }

    fn project(&self) -> Option<&str> {
        self.get::<String>("project").map(String::as_str).filter(|project| !project.is_empty())
    }

    /// `projects/PROJECT`.
    pub fn parent(&self) -> Result<String, PubsubError> {
        match self.project() {
            Some(project) if is_project_id(project) => Ok(format!("projects/{project}")),
            Some(project) => Err(PubsubError::InvalidProject(project.to_owned())),
            None => Err(PubsubError::NoProject),
        }
    }

    /// The full names of the positional arguments.
    pub fn names(&self, collection: Collection) -> Result<Vec<String>, PubsubError> {
        let given = self.matches.get_many::<String>(NAME).into_iter().flatten();
        given.map(|name| self.full_name(name, collection)).collect()
    }

    pub fn full_name(&self, name: &str, collection: Collection) -> Result<String, PubsubError> {
        full_name(name, collection.plural(), self.project())
    }

    pub fn name(&self) -> Result<String, PubsubError> {
        Ok(self.names(self.collection)?.pop().unwrap_or_default())
    }

    /// The full name of another resource that `owner` refers to.
    pub fn reference(&self, name: &str, collection: &str, project_flag: &str, owner: &str) -> Result<String, PubsubError> {
        full_name(name, collection, self.project_of_reference(project_flag, owner))
    }

    /// A plain ID that `owner` refers to is in the project of the flag `project_flag`, of `--project`, of an owner that was given
    /// as `PROJECT/ID`, of the environment, or of the owner, in this order.
    pub fn project_of_reference<'a>(&'a self, project_flag: &str, owner: &'a str) -> Option<&'a str> {
        let owner_parts: Vec<_> = owner.split('/').collect();
        let short_name = owner_parts.iter().copied().skip(1).step_by(2).collect::<Vec<_>>().join("/");
        let was_given_short = self.matches.get_many::<String>(NAME).into_iter().flatten().any(|given| *given == short_name);
        let is_from_environment = self.matches.value_source("project") == Some(ValueSource::EnvVariable);
        let default = self.project().filter(|_| !(was_given_short && is_from_environment));
        self.get::<String>(project_flag).map(String::as_str).or(default).or(owner_parts.get(1).copied())
    }

    pub fn call(&self, method: &Method, path: &str, body: Option<&Value>) -> Result<Value, PubsubError> {
        let response =
            task::block_on(&self.runtime, self.caller.call(method, path, body)).map_err(|failure| self.explain(path, failure))?;

        if let Some(labels) = response["labels"].as_object().filter(|_| method != Method::GET) {
            for warning in misspelled_labels::warnings(Holder::Any, labels.keys()) {
                self.status(&format!("landline: warning: {warning}"));
            }
        }
        Ok(response)
    }

    /// Calls a custom method such as `pull`.
    pub fn post(&self, name: &str, method: &str, body: &Value) -> Result<Value, PubsubError> {
        self.call(&Method::POST, &format!("{name}:{method}"), Some(body))
    }

    /// Returns the message IDs. The JSON form is bypassed, because base64 would put a large message over the request limit.
    pub fn publish(&self, request: &PublishRequest) -> Result<Vec<String>, Failure> {
        let attempt = || async {
            let response = PublisherClient::new(self.connection.clone()).publish(request.clone()).await;
            response.map(|response| response.into_inner().message_ids).map_err(|status| {
                // Only this detail says how a message violates the schema.
                let violation = status.get_details_error_info().and_then(|mut info| info.metadata.remove("revisionInfo"));
                Failure {
                    message: violation.map_or_else(|| status.message().into(), |why| format!("{} {why}", status.message())),
                    ..Failure::of(&status)
                }
            })
        };
        task::block_on(&self.runtime, self.caller.retrying(&request.topic, attempt))
    }

    /// Returns how many scheduled messages the seek removed, which the JSON form does not tell.
    pub fn seek(&self, request: &SeekRequest) -> Result<u64, PubsubError> {
        let path = format!("{}:seek", request.subscription);
        let attempt = || async {
            SubscriberClient::new(self.connection.clone()).seek(request.clone()).await.map_err(|status| Failure::of(&status))
        };
        let response = task::block_on(&self.runtime, self.caller.retrying(&path, attempt))
            .map_err(|failure| self.explain(&path, failure))?;

        let count = response.metadata().get(PURGED_SCHEDULED_HEADER);
        Ok(count.and_then(|count| count.to_str().ok()?.parse().ok()).unwrap_or(0))
    }

    /// Call before the messages that were published before `time_ms` are removed from these subscriptions.
    pub fn confirm_if_final(&self, subscriptions: &[String], time_ms: u64) -> Result<(), PubsubError> {
        let is_final =
            !self.target.is_google() && task::block_on(&self.runtime, finality::warn(&self.connection, subscriptions, time_ms));
        if is_final && !self.is_set("quiet") {
            finality::confirm()?;
        }
        Ok(())
    }

    /// Reads all pages of a list, in the size of `--page-size`.
    pub fn list(&self, path: &str, field: &str) -> Result<Vec<Value>, PubsubError> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path =
            self.get::<u32>("page-size").map_or_else(|| path.to_owned(), |size| format!("{path}{separator}pageSize={size}"));
        task::block_on(&self.runtime, self.caller.list(&path, field)).map_err(|failure| self.explain(&path, failure))
    }

    pub fn explain(&self, path: &str, failure: Failure) -> PubsubError {
        let resource = path.split('?').next().unwrap_or(path).to_owned();
        let hint = self.target.scheme_hint(&failure.message);
        PubsubError::Request { resource, failure, endpoint: self.target.endpoint.clone(), hint }
    }

    pub fn format(&self) -> Option<&Format> {
        if self.is_set("no-user-output-enabled") { Some(&Format::None) } else { self.display.format.as_ref() }
    }

    /// Formats selected results as `--format` says, or else as `default`.
    pub fn render(&self, selected: &Value, default: &Format) -> String {
        self.format().unwrap_or(default).render(selected, std::io::stdout().is_terminal())
    }

    /// Selects from a result or an array of results, and prints them.
    pub fn print(&self, result: Value, default: &Format) -> Result<(), PubsubError> {
        terminal::write(&self.render(&self.display.select(result), default))?;
        Ok(())
    }

    /// Reports progress on standard error.
    pub fn status(&self, text: &str) {
        if !self.is_set("no-user-output-enabled") {
            eprintln!("{}", printable(text));
        }
    }
}

/// Expands `ID` and `PROJECT/ID`. Characters that would select another resource or method in a URL are rejected.
fn full_name(name: &str, collection: &str, project: Option<&str>) -> Result<String, PubsubError> {
    let (project, id) = match name.split('/').collect::<Vec<_>>()[..] {
        [id] => (project.ok_or_else(|| PubsubError::NameWithoutProject(name.to_owned()))?, id),
        [project, id] => (project, id),
        ["projects", project, given, id] if given == collection => (project, id),
        _ => return Err(PubsubError::InvalidName { name: name.to_owned(), collection: collection.to_owned() }),
    };
    if !is_project_id(project) {
        return Err(PubsubError::InvalidProject(project.to_owned()));
    }
    let is_valid = |character: char| {
        character.is_ascii_alphanumeric() || "-_.~+%".contains(character) || character == '@' && collection == "schemas"
    };
    if id.is_empty() || !id.chars().all(is_valid) {
        return Err(PubsubError::InvalidId(id.to_owned()));
    }
    Ok(format!("projects/{project}/{collection}/{id}"))
}
