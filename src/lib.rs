//! Landline: a server for the Google Cloud Pub/Sub API that keeps messages on the operator's own ground.
//!
//! The layers, from the edge inwards: `app`, `api` (transports), `connector` (use cases), `rules` (pure decisions),
//! `broker` (the port and its engines) and `model` (the vocabulary); beside them `telemetry` and `tls`. Imports run inwards only.

pub mod admin;
pub mod api;
pub mod app;
pub mod auth;
mod backup;
pub mod bench;
pub mod broker;
mod cli;
pub mod client;
pub mod connector;
#[cfg(feature = "exports")]
mod exports;
pub mod mirror;
pub mod model;
mod platform;
#[cfg(feature = "push")]
pub mod push;
mod released;
pub mod resources;
mod retry;
pub mod rules;
mod server;
pub mod settings;
pub mod telemetry;
mod text_file;
pub mod tls;

pub use cli::run;
pub use connector::transforms::use_worker_processes;
