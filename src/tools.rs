//! Clients of any Pub/Sub endpoint. They never import the connector or a broker.

pub(crate) mod bench;
pub(crate) mod client;
pub(crate) mod mirror;
pub(crate) mod resource_file;
