//! Decrypts leased messages. One whose key is missing is deferred, which uses no attempt and holds back only its ordering key.

use std::{collections::HashSet, sync::atomic::Ordering::Relaxed};

use super::{
    Delivery,
    batch::{LeaseBatch, Verdict},
    subscription_state::SubscriptionState,
};
use crate::{
    broker::Leased,
    connector::{
        SubscriptionEntry,
        encryption::{key_id_of, key_of},
    },
    model::{EncodedMessage, meter::add},
};

/// A message is leased again after this long, to see whether its key has arrived.
const MIN_WAIT_MS: u64 = 2000;
const MAX_WAIT_MS: u64 = 300_000;
/// The wait grows by a millisecond for each message and for this many bytes, so that a large backlog does not keep the broker busy.
const BYTES_PER_MS: u64 = 10_000;

pub(super) fn is_encrypted(leased: &Leased) -> bool {
    EncodedMessage::ciphertext_of(&leased.message).is_some()
}

impl Delivery {
    /// Returns how many messages have left the batch. `delivers` tells that the others go to a recipient.
    pub(super) async fn decrypt(
        &self,
        state: &SubscriptionState,
        entry: &SubscriptionEntry,
        batch: &mut LeaseBatch,
        delivers: bool,
    ) -> usize {
        state.has_encrypted_messages.store(true, Relaxed);
        let mut decryptor = self.node.encryption.decryptor();
        let mut has_unreadable = false;
        for leased in &mut batch.messages {
            match decryptor.decrypt(&leased.message) {
                Some(message) => leased.message = message,
                None => has_unreadable |= is_encrypted(leased),
            }
        }
        if !has_unreadable {
            return 0;
        }

        let stats = self.node.broker.stats(&entry.queue).await.unwrap_or_default();
        let wait_ms = (MIN_WAIT_MS + stats.undelivered_messages + stats.backlog_bytes / BYTES_PER_MS).min(MAX_WAIT_MS);
        let verdicts = self.judge_unreadable(state, entry, &batch.messages, self.node.broker.now_ms() + wait_ms, delivers);

        let count = verdicts.iter().filter(|verdict| **verdict != Verdict::Keep).count();
        batch.decide(verdicts).write().await;
        self.observer.traffic.mark_changed(entry.queue.incarnation);
        count
    }

    /// The verdicts for a batch in which some messages are still encrypted.
    fn judge_unreadable(
        &self,
        state: &SubscriptionState,
        entry: &SubscriptionEntry,
        messages: &[Leased],
        until_ms: u64,
        delivers: bool,
    ) -> Vec<Verdict> {
        let encryption = &self.node.encryption;
        let (mut kept_keys, mut waiting_keys) = (HashSet::<&str>::new(), HashSet::<&str>::new());
        let mut verdicts = Vec::with_capacity(messages.len());

        for leased in messages {
            let key = Some(EncodedMessage::ordering_key_of(&leased.message));
            let key = key.filter(|key| entry.subscription.enable_message_ordering && !key.is_empty());

            verdicts.push(if key.is_some_and(|key| waiting_keys.contains(key)) {
                Verdict::Release
            } else if !is_encrypted(leased) {
                kept_keys.extend(key);
                Verdict::Keep
            } else if !entry.accepts_stored(&leased.message) {
                Verdict::Ack
            } else if key_id_of(&leased.message).is_some_and(|id| encryption.is_erased(id)) {
                self.count_erased(&entry.subscription.name, 1);
                Verdict::Ack
            } else if !delivers && key.is_some_and(|key| kept_keys.contains(key)) {
                // Releasing the earlier message of its key would undo a deferral, and reading ahead would never end.
                Verdict::Keep
            } else {
                self.report_unreadable(state, entry, leased);
                waiting_keys.extend(key);
                Verdict::Defer { until_ms }
            });
        }
        verdicts
    }

    fn report_unreadable(&self, state: &SubscriptionState, entry: &SubscriptionEntry, leased: &Leased) {
        let (encryption, subscription) = (&self.node.encryption, entry.subscription.name.as_str());
        let label = key_of(&leased.message);
        add(&encryption.counters.deferred_messages, 1);

        if state.warnings.is_due() {
            let (message_id, _) = EncodedMessage::sealed(&leased.message).unwrap_or_default();
            let key = label.as_ref().map(ToString::to_string);
            tracing::warn!(subscription, message_id, key, "a message waits, because this node lacks its key or it is corrupt");
        }
        if let Some(label) = label {
            encryption.record_waiting_message(subscription, label);
        }
    }
}
