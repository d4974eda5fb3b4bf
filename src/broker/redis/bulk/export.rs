//! Reads the copies of each publish and combines them into one set of messages. Nothing is written to Redis.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use redis::{Value, cmd};

use super::unexpected;
use crate::broker::{
    EngineError, TopicRef,
    engine::bulk::{Attempts, BATCH_BYTES, BATCH_MESSAGES, Batch, Export, Holder, Members, Scope},
    redis::{
        calls::{self, EntryState},
        chunk::{Chunk, Entry},
        codec::{Reader, foreign_data},
        keys::{self, topic_key},
        merge::{Copies, Index, Merge, Publish},
        node::Node,
    },
};

/// Bounds the time for which one call occupies Redis.
const BATCH_PUBLISHES: usize = 512;
/// How often one batch is started again because a seek rebuilt an index.
const MAX_RESTARTS: usize = 20;

/// The messages of a publish, by their distance from its first ID.
#[derive(Default)]
struct Combined {
    messages: Vec<Option<Bytes>>,
    holders: BTreeMap<Holder, Members>,
    attempts: Vec<(u64, usize, Attempts)>,
    /// The size of the largest copy whose payload is missing.
    lost: u16,
}

impl Combined {
    /// Adds the messages of a chunk whose indexes are `held`.
    fn add(&mut self, holder: Holder, chunk: &Chunk, held: impl Fn(usize) -> bool) {
        // Compaction leaves acknowledged messages empty.
        for (_, (offset, wire)) in chunk.messages().enumerate().filter(|(index, (_, wire))| held(*index) && !wire.is_empty()) {
            self.messages.resize(self.messages.len().max(offset + 1), None);
            self.messages[offset].get_or_insert_with(|| Bytes::copy_from_slice(wire));
            self.holders.entry(holder).or_default().insert(offset);
        }
    }

    fn add_queue(&mut self, queue: u64, chunk: &Chunk, state: &EntryState) -> Result<(), EngineError> {
        self.add(Holder::Unacked(queue), chunk, |index| state.is_unacked(index));
        self.add(Holder::Acked(queue), chunk, |index| state.is_retained(index));

        let offsets: Vec<usize> = chunk.messages().map(|(offset, _)| offset).collect();
        for &(index, attempts) in &state.attempts {
            self.attempts.push((queue, *offsets.get(index).ok_or_else(unexpected)?, attempts));
        }
        Ok(())
    }

    fn append_to(self, batch: &mut Batch, (time_ms, first_id): Publish) -> Result<(), EngineError> {
        batch.corrupt += u64::from(self.lost);

        let mut indexes = Vec::with_capacity(self.messages.len());
        for (id, message) in (first_id..).zip(self.messages) {
            indexes.push(message.is_some().then_some(batch.messages.len()));
            message.map_or(Ok(()), |wire| batch.push(id, time_ms, wire))?;
        }
        let index_of = |offset: usize| indexes.get(offset).copied().flatten();
        for (holder, offsets) in self.holders {
            let members = batch.holders.entry(holder).or_default();
            offsets.iter().filter_map(index_of).for_each(|index| members.insert(index));
        }
        for (queue, offset, attempts) in self.attempts {
            batch.attempts.extend(index_of(offset).map(|index| ((queue, index), attempts)));
        }
        Ok(())
    }
}

/// An upper bound on the size of a publish: its largest copy without gaps, and all parts that a filter selected.
fn size(copies: &Copies, measure: fn(&Entry) -> usize) -> usize {
    let sizes = |gaps| copies.iter().filter(move |(_, entry)| entry.has_gaps() == gaps).map(|(_, entry)| measure(entry));
    sizes(false).max().unwrap_or(0) + sizes(true).sum::<usize>()
}

impl Node {
    /// The topic's clock can be ahead of the server's.
    pub(in crate::broker::redis) async fn last_published_ms(&self, topic: &TopicRef) -> Result<u64, EngineError> {
        let key = topic_key(topic);
        let state: Option<Bytes> = self.executor.query(&key, cmd("HGET").arg(&key).arg("s")).await?;

        // The state begins with the last ID and the last publish time.
        state.map_or(Ok(0), |state| Reader(state.get(8..).unwrap_or_default()).u64())
    }
}

pub struct Exporter {
    node: Arc<Node>,
    indexes: Vec<Index>,
    /// Topic retention covers the log from this time on.
    retained_from_ms: u64,
    /// Each snapshot holds the log above this ID.
    boundaries: Vec<(u64, u64)>,
    /// The retention period of each queue.
    retention_ms: HashMap<u64, u64>,
    until_ms: u64,
    exported: Publish,
    merge: Option<Merge>,
}

