//! Ordering keys: who may get a key's next message.
//!
//! A key with a message outstanding belongs to the session that has it: that session may get more of the key, in order,
//! and nobody else. What the cursor meets of a key it can't give is parked in the key's line. A long line continues in an
//! [`Overflow`].
//!
//! A failed delivery brings the key's later outstanding messages back behind the failed one. With exactly-once delivery a
//! valid lease goes on instead: the failed message comes again by itself, to anybody, and what is behind the outstanding
//! ones waits for them.

mod deferred;
mod early_acks;
mod expiry;
mod in_order;
mod overflow;
mod sleeping;
mod stored;
mod window;

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use serde::{Deserialize, Serialize};

pub(super) use self::overflow::Overflow;
pub use self::{
    early_acks::{EARLY_ACKS, early_ack_deadline_ms},
    expiry::Preempted,
};
use self::{overflow::Totals, sleeping::Sleeping, window::Window};
use super::{Effects, Lease, Pick, Place, Queue, SeqSet, bits::block_of};
use crate::broker::queue::topic_log::TopicLog;
use crate::broker::{DeliveryState, LeaseToken, Outcome};

/// The session number of a key that belongs to nobody.
pub(super) const NOBODY: u64 = 0;

/// Whether a message failed while others of its key were outstanding, which exactly-once delivery leaves where they are.
/// It lasts until nothing of the key is outstanding.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Gap {
    #[default]
    None,
    /// One did, and all that is outstanding is with the owner.
    One,
    /// Another session has got the failed message.
    Shared,
}

/// One key that has messages outstanding or in line.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Key {
    owner: u64,
    /// Leased messages, ascending. That includes the early acks.
    out: VecDeque<u64>,
    /// Messages waiting for the key, ascending.
    line: VecDeque<u64>,
    /// The line stands still until then.
    blocked_until_ms: u64,
    /// In whose list of offered keys this key is.
    offered_to: Option<u64>,
    gap: Gap,
    #[serde(skip)]
    overflow: Option<Box<Overflow>>,
    /// The sequence that was leased last, unless a checkpoint was loaded since and the key had no window.
    #[serde(skip)]
    last_leased: Option<u64>,
    /// `None` unless a message has failed recently.
    #[serde(skip)]
    window: Option<Window>,
}

impl Key {
    /// The first waiting message. If it is in the overflow, this may be an earlier sequence, but not that of an outstanding message.
    fn first(&self) -> Option<u64> {
        self.line.front().copied().or_else(|| Some(self.overflow.as_ref()?.start()))
    }

    /// Adds a waiting message.
    fn enqueue(&mut self, sequence: u64, overflowed: &mut Totals) {
        if self.overflow.as_ref().is_some_and(|overflow| overflow.start() <= sequence) {
            self.push_overflow(sequence, overflowed);
        } else {
            insert_sorted(&mut self.line, sequence);
        }
    }

    /// Who may have the first message in line.
    fn next_owner(&self) -> Option<u64> {
        match self.gap {
            Gap::None => Some(self.owner),
            _ if self.first() < self.out.front().copied() => Some(NOBODY),
            Gap::One => Some(self.owner),
            Gap::Shared => None,
        }
    }
}

/// All keys of a queue that are in use.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "stored::StoredKeys")]
pub struct Keys {
    keys: HashMap<u64, Key>,
    /// Keys with a line that anybody may take, in turn. May name a key that was taken since.
    free: VecDeque<u64>,
    /// Keys with a line whose owner may go on. May name keys that changed since.
    owned: HashMap<u64, VecDeque<u64>>,
    blocked: BTreeSet<(u64, u64)>,
    /// Sessions that are attached.
    sessions: HashSet<u64>,
    pub(super) overflowed: Totals,
    /// The blocked keys whose first message waits for its time, not for a backoff.
    pub(super) deferred: BTreeSet<u64>,
    /// Further deferred keys, which are in none of the other fields.
    pub(super) sleeping: Sleeping,
    /// The keys whose first early acks wait for no other message.
    pub(super) with_removable_acks: BTreeSet<u64>,
}

