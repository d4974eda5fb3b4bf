//! Causes that stop delivery to a Redis stream.

use super::{Diagnostics, ERROR, Facts, Finding, WARNING, causes, count};
use crate::{
    broker::{
        EngineError,
        engine::streams::{Direction, Status},
    },
    connector::resources::catalog::queue_ref,
    model::{Subscription, text::clipped},
};

const MAX_LISTED_GROUPS: usize = 5;

pub(super) struct RedisStream {
    /// `None` if it was not read.
    status: Option<Result<Status, EngineError>>,
    max_length: u64,
}

impl RedisStream {
    /// `None` unless the subscription is delivered to a stream.
    pub async fn of(diagnostics: &Diagnostics, subscription: &Subscription) -> Option<Self> {
        let queue = diagnostics.options.is_bridged(subscription).then(|| queue_ref(subscription))?;
        let stream = diagnostics.broker.redis_extras()?.native_stream(Direction::Outbound, &queue.channel)?;
        Some(Self { status: Some(stream.status().await), max_length: diagnostics.options.redis_streams_max_length })
    }

    /// The same without a request to the broker.
    pub fn unread(diagnostics: &Diagnostics, subscription: &Subscription) -> Option<Self> {
        let max_length = diagnostics.options.redis_streams_max_length;
        diagnostics.options.is_bridged(subscription).then_some(Self { status: None, max_length })
    }
}

pub(super) fn check(facts: &Facts) -> Option<Finding> {
    let stream = facts.redis_stream.as_ref().filter(|_| facts.stats.undelivered_messages > 0)?;
    match stream.status.as_ref()? {
        Ok(status) => (status.length >= stream.max_length).then(|| full(facts, status)),
        Err(error) => Some(Finding {
            cause: causes::REDIS_STREAM_UNAVAILABLE,
            severity: ERROR,
            summary: "The subscription's Redis stream cannot be read.".into(),
            evidence: vec![error.to_string(), facts.describe_backlog()],
        }),
    }
}

fn full(facts: &Facts, status: &Status) -> Finding {
    let groups = status.groups.iter().take(MAX_LISTED_GROUPS).map(|group| {
        format!("The group {:?} has read up to {} and has {} pending.", clipped(&group.name), group.last_read, group.pending)
    });
    let total = format!("The stream has {}.", count(status.groups.len() as u64, "consumer group"));
    Finding {
        cause: causes::REDIS_STREAM_FULL,
        severity: if status.groups.is_empty() { ERROR } else { WARNING },
        summary: format!("Delivery is paused, because the Redis stream holds {}.", count(status.length, "message")),
        evidence: [total].into_iter().chain(groups).chain([facts.describe_backlog()]).collect(),
    }
}
