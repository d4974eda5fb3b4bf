//! What this node knows of a queue: the sessions that wait on it and the leases they hold.

mod leases;
mod recent;

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use redis::cmd;
use tokio::sync::Notify;

use super::{
    delivery::{LeaseResponse, QueuedLease},
    handoff::Handoff,
    waking::Waking,
};
use crate::broker::{
    EngineError, LeaseToken, QueueRef, Session, Urgency,
    common::batcher::Batcher,
    redis::{
        chunk::PayloadKeys,
        executor::{Batching, Confirmed, Destination, Executor},
        keys::colocated_tag,
        slots::slot_of,
    },
};

/// Messages of one chunk under one lease of a session of this node.
struct Held {
    session: Arc<Session>,
    lo: u16,
    /// Encoded bytes of each message from `lo` on; 0 when it is not, or no longer, held.
    sizes: Vec<u32>,
    left: usize,
    deadline_at_ms: u64,
}

#[derive(Default)]
struct View {
    held: HashMap<(u64, u64), Held>,
    /// The highest lease number that has been in `held`.
    last_lease: u64,
    /// Sessions whose last lease call got no answer, each with a number below that of the lease that it may have got.
    suspects: HashMap<u64, u64>,
    /// As of the last lease call that drained the queue.
    exactly_once: bool,
    /// By session, the attempt and sequence of the next delivery of messages that it nacked or released.
    returned: HashMap<u64, Vec<(u32, u64)>>,
    /// The latest ack that was confirmed.
    acknowledged: Vec<LeaseToken>,
}

/// A queue as this node sees it.
pub struct QueueView {
    pub queue: QueueRef,
    pub key: Arc<str>,
    pub slot: u16,
    /// Serialises the recovery of lost lease calls.
    pub recovery: tokio::sync::Mutex<()>,
    /// Sessions that want messages while a lease call is under way.
    pub leases: Arc<Batcher<QueuedLease, LeaseResponse>>,
    pub waking: Mutex<Waking>,
    pub handoff: Mutex<Handoff>,
    /// Signalled when there may be messages to lease.
    pub woken: Notify,
    /// In a Cluster, the latest publish from this node could not be stored here.
    pub put_failed: AtomicBool,
    pub confirmed: Confirmed,
    /// The key of its topic, once that has been read.
    topic: OnceLock<Arc<str>>,
    /// When a session of this node last came or went.
    used_ms: AtomicU64,
    /// Largest operation number seen; a server that answers with a smaller one has lost writes, which may not have been confirmed.
    seen: AtomicU64,
    /// Leases that calls of this node found to have run out.
    expired: AtomicU64,
    /// Locked before `waking`.
    view: Mutex<View>,
}

impl QueueView {
    pub fn new(queue: QueueRef, key: Arc<str>) -> Self {
        Self {
            queue,
            slot: slot_of(&key),
            key,
            recovery: tokio::sync::Mutex::default(),
            leases: Arc::default(),
            waking: Mutex::default(),
            handoff: Mutex::default(),
            woken: Notify::new(),
            put_failed: AtomicBool::new(false),
            confirmed: Confirmed::default(),
            topic: OnceLock::new(),
            used_ms: AtomicU64::new(0),
            seen: AtomicU64::new(0),
            expired: AtomicU64::new(0),
            view: Mutex::default(),
        }
    }

    pub fn destination(&self, urgency: Urgency) -> Destination<'_> {
        let batching =
            (urgency == Urgency::CanWait).then_some(Batching { incarnation: self.queue.incarnation, urgent: &self.woken });
        Destination { key: &self.key, slot: self.slot, keys: None, seen: self.seen(), confirmed: self.confirmed.get(), batching }
    }

    /// The names are those of missing keys if Redis does not have the queue.
    pub async fn payload_keys(&self, executor: &Executor) -> Result<PayloadKeys, EngineError> {
        if self.topic.get().is_none()
            && let Some(topic) = Box::pin(self.read_topic(executor)).await?
        {
            self.topic.get_or_init(|| topic.into());
        }
        Ok(PayloadKeys { base: self.key.clone(), topic: self.topic.get().unwrap_or(&self.key).clone() })
    }

    pub(super) async fn read_topic(&self, executor: &Executor) -> Result<Option<String>, EngineError> {
        executor.query(&self.key, cmd("HGET").arg(&*self.key).arg("t")).await
    }

    /// Whether the queue has its topic's hash tag.
    pub fn is_colocated(&self) -> bool {
        colocated_tag(&self.key).is_some()
    }

    pub fn seen(&self) -> u64 {
        self.seen.load(Ordering::Acquire)
    }

    pub fn saw(&self, operation: u64) {
        self.seen.fetch_max(operation, Ordering::AcqRel);
    }

    pub fn expired(&self) -> u64 {
        self.expired.load(Ordering::Acquire)
    }

    pub fn count_expired(&self, count: u32) {
        self.expired.fetch_add(u64::from(count), Ordering::AcqRel);
    }

    pub fn used(&self, now_ms: u64) {
        self.used_ms.fetch_max(now_ms, Ordering::AcqRel);
    }

    pub fn used_ms(&self) -> u64 {
        self.used_ms.load(Ordering::Acquire)
    }

    pub fn wake_session(&self, id: u32) {
        self.woken.notify_waiters();
        self.waking.lock().session_notified(id);
    }

    pub fn has_sessions(&self) -> bool {
        !self.waking.lock().sessions().is_empty()
    }

    pub fn has_waiting_sessions(&self) -> bool {
        self.waking.lock().sessions().waiting() > 0
    }

    pub fn is_only_session(&self, session: &Session) -> bool {
        self.waking.lock().sessions().ids().eq([session.id])
    }

    pub fn is_in_use(&self) -> bool {
        let view = self.view.lock();
        self.has_sessions() || !view.held.is_empty() || !view.suspects.is_empty()
    }
}
