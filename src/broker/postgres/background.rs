//! The loops that a node runs beside its requests.

pub mod compaction;
mod duty;
pub mod maintenance;
mod monitor;
mod startup;
