//! Publishes the entries of a topic's stream. An entry is deleted only after it is durably published or rejected, and every
//! batch starts at the oldest entry, so a failure can repeat entries but never skips or reorders them.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    BATCH_BYTES, BATCH_MESSAGES, entry,
    lock::{Halt, LockedStream},
};
use crate::{
    broker::engine::streams::{Direction, Entry, Fields},
    budget::Permit,
    connector::{
        ConnectorError,
        delivery::Delivery,
        publish::{PublishRequest, check_encoded_size, outbox::reason},
    },
    model::{TopicName, meter::add},
};

/// An entry is in memory as it was read, as a message, and as the broker writes it.
const COPIES: usize = 3;
/// The bytes of the smallest batch.
const MIN_BATCH_BYTES: usize = 16 * 1024;
/// How long to wait for memory before the lock is renewed.
const MEMORY_WAIT: Duration = Duration::from_secs(2);

pub(super) struct Inbound {
    delivery: Arc<Delivery>,
    name: TopicName,
    source: LockedStream,
    /// Invalid entries that are not in the rejects stream yet.
    rejected: Vec<Fields>,
    /// Published and invalid entries that are not deleted yet.
    finished: Vec<String>,
}

impl Inbound {
    pub fn open(delivery: Arc<Delivery>, name: TopicName) -> Option<Self> {
        let channel: Arc<str> = name.short().into();
        let stream = delivery.node.broker.redis_extras()?.native_stream(Direction::Inbound, &channel)?;
        let source = LockedStream::new(stream, delivery.observer.meters.topics.get(&channel).redis_stream.clone());
        Some(Self { delivery, name, source, rejected: Vec::new(), finished: Vec::new() })
    }

    pub async fn run(mut self, stop: CancellationToken) {
        // A step is never cancelled, so an orderly shutdown causes no duplicates.
        while !stop.is_cancelled() {
            match self.step().await {
                Ok(true) => {}
                Ok(false) => _ = stop.run_until_cancelled(self.source.stream.wait()).await,
                Err(halt) => {
                    if matches!(halt, Halt::Standby) {
                        (self.rejected, self.finished) = Default::default();
                    }
                    stop.run_until_cancelled(sleep(self.source.halted(&halt))).await;
                }
            }
        }
        self.source.unlock().await;
    }

    /// Returns whether there were entries. After an error, the next call continues where this one stopped.
    async fn step(&mut self) -> Result<bool, Halt> {
        let length = self.source.lock().await?;
        if self.finished.is_empty() && length > 0 {
            let (entries, _memory) = self.read().await?;
            self.publish_valid(&entries).await?;
        }
        if self.finished.is_empty() {
            return Ok(false);
        }
        if !self.rejected.is_empty() {
            self.source.stream.reject(&self.rejected).await?;
            add(&self.source.meter.rejected, self.rejected.len() as u64);
            self.rejected.clear();
        }
        self.source.stream.remove(&self.finished).await?;
        self.finished.clear();
        Ok(true)
    }

    /// Reads as many entries as the topic's share of the memory allows, and at least one.
    async fn read(&self) -> Result<(Vec<Entry>, Permit), Halt> {
        let account = self.delivery.node.pools.requests.account(self.name.as_str());
        let mut bytes = (account.room() / COPIES / 2).clamp(MIN_BATCH_BYTES, BATCH_BYTES);
        loop {
            let mut permit = timeout(MEMORY_WAIT, account.acquire(bytes * COPIES)).await.map_err(|_| Halt::Blocked)?;
            match self.source.stream.read(BATCH_MESSAGES, bytes).await? {
                Ok(entries) => {
                    let fields = entries.iter().flat_map(|entry| &entry.fields);
                    permit.resize(fields.map(|(name, value)| name.len() + value.len()).sum::<usize>() * COPIES);
                    return Ok((entries, permit));
                }
                Err(first_bytes) => bytes = first_bytes,
            }
        }
    }

    /// A publish is all or nothing, so a rejected batch is halved until the invalid entries are isolated.
    async fn publish_valid(&mut self, entries: &[Entry]) -> Result<(), ConnectorError> {
        let mut batches = vec![entries];
        while let Some(batch) = batches.pop().filter(|batch| !batch.is_empty()) {
            match self.publish(batch).await {
                Ok(()) => self.source.transferred(batch.len()),
                // The entries wait for a new topic of this name.
                Err(error @ ConnectorError::NotFound(_)) => return Err(error),
                Err(error) => {
                    let reason = reason(error)?;
                    let [invalid] = batch else {
                        let (first, second) = batch.split_at(batch.len() / 2);
                        batches.extend([second, first]);
                        continue;
                    };
                    self.rejected.push(entry::rejection(invalid, reason));
                }
            }
            self.finished.extend(batch.iter().map(|entry| entry.id.clone()));
        }
        Ok(())
    }

    async fn publish(&self, batch: &[Entry]) -> Result<(), ConnectorError> {
        let messages = batch.iter().map(entry::to_message).collect::<Result<Vec<_>, _>>().map_err(ConnectorError::Text)?;
        check_encoded_size(messages.iter().map(|message| message.len()).sum())?;
        self.delivery.publisher.publish(PublishRequest::new(&self.name, &messages)).await.map(drop)
    }
}