/// 0 says that a key is not blocked, and stays.
fn earlier(at_ms: u64, by_ms: u64) -> u64 {
    if at_ms == 0 { 0 } else { at_ms.saturating_sub(by_ms).max(1) }
}

fn insert_sorted(list: &mut VecDeque<u64>, sequence: u64) {
    if list.back().is_none_or(|last| *last < sequence) {
        return list.push_back(sequence);
    }
    if let Err(at) = list.binary_search(&sequence) {
        list.insert(at, sequence);
    }
}

fn remove_sorted(list: &mut VecDeque<u64>, sequence: u64) -> bool {
    if list.front() == Some(&sequence) {
        list.pop_front();
        return true;
    }
    list.binary_search(&sequence).is_ok_and(|at| list.remove(at).is_some())
}

impl Keys {
    pub fn next_due_ms(&self) -> Option<u64> {
        self.blocked.first().map(|(at, _)| *at).into_iter().chain(self.sleeping.next_wake_ms()).min()
    }

    /// How many keys are in backoff.
    pub(super) fn blocked(&self) -> usize {
        self.blocked.len() - self.deferred.len()
    }

    /// Ends a key's backoff or deferral.
    pub(super) fn unblock(&mut self, key: u64) {
        if let Some(state) = self.keys.get_mut(&key) {
            self.blocked.remove(&(std::mem::take(&mut state.blocked_until_ms), key));
        }
        self.deferred.remove(&key);
    }

    /// The state of a message of the key that is waiting to be delivered.
    pub(super) fn standing(&self, key: u64, sequence: u64) -> DeliveryState {
        match self.keys.get(&key).or(self.sleeping.get(key).as_ref()) {
            None => DeliveryState::Waiting,
            Some(state) if state.first() != Some(sequence) => DeliveryState::InLine,
            Some(state) if state.blocked_until_ms > 0 => DeliveryState::Delayed { until_ms: state.blocked_until_ms },
            Some(state) if state.out.front().is_some_and(|first| *first < sequence) => DeliveryState::InLine,
            Some(_) => DeliveryState::Waiting,
        }
    }

    /// Moves the end of every backoff to an earlier time.
    pub fn set_back(&mut self, by_ms: u64) {
        for state in self.keys.values_mut() {
            state.blocked_until_ms = earlier(state.blocked_until_ms, by_ms);
        }
        self.blocked = std::mem::take(&mut self.blocked).into_iter().map(|(at, key)| (earlier(at, by_ms), key)).collect();
    }

    /// How many keys are in use.
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// The parked messages that are offered to a session, or with [`NOBODY`] to all, key by key. Of those in an overflow, only the
    /// blocks are known.
    pub(super) fn offered<'a>(&'a self, owner: u64, unacked: &'a SeqSet) -> impl Iterator<Item = u64> + 'a {
        let list = if owner == NOBODY { Some(&self.free) } else { self.owned.get(&owner) };
        list.into_iter()
            .flatten()
            .filter_map(move |key| self.keys.get(key).filter(|state| state.offered_to == Some(owner)))
            .flat_map(|state| {
                let line = state.line.iter().copied().filter(|sequence| unacked.contains(*sequence));
                line.chain(state.overflow.iter().flat_map(|overflow| overflow.estimate()))
            })
    }

    /// How many keys anybody could take.
    pub fn free(&self) -> usize {
        self.free.len() + self.sleeping.woken_count()
    }

    /// A message of the key is now outstanding.
    pub fn start(&mut self, key: u64, session: u64, sequence: u64) {
        if key != 0 {
            self.rouse(key);
            let state = self.keys.entry(key).or_default();
            if state.owner != session {
                // What was offered to others is the new owner's now.
                state.offered_to = None;
                if state.gap != Gap::None {
                    state.gap = Gap::Shared;
                }
            }
            state.owner = session;
            state.last_leased = Some(sequence);
            insert_sorted(&mut state.out, sequence);
        }
    }

