//! Periodic work: deleting messages that are no longer needed, and measuring the space that the others take.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::duty::Duty;
use crate::broker::{
    EngineError,
    postgres::{
        database::{Purpose, connection::Connection},
        node::Node,
        sql,
    },
};

const MIN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// Rounds are this many times the duration of one pass over all topics apart.
const IDLE_FACTOR: u32 = 50;
/// Trimming costs about the same for any topic, so small ones are visited this many times the duration of that apart.
const SMALL_TOPICS_FACTOR: u32 = 200;
const MAX_SMALL_TOPICS_INTERVAL: Duration = Duration::from_secs(60);
const SMALL_TOPIC_BYTES: i64 = 1 << 20;
/// Bytes deleted per transaction.
const TRIM_BYTES: i64 = 32 << 20;
/// Topics trimmed per transaction. Each takes a subtransaction, and more than 64 of those slow down other sessions.
const TRIM_TOPICS: usize = 50;
/// Keys for duplicate detection that are deleted per transaction.
const EXPIRED_KEYS: i64 = 50_000;
/// Expired messages are deleted this much later, so that no node still considers them live.
pub const EXPIRY_LAG_MS: u64 = 60_000;
/// How often idle streams are recorded as use. A subscription's shortest time to live is a day.
const STREAM_REPORT_MS: u64 = 600_000;

pub async fn run(node: Arc<Node>) {
    let (mut pause, mut reported_ms, mut failing) = (MIN_INTERVAL, node.clock.now_ms(), false);
    let mut trimmed_at = Instant::now();
    let mut trimmed_state = (0, 0);
    let mut measured_at = Instant::now();
    let mut small_topics_due = Instant::now();
    let mut duty = Duty::new();
    loop {
        tokio::time::sleep(pause).await;
        node.database.close_idle();
        // Trimming visits every topic, so it is done less often while nothing is written. The stored bytes show other nodes' writes.
        let stored_bytes = node.usage.stored_bytes.load(Relaxed);
        let commits = node.counters.publish_commits.load(Relaxed) + node.counters.journal_commits.load(Relaxed);
        let urgent = failing || pause.is_zero() || node.usage.check_limit().is_err();
        let is_due = (commits, stored_bytes) != trimmed_state || trimmed_at.elapsed() >= MAX_INTERVAL;
        let result = if urgent || (is_due && (duty.claim(node.is_leader()) || node.usage.is_nearly_full())) {
            trimmed_at = Instant::now();
            trimmed_state = (commits, stored_bytes);
            let includes_small = small_topics_due <= trimmed_at || node.usage.is_nearly_full();
            let result = trim(&node, if includes_small { 0 } else { SMALL_TOPIC_BYTES }).await;
            if includes_small && result.as_ref().is_ok_and(|round| !round.was_blocked) {
                small_topics_due = trimmed_at + (trimmed_at.elapsed() * SMALL_TOPICS_FACTOR).min(MAX_SMALL_TOPICS_INTERVAL);
            }
            result.map(|round| round.pause)
        } else if node.usage.limit.is_some() || node.is_leader() || measured_at.elapsed() >= MAX_INTERVAL {
            measured_at = Instant::now();
            async { measure(&node, &*node.database.get_for(Purpose::Cleanup).await?).await }.await
        } else {
            Ok(pause)
        };
        if let (Err(error), false) = (&result, failing) {
            tracing::warn!(%error, "old messages could not be deleted; retrying");
        }
        (failing, pause) = (result.is_err(), result.unwrap_or(MIN_INTERVAL));
        let now_ms = node.clock.now_ms();
        if now_ms.abs_diff(reported_ms) >= STREAM_REPORT_MS && review_queues(&node, now_ms).await.is_ok() {
            reported_ms = now_ms;
        }
    }
}

/// Returns the pause before the next round.
pub async fn round(node: &Node) -> Result<Duration, EngineError> {
    Ok(trim(node, 0).await?.pause)
}

struct Round {
    pause: Duration,
    /// A lock was busy, so some topics were not visited.
    was_blocked: bool,
}

/// A round for the topics that store at least `min_bytes`.
async fn trim(node: &Node, min_bytes: i64) -> Result<Round, EngineError> {
    let connection = node.database.get_for(Purpose::Cleanup).await?;
    let at_ms = node.clock.cleanup_ms(&connection).await?.saturating_sub(EXPIRY_LAG_MS);
    let topics = connection.call(sql::Trimmable { at_ms, min_bytes }).one().await?;
    // Compaction shares the connection, and gets it between batches.
    drop(connection);

    let mut more = false;
    let mut was_blocked = false;
    // A call without topics still removes what deleted queues have left.
    for batch in topics.chunks(TRIM_TOPICS).map(<[i64]>::to_vec).chain(topics.is_empty().then(Vec::new)) {
        let connection = node.database.get_for(Purpose::Cleanup).await?;
        let request = sql::TrimTopics { topics: batch, at_ms, max_bytes: TRIM_BYTES };
        let Some(is_unfinished) = connection.call(request).one().await? else {
            was_blocked = true;
            break;
        };
        more |= is_unfinished;
    }

    let connection = node.database.get_for(Purpose::Cleanup).await?;
    // A lock on the keys must not keep the space that was just freed from being noticed.
    let more = match connection.call(sql::ExpireKeys { at_ms, max_keys: EXPIRED_KEYS }).one().await {
        Err(error) if connection.is_closed() => return Err(error),
        Err(_) => more,
        Ok(has_more) => more | has_more,
    };
    connection.call(sql::MaintainOutboxFloor {}).run().await?;
    let pause = measure(node, &connection).await?;
    Ok(Round { pause: if more { Duration::ZERO } else { pause }, was_blocked })
}

/// Measures the space in use, and returns the pause before the next round.
async fn measure(node: &Node, connection: &Connection) -> Result<Duration, EngineError> {
    let started = Instant::now();
    node.usage.refresh(connection).await?;
    Ok((started.elapsed() * IDLE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL))
}

/// Records idle streams as use, and drops the counters of queues that were deleted while they had no worker on this node.
async fn review_queues(node: &Node, now_ms: u64) -> Result<(), EngineError> {
    let connection = node.database.get_for(Purpose::Cleanup).await?;
    connection.call(sql::ReportStreams { queues: node.workers.with_sessions(), now_ms }).run().await?;

    for queue in connection.call(sql::DeletedQueues { ids: node.workers.with_expired_leases() }).one().await? {
        node.workers.set_expired_leases(queue.cast_unsigned(), 0);
    }
    Ok(())
}
