//! What this node knows of a queue: the sessions that wait on it and the leases they hold.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    codec::{Group, Reader, Set},
    handoff::Handoff,
    lease::{Ask, Response},
    slots::slot_of,
};
use crate::broker::{Demand, EngineError, LeaseToken, QueueRef, Session, TopicRef, batcher::Batcher, sessions::Sessions};

/// Returned messages that are remembered per session. Others are leased and released during their grace period.
const MAX_RETURNED: usize = 2000;
/// The tokens of an ack are remembered if there are at most this many.
const MAX_ACKNOWLEDGED: usize = 16;

/// The key of a topic's state; all its other keys start with it.
pub fn topic_key(topic: &TopicRef) -> String {
    format!("gcp.topic.{{{}}}:{:x}", topic.channel, topic.incarnation)
}

/// The key of a queue's state; all its other keys start with it. The incarnation keeps what an earlier queue of the name
/// left from ever showing up in this one.
pub fn queue_key(queue: &QueueRef) -> String {
    format!("gcp.sub.{{{}}}:{:x}", queue.channel, queue.incarnation)
}

/// The queue a key names.
pub fn queue_of(key: &str) -> Option<QueueRef> {
    let (channel, incarnation) = key.strip_prefix("gcp.sub.{")?.split_once("}:")?;
    Some(QueueRef { channel: channel.into(), incarnation: u64::from_str_radix(incarnation, 16).ok()? })
}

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
    /// A session waits from the start of its lease call, so that a notification that overtakes the response finds it.
    sessions: Sessions,
    /// Sessions whose lease call is queued or in flight.
    calling: HashSet<u64>,
    /// Sessions that were woken and have not leased since. If one leaves, its turn must go to another.
    with_turn: HashSet<u64>,
    held: HashMap<(u64, u64), Held>,
    /// Sessions whose last lease call got no answer.
    suspects: HashSet<u64>,
    /// Counts the occasions on which Redis said that there may be messages.
    wakes: u64,
    /// A lease call left nothing to deliver, and Redis will notify this node when that changes.
    drained: bool,
    /// As of that call.
    exactly_once: bool,
    /// By session, the attempt and sequence of the next delivery of messages that it nacked or released.
    returned: HashMap<u64, Vec<(u32, u64)>>,
    /// The latest ack that was confirmed.
    acknowledged: Vec<LeaseToken>,
}

impl View {
    fn note_wake(&mut self) {
        self.wakes += 1;
        self.drained = false;
    }

    /// Returns whether the session waits, which only an attached one does.
    fn wants(&mut self, session: &Session) -> bool {
        self.calling.insert(session.id);
        self.sessions.wait(session.id);
        self.sessions.get(session.id).is_some()
    }
}

/// What a lease call tells Redis about the sessions that wait on this node.
pub struct Waiters {
    /// Waiting sessions that are not part of the call.
    pub other_count: usize,
    /// One of those has no call of its own that would register the node as waiting.
    pub has_idle_other: bool,
    /// For each session of the call, whether it waits if it gets nothing.
    pub waits: Vec<bool>,
}

/// A queue as this node sees it.
pub struct QueueView {
    pub queue: QueueRef,
    pub key: Arc<str>,
    pub slot: u16,
    /// Serialises the recovery of lost lease calls.
    pub recovery: tokio::sync::Mutex<()>,
    /// Sessions that want messages while a lease call is under way.
    pub leases: Arc<Batcher<Ask, Response>>,
    pub handoff: Mutex<Handoff>,
    /// Signalled when there may be messages to lease.
    pub woken: Notify,
    /// In a Cluster, the latest publish from this node could not be stored here.
    pub put_failed: AtomicBool,
    /// When a session of this node last came or went.
    used_ms: AtomicU64,
    /// Largest operation number seen; a server that answers with a smaller one has lost data.
    seen: AtomicU64,
    /// Leases that calls of this node found to have run out.
    expired: AtomicU64,
    view: Mutex<View>,
}

