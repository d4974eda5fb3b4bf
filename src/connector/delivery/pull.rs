//! Unary Pull: lease what is there, or wait a while for something.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    Delivery,
    batch::LeaseBatch,
    consumer::{Consumer, Found, Wanted},
    profile::Profile,
    subscription_state::SubscriptionState,
};
use crate::{
    broker::{Kind, Leased, engine::room::Cost},
    budget::Permit,
    connector::{ConnectorConfig, ConnectorError, SubscriptionEntry, observer::meters::DeliveryType},
    model::{
        SubscriptionName,
        limits::{MAX_PULL_BYTES, MAX_PULL_MESSAGES},
        meter::add,
    },
    rules::{flow_control, lease},
    telemetry,
};

/// Over REST, a message is briefly in memory as protobuf and as JSON.
pub(super) static PULL: Profile = Profile::delivering(DeliveryType::Pull, Cost { copies: 3, per_message: 512 });

/// How often a call starts over because the broker knows better than what is remembered, before it gives up.
const MAX_RESTARTS: usize = 8;

/// How long a call that does not wait keeps trying while messages are screened out or memory is lacking.
const SEARCH: Duration = Duration::from_secs(1);

/// A message on its way to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivered {
    pub ack_id: String,
    /// The encoded message with id and publish time.
    pub message: Bytes,
    /// From 1 with a dead-letter policy, 0 without.
    pub delivery_attempt: u32,
}

/// The answer to a Pull.
pub struct Pulled {
    pub messages: Vec<Delivered>,
    /// To be armed by whoever sends the answer, and told when it is sent.
    pub receipt: Receipt,
}

/// Gives messages back, as if they had not been delivered, if their response could not be sent: while it is
/// [armed](Self::arm), until it is [marked as sent](Self::sent).
pub struct Receipt {
    batch: LeaseBatch,
    /// The memory of the response.
    pub(crate) permit: Option<Permit>,
    armed: AtomicBool,
}

impl Receipt {
    /// From now on, dropping this gives the messages back.
    pub fn arm(&self) {
        self.armed.store(true, Ordering::Release);
    }

    /// The client has the messages.
    pub fn sent(&self) {
        self.armed.store(false, Ordering::Release);
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        if !self.armed.load(Ordering::Acquire) {
            self.batch.take();
        }
    }
}

/// Checks that messages may be pulled from a subscription.
///
/// # Errors
/// [`ConnectorError::Detached`] or [`ConnectorError::NotPullable`].
pub(in crate::connector) fn check_pullable(options: &ConnectorConfig, entry: &SubscriptionEntry) -> Result<(), ConnectorError> {
    let subscription = &entry.subscription;
    if subscription.detached {
        return Err(ConnectorError::Detached(subscription.name.id().to_owned()));
    }
    if !subscription.push_config.endpoint.is_empty() || options.is_bridged(subscription) || !entry.export.is_none() {
        return Err(ConnectorError::NotPullable);
    }
    Ok(())
}

impl Delivery {
    /// The subscription, if messages may be pulled from it. Another node may have allowed it a moment ago, so nothing is
    /// refused for what is remembered: the record is looked at again.
    ///
    /// # Errors
    /// [`ConnectorError::NotFound`], [`ConnectorError::Detached`] or [`ConnectorError::NotPullable`].
    pub(in crate::connector) async fn pullable(&self, name: &SubscriptionName) -> Result<Arc<SubscriptionEntry>, ConnectorError> {
        let entry = self.resources.subscription(name).await?;
        let Err(refusal) = check_pullable(&self.node.options, &entry) else { return Ok(entry) };
        let record = self.node.broker.get(Kind::Subscription, name.as_str()).await?;
        if record.is_some_and(|record| record.version == entry.version) {
            return Err(refusal);
        }
        self.resources.catalog.forget_subscription(name.as_str());
        let entry = self.resources.subscription(name).await?;
        check_pullable(&self.node.options, &entry).map(|()| entry)
    }

