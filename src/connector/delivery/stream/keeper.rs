//! Keeps a stream's unread messages from expiring while its client is busy, and releases them when the stream is gone.
//!
//! A library at its flow control limit stops reading, and extends only what it has read. Messages in its buffers would expire, use
//! up their delivery attempts and later run once for each delivery. So the node renews them while it has [evidence] that the client is
//! alive and has a reason not to read. Without that, they expire.
//!
//! Messages that have waited too long beside an idle consumer are *recalled*, if their client can be made to drop them: the node closes
//! their stream, and releases them once that has happened.

mod closing;
mod evidence;
mod stage;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::{Instant, timeout};

pub(super) use self::{closing::Ending, evidence::may_hide_status};
use super::{HangUp, liveness::MAX_SILENCE, shared::Shared};
use crate::{
    broker::{EngineError, LeaseState, LeaseToken, Renewal, UnreadAction},
    connector::{
        delivery::{Delivery, subscription_state::SubscriptionState},
        observer::activity::{Consumer, Report},
        peers::Query,
    },
    rules::client_library::{Habits, IdScope, OnClose, Receipts},
    util::retry::Throttle,
};

/// With the intervals between checks, a message waits less than five minutes beside an idle consumer.
const MAX_WAIT: Duration = Duration::from_secs(240);
/// How often the nodes are asked for an idle consumer after that.
const QUERY_INTERVAL: Duration = Duration::from_secs(20);
/// Short enough not to delay the next renewal.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Keeper {
    delivery: Arc<Delivery>,
    state: Arc<SubscriptionState>,
    shared: Arc<Shared>,
    hang_up: Option<HangUp>,
    is_checking: AtomicBool,
    is_recalled: AtomicBool,
    /// The client has closed its side of the stream, or lost its connection.
    has_client_left: AtomicBool,
    /// Limits the searches for the read messages of a client that is not known to extend any.
    searches: Throttle,
    queries: Throttle,
}

impl Keeper {
    pub fn new(
        delivery: Arc<Delivery>,
        state: Arc<SubscriptionState>,
        shared: Arc<Shared>,
        hang_up: Option<HangUp>,
    ) -> Arc<Self> {
        Arc::new(Self {
            delivery,
            state,
            shared,
            hang_up,
            is_checking: AtomicBool::new(false),
            is_recalled: AtomicBool::new(false),
            has_client_left: AtomicBool::new(false),
            searches: Throttle::new(),
            queries: Throttle::new(),
        })
    }

