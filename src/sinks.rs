//! Destinations that a node writes messages to.

pub(crate) mod exports;
pub(crate) mod push;
