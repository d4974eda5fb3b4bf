//! Applies a [`Cutoff`] to stored messages. This runs in the caller's task, so that the queue's deliveries go on.

use std::sync::Arc;

use bytes::Bytes;

use crate::broker::{
    Cutoff, EngineError, QueueRef, SeqSet,
    cutoff::Reach,
    postgres::{
        log::cache::fetch,
        node::Node,
        queue::calls::{Call, Earlier},
    },
};

const POSITIONS_PER_QUERY: usize = 4000;

impl Node {
    /// The positions from before a cutoff that it does not spare.
    pub(in crate::broker::postgres) async fn cut_off(
        self: &Arc<Self>,
        queue: &QueueRef,
        reach: Reach,
        mut cutoff: Cutoff,
    ) -> Result<SeqSet, EngineError> {
        let Earlier { topic, positions: mut cut, unacked, waiting } =
            self.call(queue, |reply| Call::Before(cutoff.time_ms, reach, reply)).await?;
        for (key, position) in waiting {
            if cut.remove(position) {
                cutoff.spare_waiting(key, position);
            }
            tokio::task::consume_budget().await;
        }

        let mut from = 0;
        while cut.next(from).is_some() {
            let positions = cut.iter_from(from).take(POSITIONS_PER_QUERY).map(u64::cast_signed).collect();
            let chunks = fetch(&*self.database.get().await?, topic, positions).await?;
            // The last chunk of a log is never trimmed.
            from = chunks.last().ok_or(EngineError::Gone)?.positions.end;

            for chunk in chunks {
                for position in chunk.positions.clone() {
                    let Some(message) = chunk.message(position).filter(|_| cut.contains(position)) else { continue };
                    if cutoff.spares(Bytes::copy_from_slice(message), chunk.published_ms, position, unacked.contains(position)) {
                        cut.remove(position);
                    }
                }
            }
        }
        Ok(cut)
    }
}