impl Exporter {
    pub async fn new(node: Arc<Node>, scope: &Scope) -> Result<Self, EngineError> {
        let topic = topic_key(&scope.topic);
        let log = Index::new(Holder::Topic, topic.clone(), keys::index(&topic));
        let last_ms = node.last_published_ms(&scope.topic).await?;
        node.executor.learn_time().await?;
        let (now_ms, mut indexes, mut boundaries) = (node.executor.clock.now_ms(), Vec::new(), Vec::new());
        indexes.extend(scope.includes_log.then_some(log));
        let kept = node.executor.run(&topic, calls::ReadRetention { snapshot: None }).await?;
        let retained_from_ms = match kept.retention_ms {
            0 => u64::MAX,
            retention_ms => kept.since_ms.max((now_ms + 1).saturating_sub(retention_ms)),
        };
        for id in &scope.snapshots {
            let name = keys::snapshot_name(*id);
            let kept = node.executor.run(&topic, calls::ReadRetention { snapshot: Some(&name) }).await?;
            boundaries.extend(kept.boundary.map(|boundary| (*id, boundary)));
            indexes.push(Index::new(Holder::Snapshot(*id), topic.clone(), keys::snapshot(&topic, &name)));
        }
        for (config, _) in &scope.queues {
            let key = node.queues.view(&config.queue).await?.key.to_string();
            indexes.push(Index::new(Holder::Unacked(config.queue.incarnation), key.clone(), keys::index(&key)));
        }

        let retention_ms = scope.queues.iter().map(|(config, _)| (config.queue.incarnation, config.retention_ms)).collect();
        let until_ms = last_ms.max(now_ms);
        Ok(Self { node, indexes, retained_from_ms, boundaries, retention_ms, until_ms, exported: (0, 0), merge: None })
    }

    /// After an error the next call makes a new merge, which continues after the last batch.
    async fn read_batch(&mut self) -> Result<Option<Batch>, EngineError> {
        let mut merge = match self.merge.take() {
            Some(merge) => merge,
            None => Merge::new(&self.node.executor, &mut self.indexes, self.exported, self.until_ms).await?,
        };
        let (mut publishes, mut entries) = (BTreeMap::new(), BTreeMap::<usize, Vec<Entry>>::new());
        let (mut messages, mut bytes) = (0, 0);
        while publishes.len() < BATCH_PUBLISHES && messages < BATCH_MESSAGES && bytes < BATCH_BYTES {
            let Some((publish, copies)) = merge.next(&self.node.executor, &self.indexes).await? else { break };
            messages += size(&copies, |entry| entry.count.into());
            bytes += size(&copies, |entry| entry.bytes as usize);
            publishes.insert(publish, Combined::default());
            copies.into_iter().for_each(|(index, entry)| entries.entry(index).or_default().push(entry));
        }
        let Some(&last) = publishes.keys().next_back() else { return Ok(None) };
        for (index, entries) in entries {
            match self.read_chunks(&self.indexes[index], &entries, &mut publishes).await {
                Err(EngineError::Gone) => {}
                result => result?,
            }
        }
        let mut batch = Batch::default();
        publishes.into_iter().try_for_each(|(publish, combined)| combined.append_to(&mut batch, publish))?;
        (self.exported, self.merge) = (last, Some(merge));
        Ok(Some(batch))
    }

    async fn read_chunks(
        &self,
        index: &Index,
        entries: &[Entry],
        into: &mut BTreeMap<Publish, Combined>,
    ) -> Result<(), EngineError> {
        let names = self.node.queues.payload_keys(&index.key).await?;
        let mut states = Vec::new();
        if let Holder::Unacked(_) = index.holder {
            let entries: Vec<_> = entries.iter().map(|entry| (entry.sequence, entry.count)).collect();
            states = self.node.executor.run(&index.key, calls::ExportStates { entries: &entries }).await?;
        }

        // This comes last, because it also checks that no seek has rebuilt the index.
        let gets = entries.iter().map(|entry| cmd("GET").arg(entry.payload_key(&names)).clone()).collect();
        let payloads = index.read(&self.node.executor, gets).await?;

        let mut missing = Vec::new();
        for (at, (entry, payload)) in entries.iter().zip(payloads).enumerate() {
            let Value::BulkString(payload) = payload else {
                missing.push(entry);
                continue;
            };
            let chunk = Chunk::read(entry, payload.into()).map_err(|_| foreign_data(&entry.payload_key(&names)))?;
            let combined = into.entry((entry.publish_ms, entry.first_id)).or_default();
            match index.holder {
                Holder::Unacked(queue) => combined.add_queue(queue, &chunk, states.get(at).ok_or_else(unexpected)?)?,
                Holder::Topic => {
                    combined.add(Holder::Topic, &chunk, |_| entry.publish_ms >= self.retained_from_ms);
                    for (snapshot, boundary) in &self.boundaries {
                        combined.add(Holder::SnapshotTail(*snapshot), &chunk, |_| entry.first_id > *boundary);
                    }
                }
                holder => combined.add(holder, &chunk, |_| true),
            }
        }

        for entry in self.find_lost(index, missing).await? {
            let combined = into.entry((entry.publish_ms, entry.first_id)).or_default();
            combined.lost = combined.lost.max(entry.count);
        }
        Ok(())
    }

    /// Takes entries whose payload was missing. An ack or a trim removes the entry too, so one that remains has lost its messages.
    async fn find_lost<'e>(&self, index: &Index, mut missing: Vec<&'e Entry>) -> Result<Vec<&'e Entry>, EngineError> {
        // An entry that expires during a seek can return without its payload.
        if let Holder::Unacked(queue) = index.holder {
            let now_ms = self.node.executor.clock.now_ms();
            missing.retain(|entry| entry.publish_ms + self.retention_ms[&queue] > now_ms);
        }

        if missing.is_empty() { Ok(missing) } else { index.remaining(&self.node.executor, &missing).await }
    }
}

#[async_trait]
impl Export for Exporter {
    async fn next(&mut self) -> Result<Option<Batch>, EngineError> {
        for _ in 0..MAX_RESTARTS {
            match self.read_batch().await {
                Err(EngineError::Stale) => {}
                result => return result,
            }
        }
        Err(EngineError::Unavailable("repeatedly interrupted by seeks".into()))
    }
}
