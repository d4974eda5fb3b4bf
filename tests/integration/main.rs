//! Tests against real node processes. tests/README.md says which tier runs them, and how to add one.
#![allow(clippy::unwrap_used)]

mod fixture;

mod admin;
mod api;
mod brokers;
mod commands;
mod crash;
mod delivery;
mod migration;
mod recovery;
mod repository;
mod security;
mod streams;
mod workloads;
