//! StreamingPull.

mod flow_control;
mod large_acks;
mod protocol;
pub mod replaced_streams;
pub mod unread_messages;
