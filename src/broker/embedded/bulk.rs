//! Bulk export and import. An import appends each batch to all queues and snapshots, and then narrows them to their own messages.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    Embedded, Shared, encode,
    log::{AppendKind, Body, Location, LogError},
    op::Op,
    publishing::{BEHIND_PATIENCE, BEHIND_PAUSE, bodies, seals},
    state::State,
};
use crate::{
    broker::{
        EngineError, TopicRef,
        engine::bulk::{BATCH_BYTES, BATCH_MESSAGES, Batch, Bulk, Export, Holder, Import, Load, Scope, check_fit},
        queue::{
            Effects, Holdings, Need, SeqSet,
            bits::{BLOCK, block_of, offset_of},
            topic_log::Entry,
        },
    },
    model::EncodedMessage,
};

#[async_trait]
impl Bulk for Embedded {
    async fn check_space(&self, loads: &[(TopicRef, Load)]) -> Result<(), EngineError> {
        let log = &self.shared.log;
        let Some(free) = log.free_bytes() else { return Ok(()) };
        // The log grows by whole segments.
        let usable = free - free % u64::from(log.segment_bytes());
        check_fit(loads.iter().map(|(_, load)| load.log_bytes()).sum(), usable, "the disk")
    }

    async fn used_percent(&self) -> Result<u64, EngineError> {
        let used = self.shared.log.usage().bytes;
        Ok(self.shared.log.free_bytes().map_or(0, |free| used * 100 / (used + free).max(1)))
    }

    async fn export(&self, scope: Scope) -> Result<Box<dyn Export>, EngineError> {
        let (state, topic) = (self.shared.state.lock(), scope.topic.incarnation);
        let (mut holdings, mut end) = (Holdings::default(), 0);
        if let Some(log) = state.topics.get(&topic) {
            end = log.visible_end;
            holdings.sets.extend(scope.includes_log.then(|| (Holder::Topic, log.retained())));
            for slot in scope.queues.iter().filter_map(|(config, _)| state.queues.get(&config.queue.incarnation)) {
                slot.queue.export(&mut holdings);
            }
            for (id, snapshot) in scope.snapshots.iter().filter_map(|id| state.snapshots.get_key_value(id)) {
                holdings.add_snapshot(*id, snapshot.needed(log), end);
            }
        }
        drop(state);
        Ok(Box::new(Exporter { shared: self.shared.clone(), topic, held: holdings.all(), holdings, rest: 0..end }))
    }

    async fn close_snapshot(&self, _topic: &TopicRef, snapshot: u64) -> Result<(), EngineError> {
        let shared = &self.shared;
        shared.open()?;

        let position = {
            let mut state = shared.state.lock();
            let position = shared.record(&Op::CloseSnapshot { now_ms: shared.tick(&mut state), snapshot }, true)?;
            state.close_snapshot(snapshot);
            position
        };
        Ok(shared.log.durable(position).await?)
    }

    async fn has_snapshot(&self, _topic: &TopicRef, snapshot: u64) -> Result<bool, EngineError> {
        Ok(self.shared.state.lock().snapshots.contains_key(&snapshot))
    }

    fn import(&self, scope: Scope) -> Box<dyn Import> {
        Box::new(Importer { shared: self.shared.clone(), topic: scope.topic.incarnation, end: 0, position: 0 })
    }
}

struct Exporter {
    shared: Arc<Shared>,
    topic: u64,
    holdings: Holdings,
    held: SeqSet,
    rest: Range<u64>,
}

