//! Statistics, peeking and metrics.

use super::Shared;
use crate::broker::{
    EngineError, Health, Metric, MetricValue, PeekRequest, QueueRef, QueueStats,
    queue::{Effects, Need, Queue, Seen},
};

impl Shared {
    /// Passes a queue and its statistics to `describe`.
    pub(super) async fn inspect<T>(
        &self,
        queue: &QueueRef,
        describe: impl Fn(QueueStats, &Queue) -> T + Copy,
    ) -> Result<T, EngineError> {
        loop {
            if let Some(found) = self.try_inspect(queue, describe)? {
                return Ok(found);
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    /// `None` if there are more index pages to read, as after a seek in a long filtered backlog.
    fn try_inspect<T>(&self, queue: &QueueRef, describe: impl Fn(QueueStats, &Queue) -> T) -> Result<Option<T>, EngineError> {
        self.open()?;
        let mut state = self.state.lock();
        let now_ms = self.tick(&mut state);
        let mut fx = Effects::default();
        // The second round uses what the first loaded, before another call can evict it.
        let mut prepare = || state.prepare(queue.incarnation, Need::Stats, now_ms, &mut fx);
        let ready = prepare()? || prepare()?;
        let (target, log) = state.queue(queue.incarnation)?;
        let mut stats = target.stats(log);
        if target.has_sessions() {
            stats.last_active_ms = now_ms;
        }
        let found = ready.then(|| describe(stats, target));
        self.finish(&mut state, queue, fx);
        Ok(found)
    }

    /// Finds messages and changes nothing beyond what is due anyway.
    pub(super) fn look(&self, request: &PeekRequest) -> Result<(Vec<Seen>, Option<u64>), EngineError> {
        let need = Need::Peek { from: request.from, max_messages: request.max_messages };
        self.view(&request.queue, need, |queue, log| queue.peek(log, request.from, request.max_messages, request.max_bytes))
    }
}

pub(super) fn health(shared: &Shared) -> Health {
    let throttled = shared.state.lock().queues.values().filter(|slot| slot.queue.is_memory_limited()).count();
    Health {
        is_short_of_space: shared.log.short_of_space(),
        corrupt_records: shared.log.volume().corrupt_records(),
        throttled_subscriptions: throttled as u64,
        syncs: shared.log.syncs(),
        ..Health::default()
    }
}

pub(super) fn metrics(shared: &Shared) -> Vec<Metric> {
    let log = &shared.log;
    let Health { is_short_of_space, corrupt_records, throttled_subscriptions: limited, syncs, .. } = health(shared);
    let (backlog, delivery) = {
        let state = shared.state.lock();
        (state.limits.backlog, state.limits.delivery + state.limits.sleeping)
    };
    let (usage, keys) = (log.usage(), shared.state.lock().keys.count() * super::keys::KEY_BYTES);
    let gauge = |name, about, value: f64| Metric { name, about, value: MetricValue::Gauge(value) };
    let mut metrics = vec![
        gauge("log_bytes", "Disk space used by the log, including preallocated segments", usage.bytes as f64),
        gauge("log_segments", "Segments of the log that hold records", usage.segments as f64),
        gauge("log_pending_bytes", "Bytes appended to the log and not yet written", usage.pending_bytes as f64),
        gauge("short_of_space", "1 if there is no disk space for another segment", f64::from(u8::from(is_short_of_space))),
        gauge("backlog_memory_bytes", "Estimated memory of the backlog's index, excluding its cache", backlog as f64),
        gauge("delivery_memory_bytes", "Estimated memory of leases, redeliveries and ordering keys", delivery as f64),
        gauge("deduplication_memory_bytes", "Estimated memory of the keys that detect duplicate publishes", keys as f64),
        gauge("throttled_subscriptions", "Subscriptions that get no new messages until earlier ones are acked", limited as f64),
    ];
    let about = "Bytes appended since the log was created";
    metrics.push(Metric { name: "log_appended_bytes_total", about, value: MetricValue::Counter(log.position()) });
    let (about, value) = ("Corrupt records and files found in the data directory", corrupt_records);
    metrics.push(Metric { name: "corrupt_records_total", about, value: MetricValue::Counter(value) });
    metrics.extend(log.free_bytes().map(|bytes| gauge("free_bytes", "Free space on the file system", bytes as f64)));
    metrics.extend(syncs.map(|view| Metric {
        name: "sync_duration_seconds",
        about: "Duration of log syncs",
        value: MetricValue::Histogram(view),
    }));
    metrics
}
