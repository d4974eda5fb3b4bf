//! A consumer as an engine sees it.

use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
};

use futures::FutureExt;
use siphasher::sip::SipHasher13;
use tokio::sync::Notify;

/// One consumer: a StreamingPull stream, a Pull call or a push worker. The engine counts what the consumer holds and
/// signals when there may be more to lease.
#[derive(Debug)]
pub struct Session {
    /// Unique on this node and, mixed with the node id, in the cluster.
    pub id: u64,
    outstanding_messages: AtomicI64,
    outstanding_bytes: AtomicI64,
    drained: AtomicBool,
    wake: Notify,
    credit: Notify,
}

impl Session {
    pub fn new(id: u64) -> Arc<Self> {
        Arc::new(Self {
            id,
            outstanding_messages: AtomicI64::new(0),
            outstanding_bytes: AtomicI64::new(0),
            drained: AtomicBool::new(false),
            wake: Notify::new(),
            credit: Notify::new(),
        })
    }

    /// Messages leased to this session and not yet settled, returned or expired.
    pub fn outstanding_messages(&self) -> u64 {
        self.outstanding_messages.load(Ordering::Acquire).max(0) as u64
    }

    /// Encoded bytes of those messages.
    pub fn outstanding_bytes(&self) -> u64 {
        self.outstanding_bytes.load(Ordering::Acquire).max(0) as u64
    }

    /// For engines: counts leased messages in.
    pub fn charge(&self, messages: usize, bytes: u64) {
        self.drained.store(false, Ordering::Release);
        self.outstanding_messages.fetch_add(messages as i64, Ordering::AcqRel);
        self.outstanding_bytes.fetch_add(bytes as i64, Ordering::AcqRel);
    }

    /// For engines: counts settled, returned or expired messages out and wakes the session, whose budget has grown.
    pub fn credit(&self, messages: usize, bytes: u64) {
        self.outstanding_messages.fetch_sub(messages as i64, Ordering::AcqRel);
        self.outstanding_bytes.fetch_sub(bytes as i64, Ordering::AcqRel);
        self.credit.notify_one();
    }

    /// For engines: the lease call that is ending left nothing that the session could get, even with a larger budget. This holds
    /// until the session is next woken or charged.
    pub(crate) fn set_drained(&self) {
        self.drained.store(true, Ordering::Release);
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.drained.load(Ordering::Acquire)
    }

    /// For engines: there may be something to lease.
    pub fn wake(&self) {
        self.drained.store(false, Ordering::Release);
        self.wake.notify_one();
    }

    /// Resolves after a [`wake`](Self::wake) or [`credit`](Self::credit) that has not been waited for yet.
    pub async fn woken(&self) {
        tokio::select! {
            biased;
            () = self.wake.notified() => {}
            () = self.credit.notified() => {}
        }
        self.forget_signals();
    }

    /// Like [`woken`](Self::woken), but a credit does not end the wait.
    pub(crate) async fn offered(&self) {
        self.wake.notified().await;
        self.forget_signals();
    }

    /// The caller is about to lease, which covers every signal so far.
    fn forget_signals(&self) {
        self.wake.notified().now_or_never();
        self.credit.notified().now_or_never();
    }
}

/// Numbers sessions. What is stored of leases names the sessions that held them, also those of processes before this one: the
/// numbers start at a random place, so that none of those is taken for one of this process.
pub fn next_session_id() -> u64 {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(rand::random_range(1..1 << 62)));
    loop {
        let id = NEXT.fetch_add(1, Ordering::Relaxed);
        if !is_node_session(id) {
            return id;
        }
    }
}

/// The bits of a session ID that can hold [`NODE_SESSION`]. They are in the low half, because Redis stores only that.
const NODE_SESSION_MASK: u64 = 0xfff0_0000;
const NODE_SESSION: u64 = 0xa5c0_0000;

/// The same for a consumer that is part of the node, such as a push worker. Nobody continues its deliveries after an
/// [outage](crate::broker::common::outages), so its leases get no grace. The numbers repeat after a million sessions.
pub(crate) fn next_node_session_id() -> u64 {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(rand::random_range(1..1 << 62)));
    (NEXT.fetch_add(1, Ordering::Relaxed) & !NODE_SESSION_MASK) | NODE_SESSION
}

pub(crate) fn is_node_session(id: u64) -> bool {
    id & NODE_SESSION_MASK == NODE_SESSION
}

/// A hash of what identifies a subscriber, usually the `client_id` of its streams. It is the high half of the IDs of its sessions, whose highest
/// bit no other session has. Stored leases contain it, so the hash must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ClientTag(pub u32);

impl ClientTag {
    const MARK: u32 = 1 << 31;

    /// `None` if the client sent no ID.
    pub fn new(client_id: &str) -> Option<Self> {
        (!client_id.is_empty()).then(|| Self(SipHasher13::new().hash(client_id.as_bytes()) as u32 | Self::MARK))
    }

    pub fn of_session(session: u64) -> Option<Self> {
        let high = (session >> 32) as u32;
        (high & Self::MARK != 0).then_some(Self(high))
    }

    /// The ID of this client's session that has this low half.
    pub fn session(self, low: u32) -> u64 {
        (u64::from(self.0) << 32) | u64::from(low)
    }

    pub fn next_session_id(self) -> u64 {
        self.session(next_session_id() as u32)
    }
}
