//! Random operations against a naive account of what the port promises.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::broker::{DeliveryState, Filter, SeekTarget, conformance::Shorthand};

/// An expiry is noticed this much late at most.
const NOTICE_MS: u64 = 50;

/// Shares of a step by the weights of [`step`], for engines that add steps of their own.
pub const WEIGHT: u32 = 25;

/// Lower than the API allows, so that short histories reach it.
pub(super) const MAX_ATTEMPTS: u32 = 2;
/// The payload of messages that the filter rejects.
const REJECTED: &str = "rejected";

#[derive(Debug, Clone)]
pub enum Step {
    Publish(Vec<u8>),
    Pull { session: usize, max: usize },
    Ack(usize),
    Nack(usize),
    Extend(usize),
    Release(usize),
    Pass(u64),
    SeekBack,
    Snapshot,
    SeekSnapshot,
    DeadLetters { forwarded: bool },
}

pub fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => prop::collection::vec(0u8..4, 1..40).prop_map(Step::Publish),
        5 => (0usize..3, 1usize..30).prop_map(|(session, max)| Step::Pull { session, max }),
        5 => (0usize..1000).prop_map(Step::Ack),
        2 => (0usize..1000).prop_map(Step::Nack),
        1 => (0usize..1000).prop_map(Step::Extend),
        1 => (0usize..1000).prop_map(Step::Release),
        2 => (1u64..15_000).prop_map(Step::Pass),
        1 => Just(Step::SeekBack),
        1 => Just(Step::Snapshot),
        1 => Just(Step::SeekSnapshot),
        2 => any::<bool>().prop_map(|forwarded| Step::DeadLetters { forwarded }),
    ]
}

#[derive(Debug, Clone, Copy)]
pub struct Kinds {
    pub ordered: bool,
    pub exactly_once: bool,
    pub backoff: bool,
    pub retain: bool,
    pub filtered: bool,
    pub dead_letters: bool,
}

/// Every combination of them.
pub fn kinds() -> impl Strategy<Value = Kinds> {
    any::<[bool; 6]>().prop_map(|[ordered, exactly_once, backoff, retain, filtered, dead_letters]| Kinds {
        ordered,
        exactly_once,
        backoff,
        retain,
        filtered,
        dead_letters,
    })
}

/// What a careful user writes down of a queue.
pub struct Account {
    kinds: Kinds,
    queue: QueueRef,
    /// Payload of every message.
    text: String,
    pub sessions: [Arc<Session>; 3],
    published: Vec<u64>,
    key: BTreeMap<u64, u8>,
    unacked: BTreeSet<u64>,
    /// Message to the time until which nobody else may get it.
    leased_until: BTreeMap<u64, u64>,
    /// Until when they were leased whose lease ended with another one's.
    cut: BTreeMap<u64, u64>,
    /// The session that last got a message.
    owner: BTreeMap<u64, u64>,
    snapshot: Option<(BTreeSet<u64>, usize)>,
    held: Vec<(u64, Leased)>,
    /// How many of those were delivered before the last seek.
    held_before_seek: usize,
    /// Messages that were acknowledged during a later delivery. They stay in `unacked` until that ends.
    acked_late: BTreeSet<u64>,
    attempts: BTreeMap<u64, Attempts>,
}

/// What bounds a message's delivery attempt. A seek resets it.
#[derive(Debug, Default)]
struct Attempts {
    deliveries: u32,
    nacks: u32,
    /// It was a dead letter that could not be forwarded.
    returned: bool,
}

/// Of the sessions of a queue, one leases oldest first and two share a window among keys.
const SHARED_WINDOWS: [Option<u64>; 3] = [None, Some(16), Some(64)];

fn sessions<B: Engine>(rig: &Rig<B>, queue: &QueueRef) -> [Arc<Session>; 3] {
    SHARED_WINDOWS.map(|_| rig.session(queue))
}

impl Account {
    /// Makes a queue of the kind.
    pub async fn open<B: Engine>(rig: &mut Rig<B>, kinds: Kinds, text: String) -> Self {
        let config = |c: &mut QueueConfig| {
            c.ordered = kinds.ordered;
            c.exactly_once = kinds.exactly_once;
            c.retain_acked = kinds.retain;
            c.max_delivery_attempts = kinds.dead_letters.then_some(MAX_ATTEMPTS);
            c.retry = kinds.backoff.then(|| retry(500, 4000).unwrap());
        };
        let queue = rig.queue(1, config).await;
        Self {
            kinds,
            text,
            sessions: sessions(rig, &queue),
            queue,
            published: Vec::new(),
            key: BTreeMap::new(),
            unacked: BTreeSet::new(),
            leased_until: BTreeMap::new(),
            cut: BTreeMap::new(),
            owner: BTreeMap::new(),
            snapshot: None,
            held: Vec::new(),
            held_before_seek: 0,
            acked_late: BTreeSet::new(),
            attempts: BTreeMap::new(),
        }
    }

