//! The HTTP server: listeners, connections, worker threads, request dispatch and health.

mod age;
mod authority;
mod body;
pub(crate) mod coalesce;
pub(crate) mod connection;
pub(crate) mod dispatch;
mod exchange;
mod frames;
mod goaway;
pub(crate) mod health;
mod linger;
pub(crate) mod listen;
mod overload;
mod pings;
mod plaintext;
pub(crate) mod reflection;
mod stall;
mod stranded;
mod turns;
pub(crate) mod workers;
