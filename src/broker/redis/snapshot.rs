//! Snapshots. A snapshot is stored in its topic's slot: copies of the messages that were unacknowledged, and the last message ID
//! before it. From then on, the topic's log keeps everything.

use std::sync::Arc;

use redis::{Cmd, Value, cmd};

use super::{
    connection::Request,
    keys::topic_key,
    node::{Node, bytes},
    queue::QueueView,
    slots::slot_of,
    survey::{COPY_BATCH, Source, Survey},
};
use crate::broker::{EngineError, QueueRef, TopicRef};

/// How often a snapshot is begun anew because a seek has put another index in the place of the one that was copied.
const SNAPSHOT_TRIES: usize = 10;

impl Node {
    /// Copies a queue's unacknowledged messages.
    pub async fn take_snapshot(self: &Arc<Self>, snapshot: u64, queue: &QueueRef) -> Result<(), EngineError> {
        let (topic, _) = self.topic_of(queue).await?.ok_or(EngineError::Gone)?;
        let mark = self.mark(slot_of(&topic)).await?;
        let view = self.queue(queue).await?;
        let id = format!("{snapshot:x}");
        let name = format!("{topic}:sn:{id}");
        let opened = self
            .on_topic(&topic, "landline_open_snapshot", |call| {
                call.arg(&id);
            })
            .await?;
        let boundary = opened.first().map(bytes).transpose()?.and_then(|t| std::str::from_utf8(t).ok()?.parse::<u64>().ok());
        let boundary = boundary.ok_or_else(|| EngineError::Damaged("a snapshot has no boundary".into()))?;
        for _ in 0..SNAPSHOT_TRIES {
            // What an attempt that was broken off left.
            self.remove_snapshot(&topic, &id, true).await?;
            let holder = format!("{:016x}", rand::random::<u64>());
            let survey = self.survey(&view, &holder, &id, Some(boundary)).await?;
            let copied = self.copy_out(&view, &topic, &name, &survey, boundary).await;
            let whole = self.release_index(&view, &holder).await?;
            copied?;
            if whole {
                return self.barrier(slot_of(&topic), &topic, mark).await;
            }
        }
        Err(EngineError::Unavailable("repeatedly interrupted by seeks of the subscription".into()))
    }

    async fn copy_out(
        &self,
        queue: &QueueView,
        topic: &str,
        name: &str,
        survey: &Survey,
        boundary: u64,
    ) -> Result<(), EngineError> {
        let mut wanted = Vec::new();
        for entry in self.entries(&format!("{}:cx", queue.key), &queue.key, survey.next_seq).await? {
            if entry.first_id > boundary {
                continue; // in the topic's log
            }
            let indexes: Vec<u16> = (0..entry.count).filter(|index| survey.is_unacked(entry.sequence, *index)).collect();
            if !indexes.is_empty() {
                wanted.push(Source { entry, indexes });
            }
        }
        for sources in wanted.chunks(COPY_BATCH) {
            let mut writes = Vec::new();
            for (source, chunk) in sources.iter().zip(self.chunks(&queue.key, sources.iter().map(|s| &s.entry)).await?) {
                let Some(chunk) = chunk else { continue };
                let id = self.payload_id();
                let part = chunk.part(id, &source.indexes);
                let mut set = cmd("SET");
                set.arg(format!("{topic}:p:{id:016x}")).arg(part.payload.as_slice());
                let mut add = cmd("XADD");
                add.arg(name).arg("*").arg("d").arg(source.entry.describe(&part));
                writes.extend([set, add]);
            }
            if !writes.is_empty() {
                self.shards.call(slot_of(topic), &Request::Atomic(writes)).await?;
            }
        }
        Ok(())
    }

    /// Forgets a snapshot, and what the topic kept only for it.
    pub async fn drop_snapshot(self: &Arc<Self>, snapshot: u64, topic: &TopicRef) -> Result<(), EngineError> {
        let key = topic_key(topic);
        self.remove_snapshot(&key, &format!("{snapshot:x}"), false).await?;
        self.purge_later(key);
        Ok(())
    }

    /// Removes what was stored for a snapshot that could not be completed.
    pub async fn abandon_snapshot(self: &Arc<Self>, snapshot: u64, queue: &QueueRef) -> Result<(), EngineError> {
        let (topic, _) = self.topic_of(queue).await?.ok_or(EngineError::Gone)?;
        self.remove_snapshot(&topic, &format!("{snapshot:x}"), false).await?;
        self.purge_later(topic);
        Ok(())
    }

    /// Removes a snapshot, or only what was copied for it.
    async fn remove_snapshot(&self, topic: &str, snapshot: &str, only_copies: bool) -> Result<(), EngineError> {
        let call = |call: &mut Cmd| {
            call.arg(snapshot).arg(u8::from(only_copies));
        };
        while let Some(Value::Int(1)) = self.on_topic(topic, "landline_drop_snapshot", call).await?.first() {}
        Ok(())
    }
}
