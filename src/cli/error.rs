//! Why a command failed. [`exit`](super::exit) turns that into the exit code and the printed text.

use std::{io, path::PathBuf};

use super::{
    admin_client::AdminSetupError,
    apply::ApplyError,
    display::DisplayError,
    encryption_keys::EncryptionKeysError,
    healthcheck::HealthError,
    import::ImportError,
    init::InitError,
    inspect::InspectError,
    operate::OperationError,
    pubsub::PubsubError,
    reset::ResetError,
    terminal::{OutputError, printable},
    wait::WaitError,
};
use crate::{
    api::rest::SetupError,
    app,
    auth::KeysError,
    broker::EngineError,
    recovery,
    settings::{Wrong, masked},
    tls::TlsError,
    tools::mirror,
};

/// A cause is plain text only where a node's response or a function outside `cli` gives nothing else.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    // Usage.
    #[error("{}", lines(.0))]
    Settings(Vec<Wrong>),
    #[error(transparent)]
    Display(#[from] DisplayError),

    // Causes that several commands share.
    /// A node did not start or failed. That includes the node in which a command validates files.
    #[error(transparent)]
    Node(#[from] app::Error),
    #[error(transparent)]
    Broker(#[from] EngineError),
    #[error("CONNECTORS_GCP_BROKER_URL: {0}")]
    UnsuitableBroker(#[from] UnsuitableBroker),
    #[error(transparent)]
    AdminSetup(#[from] AdminSetupError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error("the built-in API descriptors are invalid: {0}")]
    Descriptors(#[from] SetupError),
    #[error("can't create a thread, a signal handler or an event queue: {0}")]
    System(#[source] io::Error),
    #[error(transparent)]
    Output(#[from] OutputError),

    // Causes of one command or family of commands.
    #[error("apply: {0}")]
    Apply(#[from] ApplyError),
    #[error("backup: {0}")]
    Backup(#[source] recovery::Error),
    #[error("bench: {0}")]
    Bench(String),
    #[error("check-config: {0}")]
    CheckDirectory(#[source] InitError),
    #[error(transparent)]
    Cutover(Box<mirror::error::Error>),
    #[error("encryption-keys: {0}")]
    EncryptionKeys(#[from] EncryptionKeysError),
    #[error("import: {0}")]
    Import(#[from] ImportError),
    #[error("init: {0}")]
    Init(#[from] InitError),
    #[error("inspect {0}")]
    Inspect(#[from] InspectError),
    #[error("mirror: {0}")]
    Mirror(String),
    #[error("move: {0}")]
    Move(#[source] recovery::Error),
    #[error("AUTH_KEYS_FILE is required with this broker: set it to the file that stores the public keys")]
    NoKeysFile,
    #[error("{}{source}", resource.as_ref().map(|name| format!("{name}: ")).unwrap_or_default())]
    Operation { resource: Option<String>, source: OperationError },
    #[error(transparent)]
    Pubsub(#[from] PubsubError),
    #[error(
        "cannot copy the corrupt files to {}: {source}. Nothing was changed; --quarantine selects another directory",
        directory.display()
    )]
    Quarantine { directory: PathBuf, source: io::Error },
    #[error("reset: {0}")]
    Reset(#[from] ResetError),
    #[error("restore {}: {source}", masked(&archive.to_string_lossy()))]
    Restore { archive: PathBuf, source: recovery::Error },
    #[error("secrets: {0}")]
    Secrets(#[source] InitError),
    #[error("{address}: {source}")]
    Unhealthy { address: String, source: HealthError },
    #[error("wait: {0}")]
    Wait(#[from] WaitError),
}

/// Why the broker in the settings does not suit the command.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnsuitableBroker {
    /// A node would reject the broker with this error.
    #[error("{}", printable(&.0.to_string()))]
    Rejected(#[source] EngineError),
    #[error("only the embedded broker's data directory and Redis can be verified or repaired")]
    NoVerification,
    #[error("--quarantine applies only to the embedded broker")]
    NoQuarantine,
    #[error("this command applies only to Redis; the other brokers always store a message once")]
    NoSharing,
}

/// One line for each error.
pub(super) fn lines(errors: &[impl ToString]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}
