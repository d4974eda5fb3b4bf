//! Why a node failed.

use std::{io, net::SocketAddr};

use crate::{
    auth::KeysError,
    broker::{BrokerError, EngineError},
    connector::ConnectorError,
    server::listen::ListenError,
    settings::Wrong,
    tls::TlsError,
};

/// Why a node failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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
    #[error("push: {0}")]
    Push(String),
    #[error("{0}")]
    Telemetry(String),
}

impl Error {
    /// The cause, if the broker failed.
    pub(super) fn of_broker(&self) -> Option<EngineError> {
        if let Self::Broker(error) = self { Some(error.clone()) } else { None }
    }
}

/// What kept the use cases from starting was the broker, told in their words.
pub(super) fn broker_error(error: ConnectorError) -> EngineError {
    let text = error.internal().map_or_else(|| error.to_string(), str::to_owned);
    match error {
        ConnectorError::Internal(_) => EngineError::Corrupt(text),
        ConnectorError::Full(_) => EngineError::Full(text),
        _ => EngineError::Unavailable(text),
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
