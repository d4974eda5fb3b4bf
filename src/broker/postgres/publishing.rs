//! Stores the messages of publishes, of the outbox and of imports.

pub mod append;
mod outbox;
