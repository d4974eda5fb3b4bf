//! Pure decisions: no clock, no I/O.

pub(crate) mod client_library;
pub(crate) mod controls;
pub mod dead_letter;
pub(crate) mod delay;
pub(crate) mod expiry;
pub(crate) mod file_name;
pub mod filter;
pub mod flow_control;
pub mod lease;
pub(crate) mod misspelled_labels;
pub mod schema;
pub mod transform;
pub(crate) mod wire;
