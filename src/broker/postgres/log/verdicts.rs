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
