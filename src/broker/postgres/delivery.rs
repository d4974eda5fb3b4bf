//! Serves the calls on a queue: leases, acks, seeks and statistics.

mod bodies;
mod cutoffs;
mod dispatch;
pub mod reader;
pub mod statistics;
mod worker;