impl Exporter {
    /// The sequences and locations of the next batch. Holds the lock for one block at a time.
    fn locate(&mut self) -> Result<Vec<(u64, Location)>, EngineError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for index in self.held.indexes_from(self.rest.start) {
            let mut state = self.shared.state.lock();
            let Some(block) = state.block((self.topic, index))? else { continue };
            for sequence in self.held.bits(index).iter().map(|at| index * BLOCK + at as u64) {
                let Some(entry) = block.entries.get(offset_of(sequence)).filter(|_| self.rest.contains(&sequence)) else {
                    continue;
                };
                if found.len() >= BATCH_MESSAGES || bytes >= BATCH_BYTES {
                    self.rest.start = sequence;
                    return Ok(found);
                }
                found.push((sequence, entry.location));
                bytes += entry.location.length as usize;
            }
        }
        self.rest.start = self.rest.end;
        Ok(found)
    }

    /// Returns the new locations of those unreadable messages that are still needed. One that has not moved is corrupt.
    fn relocate(&self, unreadable: Vec<(u64, Location)>, corrupt: &mut u64) -> Result<Vec<(u64, Location)>, EngineError> {
        let (mut state, mut moved) = (self.shared.state.lock(), Vec::new());
        let needed = state.needed().remove(&self.topic).unwrap_or_default();
        for (sequence, old) in unreadable.into_iter().filter(|(sequence, _)| needed.contains(*sequence)) {
            let block = state.block((self.topic, block_of(sequence)))?;
            let entry = block.and_then(|block| block.entries.get(offset_of(sequence))).copied().filter(Entry::is_there);
            let mut queues = state.queues.values().filter(|slot| slot.queue.config.topic.incarnation == self.topic);
            match entry {
                Some(entry) if entry.location != old => moved.push((sequence, entry.location)),
                // A snapshot goes on listing a message that a repair has dropped.
                None if !queues.any(|slot| slot.queue.is_unacked(sequence)) => {}
                _ => {
                    self.shared.log.report_lost(old, state.topics.get(&self.topic).map_or("", |topic| &topic.channel));
                    *corrupt += 1;
                }
            }
        }
        Ok(moved)
    }
}

#[async_trait]
impl Export for Exporter {
    async fn next(&mut self) -> Result<Option<Batch>, EngineError> {
        self.shared.open()?;
        if self.rest.is_empty() {
            return Ok(None);
        }
        let (mut wanted, mut read) = (self.locate()?, Vec::<(u64, Bytes)>::new());
        let mut batch = Batch::default();
        while !wanted.is_empty() {
            let locations: Vec<Location> = wanted.iter().map(|(_, location)| *location).collect();
            let (messages, mut unreadable) = (self.shared.log.read_each(&locations).await?, Vec::new());
            for ((sequence, location), message) in wanted.into_iter().zip(messages) {
                match message {
                    Some(message) => read.push((sequence, message)),
                    None => unreadable.push((sequence, location)),
                }
            }
            wanted = if unreadable.is_empty() { unreadable } else { self.relocate(unreadable, &mut batch.corrupt)? };
        }
        read.sort_by_key(|(sequence, _)| *sequence);
        let mut sequences = Vec::with_capacity(read.len());
        for (sequence, message) in read {
            let seal = EncodedMessage::sealed(&message).and_then(|(id, time_ms)| Some((id.parse().ok()?, time_ms)));
            let (id, time_ms) = seal.ok_or_else(|| EngineError::Corrupt("a stored message has no ID".into()))?;
            batch.push(id, time_ms, message)?;
            sequences.push(sequence);
        }
        self.holdings.describe(&mut batch, &sequences);
        Ok(Some(batch))
    }
}

struct Importer {
    shared: Arc<Shared>,
    topic: u64,
    /// The sequence and the log position after the previous batch.
    end: u64,
    position: u64,
}

