//! Why a node failed. The released functions that run a command also return these errors.

use std::{io, net::SocketAddr};

use crate::{
    auth::KeysError,
    broker::{BrokerError, EngineError},
    server::listen::ListenError,
    settings::Wrong,
    tls::TlsError,
};

/// Why the program failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("can't listen on {0}: {1}")]
    Listen(SocketAddr, #[source] io::Error),
    #[error("{0}")]
    Broker(#[from] BrokerError),
    #[error("CONNECTORS_GCP_BROKER_URL: {0}")]
    BrokerUrl(String),
    #[error("{0}")]
    Tls(#[from] TlsError),
    #[error("{0}")]
    Auth(String),
    #[error("{0}")]
    Console(String),
    #[error("{0}")]
    File(String),
    #[error(transparent)]
    Keys(#[from] KeysError),
    #[error("can't store the node ID in the data directory: {0}")]
    NodeId(#[source] io::Error),
    #[error("can't create {0}: {1}")]
    Preload(String, String),
    #[error("the built-in API descriptors are invalid: {0}")]
    Descriptors(String),
    #[error("can't create a thread, a signal handler or an event queue: {0}")]
    System(#[source] io::Error),
    #[error("can't write to standard output: {0}")]
    Output(#[source] io::Error),
    #[error("{0}: {1}")]
    Unhealthy(String, String),
    #[error("inspect {0}")]
    Inspect(String),
    #[error("apply: {0}")]
    Apply(String),
    #[error("mirror: {0}")]
    Mirror(String),
    #[error("reset: {0}")]
    Reset(String),
    #[error("wait: {0}")]
    Wait(String),
    #[error("import: {0}")]
    Import(String),
    #[error("bench: {0}")]
    Bench(String),
    #[error("push: {0}")]
    Push(String),
    #[error("{0}")]
    Telemetry(String),
}

impl Error {
    /// The cause, if the broker failed.
    pub(super) fn of_broker(&self) -> Option<EngineError> {
        if let Self::Broker(error) = self { Some(error.clone().into()) } else { None }
    }
}

impl From<EngineError> for Error {
    fn from(error: EngineError) -> Self {
        Self::Broker(error.into())
    }
}

impl From<ListenError> for Error {
    fn from(ListenError(address, error): ListenError) -> Self {
        Self::Listen(address, error)
    }
}

/// Why a node or a command did not start, or failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Everything that is wrong with the settings. It is displayed as one line for each item.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
    Settings(Vec<Wrong>),
    /// Any other cause, such as a port that is in use.
    #[error(transparent)]
    Failed(#[from] Error),
}