    /// The sessions again, after the broker was started anew.
    pub fn attach<B: Engine>(&mut self, rig: &Rig<B>) {
        self.sessions = sessions(rig, &self.queue);
    }

    /// Compares the backlog with the account.
    pub async fn check<B: Engine>(&self, rig: &Rig<B>) {
        let stats = rig.broker.stats(&self.queue).await.unwrap();
        assert_eq!(stats.undelivered_messages, (self.unacked.len() - self.removed_late(rig).await.len()) as u64);
    }

    /// The messages of `acked_late` that have left the backlog. The others must be outstanding.
    async fn removed_late<B: Engine>(&self, rig: &Rig<B>) -> BTreeSet<u64> {
        let mut removed = self.acked_late.clone();
        let mut next = (!removed.is_empty()).then_some(0);
        while let Some(from) = next {
            let request = PeekRequest { queue: self.queue.clone(), from, max_messages: 1000, max_bytes: u64::MAX };
            let page = rig.broker.peeked(request).await.unwrap();
            for peeked in page.messages.iter().filter(|peeked| removed.remove(&id(&peeked.message))) {
                assert!(
                    matches!(peeked.standing, DeliveryState::Leased { .. }),
                    "an acknowledged message is {:?}",
                    peeked.standing
                );
            }
            next = page.next;
        }
        removed
    }

    async fn note_late_removals<B: Engine>(&mut self, rig: &Rig<B>) {
        // Only the statistics carry out what is due on every engine.
        if !self.acked_late.is_empty() {
            rig.broker.stats(&self.queue).await.unwrap();
        }

        for id in self.removed_late(rig).await {
            self.expire_keys(rig.now_ms());
            let until = self.leased_until.remove(&id).unwrap_or(0);
            assert!(until <= rig.now_ms(), "{id} was removed while leased until {until}");
            self.acked_late.remove(&id);
            self.unacked.remove(&id);
        }
    }

    /// Does one step and notes what it should have done.
    pub async fn take<B: Engine>(&mut self, rig: &Rig<B>, step: Step) {
        self.note_late_removals(rig).await;
        match step {
            Step::Publish(keys) => self.publish(rig, &keys).await,
            Step::Pull { session, max } => {
                let leased = rig.lease_shared(&self.queue, &self.sessions[session], max, SHARED_WINDOWS[session]).await;
                self.receive(rig, self.sessions[session].id, leased);
            }
            Step::Ack(n) => self.ack(rig, n).await,
            Step::Nack(n) => self.give_back(rig, n, true).await,
            Step::Release(n) => self.give_back(rig, n, false).await,
            Step::Extend(n) => {
                if let Some((id, leased)) = self.pick(n) {
                    let newest = self.held.iter().rfind(|(m, _)| *m == id).is_some_and(|(_, l)| l.token == leased.token);
                    let done = rig.modify(&self.queue, &[leased], 12_000).await;
                    if newest && done == [Outcome::Done] && self.leased_until.get(&id).is_some_and(|until| *until > rig.now_ms())
                    {
                        self.leased_until.insert(id, rig.now_ms() + 12_000);
                    }
                }
            }
            Step::Pass(ms) => {
                rig.pass(ms);
                self.expire_keys(rig.now_ms());
            }
            Step::SeekBack if self.kinds.retain => {
                self.unacked = self.published.iter().copied().collect();
                self.seek(rig, SeekTarget::Time(0)).await;
            }
            Step::SeekBack => {}
            Step::DeadLetters { forwarded } => self.settle_dead_letters(rig, forwarded).await,
            Step::Snapshot if self.snapshot.is_none() => {
                rig.snapshot(9, &self.queue).await;
                self.snapshot = Some((self.unacked.clone(), self.published.len()));
            }
            Step::Snapshot => {}
            Step::SeekSnapshot => {
                if let Some((unacked, count)) = &self.snapshot {
                    self.unacked = unacked.iter().chain(&self.published[*count..]).copied().collect();
                    self.seek(rig, SeekTarget::Snapshot(9)).await;
                }
            }
        }
    }

    async fn seek<B: Engine>(&mut self, rig: &Rig<B>, target: SeekTarget) {
        let filter = self.kinds.filtered.then(|| -> Filter { Arc::new(|message| message.data() != REJECTED.as_bytes()) });
        rig.broker.seek(&self.queue, target, filter).await.unwrap();
        self.leased_until.clear();
        self.attempts.clear();
        self.acked_late.clear();
        self.held_before_seek = self.held.len();
    }

