//! Public items that exist only for programs written against a release, as adapters over the crate's private types.
//!
//! Their shape cannot change. Other modules re-export them at their released paths, but do not use them.

mod admin;
pub(crate) mod api;
pub(crate) mod app;
pub(crate) mod auth;
pub(crate) mod broker;
pub(crate) mod connector;
mod push;
pub(crate) mod settings;
pub(crate) mod telemetry;
