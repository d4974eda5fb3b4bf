//! Finds the messages that are in a purge's snapshot, although the purge did not remove them.
//!
//! The snapshot is closed a moment after the purge, and the purge's time can be in the future. A message that is published in between
//! is then both in the backlog and in the snapshot, and an undo would deliver it twice.

use std::ops::RangeInclusive;

use super::{Action, RecordedChange, Undo, has_message_before};
use crate::{
    broker::{
        EngineError, Kind,
        engine::bulk::{Bulk, Holder, Scope},
    },
    connector::{ConnectorError, Stored, record::decode, resources::subscriptions},
};

/// Bounds the size of a record. Only a purge that was interrupted under heavy traffic has more, and its undo repeats the rest.
const MAX_RANGES: usize = 4096;

impl Undo {
    /// Call after the snapshot is closed. Returns the IDs of the unacknowledged messages from before the purge's time, in order.
    pub(super) async fn find_unpurged(
        &self,
        bulk: &dyn Bulk,
        change: &RecordedChange,
    ) -> Result<Vec<RangeInclusive<u64>>, ConnectorError> {
        let Action::Purge { time_ms } = change.action else { return Ok(Vec::new()) };
        let found = self.broker.get(Kind::Subscription, &change.resource_name).await?;
        let Some(found) = found.filter(|found| found.incarnation() == Some(change.resource_incarnation)) else {
            return Ok(Vec::new());
        };

        match self.read_ids_before(bulk, &decode(&found)?, time_ms).await {
            Err(EngineError::Gone | EngineError::Corrupt(_)) => Ok(Vec::new()),
            ids => Ok(ids?),
        }
    }

    async fn read_ids_before(
        &self,
        bulk: &dyn Bulk,
        stored: &Stored,
        time_ms: u64,
    ) -> Result<Vec<RangeInclusive<u64>>, EngineError> {
        let config = subscriptions::config(stored);
        if !has_message_before(&self.broker.stats(&config.queue).await?, time_ms) {
            return Ok(Vec::new());
        }

        let holder = Holder::Unacked(config.queue.incarnation);
        let scope =
            Scope { topic: config.topic.clone(), queues: vec![(config, None)], snapshots: Vec::new(), includes_log: false };
        let mut export = bulk.export(scope).await?;

        let mut ranges = Vec::<RangeInclusive<u64>>::new();
        while ranges.len() < MAX_RANGES
            && let Some(batch) = export.next().await?
        {
            for index in batch.held_by(holder).iter().filter(|index| batch.published_ms[*index] < time_ms) {
                let id = batch.ids[index];
                match ranges.last_mut() {
                    Some(last) if last.end() + 1 == id => *last = *last.start()..=id,
                    _ => ranges.push(id..=id),
                }
            }
            if batch.published_ms.last().is_some_and(|published_ms| *published_ms >= time_ms) {
                break;
            }
        }

        ranges.sort_by_key(|range| *range.start());
        Ok(ranges)
    }
}
