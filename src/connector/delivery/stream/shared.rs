//! What the two halves of a stream share.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::{Confirmation, Retirement, StreamResponse, liveness::MAX_SILENCE, unread::Unread};
use crate::{
    broker::{LeaseToken, Leased},
    connector::{ConnectorError, SubscriptionEntry, delivery::batch::LeaseBatch, observer::activity::OpenStream},
    rules::client_library::ClientLibrary,
};

/// Confirmed ids that may wait for the client to read them before no more of its requests are read: about 700 KB.
/// A response has at most this many of each kind, because gRPC clients accept only 4 MiB by default.
const MAX_CONFIRMATIONS: usize = 4000;

pub(super) struct Shared {
    state: Mutex<State>,
    /// Wakes the outgoing half: there is something in the state for it.
    pub changed: Notify,
    /// Wakes the incoming half: confirmations were taken, or leases need to be watched.
    pub taken: Notify,
    /// Whether the incoming half looks after `unsent` and `unread` from time to time.
    watched: AtomicBool,
    /// A request could not be read, as when the connection is lost.
    has_failed: AtomicBool,
    /// The time after which the node closes the stream.
    pub life: Duration,
    pub retirement: Arc<Retirement>,
    pub stream: Arc<OpenStream>,
}

struct State {
    entry: Arc<SubscriptionEntry>,
    deadline_ms: u64,
    pong: bool,
    acknowledged: Confirmation,
    modified: Confirmation,
    /// Nothing more is leased: the client has closed its side, or the stream was opened on a retired connection.
    closed: bool,
    end: Option<Result<(), ConnectorError>>,
    unsent: Unsent,
    unread: Unread,
    /// When the client's latest request arrived.
    written_at: Instant,
}

/// Leased messages that the client does not have, as far as the node knows. Dropping this releases them.
#[derive(Default)]
struct Unsent {
    /// The leases of the response that was last given to the transport.
    handed: Option<LeaseBatch>,
    /// Too large for that response.
    carried: Option<LeaseBatch>,
    /// When the first of these leases ends.
    expires: Option<Instant>,
    /// The incoming half has looked at this before.
    was_seen: bool,
}

impl Unsent {
    fn first_handed(&self) -> Option<LeaseToken> {
        Some(self.handed.as_ref()?.messages.first()?.token)
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        // In one call, so that they keep their order.
        if let Some(handed) = &mut self.handed
            && let Some(carried) = self.carried.take()
        {
            handed.append(carried);
        }
    }
}

/// What the outgoing half does next.
pub(super) enum Next {
    End(Result<(), ConnectorError>),
    /// Something to send now, with or without messages.
    Respond(StreamResponse),
    /// Only messages.
    Lease {
        deadline_ms: u64,
    },
    /// Nothing until the state changes.
    Wait,
}

impl Shared {
    pub fn new(
        entry: Arc<SubscriptionEntry>,
        deadline_ms: u64,
        life: Duration,
        retirement: Arc<Retirement>,
        stream: Arc<OpenStream>,
    ) -> Self {
        Self {
            state: Mutex::new(State {
                entry,
                deadline_ms,
                pong: false,
                acknowledged: Confirmation::default(),
                modified: Confirmation::default(),
                closed: retirement.token.is_cancelled(),
                end: None,
                unsent: Unsent::default(),
                unread: Unread::new(stream.client.reader),
                written_at: Instant::now(),
            }),
            changed: Notify::new(),
            taken: Notify::new(),
            watched: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            life,
            retirement,
            stream,
        }
    }

    /// The library whose habits apply. With the label `landline-unread=expire`, none do.
    pub fn reader(&self, entry: &SubscriptionEntry) -> ClientLibrary {
        if entry.controls.expires_unread { ClientLibrary::Other } else { self.stream.client.reader }
    }

    /// Gives access to the responses that the client may not have read.
    pub fn unread<T>(&self, access: impl FnOnce(&mut Unread) -> T) -> T {
        let unread = &mut self.state.lock().unread;
        // Under the lock, the count includes every response that is recorded.
        unread.forget_finished(self.stream.session.outstanding_messages());
        access(unread)
    }

