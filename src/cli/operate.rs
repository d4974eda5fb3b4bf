//! The commands that call the admin API.

mod access;
mod audit;
mod diagnose;
mod messages;
mod redrive;

use clap::{Args, Subcommand, builder::NonEmptyStringValueParser};
use serde_json::Value;

use super::{
    Error,
    admin_client::{AdminClient, AdminOptions, DefaultProject, escape, full_name},
    terminal::{print, printable},
};
use crate::settings::Settings;

/// The exit code of a command that ran and found a problem.
const PROBLEM: u8 = 2;

#[derive(Debug, Clone, Subcommand)]
pub(super) enum Operation {
    /// Explain why a subscription is not delivering, or check all; exits with 2 if there is a problem
    Diagnose(diagnose::Diagnose),
    /// List or search a subscription's unacknowledged messages without consuming them
    Peek(messages::Peek),
    /// Print messages as they are published, without consuming them
    Tail(messages::Tail),
    /// Move dead letters back to the subscription that they came from
    Redrive(redrive::Redrive),
    /// List everything that a principal may do, and where each grant comes from
    Access(access::Access),
    /// List who changed what, newest first; requires AUDIT_TOPIC on the nodes
    Audit(audit::Audit),
}

#[derive(Debug, Clone, Args)]
pub(super) struct Common {
    /// ID, PROJECT/ID or the full resource name
    #[arg(value_name = "SUBSCRIPTION")]
    name: String,

    #[command(flatten)]
    project: DefaultProject,

    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    admin: AdminOptions,
}

impl Common {
    /// The API path of the named resource.
    fn path(&self, collection: &str) -> Result<String, String> {
        resource_path(&self.project.qualify(&self.name), collection)
    }

    fn target(&self) -> (Option<&str>, &AdminOptions) {
        (Some(&self.name), &self.admin)
    }
}

fn resource_path(name: &str, collection: &str) -> Result<String, String> {
    match full_name(name, collection).split('/').collect::<Vec<_>>()[..] {
        ["projects", project, given, id] if given == collection && !project.is_empty() && !id.is_empty() => {
            Ok(format!("/api/v1/{collection}/{}/{}", escape(project), escape(id)))
        }
        _ => Err(format!("the name must be PROJECT/ID or projects/PROJECT/{collection}/ID, unless --project is given")),
    }
}

// Empty values are rejected, because an unset shell variable would otherwise select every message.
#[derive(Debug, Clone, Args)]
struct Selection {
    /// Only messages with this text in their data, attributes or ordering key
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    contains: Option<String>,

    /// Only messages that match this subscription filter, such as 'attributes.region = "eu"'
    #[arg(long, value_name = "EXPRESSION", value_parser = NonEmptyStringValueParser::new())]
    filter: Option<String>,

    /// Only messages with this ordering key
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    ordering_key: Option<String>,
}

impl Selection {
    fn fields(&self) -> [(&'static str, &str); 3] {
        [("contains", &self.contains), ("filter", &self.filter), ("ordering_key", &self.ordering_key)]
            .map(|(name, value)| (name, value.as_deref().unwrap_or_default()))
    }

    fn query(&self) -> String {
        form_urlencoded::Serializer::new(String::new()).extend_pairs(self.fields()).finish()
    }
}

/// Returns the exit code.
pub(super) fn run(operation: &Operation, settings: &Settings) -> Result<u8, Error> {
    let (name, admin) = match operation {
        Operation::Diagnose(options) => (options.name.as_deref(), &options.admin),
        Operation::Audit(options) => (None, &options.admin),
        Operation::Access(options) => (None, &options.admin),
        Operation::Peek(options) => options.common.target(),
        Operation::Tail(options) => options.common.target(),
        Operation::Redrive(options) => options.common.target(),
    };
    let runtime = crate::cli::runtime()?;
    let settings = runtime.block_on(admin.endpoint.follow_environment(settings)).map_err(Error::Console)?;
    let client = runtime.block_on(AdminClient::new(admin, &settings)).map_err(Error::Console)?;
    let result = match operation {
        Operation::Diagnose(options) => runtime.block_on(options.run(&client)),
        Operation::Audit(options) => runtime.block_on(options.run(&client)),
        Operation::Access(options) => runtime.block_on(options.run(&client)),
        Operation::Peek(options) => runtime.block_on(options.run(&client)),
        Operation::Tail(options) => runtime.block_on(options.run(&client)),
        Operation::Redrive(options) => runtime.block_on(options.run(&client)),
    };
    let prefix = name.map(|name| format!("{name}: ")).unwrap_or_default();
    result.map_err(|error| Error::Console(printable(&format!("{prefix}{error}"))))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
