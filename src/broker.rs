//! The store of resources and message queues: the interface that the connector calls (`engine.rs`), and three engines.
//!
//! The interface knows nothing of gRPC, HTTP or JSON. Calls take batches, times are
//! milliseconds since the epoch by the broker's own clock, and every answer that confirms something holds after a crash
//! within the configured durability.

pub(crate) mod batcher;
pub(crate) mod bits;
pub(crate) mod bulk;
mod capabilities;
pub(crate) mod clock;
#[cfg(test)]
pub(crate) mod conformance;
pub(crate) mod controls;
#[cfg(test)]
pub(crate) mod counting;
mod cutoff;
pub(crate) mod deduplication;
mod durability;
pub mod embedded;
mod engine;
mod error;
mod facade;
pub(crate) mod factory;
pub(crate) mod fair_share;
pub(crate) mod grace;
mod holders;
mod inspection;
mod leasing;
pub(crate) mod matches;
mod merging;
pub(crate) mod older_nodes;
pub(crate) mod outages;
pub(crate) mod outbox;
pub(crate) mod pages;
pub(crate) mod postgres;
mod publishing;
mod queue;
mod records;
pub mod redis;
pub(crate) mod redis_extras;
pub(crate) mod room;
mod seq_set;
mod session;
mod sessions;
pub(crate) mod streams;
mod unread;
pub(crate) mod url_file;
pub(crate) mod verification;

pub(crate) use self::{
    capabilities::{Capabilities, Guarantee},
    cutoff::{Custody, Cutoff, Reach},
    durability::Findings,
    engine::Engine,
    error::EngineError,
    holders::{Holders, QueueHolder},
    inspection::{Listing, Measure, MeasureValue, Peek, PeekRequest, Peeked, ScheduleStats},
    leasing::{
        AckOrder, Backoff, DeadLetter, DeadlineChange, Deferral, Demand, Filter, LeaseMode, LeaseToken, Leased, Outcome,
        SeekTarget, Urgency,
    },
    publishing::{Append, AppendOptions, Appended, Attached, MAX_ROUTE_HOLD, Route, Target},
    records::{
        Change, ChangeOptions, Effect, Event, Expect, Identity, Kind, Placement, QueueConfig, QueueRef, Record, TopicConfig,
        TopicRef,
    },
    seq_set::SeqSet,
    session::{ClientTag, Session, next_node_session_id, next_session_id},
    unread::{LeaseState, Renewal, UnreadAction},
};
pub use self::{
    error::EngineError as BrokerError,
    facade::Broker,
    inspection::{QueueStats, Standing},
};

/// An outage that lasts longer is not an ordinary failover.
pub(crate) const FAILOVER_TIME: std::time::Duration = std::time::Duration::from_secs(30);