    fn habits(&self) -> &'static Habits {
        self.shared.stream.client.reader.habits()
    }

    /// Whether the stream must close, so that its unread messages can go to another consumer.
    pub fn is_recalled(&self) -> bool {
        self.is_recalled.load(Relaxed)
    }

    /// Starts a check of the open stream if one is due. It is a task of its own, so that no ack waits for it.
    pub fn look(self: &Arc<Self>) {
        let needs_check = self.shared.unread(|unread| unread.needs_check(Instant::now()));
        if !needs_check || self.is_checking.swap(true, Relaxed) {
            return;
        }

        let keeper = self.clone();
        self.delivery.tasks.spawn(crate::util::task::boxed(async move {
            let result = keeper.check().await;
            keeper.finish_check(result);
            keeper.is_checking.store(false, Relaxed);
        }));
    }

    async fn check(&self) -> Result<(), EngineError> {
        let holds_read = self.inspect().await?;

        if self.shared.unread(|unread| unread.expiring(Instant::now()).is_empty()) {
            return Ok(());
        }

        if self.is_alive() {
            if self.is_busy(holds_read).await? && self.renew().await? {
                self.recall_if_overdue().await;
            }
        } else if self.habits().receipts == Receipts::Sent {
            // A proxy keeps the connection alive, so the messages would return to this client until their attempts are used up.
            self.state.returns.hung.add(&self.shared.stream.client, MAX_SILENCE);
        }
        Ok(())
    }

    /// After a failure, the next check tries again.
    fn finish_check<T>(&self, result: Result<T, EngineError>) {
        if let Err(error) = result {
            tracing::debug!(channel = %self.state.queue.channel, %error, "cannot renew or release unread messages");
        }
        self.publish_waiting();
    }

    /// Updates the number of waiting messages, on which the stream's pause and the diagnosis depend.
    pub fn publish_waiting(&self) {
        let stream = &self.shared.stream;
        let (waiting, waited) = self.shared.unread(|unread| (unread.waiting(), unread.longest_wait(Instant::now())));

        let has_resumed = self.set_waiting(waiting, waited) > 0 && waiting == 0;
        if has_resumed || stream.is_paused.load(Relaxed) {
            stream.session.wake();
        }
    }

    /// Returns the previous number.
    fn set_waiting(&self, messages: u64, waited: Duration) -> u64 {
        let before = self.shared.stream.unread_messages.swap(messages, Relaxed);
        if messages > 0 || before > 0 {
            self.state.meter.unread.fetch_add(messages as i64 - before as i64, Relaxed);
            self.state.activity.set_wait(&self.shared.stream, messages, waited);
        }
        before
    }

    async fn change(&self, tokens: &[LeaseToken], action: UnreadAction) -> Result<Vec<LeaseState>, EngineError> {
        if tokens.is_empty() {
            return Ok(Vec::new());
        }
        self.delivery.node.broker.change_unread(&self.state.queue, tokens, action).await
    }

    /// Learns which messages the client has read. Returns whether it still holds one of those.
    async fn inspect(&self) -> Result<bool, EngineError> {
        let tokens = self.shared.unread(|unread| unread.tokens());
        let states = self.change(&tokens, UnreadAction::Inspect).await?;
        let holds_read = states.contains(&LeaseState::Read);

        let states: HashMap<_, _> = tokens.into_iter().zip(states).collect();
        let is_ordered = self.shared.entry().subscription.enable_message_ordering;
        self.shared.unread(|unread| unread.observe(&states, is_ordered, Instant::now()));
        Ok(holds_read)
    }

    /// Renews the messages that are due for it by the stream's ack deadline. Returns whether there were any.
    async fn renew(&self) -> Result<bool, EngineError> {
        let now = Instant::now();
        let length = Duration::from_millis(self.shared.deadline_ms());
        let tokens = self.shared.unread(|unread| unread.expiring(now));

        let renewal = Renewal { deadline_ms: length.as_millis() as u64, max_life_ms: self.delivery.max_lease_life_ms() };
        let states = self.change(&tokens, UnreadAction::Renew(renewal)).await?;
        self.shared.unread(|unread| unread.renewed(length, now));
        Ok(states.contains(&LeaseState::Unread))
    }

    /// Whether the client would discard a released message if it read it later.
    fn discards_released(&self) -> bool {
        self.habits().discards_rejected && self.shared.entry().subscription.enable_exactly_once_delivery && self.extends()
    }

    async fn recall_if_overdue(&self) {
        let max_wait = match self.habits().on_close {
            // Expiry would repeat no job here, so a longer wait would be worse than it.
            _ if self.discards_released() => Duration::from_millis(self.shared.deadline_ms()),
            OnClose::Drops if self.may_proxy_hide_status() => return,
            OnClose::Drops | OnClose::DropsOnReopen => MAX_WAIT,
            OnClose::Reads => return,
        };
        let waited = self.shared.unread(|unread| unread.longest_wait(Instant::now()));

        // The wait counts toward a lease's longest life, so a client that drops recalled messages at once gets new leases in time.
        let max_life = Duration::from_millis(self.delivery.max_lease_life_ms());
        let is_running_out = self.habits().on_close == OnClose::Drops && !max_life.is_zero() && waited >= max_life / 2;

        if is_running_out || (waited >= max_wait && self.queries.is_due_every(QUERY_INTERVAL) && self.is_another_idle().await) {
            tracing::debug!(channel = %self.state.queue.channel, ?waited, "recalling unread messages");
            self.is_recalled.store(true, Relaxed);
        }
    }

    /// Whether a consumer of another client, on any node, would take a message now.
    async fn is_another_idle(&self) -> bool {
        let query = Query::Report(self.state.queue.clone());
        let Ok(Ok(replies)) = timeout(QUERY_TIMEOUT, self.delivery.peers.query::<Report>(&query)).await else { return false };

        let mut consumers = replies.received.iter().flat_map(|(_, report)| &report.consumers);
        consumers.any(|consumer| consumer.is_idle() && !self.is_of_this_client(consumer))
    }

    fn is_of_this_client(&self, consumer: &Consumer) -> bool {
        let client = &self.shared.stream.client;
        if self.habits().id_scope == IdScope::Stream {
            !client.is_proxied && consumer.address == client.address
        } else {
            !client.id.is_empty() && consumer.client_id == client.id
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.set_waiting(0, Duration::ZERO);
    }
}

#[cfg(test)]
mod tests;
