//! A consumer as an engine sees it.

use std::sync::{
    Arc, LazyLock,
    atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
};

use tokio::sync::Notify;

use super::drained;

/// One consumer: a StreamingPull stream, a Pull call or a push worker. The engine counts what the consumer holds and
/// signals when there may be more to lease.
#[derive(Debug)]
pub struct Session {
    /// Unique on this node and, mixed with the node id, in the cluster.
    pub id: u64,
    outstanding_messages: AtomicI64,
    outstanding_bytes: AtomicI64,
    pub(super) drained: drained::Drained,
    ignores_credits: AtomicBool,
    wake: Notify,
}

impl Session {
    pub fn new(id: u64) -> Arc<Self> {
        Arc::new(Self {
            id,
            outstanding_messages: AtomicI64::new(0),
            outstanding_bytes: AtomicI64::new(0),
            drained: drained::Drained::default(),
            ignores_credits: AtomicBool::new(false),
            wake: Notify::new(),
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
        self.outstanding_messages.fetch_add(messages as i64, Ordering::AcqRel);
        self.outstanding_bytes.fetch_add(bytes as i64, Ordering::AcqRel);
    }

    /// For engines: counts settled, returned or expired messages out and wakes the session, whose budget has grown.
    pub fn credit(&self, messages: usize, bytes: u64) {
        self.outstanding_messages.fetch_sub(messages as i64, Ordering::AcqRel);
        self.outstanding_bytes.fetch_sub(bytes as i64, Ordering::AcqRel);
        if !self.ignores_credits.load(Ordering::Acquire) {
            self.wake.notify_one();
        }
    }

    /// For engines: whether a [`credit`](Self::credit) leaves the session asleep. That suits one that had room, found nothing, and
    /// will be woken when there is something.
    pub(crate) fn ignore_credits(&self, ignore: bool) {
        self.ignores_credits.store(ignore, Ordering::Release);
    }

    /// For engines: there may be something to lease.
    pub fn wake(&self) {
        self.drained.clear();
        self.wake.notify_one();
    }

    /// Resolves after a [`wake`](Self::wake) or [`credit`](Self::credit) that has not been waited for yet.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }
}

/// Numbers sessions. What is stored of leases names the sessions that held them, also those of processes before this one: the
/// numbers start at a random place, so that none of those is taken for one of this process.
pub fn next_session_id() -> u64 {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(rand::random_range(1..1 << 62)));
    NEXT.fetch_add(1, Ordering::Relaxed)
}
