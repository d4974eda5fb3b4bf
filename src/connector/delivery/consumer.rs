//! The only caller of [`Engine::lease`](crate::broker::Engine::lease): it reserves memory, leases, and applies the
//! subscription's limits, delay, decryption, filter and transforms.
//!
//! A consumer holds no memory while it waits for messages, and no messages while it waits for memory. If the messages that the
//! broker picks do not fit, they are released unread, and the consumer queues for a permit of their size before it leases again.

mod outcome;

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until, timeout_at};

use self::outcome::{Outcome, Round};
use super::{
    Delivery,
    batch::{LeaseBatch, Verdict},
    decrypt::is_encrypted,
    profile::{BUFFERED_BYTES, ConsumerRole, Profile, Recipient},
    read_ahead::should_read_ahead,
    subscription_state::SubscriptionState,
};
use crate::{
    broker::{
        AckOrder, Demand, EngineError, KeyWindows, LeaseMode, Session,
        common::cooldown::{self, Cooldown},
        engine::room::{Fetched, Room},
        next_node_session_id, next_session_id,
    },
    budget::{Account, Permit, Tier},
    connector::{ConnectorError, SubscriptionEntry, transforms::MAX_LEASED},
    util::retry::Backoff,
};

/// How long a consumer waits for memory before it leases again regardless. Each time may cost a lease and a release.
const PROBES: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(30));

/// The limits of one lease call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted {
    pub messages: usize,
    /// The message that reaches this limit is still included.
    pub bytes: u64,
    pub deadline_ms: u64,
    /// Outstanding messages of the subscription, over all consumers.
    pub max_inflight: u64,
}

pub(crate) enum Found {
    Messages(LeaseBatch),
    /// The messages were not for the recipient, but there may be others.
    Screened,
    /// [`Consumer::ready`] tells when to try again.
    Nothing,
    /// The subscription must be looked up again.
    Changed,
    /// The same, because the broker does not have its queue.
    Gone,
}

/// What a consumer waits for.
enum Wait {
    Messages,
    /// A permit of this size, for a lease call with these limits.
    Memory {
        account: Account,
        size: usize,
        messages: usize,
        bytes: u64,
        granted: Option<Permit>,
        /// When to ask the broker again, because the messages may have gone meanwhile.
        until: Instant,
    },
    /// Room in the response tier for a push that starts in another tier.
    Room,
    /// The end of a cooldown.
    Until(Instant),
}

/// A broker session, which is offered messages until it is dropped.
pub(crate) struct Consumer {
    state: Arc<SubscriptionState>,
    profile: &'static Profile,
    session: Arc<Session>,
    pub mode: LeaseMode,
    pub(super) recipient: Recipient,
    /// See [`Demand::shared_window`].
    pub shared_window: Option<u64>,
    /// See [`Demand::run_length`]. It applies to an endpoint.
    pub(super) run_length: usize,
    /// Has an effect only if the owner records its deliveries.
    pub cooldown: Arc<Cooldown>,
    /// The messages of the last lease that were not due.
    pub(super) deferred: usize,
    /// The last lease was for several messages, and got all that the memory allowed.
    pub(super) was_filled: bool,
    /// The average memory cost of the last messages that were leased.
    message_cost: usize,
    wait: Wait,
    probes: Backoff,
    /// The broker may pick this session for the next wake-up.
    is_hungry: bool,
    /// The last lease found no messages.
    was_caught_up: bool,
    /// Whether the subscription has ordering keys, as of the last lease.
    is_ordered: bool,
}

impl Consumer {
    pub fn new(state: &Arc<SubscriptionState>, profile: &'static Profile) -> Self {
        Self::with_session_id(state, profile, next_session_id())
    }

    /// A consumer whose messages the node itself processes, so that they get no grace after an outage.
    pub fn of_node(state: &Arc<SubscriptionState>, profile: &'static Profile) -> Self {
        Self::with_session_id(state, profile, next_node_session_id())
    }

    pub(super) fn with_session_id(state: &Arc<SubscriptionState>, profile: &'static Profile, id: u64) -> Self {
        let session = Session::new(id);
        state.broker.attach(&state.queue, &session);
        state.usage.open_session();
        Self {
            state: state.clone(),
            profile,
            session,
            mode: LeaseMode::Polling,
            recipient: if matches!(profile.role, ConsumerRole::Forward) { Recipient::Destination } else { Recipient::Client },
            shared_window: None,
            run_length: 1,
            cooldown: Arc::default(),
            deferred: 0,
            was_filled: false,
            message_cost: 0,
            wait: Wait::Messages,
            probes: PROBES,
            is_hungry: false,
            was_caught_up: false,
            is_ordered: false,
        }
    }