    /// Leases up to `max_messages` messages (at most 1000 and 10 MB), waiting for the first of them for up to `wait`. The
    /// answer is empty when none came. Dropping the future gives back what it leased.
    pub async fn pull(&self, name: &SubscriptionName, max_messages: i32, wait: Duration) -> Result<Pulled, ConnectorError> {
        self.pull_as(None, name, max_messages, wait).await
    }

    /// The same for a caller that the list of consumers names.
    pub(crate) async fn pull_as(
        &self,
        principal: Option<&str>,
        name: &SubscriptionName,
        max_messages: i32,
        wait: Duration,
    ) -> Result<Pulled, ConnectorError> {
        let max_messages = match usize::try_from(max_messages) {
            Ok(count) if count > 0 => count.min(MAX_PULL_MESSAGES),
            _ => return Err(ConnectorError::Argument("max_messages".into())),
        };
        let until = Instant::now() + wait;
        let began = self.traced_now();
        let search_until = if wait.is_zero() { until + SEARCH } else { until };
        let mut restarts = 0;
        let mut counted = false;
        while restarts < MAX_RESTARTS {
            let entry = self.pullable(name).await?;
            let state = self.state(&entry.queue);
            if !std::mem::replace(&mut counted, true) {
                add(&state.meter.pulls, 1);
                state.activity.pulled(principal, self.node.broker.now_ms());
            }
            let asked_ms = u64::from(entry.subscription.ack_deadline_seconds) * 1000;
            let wanted = Wanted {
                messages: max_messages,
                bytes: MAX_PULL_BYTES as u64,
                deadline_ms: lease::first_deadline_ms(asked_ms, self.max_lease_life_ms()),
                max_inflight: self.node.options.max_inflight_per_subscription,
            };
            let mut batch = match self.pull_from(&entry, &state, wanted, until, search_until).await? {
                Some(Found::Messages(batch)) => batch,
                Some(Found::Nothing | Found::Screened) => LeaseBatch::new(&state, &PULL, Vec::new(), None),
                Some(Found::Changed | Found::Gone) => {
                    restarts += 1;
                    continue;
                }
                // The subscription changed, which may happen any number of times in a long wait.
                None => continue,
            };
            drop(batch.split_off(flow_control::fitting(batch.messages.iter().map(|l| l.message.len()), wanted.bytes)));
            let (leased, permit) = batch.send();
            let messages: Vec<_> = leased.into_iter().map(|leased| state.deliver(leased)).collect();
            self.trace_receiving(name, telemetry::caller(), began, &messages);
            return Ok(Pulled { messages, receipt: Receipt { batch, permit: Some(permit), armed: AtomicBool::new(false) } });
        }
        Err(ConnectorError::Contended)
    }

    /// Returns the last result of leasing, or `None` if the entry is retired first. Waits for messages until `until`, or until
    /// `search_until` while there are some that cannot be delivered.
    async fn pull_from(
        &self,
        entry: &SubscriptionEntry,
        state: &Arc<SubscriptionState>,
        wanted: Wanted,
        until: Instant,
        search_until: Instant,
    ) -> Result<Option<Found>, ConnectorError> {
        let mut consumer = Consumer::new(state, &PULL);
        loop {
            let ends = match consumer.lease(self, entry, wanted).await? {
                Found::Screened if Instant::now() < search_until && entry.is_retired() => return Ok(None),
                Found::Screened if Instant::now() < search_until => continue,
                Found::Nothing if consumer.lacks_memory() => search_until,
                Found::Nothing => until,
                found => return Ok(Some(found)),
            };
            if Instant::now() >= ends {
                return Ok(Some(Found::Nothing));
            }
            tokio::select! {
                () = consumer.ready() => {}
                () = entry.retired() => return Ok(None),
                () = self.draining.cancelled() => return Ok(Some(Found::Nothing)),
                () = tokio::time::sleep_until(ends) => return Ok(Some(Found::Nothing)),
            }
        }
    }
}

impl SubscriptionState {
    /// Makes a leased message ready for its client.
    pub fn deliver(&self, leased: Leased) -> Delivered {
        Delivered {
            ack_id: self.signer.mint(&leased.token, leased.deadline_at_ms),
            message: leased.message,
            delivery_attempt: leased.delivery_attempt,
        }
    }
}

#[cfg(test)]
mod tests;
