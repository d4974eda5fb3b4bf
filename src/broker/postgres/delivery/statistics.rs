//! Statistics of many queues in one query, so that scraping metrics does not cost a query per idle subscription.

use std::collections::HashMap;

use crate::broker::{
    EngineError, QueueRef, QueueStats,
    postgres::{
        database::{Purpose, connection::unsigned},
        node::Node,
    },
};

const QUEUES_PER_QUERY: usize = 5000;

/// The statistics of those queues for which the journal's plain columns are exact. The others need their replica.
pub async fn of_quiet_queues(node: &Node, queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError> {
    let sql = "SELECT * FROM landline.quiet_queues($1, $2)";
    let (mut found, now_ms) = (HashMap::new(), node.clock.now_ms());
    for queues in queues.chunks(QUEUES_PER_QUERY) {
        let ids: Vec<i64> = queues.iter().map(|queue| queue.incarnation.cast_signed()).collect();
        for row in node.database.get_for(Purpose::Delivery).await?.query(sql, &[&ids, &now_ms.cast_signed()]).await? {
            let id = unsigned(&row, "id")?;
            let stats = QueueStats {
                undelivered_messages: unsigned(&row, "messages")?,
                backlog_bytes: unsigned(&row, "bytes")?,
                oldest_unacked_ms: row.try_get::<_, Option<i64>>("oldest_ms")?.map(i64::cast_unsigned),
                expired_leases: Some(node.workers.expired_leases(id)),
                last_active_ms: if node.workers.has_sessions(id) { now_ms } else { unsigned(&row, "active_ms")? },
                ..QueueStats::default()
            };
            found.insert(id, stats);
        }
    }
    Ok(found)
}