    pub fn session(&self) -> &Arc<Session> {
        &self.session
    }

    pub fn lacks_memory(&self) -> bool {
        matches!(self.wait, Wait::Memory { .. } | Wait::Room)
    }

    /// Dropping the future releases what it has leased. After an error the session may hold messages that it never saw, so on an
    /// ordered subscription the consumer must not be used again.
    pub async fn lease(
        &mut self,
        delivery: &Delivery,
        entry: &SubscriptionEntry,
        wanted: Wanted,
    ) -> Result<Found, ConnectorError> {
        let deferred_before = self.deferred;
        let found = self.lease_once(delivery, entry, wanted).await?;

        if matches!(found, Found::Screened) && should_read_ahead(deferred_before, self.deferred) {
            // Boxed, because it is rare and would enlarge the future of every consumer.
            Box::pin(delivery.read_ahead(&self.state, entry)).await?;
        }
        Ok(found)
    }

    /// Like [`lease`](Self::lease), but never reads ahead.
    pub(super) async fn lease_once(
        &mut self,
        delivery: &Delivery,
        entry: &SubscriptionEntry,
        wanted: Wanted,
    ) -> Result<Found, ConnectorError> {
        self.is_ordered = entry.subscription.enable_message_ordering;
        if self.is_ordered {
            self.state.write_pending(self.session.id).await?;
        }

        let Some((permit, messages, bytes)) = self.reserve(entry, wanted) else { return Ok(Found::Nothing) };
        let demand = self.demand(delivery, entry, Wanted { messages, bytes, ..wanted });
        let held_nothing = self.session.outstanding_messages() == 0;
        let room = Room::new(permit, self.profile.cost, Duration::ZERO);
        let Fetched { value: leased, memory } = match self.state.broker.lease(demand, room).await {
            Ok(fetched) => fetched,
            Err(EngineError::Stale) => return delivery.resources.outdated(entry).await.map(|()| Found::Changed),
            Err(EngineError::Gone) => {
                delivery.resources.catalog.forget_subscription(entry.subscription.name.as_str());
                return Ok(Found::Gone);
            }
            Err(error) => return Err(error.into()),
        };

        let unread = memory.as_ref().err().map(|shortfall| shortfall.bytes);
        let mut batch = LeaseBatch::new(&self.state, self.profile, leased, memory.ok().flatten());
        batch.session = self.session.id;
        let leased = batch.messages.len();
        let (deferred, shortfall) = match unread {
            Some(size) => (0, Some(size)),
            None => {
                let deferred = self.screen(delivery, entry, &mut batch, wanted.deadline_ms).await?;
                (deferred, batch.fit_permit().err())
            }
        };

        let round = Round {
            held_nothing,
            leased,
            deliverable: batch.messages.len(),
            has_redeliveries: batch.messages.iter().any(|leased| leased.token.attempt > 1),
            is_withheld: self.cooldown.take_deferred(),
            shortfall,
        };
        let outcome = round.outcome(self.was_caught_up);

        self.deferred = deferred;
        self.was_filled = wanted.messages > 1 && leased >= messages;
        self.message_cost = shortfall.unwrap_or(batch.reserved()).checked_div(round.deliverable).unwrap_or(self.message_cost);
        self.record_idleness(entry, leased == 0);
        self.prepare_wait(entry, &outcome, leased, bytes);

        match outcome {
            Outcome::Deliver { .. } => Ok(Found::Messages(batch)),
            Outcome::LeaseAgain => Ok(Found::Screened),
            Outcome::WaitForMessages { .. } | Outcome::WaitForCooldown => Ok(Found::Nothing),
            Outcome::WaitForMemory { .. } => {
                batch.decide([]).write().await;
                Ok(Found::Nothing)
            }
        }
    }

