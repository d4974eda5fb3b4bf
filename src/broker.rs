//! The store of resources and message queues: the interface that the connector calls (`engine.rs`), and three engines.
//!
//! The interface knows nothing of gRPC, HTTP or JSON. Calls take batches, times are
//! milliseconds since the epoch by the broker's own clock, and every answer that confirms something holds after a crash
//! within the configured durability.

pub(crate) mod common;
#[cfg(test)]
pub(crate) mod conformance;
pub mod embedded;
pub(crate) mod engine;
mod facade;
pub(crate) mod factory;
pub(crate) mod postgres;
mod queue;
pub mod redis;

pub(crate) use self::{
    common::{
        durability::{FIRST_HOUR_RECORD, Findings},
        seq_set::SeqSet,
    },
    engine::{
        Engine,
        capabilities::{Capabilities, Guarantee, Health},
        cutoff::{Custody, Cutoff, Reach},
        error::EngineError,
        holders::{Holders, QueueHolder},
        inspection::{DeliveryState, Listing, Metric, MetricValue, Peek, PeekRequest, Peeked, ScheduleStats},
        leasing::{
            AckOrder, Backoff, DeadLetter, DeadlineChange, Deferral, Demand, Filter, KeyWindows, LeaseMode, LeaseToken, Leased,
            Outcome, SeekTarget, Urgency,
        },
        publishing::{Append, Appended, Attached, MAX_ROUTE_HOLD, Route, Target},
        records::{
            Change, Effect, Event, Expect, Identity, Kind, Placement, QueueConfig, QueueRef, Record, TopicConfig, TopicRef,
        },
        session::{ClientTag, Session, next_node_session_id, next_session_id},
        unread::{LeaseState, Renewal, UnreadAction},
    },
};
pub use self::{
    engine::{
        error::EngineError as BrokerError,
        inspection::{DeliveryState as Standing, LeaseStart, QueueStats},
    },
    facade::Broker,
};

/// An outage that lasts longer is not an ordinary failover.
pub(crate) const FAILOVER_TIME: std::time::Duration = std::time::Duration::from_secs(30);
