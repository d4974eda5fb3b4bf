//! Transports: gRPC and REST. Both share every validator and the one table from errors to status.

pub(crate) mod admission;
pub(crate) mod codec;
pub(crate) mod convert;
pub(crate) mod grpc;
pub mod proto;
pub(crate) mod proxy;
pub(crate) mod rest;
pub(crate) mod status;
