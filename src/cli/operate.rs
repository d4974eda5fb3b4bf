//! The commands that call the admin API.

pub(super) mod access;
pub(super) mod audit;
pub(super) mod diagnose;
pub(super) mod key_usage;
pub(super) mod messages;
pub(super) mod redrive;
pub(super) mod undo;
mod verbatim;

use clap::{Args, builder::NonEmptyStringValueParser};

use self::verbatim::Verbatim;
use super::{
    CommandError, Conclusion,
    admin_client::{AdminClient, AdminError, AdminOptions, DefaultProject, escape, full_name},
    terminal::{OutputError, print, printable},
};
use crate::{settings::Config, util::task};

#[derive(Debug, thiserror::Error)]
pub(crate) enum OperationError {
    #[error("the name must be PROJECT/ID or projects/PROJECT/{collection}/ID, unless --project is given")]
    InvalidName { collection: String },
    #[error(transparent)]
    Request(#[from] AdminError),
    /// The node ended a stream with this text.
    #[error("{0}")]
    Stream(String),
    #[error("the node closed the stream")]
    StreamClosed,
    #[error(transparent)]
    Output(#[from] OutputError),
}

/// A command that calls the admin API.
pub(super) trait Operation {
    /// The resource that errors name, if there is one, and how to reach the node.
    fn target(&self) -> (Option<&str>, &AdminOptions);

    async fn run(&self, client: &AdminClient) -> Result<Conclusion, OperationError>;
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
    fn path(&self, collection: &str) -> Result<String, OperationError> {
        resource_path(&self.project.qualify(&self.name), collection)
    }

    fn target(&self) -> (Option<&str>, &AdminOptions) {
        (Some(&self.name), &self.admin)
    }
}

fn resource_path(name: &str, collection: &str) -> Result<String, OperationError> {
    match full_name(name, collection).split('/').collect::<Vec<_>>()[..] {
        ["projects", project, given, id] if given == collection && !project.is_empty() && !id.is_empty() => {
            Ok(format!("/api/v1/{collection}/{}/{}", escape(project), escape(id)))
        }
        _ => Err(OperationError::InvalidName { collection: collection.to_owned() }),
    }
}

// Empty values are rejected, because an unset shell variable would otherwise select every message.
#[derive(Debug, Clone, Args)]
struct Selection {
    /// Only messages with this text, in any case, in their data, attributes or ordering key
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

pub(super) fn run(operation: &impl Operation, config: &Config) -> Result<Conclusion, CommandError> {
    let (name, admin) = operation.target();
    let runtime = crate::cli::runtime()?;
    let config = task::block_on(&runtime, admin.endpoint.follow_environment(config))?;
    let client = task::block_on(&runtime, AdminClient::new(admin, &config))?;

    let result = task::block_on(&runtime, operation.run(&client));
    result.map_err(|source| CommandError::Operation { resource: name.map(str::to_owned), source })
}
