//! The copies of one atomic publish for the queues whose filters accept only some of its messages.
//!
//! Small copies are part of the publish's transaction. Large ones would not fit a node's memory together, so they are staged:
//! written beforehand, a few at a time, with an expiry that the publish removes.

use std::sync::Arc;

use redis::{Cmd, cmd};

use crate::{
    broker::{
        EngineError, Target,
        redis::{
            calls,
            calls::{Recipient, set_payload},
            codec::encode_chunk,
            executor::Executor,
            keys,
            queues::{spawn_if_running, view::QueueView},
        },
    },
    model::EncodedMessage,
};

/// The memory budget counts only the request, so this limits the copies that a node holds for one topic.
pub(super) const COPIES_IN_FLIGHT_BYTES: usize = 4 << 20;
/// Staged copies expire after this if their node fails. A publish that takes longer fails.
const STAGED_MS: u64 = 120_000;

/// Dropping it frees the staged copies, which could otherwise keep Redis full until they expire.
pub(super) struct Copies<'a> {
    /// One for each target of [`prepare`](Self::prepare).
    pub recipients: Vec<Recipient>,
    executor: &'a Arc<Executor>,
    topic: &'a str,
    staged_keys: Vec<String>,
}

impl<'a> Copies<'a> {
    pub fn new(executor: &'a Arc<Executor>, topic: &'a str) -> Self {
        Self { recipients: Vec::new(), executor, topic, staged_keys: Vec::new() }
    }

    pub fn are_staged(&self) -> bool {
        !self.staged_keys.is_empty()
    }

    /// Returns the commands for the transaction. Either all copies are staged or none, so that all expire if one is missing.
    /// Staged copies also serve the next call of the same publish.
    pub async fn prepare(
        &mut self,
        messages: &[EncodedMessage],
        targets: &[(&Target, &Arc<QueueView>)],
    ) -> Result<Vec<Cmd>, EngineError> {
        if self.are_staged() {
            return Ok(Vec::new());
        }
        self.recipients.clear();

        let mut unsent = Vec::new();
        let mut unsent_bytes = 0;
        for (target, queue) in targets {
            let mut recipient = Recipient { seen: queue.seen(), confirmed: queue.confirmed.get(), chunk: None };
            if !target.filtered.is_empty() {
                let part = encode_chunk(self.executor.identity.payload_id(), messages, &target.filtered);
                let part = part.ok_or_else(|| EngineError::Corrupt("a recipient of a publish has no messages".into()))?;
                unsent_bytes += part.payload.len();
                unsent.push((keys::payload(&queue.key, part.id), set_payload(&queue.key, &part)));
                recipient.chunk = Some(part.description);
            }
            self.recipients.push(recipient);

            if unsent_bytes >= COPIES_IN_FLIGHT_BYTES {
                self.stage(&mut unsent).await?;
                unsent_bytes = 0;
            }
        }

        if self.are_staged() && !unsent.is_empty() {
            self.stage(&mut unsent).await?;
        }
        Ok(unsent.into_iter().map(|(_, set)| set).collect())
    }

    async fn stage(&mut self, unsent: &mut Vec<(String, Cmd)>) -> Result<(), EngineError> {
        let (keys, payloads): (Vec<_>, _) = unsent.drain(..).unzip();
        self.staged_keys.extend(keys);
        Box::pin(self.executor.run(self.topic, calls::StagePayloads { payloads, expiry_ms: STAGED_MS })).await
    }

    /// The publish has succeeded.
    pub fn keep(mut self) {
        self.staged_keys.clear();
    }
}

impl Drop for Copies<'_> {
    fn drop(&mut self) {
        if !self.are_staged() {
            return;
        }

        // XX spares a copy that was published after all, because that has no expiry.
        let commands = self.staged_keys.iter().map(|key| cmd("PEXPIRE").arg(key).arg(0).arg("XX").clone()).collect();
        let executor = self.executor.clone();
        let topic = self.topic.to_owned();
        spawn_if_running(async move {
            // A full Redis would reject them in a transaction.
            if let Err(error) = executor.query_all::<bool>(&topic, commands).await {
                tracing::debug!(%error, "cannot free the staged copies of a publish");
            }
        });
    }
}
