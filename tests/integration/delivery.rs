//! Which messages a subscription delivers, when, and how often.

pub mod clock;
pub mod controls;
pub mod deduplication;
mod exactly_once;
mod exports;
mod filters;
mod handover;
mod idle_cost;
mod ordering;
mod pull_and_ack;
mod pushing;
mod redelivery;
mod seeking;
