//! Delivery: leasing messages, handing them to a client or a sink, and recording acks and nacks.

pub mod ack_id;
pub(crate) mod batch;
pub(crate) mod channel;
pub(crate) mod consumer;
pub mod dead_letter;
mod decided;
pub mod pull;
pub(super) mod redis_stream;
pub(super) mod screen;
pub(super) mod seek;
pub mod session;
pub(super) mod settle;
pub(crate) mod sink;
