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
mod cutoff;
pub(crate) mod deduplication;
mod durability;
pub mod embedded;
mod engine;
mod error;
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

pub(crate) use self::holders::{Holders, QueueHolder};
pub use self::inspection::{QueueStats, Standing};
#[cfg_attr(not(all_docs), doc(hidden))]
pub use self::{
    capabilities::{Capabilities, Guarantee},
    inspection::{Measure, MeasureValue, Peek, PeekRequest, Peeked},
    leasing::{Backoff, DeadLetter, DeadlineChange, Filter, LeaseToken, Leased, Outcome, SeekTarget},
    publishing::{Append, Appended, Attached, Route, Target},
    records::{Change, Effect, Event, Expect, Kind, QueueConfig, QueueRef, Record, TopicConfig, TopicRef},
    session::{Session, next_session_id},
};
pub(crate) use self::{
    cutoff::{Custody, Cutoff, Reach},
    durability::Findings,
    engine::Engine,
    error::EngineError,
    inspection::{Listing, ScheduleStats},
    leasing::{AckOrder, Deferral, Demand, LeaseMode, Urgency},
    publishing::{AppendOptions, MAX_ROUTE_HOLD},
    records::{ChangeOptions, Identity, Placement},
    seq_set::SeqSet,
    session::{ClientTag, next_node_session_id},
    unread::{LeaseState, Renewal, UnreadAction},
};
#[cfg_attr(not(all_docs), doc(hidden))]
pub use crate::released::broker::LeaseRequest;
pub use crate::released::broker::{Broker, BrokerError};

/// An outage that lasts longer is not an ordinary failover.
pub(crate) const FAILOVER_TIME: std::time::Duration = std::time::Duration::from_secs(30);
