//! Applies a [`Cutoff`] to stored messages. This runs in the caller's task, so that the queue's deliveries go on.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use crate::broker::{
    Cutoff, EngineError, QueueRef, SeqSet,
    common::scan::{self, Backlog, Listed},
    engine::cutoff::{Candidate, Extent},
    postgres::{
        database::Purpose,
        log::{Log, cache::fetch},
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
        cutoff: Cutoff,
    ) -> Result<SeqSet, EngineError> {
        let Earlier { topic, extent, mut waiting } =
            self.call(queue, |reply| Call::Before(cutoff.time_ms, cutoff.reach, reply)).await?;
        waiting.sort_unstable();

        let mut unlisted = extent.skipped.clone();
        unlisted.insert_all(&extent.candidates);
        let chunks = Chunks { node: self, queue, topic, extent, waiting, from: 0, unread: Vec::new(), unlisted };
        scan::cut_off(chunks, cutoff).await
    }
}

/// Lists a queue's messages from the chunks of its topic's log. A candidate's rank is its position.
struct Chunks<'a> {
    node: &'a Node,
    queue: &'a QueueRef,
    topic: i64,
    extent: Extent,
    /// The positions that wait for their ordering keys, in ascending order.
    waiting: Vec<u64>,
    /// Where the next query for headers begins.
    from: u64,
    /// The candidates of the last headers that no page has had yet.
    unread: Vec<Candidate>,
    /// The positions that the filter rejected remain here, because no header lists them.
    unlisted: SeqSet,
}

impl Chunks<'_> {
    async fn read_headers(&mut self, first: u64) -> Result<(), EngineError> {
        let connection = self.node.database.lazy(Purpose::Delivery);
        let mut log = Log { connection: &connection, topic: self.topic, queue: self.queue.incarnation.cast_signed(), head: 0 };
        let headers = log.scan(first, POSITIONS_PER_QUERY).await?;
        drop(connection);
        // The last chunk of a log is never trimmed.
        self.from = headers.last().ok_or(EngineError::Gone)?.positions.end;

        for header in &headers {
            for member in
                header.members().filter(|member| member.position >= first && self.extent.candidates.contains(member.position))
            {
                let rank = member.position;
                let custody = self.extent.custody(rank, self.waiting.binary_search(&rank).is_ok());
                self.unread.push(Candidate { published_ms: header.published_ms, rank, key: member.key, custody });
                self.unlisted.remove(rank);
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Backlog for Chunks<'_> {
    async fn next_page(&mut self, cutoff: &Cutoff) -> Result<Option<Vec<Listed>>, EngineError> {
        if self.unread.is_empty() {
            let Some(first) = self.extent.candidates.next(self.from) else { return Ok(None) };
            self.read_headers(first).await?;
        }

        let wanted: Vec<u64> =
            self.unread.iter().filter(|candidate| cutoff.must_read(candidate)).map(|candidate| candidate.rank).collect();
        let mut chunks = Vec::new();
        if !wanted.is_empty() {
            let positions = wanted.iter().map(|position| position.cast_signed()).collect();
            chunks = fetch(&*self.node.database.get().await?, self.topic, positions).await?;
        }

        // The page ends before the message that needs another fetch. The first one has had its fetch, whatever that returned.
        let fetched_end = chunks.last().map_or(0, |chunk| chunk.positions.end);
        let end = wanted.into_iter().skip(1).find(|position| *position >= fetched_end).unwrap_or(u64::MAX);
        let count = self.unread.partition_point(|candidate| candidate.rank < end);

        let page = self.unread.drain(..count).map(|candidate| {
            let position = candidate.rank;
            let chunk = chunks.get(chunks.partition_point(|chunk| chunk.positions.end <= position));
            let message = chunk.and_then(|chunk| chunk.message(position)).unwrap_or_default();
            let id = chunk.map_or(0, |chunk| chunk.message_id(position));
            Listed { candidate, id, stored: Bytes::copy_from_slice(message) }
        });
        Ok(Some(page.collect()))
    }

    fn unneeded(self) -> SeqSet {
        self.unlisted
    }
}
