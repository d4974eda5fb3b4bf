//! The responses of a stream that its client may not have read.
//!
//! A client reads a stream in order, so the unread responses are the latest ones. This module follows them without any I/O, and
//! tells the [keeper](super::keeper) when to ask the broker about them. A client that finishes its messages well within their
//! deadlines causes no such call, because the count of outstanding messages already shows that it has read them.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    broker::{LeaseState, LeaseToken},
    rules::client_library::{ClientLibrary, Habits, Receipts},
};

/// A message that is outstanding for this long shows whether its client sends receipts.
const PROBE_AGE: Duration = Duration::from_secs(1);
/// Even with a long ack deadline, an unread message is noticed within this time.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(30);

struct Response {
    tokens: Vec<LeaseToken>,
    /// Of the messages that it was sent with.
    bytes: u64,
    /// The stream was at its limit between the previous response and this one.
    follows_limit: bool,
    sent_at: Instant,
    /// The deadline with which it was sent.
    first_expiry: Instant,
    expires_at: Instant,
    renew_at: Instant,
    check_at: Instant,
    /// It was found unread while the client was busy, and has been renewed.
    has_waited: bool,
}

impl Response {
    fn set_expiry(&mut self, expires_at: Instant, now: Instant) {
        self.expires_at = expires_at;
        self.renew_at = self.halfway(now);
        self.check_at = self.renew_at;
    }

    fn halfway(&self, now: Instant) -> Instant {
        now + MAX_CHECK_INTERVAL.min(self.expires_at.saturating_duration_since(now) / 2)
    }
}

pub(super) struct Unread {
    habits: &'static Habits,
    pub receipts: Receipts,
    /// The client has extended some message. It may do so only for its long jobs.
    pub extends: bool,
    responses: VecDeque<Response>,
    /// In all responses.
    messages: usize,
}

