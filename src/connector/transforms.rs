//! Message transforms: checked when they are set, run on what is published to a topic and on what a subscription delivers.
//!
//! A topic's transforms run before anything is stored: an error fails the publish. A subscription's run after its filter,
//! each time a message is about to be delivered: an error is a failed delivery, and a message they drop is acknowledged. So
//! a changed function holds for the whole backlog, and nothing that a function did is stored. Source: the pages on message
//! transforms of the public documentation.

mod check;
mod job;
mod output;
mod pool;
mod process;
mod published;
mod runaway;
mod runner;
mod stored;
#[cfg(test)]
mod tests;
mod trial;

use std::sync::Arc;

use bytes::Bytes;

pub use self::{
    process::use_worker_processes,
    trial::{TrialOf, Tried},
};
use super::ConnectorConfig;
use crate::{broker::Engine, budget::Pools, model::MessageTransform};

/// The most messages that are leased at once for a subscription with transforms. Those that get no turn in time are released.
pub(super) const MAX_LEASED: usize = 100;

/// The enabled transforms of a topic or subscription, in order.
pub(super) type Pipeline = Arc<[MessageTransform]>;

pub(super) fn pipeline(transforms: &[MessageTransform]) -> Pipeline {
    transforms.iter().filter(|transform| !transform.disabled).cloned().collect()
}

/// What a subscription's transforms made of a stored message.
pub(super) enum Transformed {
    /// The new message, with the ID and publish time of the stored one.
    Passed(Bytes),
    Dropped,
    Failed {
        function: String,
        reason: String,
    },
}

/// Runs functions on a pool of workers. The `owner` of a call is the resource or project whose share of the pool it uses.
pub(super) struct Transforms {
    broker: Arc<dyn Engine>,
    options: Arc<ConnectorConfig>,
    pool: pool::Interpreters,
}

impl Transforms {
    pub fn new(broker: Arc<dyn Engine>, options: Arc<ConnectorConfig>, pools: Arc<Pools>) -> Self {
        Self { broker, options, pool: pool::Interpreters::new(pools) }
    }
}
