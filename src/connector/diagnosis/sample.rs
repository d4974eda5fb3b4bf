//! What a diagnosis knows about the oldest messages of a backlog.

use std::collections::HashSet;

use super::Diagnostics;
use crate::{
    broker::DeliveryState,
    connector::{
        ConnectorError,
        encryption::{KeyLabel, key_of},
        observer::protected::{FromBacklog, Protected},
        operations::{
            backlog::Schedule,
            peek::{PeekedMessage, no_memory},
        },
        selector::Selector,
    },
    model::{Subscription, SubscriptionName},
    rules::dead_letter,
};

/// How many of the oldest messages are examined.
const SAMPLE_MESSAGES: usize = 1000;
/// How many searches may pass over scheduled messages to find those.
const SAMPLE_SEARCHES: usize = 5;

pub(super) struct Sampled {
    pub place: u64,
    pub standing: DeliveryState,
    pub failures: u32,
    pub message_id: String,
    pub publish_time_ms: u64,
    pub ordering_key: Option<Protected<String, FromBacklog>>,
    /// The subscription that the attributes of a dead letter name. Any publisher can set those.
    pub source: Option<Protected<SubscriptionName, FromBacklog>>,
    /// The version that this node would need to decrypt the message.
    pub missing_key: Option<KeyLabel>,
}

impl From<PeekedMessage> for Sampled {
    fn from(peeked: PeekedMessage) -> Self {
        let PeekedMessage { place, standing, failures, message_id, publish_time_ms, message } = peeked;
        let ordering_key = Some(message.ordering_key()).filter(|key| !key.is_empty()).map(|key| key.to_owned().into());
        let source = dead_letter::source_of(&message).map(Protected::from);
        Self { place, standing, failures, message_id, publish_time_ms, ordering_key, source, missing_key: key_of(message.wire()) }
    }
}

impl Diagnostics {
    /// The oldest messages, except those that wait for their time or behind such a message of their ordering key.
    pub(super) async fn sample(&self, subscription: &Subscription) -> Result<Vec<Sampled>, ConnectorError> {
        let schedule = Schedule::new(subscription, self.broker.now_ms());
        let mut waiting_keys = HashSet::new();
        let mut is_due = |peeked: &PeekedMessage| {
            let key = if subscription.enable_message_ordering { peeked.message.ordering_key() } else { "" };
            let is_scheduled = schedule.due_ms_of(peeked).is_some();
            if is_scheduled && !key.is_empty() {
                waiting_keys.insert(key.to_owned());
            }
            !is_scheduled && !waiting_keys.contains(key)
        };

        let mut sample = Vec::new();
        let mut from = 0;
        for _ in 0..SAMPLE_SEARCHES {
            let found = match self.operations.search(&subscription.name, &Selector::default(), from, SAMPLE_MESSAGES).await {
                Err(error) if error == no_memory() => break,
                found => found?,
            };
            sample.extend(found.messages.into_iter().filter(&mut is_due).map(Sampled::from));
            match found.next {
                Some(next) if sample.is_empty() => from = next,
                _ => break,
            }
        }

        // These leave the backlog by themselves.
        sample.retain(|sampled| !sampled.missing_key.as_ref().is_some_and(|label| self.encryption.is_erased(label.id)));
        Ok(sample)
    }
}