    /// `messages` and `bytes` are the limits with which to repeat a call that lacked memory.
    fn prepare_wait(&mut self, entry: &SubscriptionEntry, outcome: &Outcome, messages: usize, bytes: u64) {
        match *outcome {
            Outcome::WaitForMemory { size } => {
                let is_push = self.recipient == Recipient::Endpoint;
                self.state.memory.set_push(is_push);
                if is_push && self.tier(entry) != Tier::Response {
                    // The messages may have been denied there before their size was known.
                    self.response_account().withdraw();
                }

                // Only a single push is sure to find room beside hung endpoints.
                let is_in_response_tier = self.tier(entry) == Tier::Response;
                let (size, messages) = if is_in_response_tier { (self.message_cost, 1) } else { (size, messages) };

                let until = Instant::now() + self.probes.next_delay();
                self.wait = Wait::Memory { account: self.account(entry), size, messages, bytes, granted: None, until };
                self.pass_turn();
                return;
            }
            Outcome::WaitForCooldown => {
                self.wait = Wait::Until(Instant::now() + cooldown::RETRY_INTERVAL);
                self.pass_turn();
            }
            Outcome::Deliver { ends_cooldown: true } | Outcome::WaitForMessages { ends_cooldown: true } => self.cooldown.reset(),
            Outcome::Deliver { .. } | Outcome::WaitForMessages { .. } | Outcome::LeaseAgain => {}
        }
        self.probes = PROBES;
    }

    fn demand(&self, delivery: &Delivery, entry: &SubscriptionEntry, wanted: Wanted) -> Demand {
        debug_assert!(wanted.messages > 0 && wanted.bytes > 0, "an empty result must mean that no message is available");

        let role = self.profile.role;
        let controls = &entry.controls;
        let may_defer = || controls.delay.is_some() || (self.is_ordered && delivery.node.encryption.has_begun());
        let key_windows = match delivery.ack_order(entry) {
            // Other recipients never pass a failed message, so a failure repeats nothing.
            _ if !role.is_subscriber() => KeyWindows::Never,
            AckOrder::ByKey => KeyWindows::Always,
            AckOrder::Any if entry.subscription.dead_letter_policy.is_some() => KeyWindows::AfterExpiry,
            AckOrder::Any => KeyWindows::Never,
        };

        Demand {
            queue: self.state.queue.clone(),
            session: self.session.clone(),
            max_messages: wanted.messages,
            max_bytes: wanted.bytes,
            deadline_ms: wanted.deadline_ms,
            max_inflight: if role.delivers() { controls.max_inflight(wanted.max_inflight) } else { wanted.max_inflight },
            record_version: if role.defers() { entry.lease_version() } else { 0 },
            // A message that was leased in advance could overtake a deferred one of its key.
            mode: if self.mode == LeaseMode::Prefetching && may_defer() { LeaseMode::Streaming } else { self.mode },
            shared_window: self.shared_window,
            max_per_line: controls.delay.as_ref().and_then(|_| self.state.line_limit.get()),
            run_length: (self.is_ordered && self.recipient == Recipient::Endpoint).then_some(self.run_length),
            max_per_key: controls.max_outstanding_per_key.filter(|_| role.delivers()),
            key_windows,
            cooldown: self.cooldown.clone(),
        }
    }

    fn record_idleness(&mut self, entry: &SubscriptionEntry, was_empty: bool) {
        self.is_hungry |= was_empty;
        self.was_caught_up = was_empty;

        // At the subscription's limit, deliveries wait for acks although the lease was empty.
        if was_empty && entry.controls.max_outstanding.is_none() {
            self.state.idle.insert(&self.session, entry.subscription.enable_exactly_once_delivery);
        } else {
            self.state.idle.remove(&self.session);
        }
    }

    fn is_transformed(&self, entry: &SubscriptionEntry) -> bool {
        self.profile.role.delivers() && !entry.transforms.is_empty()
    }

    /// The tier that the next messages belong to.
    fn tier(&self, entry: &SubscriptionEntry) -> Tier {
        self.recipient.tier(self.is_transformed(entry), self.message_cost)
    }

    fn account(&self, entry: &SubscriptionEntry) -> Account {
        let account = self.state.memory.in_tier(self.tier(entry));
        if self.profile.role.delivers() && self.recipient != Recipient::Destination { account.for_peer() } else { account }
    }

    fn response_account(&self) -> Account {
        self.state.memory.in_tier(Tier::Response)
    }

    /// The most that a push keeps until its response.
    fn response_cost(&self) -> usize {
        self.profile.cost.per_message + BUFFERED_BYTES
    }

