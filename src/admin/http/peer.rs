//! The client of an admin request.

use std::{net::IpAddr, sync::Arc};

/// The connection that a request arrived on; an extension of every request.
#[derive(Clone)]
pub struct Peer {
    pub address: IpAddr,
    pub tls: bool,
    /// The connection is to `CONSOLE_ADDRESS`, which always requires credentials.
    pub is_on_console_address: bool,
    /// The client certificate and the verified tokens.
    pub credentials: Arc<crate::auth::Peer>,
}
