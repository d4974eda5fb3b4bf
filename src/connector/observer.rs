//! What this node counts and observes.

pub(crate) mod activity;
