//! The admin port's HTTP server, and what its routes share.

pub(crate) mod peer;
pub(crate) mod response;
pub(crate) mod routes;
pub(crate) mod server;
pub(crate) mod slots;
