//! Applies a [`Cutoff`] to stored messages. This runs in the caller's task, so that the queue's deliveries go on.

use std::sync::Arc;

use bytes::Bytes;

use crate::broker::{
    Cutoff, EngineError, QueueRef, SeqSet,
    engine::cutoff::Candidate,
    postgres::{
        database::Purpose,
        log::{
            Log,
            cache::{Chunk, fetch},
        },
        node::Node,
        queue::calls::{Call, Earlier},
    },
};

const POSITIONS_PER_QUERY: u64 = 4000;

impl Node {
    /// The positions from before a cutoff that it does not spare.
    pub(in crate::broker::postgres) async fn cut_off(
        self: &Arc<Self>,
        queue: &QueueRef,
        mut cutoff: Cutoff,
    ) -> Result<SeqSet, EngineError> {
        let Earlier { topic, extent, mut waiting } =
            self.call(queue, |reply| Call::Before(cutoff.time_ms, cutoff.reach, reply)).await?;
        waiting.sort_unstable();

        // The positions that the filter rejected remain here, because a scan does not list them.
        let mut cut = extent.skipped.clone();
        cut.insert_all(&extent.candidates);

        let mut from = 0;
        while let Some(first) = extent.candidates.next(from) {
            let connection = self.database.lazy(Purpose::Delivery);
            let mut log = Log { connection: &connection, topic, queue: queue.incarnation.cast_signed(), head: 0 };
            let headers = log.scan(first, POSITIONS_PER_QUERY).await?;
            drop(connection);
            // The last chunk of a log is never trimmed.
            from = headers.last().ok_or(EngineError::Gone)?.positions.end;

            let mut candidates = Vec::new();
            for header in &headers {
                for member in
                    header.members().filter(|member| member.position >= first && extent.candidates.contains(member.position))
                {
                    let custody = extent.custody(member.position, waiting.binary_search(&member.position).is_ok());
                    candidates.push(Candidate {
                        published_ms: header.published_ms,
                        rank: member.position,
                        key: member.key,
                        custody,
                    });
                }
            }
            self.remove_spared(topic, &candidates, &mut cutoff, &mut cut).await?;
        }
        Ok(cut)
    }

    /// A candidate's rank is its position.
    async fn remove_spared(
        &self,
        topic: i64,
        candidates: &[Candidate],
        cutoff: &mut Cutoff,
        cut: &mut SeqSet,
    ) -> Result<(), EngineError> {
        let mut chunks: Vec<Chunk> = Vec::new();
        for (at, candidate) in candidates.iter().enumerate() {
            let position = candidate.rank;
            if cutoff.must_read(candidate) && chunks.last().is_none_or(|chunk| chunk.positions.end <= position) {
                let positions =
                    candidates[at..].iter().filter(|next| cutoff.must_read(next)).map(|next| next.rank.cast_signed()).collect();
                chunks = fetch(&*self.database.get().await?, topic, positions).await?;
            }

            let chunk = chunks.get(chunks.partition_point(|chunk| chunk.positions.end <= position));
            let message = chunk.and_then(|chunk| chunk.message(position)).unwrap_or_default();
            let id = chunk.map_or(0, |chunk| chunk.message_id(position));
            if cutoff.spares(candidate, id, Bytes::copy_from_slice(message)) {
                cut.remove(position);
            }
        }
        Ok(())
    }
}