    /// How many messages could await their responses. Any more would be read only to be released.
    fn max_responses(&self, entry: &SubscriptionEntry) -> usize {
        let starts_elsewhere =
            self.recipient == Recipient::Endpoint && (self.tier(entry) != Tier::Response || self.state.memory.is_slow());
        if starts_elsewhere { self.response_account().room_for(self.response_cost()) } else { usize::MAX }
    }

    /// Returns a permit to begin with, and the messages and bytes to ask for. `None` while memory is still lacking.
    fn reserve(&mut self, entry: &SubscriptionEntry, wanted: Wanted) -> Option<(Permit, usize, u64)> {
        let max_responses = self.max_responses(entry);
        if max_responses == 0 {
            self.wait = Wait::Room;
            self.pass_turn();
            return None;
        }

        let (permit, messages, bytes) = match &mut self.wait {
            Wait::Memory { account, size, messages, bytes, granted, until } if granted.is_some() || Instant::now() < *until => {
                let mut permit = granted.take().unwrap_or_else(|| account.permit());
                (permit.try_resize(*size).then_some(permit)?, *messages, *bytes)
            }
            // A smaller batch is better than a wait. A third of the room is left for the message that passes the limit.
            _ => {
                let account = self.account(entry);
                let third = account.room() / 3;
                (account.permit(), third / self.profile.cost.per_message, (third / self.profile.cost.copies) as u64)
            }
        };
        self.wait = Wait::Messages;

        let max_leased = if self.is_transformed(entry) { MAX_LEASED.min(max_responses) } else { max_responses };
        let messages = messages.min(wanted.messages).min(max_leased);
        Some((permit, messages.max(1), bytes.min(wanted.bytes).max(1)))
    }

    /// Removes the messages that are not for the recipient now. Returns how many of them were not due.
    async fn screen(
        &self,
        delivery: &Delivery,
        entry: &SubscriptionEntry,
        batch: &mut LeaseBatch,
        deadline_ms: u64,
    ) -> Result<usize, ConnectorError> {
        let role = self.profile.role;
        let mut deferred = 0;
        if role.defers() {
            deferred = self.state.defer_early(&delivery.resources, entry, batch, deadline_ms, role.delivers()).await?;
            if batch.messages.iter().any(is_encrypted) {
                deferred += Box::pin(delivery.decrypt(&self.state, entry, batch, role.delivers())).await;
            }
        }

        if let Some(withheld) = self.cooldown.withhold(&batch.messages, entry.subscription.enable_message_ordering) {
            self.state.broker.rest(&self.state.queue, &self.session);
            batch
                .decide(withheld.into_iter().map(|withheld| if withheld { Verdict::Release } else { Verdict::Keep }))
                .write()
                .await;
        }

        if role.delivers() {
            delivery.screen(entry, batch).await;
        }
        Ok(deferred)
    }

    /// Resolves when a lease may find something. The caller must then lease or [`rest`](Self::rest).
    pub async fn ready(&mut self) {
        // An ack gives nothing to a consumer that had room and found the queue empty, unless it frees an ordering key.
        let ignores_acks = self.is_hungry && self.was_caught_up && self.session.is_drained() && !self.is_ordered;
        match &mut self.wait {
            Wait::Messages if ignores_acks => self.session.offered().await,
            Wait::Messages => self.session.woken().await,
            Wait::Memory { account, size, granted: granted @ None, until, .. } => {
                *granted = timeout_at(*until, account.acquire(*size)).await.ok();
            }
            Wait::Memory { .. } => {}
            Wait::Room => self.response_account().wait_for_room(self.response_cost()).await,
            Wait::Until(time) => {
                sleep_until(*time).await;
                self.wait = Wait::Messages;
            }
        }
    }

    /// The consumer will not lease for a while, so neither messages nor memory may wait for it.
    pub fn rest(&mut self) {
        self.forgo_memory();
        if self.is_hungry {
            self.pass_turn();
        }
    }

    /// Returns the memory that [`ready`](Self::ready) obtained.
    pub fn forgo_memory(&mut self) {
        if let Wait::Memory { granted, .. } = &mut self.wait {
            *granted = None;
        }
    }

    fn pass_turn(&mut self) {
        self.is_hungry = false;
        self.state.idle.remove(&self.session);
        self.state.broker.rest(&self.state.queue, &self.session);
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.state.idle.remove(&self.session);
        self.state.broker.detach(&self.state.queue, &self.session);
        self.state.usage.close_session(self.state.broker.now_ms());
    }
}

#[cfg(test)]
mod tests;