    async fn settle_dead_letters<B: Engine>(&mut self, rig: &Rig<B>, forwarded: bool) {
        let letters = rig.broker.dead_letters(&self.queue, 1000, std::time::Duration::from_secs(60)).await.unwrap();
        for letter in &letters {
            let id = id(&letter.message);
            assert!(self.kinds.dead_letters && self.unacked.contains(&id), "{id} must not be a dead letter");
            let attempts = self.attempts.entry(id).or_default();
            assert!((MAX_ATTEMPTS..=attempts.deliveries).contains(&letter.attempts), "{id}: {} of {attempts:?}", letter.attempts);
            attempts.returned = true;
            if forwarded {
                self.unacked.remove(&id);
            }
        }
        let tokens: Vec<_> = letters.iter().map(|letter| letter.token).collect();
        rig.broker.settle_dead_letters(&self.queue, &tokens, forwarded).await.unwrap();
    }

    fn check_attempt(&mut self, id: u64, attempt: u32) {
        let attempts = self.attempts.entry(id).or_default();
        attempts.deliveries += 1;
        let most = if attempts.returned { attempts.deliveries } else { attempts.deliveries.min(MAX_ATTEMPTS) };
        let allowed = if self.kinds.dead_letters { attempts.nacks + 1..=most } else { 0..=0 };
        assert!(allowed.contains(&attempt), "{id} has delivery attempt {attempt} after {attempts:?}");
    }

    async fn publish<B: Engine>(&mut self, rig: &Rig<B>, keys: &[u8]) {
        let names: Vec<String> = keys.iter().map(|k| if *k == 0 { String::new() } else { k.to_string() }).collect();
        let filtered: Vec<u32> =
            (0..keys.len() as u32).filter(|n| self.kinds.filtered && (n + u32::from(keys[0])).is_multiple_of(3)).collect();
        let text = |n| if filtered.contains(&n) { REJECTED } else { self.text.as_str() };
        let messages: Vec<_> = (0..).zip(&names).map(|(n, name)| (text(n), name.as_str())).collect();
        let target = Target { queue: self.queue.clone(), filtered: filtered.clone() };
        // Both forms occur during a rolling upgrade.
        let ids = if self.kinds.filtered && keys.len() % 2 == 1 {
            rig.publish_matched(&messages, target).await
        } else {
            rig.publish_filtered(&messages, vec![target]).await
        };
        for (_, (id, key)) in (0..).zip(ids.into_iter().zip(keys)).filter(|(n, _)| !filtered.contains(n)) {
            self.published.push(id);
            self.key.insert(id, *key);
            self.unacked.insert(id);
        }
    }

    /// Whether a failed delivery takes the key's later messages back: their leases end with its own.
    fn takes_back(&self) -> bool {
        self.kinds.ordered && !self.kinds.exactly_once
    }

    fn expire_keys(&mut self, now_ms: u64) {
        if !self.takes_back() {
            return;
        }
        let expired: Vec<_> =
            self.leased_until.iter().filter(|(_, until)| **until <= now_ms).map(|(id, at)| (*id, *at)).collect();
        for (id, at) in expired {
            let key = self.key[&id];
            if key != 0 {
                for (m, until) in self.leased_until.range_mut(id + 1..).filter(|(m, until)| self.key[m] == key && **until > at) {
                    self.cut.entry(*m).or_insert(*until);
                    *until = at;
                }
            }
        }
    }

    fn receive<B: Engine>(&mut self, rig: &Rig<B>, session: u64, leased: Vec<Leased>) {
        self.expire_keys(rig.now_ms());
        for leased in leased {
            let id = id(&leased.message);
            let is_unacked = self.unacked.contains(&id) && !self.acked_late.contains(&id);
            assert!(is_unacked, "{id} was delivered after its acknowledgement, or against the filter");
            self.check_attempt(id, leased.delivery_attempt);
            let until = self.leased_until.get(&id).copied().unwrap_or(0);
            assert!(until <= rig.now_ms() || self.cut.contains_key(&id), "{id} was delivered while leased until {until}");
            let key = self.key[&id];
            if self.kinds.ordered && key != 0 && self.kinds.dead_letters {
                // A dead letter no longer blocks its key, so only first deliveries have a fixed order.
                let skipped = self.unacked.range(..id).find(|m| self.key[m] == key && !self.attempts.contains_key(m));
                assert!(skipped.is_none(), "{id} of key {key} overtook {skipped:?}");
            } else if self.kinds.ordered && key != 0 {
                let earlier = self.unacked.range(..id).filter(|m| self.key[m] == key);
                let (leased, skipped): (Vec<u64>, Vec<u64>) =
                    earlier.partition(|m| self.leased_until.get(m).is_some_and(|until| *until + NOTICE_MS > rig.now_ms()));
                assert!(skipped.is_empty(), "{id} of key {key} overtook {skipped:?}");
                let others: Vec<_> = leased.iter().filter(|m| self.owner[m] != session).collect();
                assert!(others.is_empty(), "{id} of key {key} was delivered while another session has {others:?}");
            }
            self.leased_until.insert(id, rig.now_ms() + 10_000);
            self.cut.remove(&id);
            self.owner.insert(id, session);
            self.held.push((id, leased));
        }
    }

