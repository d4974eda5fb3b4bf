//! The calls that exist for Redis alone.
//!
//! Only Redis has shards that fail one at a time, payloads that can be lost while their messages remain, and plain streams.

use std::time::Duration;

use async_trait::async_trait;

use super::streams::{Direction, NativeStream};
use crate::broker::{EngineError, QueueRef};

/// What [`Engine::redis_extras`](super::Engine::redis_extras) returns.
#[async_trait]
pub(crate) trait RedisExtras: Send + Sync {
    /// Those of the queues that are on a shard that this node cannot use, and that [`ready`](super::Engine::ready) does not check.
    async fn unreachable_queues(&self, queues: &[QueueRef]) -> Vec<QueueRef>;

    /// Whether every shard responds to this node.
    async fn reaches_all_shards(&self) -> bool;

    /// If a deletion or detach would now go ahead without reaching the queue's shard: how long that is known to have been down.
    async fn queue_outage(&self, queue: &QueueRef) -> Option<Duration>;

    /// How many of a queue's oldest messages have lost their payloads.
    async fn lost_messages(&self, queue: &QueueRef) -> Result<u64, EngineError>;

    /// The plain stream of the topic or subscription `project/id`, if the store has streams.
    fn native_stream(&self, direction: Direction, channel: &str) -> Option<Box<dyn NativeStream>>;
}
