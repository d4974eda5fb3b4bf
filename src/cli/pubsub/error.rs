//! Why a verb of `topics`, `subscriptions`, `snapshots` or `schemas` failed.

use std::{
    io,
    path::{Path, PathBuf},
};

use serde_json::Value;

use crate::{
    api::rest::SetupError,
    cli::{display::SyntaxError, error::lines, finality::Declined, terminal::OutputError},
    settings::Wrong,
    tools::{client::TargetError, resource_file::Failure},
};

#[derive(Debug, thiserror::Error)]
pub(crate) enum PubsubError {
    // The connection.
    #[error(transparent)]
    Arguments(clap::Error),
    /// The settings were needed to find the endpoint.
    #[error("{}", lines(.0))]
    Settings(Vec<Wrong>),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Descriptors(SetupError),

    // Names.
    #[error("no project is set; pass --project or set CLOUDSDK_CORE_PROJECT")]
    NoProject,
    #[error("{0:?} has no project; write PROJECT/ID or pass --project")]
    NameWithoutProject(String),
    #[error("{0:?} is not a valid project ID")]
    InvalidProject(String),
    #[error("{name:?} is not a valid name; expected ID, PROJECT/ID or projects/PROJECT/{collection}/ID")]
    InvalidName { name: String, collection: String },
    #[error("{0:?} is not a valid ID; use letters, digits and the characters - _ . ~ + %")]
    InvalidId(String),
    #[error("--topic-encryption-key is not a full key name, so --{0} is required")]
    IncompleteKey(&'static str),

    // Flags and files.
    #[error("{0}: no setting to update was given; see --help")]
    NothingToUpdate(String),
    #[error("the message is empty; give --message, --file, --lines or --attribute")]
    EmptyMessage,
    #[error("pass --time or --snapshot")]
    NoSeekTarget,
    #[error("--time: {0}")]
    SeekTime(#[source] prost_types::TimestampError),
    #[error("{path}: {source}", path = .0.display(), source = .1)]
    File(PathBuf, #[source] io::Error),
    /// A file with a policy or with transforms is unreadable or invalid. The text names the file.
    #[error("{0}")]
    ResourceFile(String),

    // Requests.
    #[error("{} (endpoint {endpoint}{})", failure.about(resource), hint.map(|hint| format!("; {hint}")).unwrap_or_default())]
    Request { resource: String, failure: Failure, endpoint: String, hint: Option<&'static str> },
    #[error(transparent)]
    Declined(#[from] Declined),
    #[error("Google's service cannot pause a subscription")]
    PauseOnGoogle,
    /// Scripts look for gcloud's sentence.
    #[error(
        "{resource}: Policy binding with the specified principal and role not found! There is no unconditional binding of {member} to {role}."
    )]
    NoBinding { resource: String, member: Value, role: Value },
    /// One error for each name that failed.
    #[error("{}", lines(.0))]
    Several(Vec<Self>),
    #[error("line {number}: {source}")]
    Line { number: usize, source: Box<Self> },
    #[error("{source}\nstopped after publishing {published}")]
    PartlyPublished { published: String, source: Box<Self> },
    #[error("{0}\nthe printed messages may be redelivered")]
    NotAcknowledged(#[source] Box<Self>),

    // Output.
    #[error("--format: a pulled message has no field {0}, so nothing was pulled")]
    UnknownField(String),
    #[error("--format selected nothing, so the messages were not acknowledged")]
    NothingSelected,
    #[error("standard output was closed, so the messages were not acknowledged")]
    OutputClosed,
    /// The verb's own default format is invalid.
    #[error(transparent)]
    DefaultFormat(#[from] SyntaxError),
    #[error(transparent)]
    Output(#[from] OutputError),
}

impl PubsubError {
    pub(super) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::File(path.to_owned(), error)
    }
}