impl Importer {
    /// Logs and applies the record that `op` makes from the time and the topic's next sequence. Returns that sequence.
    async fn apply(&self, bodies: &[Body<'_>], op: impl Fn(u64, u64) -> Op + Send + Sync) -> Result<u64, EngineError> {
        let attempt = || -> Result<u64, EngineError> {
            let mut state = self.shared.state.lock();
            let sequence = state.topics.get(&self.topic).ok_or(EngineError::Gone)?.next_sequence();
            let op = op(self.shared.tick(&mut state), sequence);
            let placed = self.shared.log.append(AppendKind::Data, bodies.is_empty(), &encode(&op)?, bodies)?;
            // Not retried, because the record is in the log.
            state.replay(op, &placed.bodies).map_err(|error| EngineError::Corrupt(error.to_string()))?;
            Ok(sequence)
        };
        let deadline = Instant::now() + 3 * BEHIND_PATIENCE;
        loop {
            match attempt() {
                // The log may be preparing a segment, or freeing those of an interrupted restore.
                Err(EngineError::Unavailable(_) | EngineError::Full(_)) if Instant::now() < deadline => {}
                result => return result,
            }
            tokio::time::sleep(BEHIND_PAUSE).await;
        }
    }
}

#[async_trait]
impl Import for Importer {
    async fn write(&mut self, batch: &Batch) -> Result<(), EngineError> {
        let (topic, mut sequences) = (self.topic, Vec::with_capacity(batch.messages.len()));
        for run in batch.runs() {
            let (first_id, published_ms, count) = (batch.ids[run.start], batch.published_ms[run.start], run.len() as u64);
            let (messages, seals) = (&batch.messages[run], seals(count, first_id, published_ms));
            let mut keys: Vec<u64> = messages.iter().map(EncodedMessage::ordering_key_hash).collect();
            if keys.iter().all(|key| *key == 0) {
                keys.clear();
            }
            self.shared.next_message_id.fetch_max(first_id + count, Ordering::Relaxed);
            let append = |now_ms, first_sequence| Op::Append {
                now_ms,
                published_ms,
                topic,
                first_id,
                first_sequence,
                keys: keys.clone(),
                filtered: Vec::new(),
                recipients: None,
            };
            let first = self.apply(&bodies(messages, &seals), append).await?;
            sequences.extend(first..first + count);
        }
        let (start, mut holdings) = (self.end, Holdings::default());
        holdings.extend(batch, &sequences);
        self.end = self
            .apply(&[], |now_ms, end| Op::Restore { now_ms, topic, sequences: start..end, holdings: holdings.clone() })
            .await?;
        // One batch is synced while the next is prepared.
        let previous = std::mem::replace(&mut self.position, self.shared.log.position());
        Ok(self.shared.log.durable(previous).await?)
    }

    async fn finish(self: Box<Self>) -> Result<(), EngineError> {
        Ok(self.shared.log.durable(self.position).await?)
    }
}

impl State {
    /// Applies [`Op::CloseSnapshot`].
    pub(super) fn close_snapshot(&mut self, snapshot: u64) {
        if let Some(snapshot) = self.snapshots.get_mut(&snapshot)
            && let Some(log) = self.topics.get(&snapshot.topic)
        {
            snapshot.close(log);
        }
    }

    /// Applies [`Op::Restore`].
    pub(super) fn restore(
        &mut self,
        topic: u64,
        sequences: Range<u64>,
        holdings: &Holdings,
        now_ms: u64,
    ) -> Result<(), LogError> {
        self.tick(now_ms);
        let Some(log) = self.topics.get_mut(&topic) else { return Ok(()) };
        // Otherwise topic retention began in an earlier batch.
        if log.retained_from >= sequences.start {
            log.retained_from = log.retained_from.max(holdings.of(&[Holder::Topic]).next(0).unwrap_or(sequences.end));
        }
        for (id, snapshot) in self.snapshots.iter_mut().filter(|(_, snapshot)| snapshot.topic == topic) {
            snapshot.narrow(sequences.end, &holdings.of(&[Holder::Snapshot(*id), Holder::SnapshotTail(*id)]));
        }
        for id in log.attached.values() {
            if let Some(slot) = self.queues.get_mut(id) {
                slot.queue.narrow(log, sequences.clone(), holdings);
            }
        }
        for (id, attempts) in &holdings.attempts {
            for (sequence, attempts) in attempts {
                while !self.prepare(*id, Need::Replay(&[*sequence]), now_ms, &mut Effects::default())? {}
                if let Ok((queue, log)) = self.queue(*id) {
                    queue.set_attempts(log, *sequence, *attempts, now_ms);
                }
            }
        }
        Ok(())
    }
}