    /// An outstanding message goes back to the line uncounted.
    pub fn give_back(&mut self, key: u64, sequence: u64) {
        self.rouse(key);
        self.make_way(key, sequence);
        let state = self.keys.entry(key).or_default();
        remove_sorted(&mut state.out, sequence);
        state.enqueue(sequence, &mut self.overflowed);
    }

    /// Forgets all keys, not who waits for them.
    pub fn clear(&mut self) {
        *self = Self { sessions: std::mem::take(&mut self.sessions), ..Self::default() };
    }

    /// Takes a message out of its line. The backoff of the first one ends with it.
    pub fn withdraw(&mut self, key: u64, sequence: u64) -> bool {
        self.rouse(key);
        if self.keys.get(&key).is_some_and(|state| state.line.front() == Some(&sequence)) {
            self.unblock(key);
        }
        self.keys.get_mut(&key).is_some_and(|state| remove_sorted(&mut state.line, sequence))
    }
}

impl Queue {
    /// A session that waits on the queue came or went.
    pub fn session(&mut self, session: u64, attached: bool) {
        if attached {
            self.keys.sessions.insert(session);
        } else {
            self.keys.sessions.remove(&session);
            for key in self.keys.owned.remove(&session).unwrap_or_default() {
                if let Some(state) = self.keys.keys.get_mut(&key)
                    && state.offered_to == Some(session)
                {
                    state.offered_to = None;
                }
            }
        }
    }

    /// Whether any session waits on the queue.
    pub fn has_sessions(&self) -> bool {
        !self.keys.sessions.is_empty()
    }

    /// Whether acknowledging each token would keep the order of its key: `Invalid` if it is not the current lease, `Retry` if an
    /// earlier message of the key is unacknowledged and not among the tokens. Changes nothing.
    pub fn ack_order(&self, tokens: &[LeaseToken]) -> Vec<Outcome> {
        let included: HashSet<u64> = tokens.iter().filter(|t| self.outstanding(**t).is_some()).map(|t| t.sequence).collect();
        let mut first_left: HashMap<u64, Option<u64>> = HashMap::new();
        let outcome = |token: &LeaseToken| {
            let Some(slot) = self.outstanding(*token) else { return Outcome::Invalid };
            let key = self.leases.get(slot).key;
            let first = first_left.entry(key).or_insert_with(|| {
                let state = self.keys.keys.get(&key)?;
                let out = state.out.iter().find(|sequence| !included.contains(sequence));
                out.copied().into_iter().chain(state.first()).min()
            });
            if first.is_some_and(|first| first < token.sequence) { Outcome::Retry } else { Outcome::Done }
        };
        tokens.iter().map(outcome).collect()
    }

    /// Rebuilds the offers of keys for the sessions attached here. A queue that replays other nodes' leases accumulates stale ones.
    pub fn renew_offers(&mut self, fx: &mut Effects) {
        let mut keys: Vec<u64> = self.keys.keys.keys().copied().collect();
        keys.sort_unstable();
        self.keys.keys.values_mut().for_each(|state| state.offered_to = None);
        self.keys.owned.clear();
        // Free keys keep their turn.
        for key in std::mem::take(&mut self.keys.free).into_iter().chain(keys) {
            self.key_changed(key, fx);
        }
    }

