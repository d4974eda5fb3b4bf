//! Statistics of queues. Monitoring reads those of every active queue every few seconds, and most of them are empty.

use std::{collections::HashMap, sync::Arc};

use redis::{Value, cmd};

use super::{Queues, view::QueueView};
use crate::broker::{
    EngineError, QueueRef, QueueStats, Urgency,
    redis::{
        calls,
        calls::NEVER,
        format::Format,
        state::{STORED_AT, UNACKED_AT, USED_AT, VERSION_AT, number_at},
    },
};

/// Queues read in one round trip.
const BATCH: usize = 500;

/// The time of last use of a queue that is open and stores no message, from its fields `v`, `c` and `s`.
fn last_use_if_empty(fields: &Value) -> Option<u64> {
    let [Value::BulkString(format), Value::BulkString(config), Value::BulkString(state)] = fields.as_sequence()? else {
        return None;
    };

    let is_open = Format::parse(format).is_some() && number_at(config, VERSION_AT)? != NEVER;
    let is_empty = number_at(state, UNACKED_AT)? == 0 && number_at(state, STORED_AT)? == 0;
    number_at(state, USED_AT).filter(|_| is_open && is_empty)
}

impl Queues {
    fn stats_of_empty(&self, queue: &QueueView, used_ms: u64) -> QueueStats {
        let last_active_ms = if queue.has_sessions() { self.executor.clock.now_ms() } else { used_ms.max(queue.used_ms()) };
        QueueStats { expired_leases: Some(queue.expired()), last_active_ms, ..QueueStats::default() }
    }

    /// The statistics of those queues that are empty, by incarnation. Takes no function call and writes nothing.
    pub async fn quiet_stats(&self, queues: &[QueueRef]) -> HashMap<u64, QueueStats> {
        let mut found = HashMap::new();
        for batch in queues.chunks(BATCH) {
            let Ok(views) = self.views_of(&Vec::from_iter(batch)).await else { break };
            let reads = views.iter().map(|queue| {
                let mut read = cmd("HMGET");
                read.arg(&*queue.key).arg(&["v", "c", "s"]);
                (queue.slot, read)
            });
            for (at, fields) in self.executor.shards.try_each(reads.collect()).await {
                if let Some(used_ms) = last_use_if_empty(&fields) {
                    found.insert(batch[at].incarnation, self.stats_of_empty(&views[at], used_ms));
                }
            }
        }
        found
    }

    pub async fn stats(self: &Arc<Self>, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        let queue = self.view(queue).await?;
        let counts = self.run(&queue, Urgency::Now, calls::Stats {}).await?;
        Ok(self.stats_of(&queue, &counts))
    }

    pub(super) fn stats_of(&self, queue: &QueueView, counts: &calls::QueueCounts) -> QueueStats {
        QueueStats {
            undelivered_messages: counts.unacked,
            backlog_bytes: counts.bytes,
            oldest_unacked_ms: counts.oldest_unacked_ms,
            outstanding_messages: counts.outstanding,
            delayed_messages: counts.delayed + counts.blocked_keys,
            blocked_ordering_keys: counts.blocked_keys,
            dead_letters: counts.dead_letters,
            retained_acked_messages: counts.retained_acked,
            ..self.stats_of_empty(queue, counts.used_ms)
        }
    }
}
