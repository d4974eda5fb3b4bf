//! Peek: shows what waits in a subscription, leased messages included, and changes nothing.

use std::time::{Duration, Instant};

use super::Operations;
use crate::{
    broker::{
        DeliveryState, EngineError, PeekRequest,
        engine::room::{Cost, Fetched, Room},
    },
    connector::{ConnectorError, selector::Selector},
    model::{EncodedMessage, SubscriptionName, text::count},
};

/// Messages of one look, and their bytes: they are in memory together, and one may have 10 MB.
const MAX_MESSAGES: usize = 100;
const MAX_BYTES: u64 = 4 * 1024 * 1024;
/// The most messages that one search returns.
pub(crate) const MAX_FOUND: usize = 1000;
/// After this long, a search returns what it has found and where to continue.
const SEARCH_TIME: Duration = Duration::from_secs(2);

/// Operators have a share of the memory of their own, so that they can look at a subscription that has used up its share.
const OWNER: &str = "operators/peek";
const COST: Cost = Cost { copies: 2, per_message: 512 };
const MEMORY_WAIT: Duration = Duration::from_secs(1);

pub(in crate::connector) fn no_memory() -> ConnectorError {
    ConnectorError::Unavailable("the node has no memory to spare for reading these messages".into())
}

/// What the console and the commands say about [`Found::unsearched`].
pub(crate) fn describe_unsearched(messages: u64) -> String {
    format!("{} could not be searched, because the node lacks an encryption key.", count(messages, "message"))
}

/// One page of search results.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub messages: Vec<PeekedMessage>,
    /// Where to continue, or `None` at the end of the backlog.
    pub next: Option<u64>,
    pub scanned: usize,
    /// The scanned messages that could match, but whose data this node cannot decrypt.
    pub unsearched: usize,
}

/// A message that was looked at.
#[derive(Debug, Clone)]
pub struct PeekedMessage {
    /// Its place in the subscription, for going on from there.
    pub place: u64,
    pub standing: DeliveryState,
    /// Deliveries that failed.
    pub failures: u32,
    pub message_id: String,
    /// Milliseconds since the epoch.
    pub publish_time_ms: u64,
    /// As it is stored, but decrypted: transforms of the subscription are applied on delivery. It has no data if its key is missing.
    pub message: EncodedMessage,
}

impl Operations {
    /// Shows up to `max` unacknowledged messages (at most 100 and about 4 MiB) from a place on, and where to go on. Those
    /// that the subscription's filter keeps out, as a seek may bring back, are left out.
    pub async fn peek(
        &self,
        name: &SubscriptionName,
        from: u64,
        max: usize,
    ) -> Result<(Vec<PeekedMessage>, Option<u64>), ConnectorError> {
        self.peek_page(name, from, max.clamp(1, MAX_MESSAGES)).await
    }

    /// Finds up to `limit` unacknowledged messages, and about 4 MiB, starting at position `from`.
    pub(crate) async fn search(
        &self,
        name: &SubscriptionName,
        selector: &Selector,
        from: u64,
        limit: usize,
    ) -> Result<Found, ConnectorError> {
        let (limit, began, mut bytes) = (limit.clamp(1, MAX_FOUND), Instant::now(), 0);
        let mut found = Found { next: Some(from), ..Found::default() };
        while let Some(from) = found.next {
            let count = if selector.selects_all() { limit - found.messages.len() } else { MAX_FOUND };
            let (page, next) = self.peek_page(name, from, count).await?;
            found.next = next;
            for mut peeked in page {
                if found.messages.len() >= limit || bytes >= MAX_BYTES {
                    return Ok(Found { next: Some(peeked.place), ..found });
                }
                found.scanned += 1;
                if self.selects(selector, &peeked.message_id, &peeked.message).await {
                    // A copy, so that a match does not keep its whole page in memory.
                    peeked.message = EncodedMessage::scan_system(peeked.message.wire().to_vec().into())?;
                    bytes += peeked.message.wire().len() as u64;
                    found.messages.push(peeked);
                } else if selector.is_undecided(&peeked.message_id, &peeked.message) {
                    found.unsearched += 1;
                }
            }
            if found.messages.len() >= limit || bytes >= MAX_BYTES || began.elapsed() >= SEARCH_TIME {
                break;
            }
            tokio::task::yield_now().await;
        }
        Ok(found)
    }

    async fn peek_page(
        &self,
        name: &SubscriptionName,
        from: u64,
        max_messages: usize,
    ) -> Result<(Vec<PeekedMessage>, Option<u64>), ConnectorError> {
        let entry = self.resources.subscription(name).await?;
        if entry.subscription.detached {
            return Err(ConnectorError::Detached(name.id().to_owned()));
        }
        let request = PeekRequest { queue: entry.queue.clone(), from, max_messages, max_bytes: MAX_BYTES };
        let permit = self.pools.deliveries.account(OWNER).permit();
        let Fetched { value: found, memory } = match self.broker.peek(request, Room::new(permit, COST, MEMORY_WAIT)).await {
            Err(EngineError::Gone) => {
                self.resources.catalog.forget_subscription(name.as_str());
                return Err(ConnectorError::not_found(name));
            }
            fetched => fetched?,
        };
        let _memory = memory.map_err(|_| no_memory())?;
        let mut messages = Vec::with_capacity(found.messages.len());
        for peeked in found.messages.into_iter().filter(|peeked| entry.is_recipient(&peeked.message)) {
            let sealed = EncodedMessage::sealed(&peeked.message).map(|(id, time_ms)| (id.to_owned(), time_ms));
            let (message_id, publish_time_ms) = sealed.unwrap_or_default();
            let message = EncodedMessage::scan_system(peeked.message)?;
            if entry.filter.as_ref().is_some_and(|filter| !filter.matches(&message)) {
                continue;
            }
            let message = self.encryption.readable(message);
            let (place, standing, failures) = (peeked.sequence, peeked.standing, peeked.failures);
            messages.push(PeekedMessage { place, standing, failures, message_id, publish_time_ms, message });
        }
        Ok((messages, found.next))
    }
}