    fn pick(&self, n: usize) -> Option<(u64, Leased)> {
        let at = n.checked_rem(self.held.len())?;
        Some(self.held[at].clone())
    }

    async fn ack<B: Engine>(&mut self, rig: &Rig<B>, n: usize) {
        let Some((id, leased)) = self.pick(n) else { return };
        let has_key = self.takes_back() && self.key[&id] != 0;
        let is_latest = self.held.iter().rfind(|(m, _)| *m == id).is_some_and(|(_, latest)| latest.token == leased.token);
        let is_outstanding = self.leased_until.get(&id).is_some_and(|until| *until > rig.now_ms());

        let before = rig.broker.stats(&self.queue).await.unwrap().undelivered_messages;
        let outcome = rig.ack(&self.queue, &[leased]).await[0];
        let removed = before - rig.broker.stats(&self.queue).await.unwrap().undelivered_messages;
        if removed == 1 {
            assert_eq!(outcome, Outcome::Done);
            assert!(!has_key || is_latest || !is_outstanding, "an earlier ack of {id} freed its key");
            self.acked_late.remove(&id);
            assert!(self.unacked.remove(&id));
            let ended = self.leased_until.remove(&id).filter(|until| *until <= rig.now_ms());
            if ended.is_some_and(|until| until + NOTICE_MS > rig.now_ms()) {
                // Nobody may have noticed yet that its lease had run out; then the leases behind it go on.
                let key = self.key[&id];
                let behind = self.cut.range(id + 1..).filter(|(m, _)| key != 0 && self.key[m] == key);
                self.leased_until.extend(behind.map(|(m, until)| (*m, *until)));
            }
        } else if self.kinds.exactly_once && outcome == Outcome::Done {
            assert!(!self.unacked.contains(&id), "{id} was confirmed and is still there");
        } else if has_key && self.unacked.contains(&id) && n % self.held.len() >= self.held_before_seek {
            self.acked_late.insert(id);
        }
    }

    async fn give_back<B: Engine>(&mut self, rig: &Rig<B>, n: usize, failed: bool) {
        let Some((id, leased)) = self.pick(n) else { return };
        let before = rig.broker.stats(&self.queue).await.unwrap();
        if failed {
            rig.modify(&self.queue, &[leased], 0).await;
        } else {
            rig.broker.release(&self.queue, &[leased.token]).await.unwrap();
        }
        let after = rig.broker.stats(&self.queue).await.unwrap();
        if after.outstanding_messages < before.outstanding_messages {
            self.attempts.entry(id).or_default().nacks += u32::from(failed);
            // A message that becomes a dead letter leaves the later leases of its key in place.
            let key = if self.takes_back() && after.dead_letters == before.dead_letters { self.key[&id] } else { 0 };
            self.leased_until.retain(|m, _| *m < id || (*m > id && (key == 0 || self.key[m] != key)));
        }
    }

    /// Everything unacknowledged comes out, in order by key, and nothing else.
    pub async fn drain<B: Engine>(mut self, rig: &Rig<B>) {
        rig.pass(20_000);
        self.note_late_removals(rig).await;
        let mut idle = 0;
        while idle < 3 {
            let session = Session::new(next_session_id());
            let leased = rig.lease(&self.queue, &session, 50).await;
            idle = if leased.is_empty() { idle + 1 } else { 0 };
            if leased.is_empty() {
                rig.pass(5_000);
            }
            self.receive(rig, session.id, leased.clone());
            for leased in &leased {
                self.unacked.remove(&id(&leased.message));
            }
            rig.ack(&self.queue, &leased).await;
            if self.kinds.dead_letters {
                self.settle_dead_letters(rig, true).await;
            }
        }
        assert!(self.unacked.is_empty(), "lost: {:?}", self.unacked);
        assert_eq!(rig.broker.stats(&self.queue).await.unwrap().undelivered_messages, 0);
        assert!(self.sessions.iter().all(|s| s.outstanding_messages() == 0));
    }
}

fn id(wire: &[u8]) -> u64 {
    // Field 3, a string: the last but one field of the stored encoding.
    let at = wire.windows(2).rposition(|w| w == [0x1a, 16]).unwrap();
    std::str::from_utf8(&wire[at + 2..at + 18]).unwrap().parse().unwrap()
}
