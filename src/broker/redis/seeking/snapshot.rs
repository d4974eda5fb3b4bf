//! Snapshots. A snapshot is stored in its topic's slot: an index of the messages that were unacknowledged, and the last message ID
//! before it. From then on, the topic's log keeps everything.
//!
//! Several nodes can be asked to take the same snapshot. One copies under the lock of `lua/snapshot.lua`, and the others wait
//! until it has finished or its lock has expired.

use std::{convert::Infallible, time::Duration};

use redis::{Cmd, cmd};

use super::{
    Seeking,
    pages::{Page, Pages, index_of},
};
use crate::{
    broker::{
        EngineError, QueueRef,
        redis::{
            calls::{self, HeldIndex, SnapshotLock, WithPayloads, set_payload},
            chunk::Entry,
            executor::Writer,
            keys,
            permits::Intent,
            queues::{cleanups::RENEWAL_INTERVAL, view::QueueView},
        },
    },
    util::retry::Backoff,
};

/// A run starts over if it loses its lock or copies, or if a seek changes the queue that it reads.
const MAX_RUNS: usize = 10;
const LOCK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// One attempt to copy a backlog. Its calls fail with [`EngineError::Stale`] if it has to start over.
struct Run<'a, 'e> {
    seeking: &'a Seeking,
    writer: &'a Writer<'e>,
    queue: &'a QueueView,
    topic: &'a str,
    snapshot: &'a str,
    id: String,
}

impl Run<'_, '_> {
    async fn execute(&self, intent: Intent<'_>) -> Result<(), EngineError> {
        let Some(boundary) = self.lock(intent).await? else { return Ok(()) };

        tokio::select! {
            copied = self.copy_and_seal(boundary) => copied,
            never = self.renew_lock() => match never {},
        }
    }

    /// Waits for the lock. Returns the last message ID before the snapshot, or `None` if there is nothing left to do.
    async fn lock(&self, intent: Intent<'_>) -> Result<Option<u64>, EngineError> {
        let open = |permit| self.writer.run(self.topic, calls::OpenSnapshot { snapshot: self.snapshot, run: &self.id, permit });

        let mut backoff = LOCK_BACKOFF;
        loop {
            match intent.write_if_pending(&self.seeking.executor, self.topic, self.snapshot, open).await? {
                None | Some(SnapshotLock::Complete) => return Ok(None),
                Some(SnapshotLock::HeldByOther) => backoff.wait().await,
                Some(SnapshotLock::Acquired(boundary)) => return Ok(Some(boundary)),
            }
        }
    }

