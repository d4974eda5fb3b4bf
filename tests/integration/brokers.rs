//! What depends on the broker: its outages, its stored data, and the features of only one engine.

mod credential_rotation;
mod durable_defaults;
pub mod formats;
mod outages;
mod postgresql;
mod redis_memory;
pub mod redis_placement;
mod redis_streams;
mod several_nodes;