    pub fn note_failure(&self) {
        self.has_failed.store(true, Ordering::Release);
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// Whether the client has missed a heartbeat on this stream.
    pub fn is_silent(&self) -> bool {
        self.state.lock().written_at.elapsed() >= MAX_SILENCE
    }

    // ---- for the incoming half

    pub fn note_request(&self) {
        let now = Instant::now();
        let silence = now - std::mem::replace(&mut self.state.lock().written_at, now);
        if silence >= MAX_SILENCE {
            self.changed.notify_one();
        }
    }

    pub fn entry(&self) -> Arc<SubscriptionEntry> {
        self.state.lock().entry.clone()
    }

    /// Another version of the subscription is in force.
    pub fn set_entry(&self, entry: Arc<SubscriptionEntry>) {
        let mut state = self.state.lock();
        if entry.controls.expires_unread {
            state.unread.forget_all();
        }

        state.entry = entry;
        self.changed.notify_one();
    }

    pub fn deadline_ms(&self) -> u64 {
        self.state.lock().deadline_ms
    }

    pub fn set_deadline_ms(&self, deadline_ms: u64) {
        self.state.lock().deadline_ms = deadline_ms;
    }

    pub fn ping(&self) {
        self.state.lock().pong = true;
        self.changed.notify_one();
    }

    /// Adds confirmations with `add`.
    pub fn confirm(&self, add: impl FnOnce(&mut Confirmation, &mut Confirmation)) {
        let mut state = self.state.lock();
        let state = &mut *state;
        add(&mut state.acknowledged, &mut state.modified);
        self.changed.notify_one();
    }

    /// Whether the client has to read some confirmations before more of its requests are read.
    pub fn is_full(&self) -> bool {
        let state = self.state.lock();
        state.acknowledged.len() + state.modified.len() >= MAX_CONFIRMATIONS
    }

    /// The client sends nothing more: no further messages are leased for it.
    pub fn close(&self) {
        self.state.lock().closed = true;
    }

    /// Everything the client sent is settled; the outgoing half sends what is left and ends.
    pub fn end(&self, end: Result<(), ConnectorError>) {
        self.state.lock().end.get_or_insert(end);
        self.changed.notify_one();
    }

    /// Whether the outgoing half asked to have its unsent messages looked after.
    pub fn is_watched(&self) -> bool {
        self.watched.load(Ordering::Acquire)
    }

    /// Releases the unsent messages if a lease ends before `time`, and carried ones at the second call. With nothing unsent or
    /// unread, the watch is over.
    pub fn release_overdue(&self, time: Instant) {
        let state = &mut *self.state.lock();
        let unsent = &mut state.unsent;

        // The transport may have all of the response already, so a busy client would still read it.
        let is_kept = unsent.first_handed().is_some_and(|token| state.unread.has_waited(token));
        if unsent.handed.is_none() && unsent.carried.is_none() {
            self.watched.store(!state.unread.is_empty(), Ordering::Release);
        } else if !is_kept && unsent.expires.is_none_or(|expires| expires <= time) {
            state.release_unsent();
        } else if std::mem::replace(&mut unsent.was_seen, true) {
            // It holds memory that no idle deadline covers.
            unsent.carried = None;
        }
    }

    // ---- for the outgoing half

    /// The transport asks for more, so what was handed to it is on its way to the client.
    pub fn sent(&self) {
        if let Some(mut handed) = self.state.lock().unsent.handed.take() {
            handed.take();
        }
    }

    pub fn next(&self) -> Next {
        let mut state = self.state.lock();
        let control = state.pong || !state.acknowledged.is_empty() || !state.modified.is_empty();
        if control {
            let response = StreamResponse {
                messages: Vec::new(),
                acknowledged: state.acknowledged.take(MAX_CONFIRMATIONS),
                modified: state.modified.take(MAX_CONFIRMATIONS),
                exactly_once: false,
                ordered: false,
            };
            state.pong = false;
            self.taken.notify_one();
            return Next::Respond(state.complete(response));
        }
        match &state.end {
            Some(end) => Next::End(end.clone()),
            None if state.closed => Next::Wait,
            None => Next::Lease { deadline_ms: state.deadline_ms },
        }
    }

    /// A response without messages yet.
    pub fn response(&self) -> StreamResponse {
        self.state.lock().complete(StreamResponse::default())
    }

    /// Takes what was left over from the last response.
    pub fn take_carried(&self) -> Option<LeaseBatch> {
        self.state.lock().unsent.carried.take()
    }

    /// Remembers what is about to be handed to the transport. `follows_limit` tells whether the stream has been at its limit since
    /// the last call.
    pub fn hand(
        &self,
        handed: LeaseBatch,
        carried: Option<LeaseBatch>,
        time_left: Duration,
        sent: &[Leased],
        follows_limit: bool,
    ) {
        let now = Instant::now();
        let expires_at = now + time_left;
        {
            let mut state = self.state.lock();
            if self.reader(&state.entry) != ClientLibrary::Other {
                let tokens = handed.messages.iter().map(|leased| leased.token).collect();
                let bytes = sent.iter().map(|leased| leased.message.len() as u64).sum();
                state.unread.record(tokens, bytes, follows_limit, expires_at, now);
                state.unread.forget_finished(self.stream.session.outstanding_messages());
            }
            state.unsent = Unsent { handed: Some(handed), carried, expires: Some(expires_at), was_seen: false };
        }

        if !self.watched.load(Ordering::Acquire) && !self.watched.swap(true, Ordering::AcqRel) {
            self.taken.notify_one();
        }
    }

    pub fn release_unsent(&self) {
        self.state.lock().release_unsent();
    }
}

impl State {
    fn release_unsent(&mut self) {
        if let Some(token) = self.unsent.first_handed() {
            self.unread.withdraw(token);
        }
        self.unsent = Unsent::default();
    }

    /// Every response tells the settings: clients take what a response lacks for false.
    fn complete(&self, response: StreamResponse) -> StreamResponse {
        let subscription = &self.entry.subscription;
        StreamResponse {
            exactly_once: subscription.enable_exactly_once_delivery,
            ordered: subscription.enable_message_ordering,
            ..response
        }
    }
}