    /// Failures are left to the next write, which checks the lock.
    async fn renew_lock(&self) -> Infallible {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            let _ = self.add(Vec::new(), &[]).await;
        }
    }

    async fn add(&self, payloads: Vec<Cmd>, entries: &[Vec<u8>]) -> Result<u64, EngineError> {
        let call = calls::AddToSnapshot { snapshot: self.snapshot, run: &self.id, queue: &self.queue.key, entries };
        self.seeking.executor.run(self.topic, WithPayloads { payloads, call }).await
    }

    /// Spares the next run the wait for the lock's expiry.
    async fn unlock(&self) {
        let lock = keys::snapshot_lock(self.topic, self.snapshot);
        let _ = self.seeking.executor.essential_write("HDEL", &lock, &[&self.id]).await;
    }

    async fn copy_and_seal(&self, boundary: u64) -> Result<(), EngineError> {
        let clear = calls::ClearSnapshot { snapshot: self.snapshot, run: &self.id };
        while self.seeking.executor.run(self.topic, clear).await?.has_more {}

        let cleanup = self.seeking.record_holder(self.queue, &self.id).await?;
        let held = self.seeking.pin_index(self.queue, &self.id, Some(self.snapshot), Some(boundary)).await?;
        let copied = self.copy(&held, boundary).await;
        let was_held = self.seeking.release_index(self.queue, &self.id, &held).await?;
        let _ = cleanup.run().await;

        let copied = copied?;
        if !was_held {
            return Err(EngineError::Stale);
        }

        self.writer.run(self.topic, calls::SealSnapshot { snapshot: self.snapshot, run: &self.id, entries: copied }).await
    }

    /// Returns the number of entries that it has added.
    async fn copy(&self, held: &HeldIndex, boundary: u64) -> Result<usize, EngineError> {
        let Self { seeking, queue, topic, .. } = self;

        // The topic's log has the later messages.
        let end = held.next_seq;
        let index = index_of(queue).selecting(move |entry| entry.sequence < end && entry.first_id <= boundary);
        let mut pages = Pages::new(seeking, vec![index]).await?;

        let mut copied = 0;
        while let Some(page) = pages.next().await? {
            let unacked = self.find_unacked(&page, held).await?;
            let entries: Vec<_> = unacked.iter().map(|(entry, _)| *entry).collect();
            let chunks = seeking.queues.chunks(&queue.key, &entries).await?;

            let mut payloads = Vec::new();
            let mut copies = Vec::new();
            for ((entry, indexes), chunk) in unacked.into_iter().zip(chunks) {
                let Some(chunk) = chunk.filter(|chunk| !chunk.lacks_any(&indexes)) else { continue };
                let mut part = chunk.part(seeking.executor.identity.payload_id(), &indexes);
                match entry.shared_id().filter(|_| indexes.len() == usize::from(entry.count)) {
                    Some(id) => part.refer_to(id),
                    None => payloads.push(set_payload(topic, &part)),
                }
                copies.push(entry.describe(&part));
            }

            copied += self.add(payloads, &copies).await? as usize;
        }
        Ok(copied)
    }

    /// Returns entries with the indexes of their unacknowledged messages. A message that is acknowledged during the snapshot may
    /// or may not be included.
    async fn find_unacked<'p>(&self, page: &'p Page<'_>, held: &HeldIndex) -> Result<Vec<(&'p Entry, Vec<u16>)>, EngineError> {
        let entries = page.entries.iter().map(|(_, entry)| entry);
        let (touched, untouched): (Vec<_>, Vec<_>) = entries.partition(|entry| entry.sequence < held.first_untouched);
        let states = self.seeking.states(self.queue, &touched).await?;

        let mut unacked: Vec<(_, Vec<u16>)> = Vec::new();
        for (entry, state) in touched.into_iter().zip(states) {
            unacked.push((entry, (0..entry.count).filter(|index| state.is_unacked((*index).into())).collect()));
        }
        unacked.retain(|(_, indexes)| !indexes.is_empty());

        unacked.extend(untouched.into_iter().map(|entry| (entry, (0..entry.count).collect())));
        Ok(unacked)
    }
}

impl Seeking {
    /// Copies a queue's unacknowledged messages to the topic with this key.
    pub async fn take_snapshot(
        &self,
        writer: &Writer<'_>,
        intent: Intent<'_>,
        snapshot: u64,
        queue: &QueueView,
        topic: &str,
    ) -> Result<(), EngineError> {
        let snapshot = &keys::snapshot_name(snapshot);
        for _ in 0..MAX_RUNS {
            let id = format!("{:016x}", rand::random::<u64>());
            let run = Run { seeking: self, writer, queue, topic, snapshot, id };
            let Err(error) = Box::pin(run.execute(intent)).await else { return Ok(()) };

            run.unlock().await;
            if error != EngineError::Stale {
                return Err(error);
            }
        }
        Err(EngineError::Unavailable("the snapshot was repeatedly interrupted by seeks or failovers".into()))
    }

    /// Whether a run holds the snapshot's lock.
    pub async fn is_copying_snapshot(&self, snapshot: u64, queue: &QueueRef) -> Result<bool, EngineError> {
        let queue = self.queues.view(queue).await?;
        let topic = self.queues.topic_of(&queue).await?.ok_or(EngineError::Gone)?;
        self.executor.exists(&keys::snapshot_lock(&topic, &keys::snapshot_name(snapshot))).await
    }

    pub(super) async fn has_snapshot(&self, topic: &str, snapshot: &str) -> Result<bool, EngineError> {
        self.executor.query(topic, cmd("HEXISTS").arg(keys::snapshots(topic)).arg(snapshot)).await
    }

    /// Copies a snapshot's part of the log into its index, after which it needs the log no longer.
    pub async fn close_snapshot(&self, writer: &Writer<'_>, snapshot: u64, topic: &str) -> Result<(), EngineError> {
        let snapshot = &keys::snapshot_name(snapshot);
        let mut before = None::<String>;
        loop {
            before = writer.run(topic, calls::CloseSnapshot { snapshot, before: before.as_deref() }).await?.next;
            if before.is_none() {
                return Ok(());
            }
        }
    }

    /// Removes a snapshot and its copies from the topic with this key.
    pub async fn drop_snapshot(&self, writer: &Writer<'_>, snapshot: u64, topic: &str) -> Result<(), EngineError> {
        let snapshot = &keys::snapshot_name(snapshot);
        while writer.run(topic, calls::DropSnapshot { snapshot }).await?.has_more {}

        self.released_topics.lock().insert(topic.to_owned());
        Ok(())
    }
}