    /// Sessions that own a key with messages in its line.
    pub fn sessions_with_offers(&self) -> impl Iterator<Item = u64> + '_ {
        self.keys.owned.keys().copied()
    }

    /// Decides anew to whom a key's line is offered.
    pub(super) fn key_changed(&mut self, key: u64, fx: &mut Effects) {
        self.note_first_ack(key);

        let Keys { keys, free, owned, blocked, sessions, deferred, .. } = &mut self.keys;
        let Some(state) = keys.get_mut(&key) else { return };
        if state.out.is_empty() {
            (state.owner, state.gap) = (NOBODY, Gap::None);
            if state.first().is_none() {
                blocked.remove(&(state.blocked_until_ms, key));
                deferred.remove(&key);
                keys.remove(&key);
                return;
            }
        }
        if state.blocked_until_ms > 0 {
            return self.put_to_sleep(key);
        }
        if state.first().is_none() {
            return;
        }
        // Of an owner that is gone the leases end first.
        let next = state.next_owner().filter(|owner| *owner == NOBODY || sessions.contains(owner));
        if state.offered_to == next {
            return;
        }
        state.offered_to = next;
        match next {
            None => {}
            Some(NOBODY) => {
                free.push_back(key);
                fx.available = true;
            }
            Some(owner) => {
                owned.entry(owner).or_default().push_back(key);
                fx.wake.push(owner);
            }
        }
    }

    /// A message of the key is no longer outstanding.
    pub(super) fn key_settled(&mut self, key: u64, sequence: u64, fx: &mut Effects) {
        if key == 0 {
            return;
        }
        if let Some(state) = self.keys.keys.get_mut(&key) {
            remove_sorted(&mut state.out, sequence);
        }
        self.key_changed(key, fx);
    }

    /// Puts a failed message back at the head of its line, and, unless each is delivered exactly once, every later outstanding
    /// one behind it. They were only taken back, and that does not count; those that ended at the same moment fail by themselves.
    pub(super) fn bring_back(&mut self, failed: Lease, at_ms: u64, blocked_until_ms: u64, fx: &mut Effects) {
        self.keys.make_way(failed.key, failed.sequence);
        let Some(state) = self.keys.keys.get_mut(&failed.key) else { return };
        remove_sorted(&mut state.out, failed.sequence);
        state.enqueue(failed.sequence, &mut self.keys.overflowed);
        if blocked_until_ms > at_ms.max(state.blocked_until_ms) {
            let before = (state.blocked_until_ms, failed.key);
            state.blocked_until_ms = blocked_until_ms;
            state.offered_to = None;
            self.keys.blocked.remove(&before);
            self.keys.blocked.insert((blocked_until_ms, failed.key));
        }
        let mut later = Vec::new();
        // A message that is about to be removed is not delivered again, so no later one has to follow it.
        let returns = !self.late_acks.contains(failed.sequence);
        if returns && !self.config.exactly_once {
            later.extend(state.out.iter().copied().filter(|sequence| *sequence > failed.sequence));
        } else if returns && state.gap == Gap::None && state.out.back() > Some(&failed.sequence) {
            state.gap = Gap::One;
        }
        self.set_place(failed.sequence, Place::Line);
        later.into_iter().for_each(|sequence| self.take_back(sequence, failed.key, at_ms, fx));
        self.key_changed(failed.key, fx);
    }

    /// Puts a message back behind a failed one. Its lease is noted, because its holder may yet say that it failed.
    fn take_back(&mut self, sequence: u64, key: u64, at_ms: u64, fx: &mut Effects) {
        let goes_on = |slot: u32| self.leases.get(slot).deadline_at_ms > at_ms;
        if self.slot(sequence).is_some_and(goes_on)
            && let Some(lease) = self.take_lease(sequence, fx)
        {
            self.set_place(sequence, Place::Line);
            if let Some(retry) = self.retries.get_mut(&sequence) {
                retry.taken_back = lease.lease;
            }
            self.keys.give_back(key, sequence);
        }
    }

    pub(super) fn advance_keys(&mut self, now_ms: u64, fx: &mut Effects) {
        while let Some((at, key)) = self.keys.blocked.first().copied().filter(|(at, _)| *at <= now_ms) {
            self.keys.blocked.remove(&(at, key));
            self.keys.unblock(key);
            self.key_changed(key, fx);
        }
    }

    /// Leases from the lines that are offered to `owner`, in turn, until the call has `total` messages.
    pub(super) fn lease_keys(&mut self, owner: u64, total: usize, topic: &TopicLog, pick: &mut Pick, fx: &mut Effects) {
        let (stalled_before, mut deferred) = (std::mem::take(&mut pick.stalled), Vec::new());
        while pick.wants() && pick.picked.len() < total && !pick.stalled {
            let list = if owner == NOBODY { Some(&mut self.keys.free) } else { self.keys.owned.get_mut(&owner) };
            let Some(key) = list.and_then(VecDeque::pop_front) else { break };
            let Some(state) = self.keys.keys.get(&key).filter(|s| s.offered_to == Some(owner)) else { continue };
            // Counting starts the cooldowns of all messages that were nacked together.
            if state.line.iter().take_while(|sequence| self.is_deferred(**sequence, pick)).count() > 0 {
                deferred.push(key);
                continue;
            }
            if pick.budget.max_per_line.is_some() && !pick.served_keys.insert(key) {
                deferred.push(key);
                continue;
            }
            // The leased messages of a free key, if it has any, wait for the first one in its line.
            let room = state.room(pick).max(usize::from(owner == NOBODY));
            let turn = pick.per_key().min(pick.budget.max_per_line.unwrap_or(usize::MAX)).min(room);
            let before = pick.picked.len();
            self.keys.keys.entry(key).and_modify(|state| state.offered_to = None);
            self.lease_line(key, before.saturating_add(turn).min(total), topic, pick);

            // A key without room is offered again when one of its leases ends.
            if pick.picked.len() - before < room {
                self.key_changed(key, fx);
            }
        }
        pick.stalled |= stalled_before;
        for key in deferred.into_iter().rev() {
            if owner == NOBODY { &mut self.keys.free } else { self.keys.owned.entry(owner).or_default() }.push_front(key);
        }
        if self.keys.owned.get(&owner).is_some_and(VecDeque::is_empty) {
            self.keys.owned.remove(&owner);
        }
    }

    fn lease_line(&mut self, key: u64, total: usize, topic: &TopicLog, pick: &mut Pick) {
        while pick.wants() && pick.picked.len() < total {
            let Some(state) = self.keys.keys.get_mut(&key) else { return };
            let Some(&sequence) = state.line.front() else {
                if self.refill_line(key, topic, pick) {
                    continue;
                }
                return;
            };
            let unacked = self.unacked.contains(sequence);
            if unacked && !pick.can_read(sequence, topic) {
                return;
            }
            state.line.pop_front();
            let alone = state.gap != Gap::None;
            if unacked {
                self.keys.start(key, pick.budget.session, sequence);
                self.give(sequence, key, topic, pick);
            }
            if alone {
                // The next one may be for somebody else.
                return;
            }
        }
    }

    /// Gives a fresh message if its key lets it, or parks it.
    pub(super) fn give_or_park(&mut self, sequence: u64, key: u64, topic: &TopicLog, pick: &mut Pick, fx: &mut Effects) {
        let session = pick.budget.session;
        self.keys.rouse(key);
        let state = self.keys.keys.get(&key);
        let is_open = |s: &Key| s.first().is_none() && s.blocked_until_ms == 0 && s.owner == session && s.gap != Gap::Shared;
        let open = state.is_none_or(|state| is_open(state) && state.out.len() < pick.per_key() && state.room(pick) > 0);
        if open {
            self.keys.start(key, session, sequence);
            return self.give(sequence, key, topic, pick);
        }

        let has_overflow = state.is_some_and(|state| state.overflow.is_some());
        pick.parked += 1;
        self.park(key, sequence, fx);
        if has_overflow {
            pick.parked += self.park_in_overflows(block_of(sequence), topic) as usize;
        }
    }

    /// Makes a fresh message wait for its key.
    fn park(&mut self, key: u64, sequence: u64, fx: &mut Effects) {
        let packing = self.packing_at(self.listed());
        self.keys.rouse(key);
        let state = self.keys.keys.entry(key).or_default();
        if packing.is_some_and(|packing| state.line.len() >= packing.line) {
            state.push_overflow(sequence, &mut self.keys.overflowed);
        } else {
            state.enqueue(sequence, &mut self.keys.overflowed);
        }
        self.key_changed(key, fx);
    }

    /// What the cursor passes without giving it.
    pub(super) fn set_aside(&mut self, sequence: u64, topic: &TopicLog) {
        let key = self.key_of(sequence, topic);
        if key == 0 {
            self.make_ready(sequence, false);
            self.pack(sequence, false);
        } else {
            self.park(key, sequence, &mut Effects::default());
        }
    }
}
