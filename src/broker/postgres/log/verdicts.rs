//! Reads which messages the queues' filters rejected.
//!
//! A filtered queue is *sparse* from its first publish on: it has a row for each chunk of which it takes something. Before that,
//! and on other queues, there is a row for each chunk of which it rejects something.

use std::{collections::BTreeMap, ops::Range};

use super::is_set;
use crate::broker::{
    EngineError,
    postgres::{database::connection::Connection, sql},
    queue::SeqSet,
};

const ROWS_PER_QUERY: usize = 2000;

/// For each of some queues that is sparse within a range, the position from which a chunk without a row was rejected.
pub async fn sparse_from(connection: &Connection, queues: &[i64], range: &Range<u64>) -> Result<BTreeMap<u64, u64>, EngineError> {
    let rows = connection.call(sql::SparseFrom { queues: queues.to_vec(), start: range.start, end: range.end }).all().await?;
    Ok(rows.iter().map(|row| (row.queue, row.pos.max(range.start))).collect())
}

/// Rejected positions by queue. They are right for a chunk once its rows have been [applied](Self::apply).
#[derive(Default)]
pub struct Rejections(pub BTreeMap<u64, SeqSet>);

impl Rejections {
    /// What the queues rejected in a range if they have no rows there.
    pub async fn implied(connection: &Connection, queues: &[i64], range: Range<u64>) -> Result<Self, EngineError> {
        let mut rejections = Self::default();
        for (queue, start) in sparse_from(connection, queues, &range).await? {
            rejections.0.entry(queue).or_default().insert_range(start..range.end);
        }
        Ok(rejections)
    }

    pub fn apply(&mut self, queue: u64, chunk: Range<u64>, bitmap: &[u8]) {
        let set = self.0.entry(queue).or_default();
        set.remove_range(chunk.clone());
        for index in (0..8 * bitmap.len()).filter(|index| is_set(bitmap, *index)) {
            set.insert(chunk.start + index as u64);
        }
    }
}

/// The positions that a queue rejected in a range, which must end with a chunk. Compaction must not be visible between its queries.
pub async fn read_rejected(connection: &Connection, topic: i64, queue: i64, range: Range<u64>) -> Result<SeqSet, EngineError> {
    let Range { mut start, end } = range;
    if start >= end {
        return Ok(SeqSet::default());
    }

    let mut rejections = Rejections::implied(connection, &[queue], start..end).await?;
    while start < end {
        let rows = connection.call(sql::ListRejections { topic, queue, start, end, limit: ROWS_PER_QUERY as i64 }).all().await?;
        start = rows.get(ROWS_PER_QUERY - 1).map_or(end, |last| last.end_pos);

        for row in rows {
            rejections.apply(queue.cast_unsigned(), row.start_pos..row.end_pos, &row.bitmap);
        }
    }
    Ok(rejections.0.into_values().next().unwrap_or_default())
}

/// What a queue rejected in a range, for use in a later transaction.
pub struct Rejected {
    pub range: Range<u64>,
    pub positions: SeqSet,
    last_published_ms: Option<u64>,
}

impl Rejected {
    pub async fn read(connection: &Connection, topic: i64, queue: i64, range: Range<u64>) -> Result<Self, EngineError> {
        let positions = read_rejected(connection, topic, queue, range.clone()).await?;
        let last_published_ms = published_ms(connection, topic, range.end.saturating_sub(1)).await?;
        Ok(Self { range, positions, last_published_ms })
    }

    /// Whether the verdicts from `start` on are here and still right. A failover that loses commits reuses their positions, but
    /// with later times.
    pub async fn covers(&self, connection: &Connection, topic: i64, start: u64) -> Result<bool, EngineError> {
        Ok(self.range.contains(&start) && published_ms(connection, topic, self.range.end - 1).await? == self.last_published_ms)
    }
}

async fn published_ms(connection: &Connection, topic: i64, position: u64) -> Result<Option<u64>, EngineError> {
    Ok(connection.call(sql::ReadChunkTime { topic, position }).optional().await?.map(|chunk| chunk.published_ms))
}
