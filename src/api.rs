//! Transports: gRPC and REST. Both share every validator and the one table from errors to status.

pub(crate) mod admission;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod codec;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod convert;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod grpc;
pub mod proto;
pub(crate) mod proxy;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod rest;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod status;
