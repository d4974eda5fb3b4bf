//! Why calls to an endpoint cannot be set up.

use crate::{auth::KeysError, tls::TlsError};

/// The endpoint, its certificates or the credentials are unusable. Whether a server listens there shows only at the first call.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TargetError {
    #[error("endpoint {endpoint}: {reason}")]
    Endpoint { endpoint: String, reason: String },
    #[error("HTTPS_PROXY must be an http:// URL; to connect directly, add the endpoint's host to NO_PROXY")]
    ProxyScheme,
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Key(#[from] KeysError),
    #[error("the token is not text")]
    Token,
    /// Application Default Credentials are missing or were rejected.
    #[error("{0}")]
    DefaultCredentials(String),
}