impl QueueView {
    pub fn new(queue: QueueRef) -> Self {
        let key: Arc<str> = queue_key(&queue).into();
        Self {
            queue,
            slot: slot_of(&key),
            key,
            recovery: tokio::sync::Mutex::default(),
            leases: Arc::default(),
            handoff: Mutex::default(),
            woken: Notify::new(),
            put_failed: AtomicBool::new(false),
            used_ms: AtomicU64::new(0),
            seen: AtomicU64::new(0),
            expired: AtomicU64::new(0),
            view: Mutex::default(),
        }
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

    // ---- sessions

    pub fn attach(&self, session: &Arc<Session>) {
        self.view.lock().sessions.attach(session.clone());
    }

    /// The session is over. Answers whether it leaves a turn that another should have.
    pub fn detach(&self, session: &Arc<Session>) -> bool {
        {
            let mut view = self.view.lock();
            view.sessions.detach(session.id);
            view.returned.remove(&session.id);
        }
        self.rest(session)
    }

    /// The session does not wait any more. Answers whether it leaves a turn that another should have.
    pub fn rest(&self, session: &Arc<Session>) -> bool {
        let mut view = self.view.lock();
        view.sessions.stop_waiting(session.id);
        view.with_turn.remove(&session.id)
    }

    /// A session asks for messages, with a call to come. It counts as waiting already, so that a wake that overtakes the answer
    /// finds it.
    pub fn wants(&self, session: &Arc<Session>) {
        self.view.lock().wants(session);
    }

    /// Lets a session wait without a lease call, if that would find nothing.
    pub fn wait_if_drained(&self, session: &Arc<Session>) -> bool {
        let mut view = self.view.lock();
        let waits = view.drained && view.sessions.get(session.id).is_some();
        if waits {
            session.set_drained();
            view.wants(session);
            view.calling.remove(&session.id);
            view.with_turn.remove(&session.id);
        }
        waits
    }

    /// Call before a lease call, and pass the result to [`drained`](Self::drained).
    pub fn begin_lease(&self) -> u64 {
        let mut view = self.view.lock();
        view.drained = false;
        view.wakes
    }

    /// A lease call left nothing to deliver. That is outdated if a notification has overtaken the response.
    pub fn drained(&self, wakes: u64, exactly_once: bool) {
        let mut view = self.view.lock();
        view.drained = view.wakes == wakes;
        view.exactly_once = exactly_once;
        if view.drained {
            view.sessions.waiting_ids().filter_map(|id| view.sessions.get(id)).for_each(|session| session.set_drained());
        }
    }

    pub fn is_only_session(&self, session: &Session) -> bool {
        let view = self.view.lock();
        view.sessions.iter().len() == 1 && view.sessions.get(session.id).is_some()
    }

    /// A lease call for these sessions begins.
    pub fn asking(&self, sessions: &[Arc<Session>]) -> Waiters {
        let mut view = self.view.lock();
        for session in sessions {
            view.with_turn.remove(&session.id);
        }
        let others = || view.sessions.waiting_ids().filter(|id| sessions.iter().all(|session| session.id != *id));
        let other_count = others().count();
        let has_idle_other = others().any(|id| !view.calling.contains(&id));
        // A wake-up since the call was queued has taken its session out of the line.
        let waits = sessions.iter().map(|session| view.wants(session)).collect();
        Waiters { other_count, has_idle_other, waits }
    }

    /// A lease call is over.
    pub fn answered(&self, session: &Arc<Session>) {
        self.view.lock().calling.remove(&session.id);
    }

    pub fn stop_waiting(&self, session: &Arc<Session>) {
        self.view.lock().sessions.stop_waiting(session.id);
    }

    /// Wakes up to `count` waiting sessions in turn; answers whether there were any.
    pub fn wake(&self, count: usize) -> bool {
        self.woken.notify_waiters();
        let view = &mut *self.view.lock();
        view.note_wake();
        let mut has_woken = false;
        for session in view.sessions.take_waiting(count as u64) {
            view.with_turn.insert(session.id);
            session.wake();
            has_woken = true;
        }
        has_woken
    }

    pub fn wake_session(&self, id: u32) {
        self.woken.notify_waiters();
        let mut view = self.view.lock();
        view.note_wake();
        if let Some(session) = view.sessions.iter().find(|s| s.id as u32 == id) {
            session.wake();
        }
    }

    pub fn has_sessions(&self) -> bool {
        !self.view.lock().sessions.is_empty()
    }

    pub fn has_waiting_sessions(&self) -> bool {
        self.view.lock().sessions.waiting() > 0
    }

    pub fn is_in_use(&self) -> bool {
        let view = self.view.lock();
        !view.sessions.is_empty() || !view.held.is_empty() || !view.suspects.is_empty()
    }

    // ---- leases

    /// Notes what a session was given and counts it as outstanding.
    pub fn hold(&self, session: &Arc<Session>, chunk: u64, lease: u64, set: &Set, sizes: &[u32], deadline_at_ms: u64) {
        let mut all = vec![0; usize::from(set.hi - set.lo) + 1];
        for (index, size) in set.iter().zip(sizes) {
            all[usize::from(index - set.lo)] = (*size).max(1);
        }
        session.charge(sizes.len(), sizes.iter().map(|s| u64::from(*s)).sum());
        let held = Held { session: session.clone(), lo: set.lo, sizes: all, left: sizes.len(), deadline_at_ms };
        self.view.lock().held.insert((chunk, lease), held);
    }

    /// Counts ended leases out. `notes` are the library's, of sessions of this node.
    ///
    /// # Errors
    /// [`EngineError::Damaged`] when they can't be read.
    pub fn ended(&self, notes: &[u8]) -> Result<(), EngineError> {
        let mut from = Reader(notes);
        while !from.is_empty() {
            let (_node, session, chunk, lease) = (from.u32()?, from.u32()?, from.u64()?, from.u64()?);
            let set = Set::read(&mut from)?;
            if !self.let_go(chunk, lease, |index| set.contains(index)) {
                self.handoff.lock().ended_unheld(session, chunk);
            }
        }
        Ok(())
    }

    /// Returns whether a session held the lease.
    fn let_go(&self, chunk: u64, lease: u64, over: impl Fn(u16) -> bool) -> bool {
        let mut view = self.view.lock();
        let Some(held) = view.held.get_mut(&(chunk, lease)) else { return false };
        let (mut messages, mut bytes) = (0, 0u64);
        for (index, size) in (held.lo..).zip(&mut held.sizes) {
            if *size > 0 && over(index) {
                bytes += u64::from(std::mem::take(size));
                messages += 1;
            }
        }
        held.left -= messages;
        let session = held.session.clone();
        if held.left == 0 {
            view.held.remove(&(chunk, lease));
        }
        drop(view);
        if messages > 0 {
            session.credit(messages, bytes);
        }
        true
    }

    pub fn note_acknowledged(&self, tokens: &[LeaseToken]) {
        let mut view = self.view.lock();
        view.acknowledged.clear();
        if view.drained && !view.exactly_once && tokens.len() <= MAX_ACKNOWLEDGED {
            view.acknowledged.extend_from_slice(tokens);
        }
    }

    /// Whether the latest ack has removed all of these messages, so that their deadlines no longer matter.
    pub fn has_acknowledged(&self, mut tokens: impl Iterator<Item = LeaseToken>) -> bool {
        let view = self.view.lock();
        view.drained && !view.exactly_once && tokens.all(|token| view.acknowledged.contains(&token))
    }

    /// Notes messages that are about to be nacked, or released if `failed` is false.
    pub fn note_returned(&self, tokens: impl Iterator<Item = LeaseToken>, failed: bool) {
        let view = &mut *self.view.lock();
        for token in tokens {
            let session = view.held.get(&(token.transaction, token.lease)).map(|held| held.session.id);
            if let Some(session) = session.filter(|session| view.sessions.get(*session).is_some()) {
                let returned = view.returned.entry(session).or_default();
                if returned.len() < MAX_RETURNED {
                    returned.push((token.attempt.saturating_add(u32::from(failed)), token.sequence));
                }
            }
        }
    }

    /// The attempts and sequences that are in their grace period for this session.
    pub fn in_grace(&self, demand: &Demand) -> Vec<(u32, u64)> {
        let mut view = self.view.lock();
        let Some(mut returned) = view.returned.remove(&demand.session.id) else { return Vec::new() };
        returned.retain(|(attempt, sequence)| demand.grace.defers(*attempt, *sequence));
        if !returned.is_empty() {
            view.returned.insert(demand.session.id, returned.clone());
        }
        returned
    }

    /// Leases that should have ended by `before_ms`, as far as this node knows: the notice may have been lost.
    pub fn overdue(&self, before_ms: u64) -> Vec<Group> {
        let view = self.view.lock();
        let overdue = view.held.iter().filter(|(_, held)| held.deadline_at_ms < before_ms);
        overdue
            .map(|((chunk, lease), held)| {
                let indexes: Vec<u16> = (held.lo..).zip(&held.sizes).filter(|(_, size)| **size > 0).map(|(i, _)| i).collect();
                Group { chunk: *chunk, lease: *lease, attempt: 1, set: Set::from_sorted(&indexes) }
            })
            .collect()
    }

    /// Takes over what is really live of a lease.
    pub fn correct(&self, group: &Group, live: Option<(u64, Set)>) {
        self.let_go(group.chunk, group.lease, |index| live.as_ref().is_none_or(|(_, set)| !set.contains(index)));
        if let Some((deadline, _)) = live
            && let Some(held) = self.view.lock().held.get_mut(&(group.chunk, group.lease))
        {
            held.deadline_at_ms = deadline;
        }
    }

    /// Notes where leases were moved to, except for the late ones.
    pub fn extended(&self, groups: &[Group], late: &[Option<Set>], deadline_at_ms: u64) {
        let mut view = self.view.lock();
        for (group, late) in groups.iter().zip(late) {
            if let Some(held) = view.held.get_mut(&(group.chunk, group.lease)).filter(|_| late.is_none()) {
                held.deadline_at_ms = held.deadline_at_ms.max(deadline_at_ms);
            }
        }
    }

    pub fn first_deadline(&self) -> Option<u64> {
        self.view.lock().held.values().map(|h| h.deadline_at_ms).min()
    }

    // ---- lost answers

    pub fn suspect(&self, session: u64) {
        self.view.lock().suspects.insert(session);
    }

    pub fn suspects(&self) -> Vec<u64> {
        self.view.lock().suspects.iter().copied().collect()
    }

    pub fn is_suspect(&self, session: u64) -> bool {
        self.view.lock().suspects.contains(&session)
    }

    pub fn cleared(&self, session: u64) {
        self.view.lock().suspects.remove(&session);
    }

    /// The largest lease number this node knows a session to have.
    pub fn last_lease(&self, session: u64) -> u64 {
        let view = self.view.lock();
        view.held.iter().filter(|(_, held)| held.session.id == session).map(|((_, lease), _)| *lease).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_names_its_queue() {
        let queue = QueueRef { channel: "example.com:shop/a%b".into(), incarnation: 0xfeed };
        assert_eq!(queue_of(&queue_key(&queue)), Some(queue));
    }

    #[test]
    fn credits_count_each_message_once() {
        let view = QueueView::new(QueueRef { channel: "p/s".into(), incarnation: 1 });
        let session = Session::new(1);
        view.hold(&session, 10, 5, &Set::from_sorted(&[0, 1, 3]), &[10, 20, 30], 1000);
        view.let_go(10, 5, |index| index == 1);
        view.let_go(10, 5, |index| index == 1);
        assert_eq!((session.outstanding_messages(), session.outstanding_bytes()), (2, 40));
        assert_eq!(view.overdue(1001)[0].set, Set::from_sorted(&[0, 3]));
        view.correct(&view.overdue(1001)[0], None);
        assert_eq!((session.outstanding_messages(), session.outstanding_bytes()), (0, 0));
        assert!(view.first_deadline().is_none());
    }
}