impl Unread {
    pub fn new(reader: ClientLibrary) -> Self {
        let habits = reader.habits();
        Self {
            habits,
            receipts: habits.receipts,
            extends: habits.receipts == Receipts::Sent,
            responses: VecDeque::new(),
            messages: 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.responses.is_empty()
    }

    pub fn messages(&self) -> usize {
        self.messages
    }

    pub fn bytes(&self) -> u64 {
        self.responses.iter().map(|response| response.bytes).sum()
    }

    /// Whether the client has read nothing since the stream was at its limit.
    pub fn follows_limit(&self) -> bool {
        self.responses.front().is_some_and(|response| response.follows_limit)
    }

    /// Adds a response whose first lease ends at `expires_at`.
    pub fn record(&mut self, tokens: Vec<LeaseToken>, bytes: u64, follows_limit: bool, expires_at: Instant, now: Instant) {
        self.messages += tokens.len();

        let mut response = Response {
            tokens,
            bytes,
            follows_limit,
            sent_at: now,
            first_expiry: expires_at,
            expires_at,
            renew_at: now,
            check_at: now,
            has_waited: false,
        };
        response.set_expiry(expires_at, now);
        if self.receipts == Receipts::Unknown {
            response.check_at = response.check_at.min(now + PROBE_AGE);
        }
        self.responses.push_back(response);
    }

    /// Removes the latest response if it has this message, because it will not reach the client.
    pub fn withdraw(&mut self, token: LeaseToken) {
        if self.latest_with(token).is_some() {
            self.messages -= self.responses.pop_back().map_or(0, |response| response.tokens.len());
        }
    }

    /// Whether the latest response has this message and has been renewed.
    pub fn has_waited(&self, token: LeaseToken) -> bool {
        self.latest_with(token).is_some_and(|response| response.has_waited)
    }

    fn latest_with(&self, token: LeaseToken) -> Option<&Response> {
        self.responses.back().filter(|response| response.tokens.contains(&token))
    }

    /// Removes the responses that the client must have read, given that the stream has only `outstanding` messages. A lease can
    /// also end without its client, so this leaves the responses that are known to wait.
    pub fn forget_finished(&mut self, outstanding: u64) {
        while let Some(oldest) = self.responses.front()
            && !oldest.has_waited
            && (self.messages - oldest.tokens.len()) as u64 >= outstanding
        {
            self.messages -= oldest.tokens.len();
            self.responses.pop_front();
        }
    }

    /// Leaves only the responses that are known to wait. The others expire unless the client extends them.
    pub fn forget_unconfirmed(&mut self) {
        self.responses.retain(|response| response.has_waited);
        self.count();
    }

    pub fn forget_all(&mut self) {
        self.responses.clear();
        self.count();
    }

    pub fn forget_expired(&mut self, now: Instant) {
        self.responses.retain(|response| response.expires_at > now);
        self.count();
    }

    fn count(&mut self) {
        self.messages = self.responses.iter().map(|response| response.tokens.len()).sum();
    }

    /// While messages wait, each opportunity is used, so that the stream learns promptly when the client resumes.
    pub fn needs_check(&self, now: Instant) -> bool {
        self.responses.iter().any(|response| response.has_waited || response.check_at <= now)
    }

    /// Oldest first.
    pub fn tokens(&self) -> Vec<LeaseToken> {
        self.responses.iter().flat_map(|response| &response.tokens).copied().collect()
    }

    /// The time until which some message's lease was to last when it was sent.
    pub fn last_first_expiry(&self) -> Option<Instant> {
        self.responses.iter().map(|response| response.first_expiry).max()
    }

    /// Leaves only the responses that would have expired without a renewal.
    pub fn forget_unexpired(&mut self, now: Instant) {
        self.responses.retain(|response| response.first_expiry <= now);
        self.count();
    }

    /// Removes what the broker's states show to be read or gone. `states` may lack the latest responses.
    ///
    /// A receipt, an ack or a nack proves that the client has read that response and all earlier ones. With ordering, though, a
    /// lease also ends when an earlier message of its key fails.
    pub fn observe(&mut self, states: &HashMap<LeaseToken, LeaseState>, is_ordered: bool, now: Instant) {
        self.extends |= states.values().any(|state| *state == LeaseState::Read);
        if self.receipts == Receipts::Unknown {
            self.receipts = self.probe(states, now);
        }

        let is_end_proof = !is_ordered && self.habits.receipts != Receipts::Sent;
        let is_proof = |token: &LeaseToken| match states.get(token) {
            Some(LeaseState::Read) => true,
            Some(LeaseState::Ended) => is_end_proof,
            Some(LeaseState::Unread) | None => false,
        };
        if let Some(last_read) = self.responses.iter().rposition(|response| response.tokens.iter().any(is_proof)) {
            self.responses.drain(..=last_read);
        }

        let mut has_later_ended = false;
        for response in self.responses.iter_mut().rev() {
            // That is no proof of reading, but enough to doubt a client that holds nothing.
            response.follows_limit &= !has_later_ended;

            let before = response.tokens.len();
            response.tokens.retain(|token| states.get(token) != Some(&LeaseState::Ended));
            has_later_ended |= response.tokens.len() < before;
            response.check_at = if now < response.renew_at { response.renew_at } else { response.halfway(now) };
        }
        self.responses.retain(|response| !response.tokens.is_empty());
        self.count();
    }

    fn probe(&self, states: &HashMap<LeaseToken, LeaseState>, now: Instant) -> Receipts {
        let judge = |response: &Response| {
            response.tokens.iter().find_map(|token| match states.get(token)? {
                LeaseState::Read => Some(Receipts::Sent),
                LeaseState::Unread if now >= response.sent_at + PROBE_AGE => Some(Receipts::Missing),
                LeaseState::Unread | LeaseState::Ended => None,
            })
        };
        self.responses.iter().find_map(judge).unwrap_or(Receipts::Unknown)
    }

    /// The messages that are due for a renewal.
    pub fn expiring(&self, now: Instant) -> Vec<LeaseToken> {
        self.responses.iter().filter(|response| response.renew_at <= now).flat_map(|response| &response.tokens).copied().collect()
    }

    /// The messages that were [expiring](Self::expiring) at `now` have been renewed for `length`.
    pub fn renewed(&mut self, length: Duration, now: Instant) {
        for response in self.responses.iter_mut().filter(|response| response.renew_at <= now) {
            response.set_expiry(now + length, now);
            response.has_waited = true;
        }
    }

    /// The messages that are known to wait for the client.
    pub fn waiting(&self) -> u64 {
        self.responses.iter().filter(|response| response.has_waited).map(|response| response.tokens.len() as u64).sum()
    }

    /// How long the oldest of them has waited.
    pub fn longest_wait(&self, now: Instant) -> Duration {
        self.responses.iter().find(|response| response.has_waited).map_or(Duration::ZERO, |response| now - response.sent_at)
    }
}
