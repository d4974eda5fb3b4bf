//! The client of an admin request.

use std::net::IpAddr;

/// The connection that a request arrived on; an extension of every request.
#[derive(Clone, Copy)]
pub struct Peer {
    pub address: IpAddr,
    pub tls: bool,
}
