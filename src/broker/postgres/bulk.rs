//! Bulk export. It takes no lock and keeps no transaction open between batches, so it delays neither nodes nor vacuuming.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;

use super::{
    Postgres,
    background::maintenance,
    database::connection::Connection,
    delivery::reader,
    encoding::{decode, encode},
    log::{END, cache::Chunk, verdicts::Rejections},
    node::Node,
    publishing::append::Importer,
    sql,
};
use crate::broker::{
    EngineError, TopicRef,
    engine::bulk::{BATCH_MESSAGES, Batch, Bulk, Export, Holder, Import, Load, Members, Scope, check_fit},
    queue::{Holdings, SeqSet},
};

#[async_trait]
impl Bulk for Postgres {
    async fn check_space(&self, loads: &[(TopicRef, Load)]) -> Result<(), EngineError> {
        let usage = &self.node.usage;
        usage.refresh(&*self.node.database.get().await?).await?;
        let needed = loads.iter().map(|(_, load)| load.log_bytes()).sum();
        usage.free_bytes().map_or(Ok(()), |free| check_fit(needed, free, "max_size"))
    }

    async fn used_percent(&self) -> Result<u64, EngineError> {
        let usage = &self.node.usage;
        Ok(usage.limit.zip(usage.free_bytes()).map_or(0, |(limit, free)| (limit - free).saturating_mul(100) / limit.max(1)))
    }

    async fn export(&self, scope: Scope) -> Result<Box<dyn Export>, EngineError> {
        let (connection, topic) = (self.node.database.get().await?, scope.topic.incarnation.cast_signed());
        let head = reader::head(&connection, topic).await?;
        let mut holdings = Holdings::default();
        if scope.includes_log {
            let retained = reader::first_retained(&connection, topic, head, self.node.clock.now_ms()).await?;
            holdings.sets.entry(Holder::Topic).or_default().insert_range(retained..head);
        }
        let mut queues = Vec::new();
        for (config, _) in &scope.queues {
            let id = config.queue.incarnation;
            if let Some(replica) = reader::replica(&connection, id).await? {
                holdings.add_queue(id, replica.unacked(), replica.state.backlog.retained.clone(), replica.attempts());
                queues.push(id.cast_signed());
            }
        }
        for id in &scope.snapshots {
            if let Some(unacked) = connection.call(sql::ExportSnapshot { id: *id }).optional().await? {
                holdings.add_snapshot(*id, decode(&unacked)?, head);
            }
        }
        Ok(Box::new(Exporter { node: self.node.clone(), topic, queues, held: holdings.all(), holdings, rest: 0..head }))
    }

    async fn close_snapshot(&self, topic: &TopicRef, snapshot: u64) -> Result<(), EngineError> {
        let connection = self.node.database.get().await?;
        let Some(stored) = connection.call(sql::ExportSnapshot { id: snapshot }).optional().await? else { return Ok(()) };

        let mut held: SeqSet = decode(&stored)?;
        held.remove_range(reader::head(&connection, topic.incarnation.cast_signed()).await?..END);

        let request = sql::UpdateSnapshot { id: snapshot, first: held.next(0).unwrap_or(END), unacked: encode(&held)? };
        connection.call(request).run().await
    }

    async fn has_snapshot(&self, _topic: &TopicRef, snapshot: u64) -> Result<bool, EngineError> {
        Ok(self.node.database.get().await?.call(sql::ExportSnapshot { id: snapshot }).optional().await?.is_some())
    }

    async fn has_outbox_rows(&self) -> Result<bool, EngineError> {
        let rows = self.node.database.get().await?.call(sql::AnyOutboxRow {}).all().await;
        // An outbox that is locked, or that this role may not read, may have rows.
        Ok(rows.map_or(true, |rows| !rows.is_empty()))
    }

    fn import(&self, scope: Scope) -> Box<dyn Import> {
        Box::new(Importer::new(self.node.clone(), scope))
    }

    async fn reclaim(&self, _deleted: &[Scope]) -> Result<(), EngineError> {
        while maintenance::round(&self.node).await?.is_zero() {}
        Ok(())
    }
}

struct Exporter {
    node: Arc<Node>,
    topic: i64,
    queues: Vec<i64>,
    /// Those of a queue include the positions that were excluded from it.
    holdings: Holdings,
    held: SeqSet,
    rest: Range<u64>,
}

impl Exporter {
    /// The positions in some chunks that were excluded from each queue.
    async fn exclusions(&self, connection: &Connection, chunks: &[Chunk]) -> Result<BTreeMap<u64, SeqSet>, EngineError> {
        let (Some(first), Some(last)) = (chunks.first(), chunks.last()) else { return Ok(BTreeMap::new()) };

        let verdicts =
            sql::ExportVerdicts { queues: self.queues.clone(), ends: chunks.iter().map(|chunk| chunk.positions.end).collect() };
        // A backup does not upgrade the schema.
        let (mut rejections, query) = if connection.call(sql::HasVerdicts {}).one().await? {
            let range = first.positions.start..last.positions.end;
            (Rejections::implied(connection, &self.queues, range).await?, connection.call(verdicts))
        } else {
            (Rejections::default(), connection.call(sql::ExportExclusions { verdicts }))
        };

        for row in query.all().await? {
            let Ok(at) = chunks.binary_search_by_key(&row.end_pos, |chunk| chunk.positions.end) else { continue };
            rejections.apply(row.queue, chunks[at].positions.clone(), &row.bitmap);
        }
        Ok(rejections.0)
    }
}

#[async_trait]
impl Export for Exporter {
    async fn next(&mut self) -> Result<Option<Batch>, EngineError> {
        let mut wanted: Vec<i64> = self.held.iter_from(self.rest.start).take(BATCH_MESSAGES).map(u64::cast_signed).collect();
        wanted.retain(|position| position.cast_unsigned() < self.rest.end);
        if wanted.is_empty() {
            return Ok(None);
        }
        let connection = self.node.database.get().await?;
        // Compaction splits chunks and their exclusions, so both are read in one snapshot.
        connection.begin(reader::SNAPSHOT).await?;
        let chunks = reader::chunks(&connection, self.topic, wanted).await?;
        let excluded = self.exclusions(&connection, &chunks).await?;
        connection.commit().await?;
        let (mut batch, mut positions) = (Batch::default(), Vec::new());
        let is_excluded = |holder: &Holder, position| match holder {
            Holder::Unacked(queue) | Holder::Acked(queue) => excluded.get(queue).is_some_and(|set| set.contains(position)),
            _ => false,
        };
        let is_held = |at: u64| self.holdings.sets.iter().any(|(holder, set)| set.contains(at) && !is_excluded(holder, at));
        for chunk in &chunks {
            for (position, id) in chunk.positions.clone().zip(chunk.first_id..) {
                if let Some(wire) = chunk.message(position).filter(|_| position < self.rest.end && is_held(position)) {
                    batch.push(id, chunk.published_ms, Bytes::copy_from_slice(wire))?;
                    positions.push(position);
                }
            }
        }
        self.holdings.describe(&mut batch, &positions);
        if !excluded.is_empty() {
            for (holder, members) in &mut batch.holders {
                let all: Members = std::mem::take(members);
                all.iter().filter(|at| !is_excluded(holder, positions[*at])).for_each(|at| members.insert(at));
            }
        }
        self.rest.start = chunks.last().map_or(self.rest.end, |last| last.positions.end);
        Ok(Some(batch))
    }
}
