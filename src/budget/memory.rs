//! A pool of bytes that projects, and the owners within a project, use in turn. [`rule`] decides who gets what.

mod rule;

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::timeout};

#[cfg(test)]
pub(crate) use self::rule::Fault;
pub(crate) use self::rule::Tier;
use self::rule::{Owner, State};
use super::{CHUNK_BYTES, ledger::Usage};

/// How long a transfer may keep memory that the head of a tier waits for.
pub(super) const SHORT_HOLD: Duration = Duration::from_secs(2);
/// How often a waiter renews its ticket, and a holder checks whether it must give way.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A permit of this size covers a single chunk, which the transport takes at once even for a slow peer.
const SINGLE_CHUNK_BYTES: usize = 2 * CHUNK_BYTES;
/// The response tier keeps this much for an owner's first request. It covers what a push of any size holds until its response.
pub(crate) const RESPONSE_BYTES: usize = 5 * CHUNK_BYTES;

pub(crate) struct MemoryPool {
    name: &'static str,
    state: Mutex<State>,
}

/// One owner's use of one tier of a pool.
#[derive(Clone)]
pub(crate) struct Account {
    pool: Arc<MemoryPool>,
    owner: Arc<Owner>,
    tier: Tier,
    /// The bytes go to or come from a peer, so the slow tier applies while the owner is marked as slow.
    has_peer: bool,
}

/// Bytes of a pool, returned on drop.
pub(crate) struct Permit {
    account: Account,
    size: usize,
    /// Its transfer has lasted longer than [`SHORT_HOLD`].
    is_slow: bool,
}

impl MemoryPool {
    pub fn new(name: &'static str, capacity: usize) -> Arc<Self> {
        Arc::new(Self { name, state: Mutex::new(State::new(capacity)) })
    }

    #[cfg(test)]
    pub fn with_fault(capacity: usize, fault: Option<Fault>) -> Arc<Self> {
        let pool = Self::new("test", capacity);
        pool.lock().fault = fault;
        pool
    }

    /// The account of a resource or client, in the short tier. The first two segments of its name, such as `projects/shop`, are
    /// its project.
    pub fn account(self: &Arc<Self>, name: &str) -> Account {
        Account { pool: self.clone(), owner: self.state.lock().ledger.owner(name), tier: Tier::Short, has_peer: false }
    }

    /// Lists up to `count` holders and as many waiters.
    pub fn usage(&self, count: usize) -> Usage {
        Usage { pool: self.name.into(), ..self.lock().usage(count) }
    }

    /// Whether an owner waits for memory or was recently denied.
    pub fn is_contended(&self) -> bool {
        self.state.lock().contended.is_running()
    }

    pub(super) fn count_revocation(&self) {
        self.state.lock().revoked += 1;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        state.expire_tickets();
        state
    }
}

impl Account {
    pub fn in_tier(&self, tier: Tier) -> Self {
        Self { tier, ..self.clone() }
    }

    /// For bytes that a peer sends or receives at its own pace. Their permit must be watched by an [`Idle`](super::Idle).
    pub fn for_peer(self) -> Self {
        Self { has_peer: true, ..self }
    }

    /// States whether the owner's messages go to a push endpoint, which affects the [order of turns](rule).
    pub fn set_push(&self, is_push: bool) {
        self.owner.own.history[Tier::Short].is_push.store(is_push, Relaxed);
    }

    /// An empty permit.
    pub fn permit(&self) -> Permit {
        Permit { account: self.clone(), size: 0, is_slow: false }
    }

    /// The largest permit for a batch that would be granted now.
    pub fn room(&self) -> usize {
        let state = self.pool.lock();
        let room = state.room(&self.owner, self.tier).largest();
        match self.tier_for(room) {
            Tier::Slow => state.room(&self.owner, Tier::Slow).largest().max(state.lendable(&self.owner)).max(SINGLE_CHUNK_BYTES),
            _ => room,
        }
    }

    /// How many permits of this size would be granted now.
    pub fn room_for(&self, size: usize) -> usize {
        let state = self.pool.lock();
        let count = state.room(&self.owner, self.tier).largest() / size;
        if count > 0 { count } else { state.has_room(&self.owner, self.tier, size).into() }
    }

    /// Whether the owner's large transfers queue for the slow tier.
    pub fn is_slow(&self) -> bool {
        self.owner.is_slow()
    }

    /// Gives up the turn that a denied request has kept for its retry.
    pub fn withdraw(&self) {
        self.pool.lock().withdraw(&self.owner, self.tier);
    }

    /// Waits for a permit. Cancelling the wait does not cost the account its turn.
    pub async fn acquire(&self, size: usize) -> Permit {
        let Self { owner, .. } = self;
        let tier = self.tier_for(size);
        let attempt = |state: &mut State, waiter: &Arc<Notify>| {
            let may_borrow = tier == Tier::Slow && !state.has_room(owner, tier, size) && size <= state.lendable(owner);
            if may_borrow && state.borrow(owner, (tier, 0), size) {
                return Some(Tier::Long);
            }

            state.fits_or_queue(owner, tier, size, waiter).then(|| {
                state.take(owner, tier, size);
                tier
            })
        };

        let granted_in = self.wait(tier, attempt).await;
        Permit { account: self.in_tier(granted_in), size, is_slow: false }
    }

    /// Waits until a permit would be granted. The account keeps its turn for as long as after a denial.
    pub async fn wait_for_room(&self, size: usize) {
        self.wait(self.tier, |state, waiter| state.fits_or_queue(&self.owner, self.tier, size, waiter).then_some(())).await;
    }

    /// Repeats an attempt that queues for a tier until it succeeds.
    async fn wait<T>(&self, tier: Tier, attempt: impl Fn(&mut State, &Arc<Notify>) -> Option<T>) -> T {
        let _first_of_owner = self.owner.own.history[tier].waiters.lock().await;
        let waiter = Arc::new(Notify::new());
        loop {
            let outcome = attempt(&mut self.pool.lock(), &waiter);
            if let Some(outcome) = outcome {
                return outcome;
            }
            let _ = timeout(RECHECK_INTERVAL, waiter.notified()).await;
        }
    }

    /// Resolves when a waiter has a better claim to this account's memory.
    pub async fn reclaimed(&self) {
        while !self.pool.lock().reclaim(&self.owner, self.tier) {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    pub(super) fn pool(&self) -> &Arc<MemoryPool> {
        &self.pool
    }

    fn tier_for(&self, size: usize) -> Tier {
        if self.has_peer && size > SINGLE_CHUNK_BYTES && self.owner.is_slow() { Tier::Slow } else { self.tier }
    }
}

impl Permit {
    pub fn size(&self) -> usize {
        self.size
    }

    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Changes the size, unless the pool has no room for the increase. The owner then gets a ticket for its next attempt.
    #[must_use]
    pub fn try_resize(&mut self, size: usize) -> bool {
        if size <= self.size {
            self.resize(size);
            return true;
        }

        let tier = self.account.tier_for(size);
        let is_granted = self.try_replace(tier, size) || (tier == Tier::Slow && self.try_borrow(size));
        if !is_granted {
            self.account.pool.lock().deny(&self.account.owner, tier, size);
        }
        is_granted
    }

    /// Enlarges the permit of a request that is arriving, and will probably need `estimate` in the end, or 0 if that is unknown.
    ///
    /// An owner that has the turn takes all of that as soon as it fits, so that its request cannot be rejected halfway. Others grow
    /// step by step in the room that is left. If the request outgrows the estimate and is rejected, its retry asks for the size
    /// that it had reached.
    pub(super) fn try_grow(&mut self, size: usize, estimate: usize) -> bool {
        if size <= self.size {
            return true;
        }

        let expected = self.account.owner.corrected(estimate).max(size);
        let mut tier = self.account.tier_for(expected);
        if self.account.pool.lock().has_turn(&self.account.owner, tier) {
            if self.try_replace(tier, expected) {
                self.account.owner.forget_outgrown(estimate);
                return true;
            }
            self.account.pool.lock().keep_place(&self.account.owner, tier, expected);
        }
        if self.try_step(tier, size) {
            return true;
        }

        if (1..expected).contains(&estimate) {
            self.account.owner.note_outgrown(estimate, expected);
        }

        // The retry of a slow request is as slow. A turn in the short tier would displace others without letting it finish.
        if self.is_slow || tier != Tier::Short {
            self.account.owner.mark_slow();
            tier = Tier::Slow;
        }
        self.account.pool.lock().deny(&self.account.owner, tier, expected);
        false
    }

    /// Enlarges a request that belongs in `tier` by one step.
    fn try_step(&mut self, tier: Tier, size: usize) -> bool {
        if tier == Tier::Short && !self.is_slow {
            return self.try_replace(tier, size);
        }

        // A rejection would waste the time that a slow request has spent, so that may even return to the short tier.
        (self.account.tier == Tier::Slow && self.try_replace(Tier::Slow, size))
            || self.try_borrow(size)
            || self.try_replace(Tier::Slow, size)
            || (self.is_slow && self.try_replace(Tier::Short, size))
    }

    /// Changes the size without a check. An increase is for memory that is already in use.
    pub fn resize(&mut self, size: usize) {
        if size != self.size {
            let Account { pool, owner, tier, .. } = &self.account;
            pool.lock().resize(owner, *tier, std::mem::replace(&mut self.size, size), size);
        }
    }

    /// Exchanges the permit for one of the response tier. If that takes too long, the holder must drop it.
    pub async fn prolong(&mut self) -> bool {
        if self.account.tier != Tier::Response {
            let account = Account { has_peer: false, ..self.account.in_tier(Tier::Response) };
            let Ok(permit) = timeout(SHORT_HOLD / 2, account.acquire(self.size)).await else { return false };
            *self = permit;
        }
        true
    }

    /// Call when the endpoint has responded to the push that holds this permit. That earns its owner more requests beside hung
    /// endpoints, for as long as the next response can take.
    pub fn note_response(&self, ack_deadline: Duration) {
        self.account.owner.note_response(self.size, ack_deadline);
    }

    /// Moves the permit of a slow transfer out of a tier that anyone waits for. If there is no room for it, and it has stopped or a
    /// turn is overdue, the holder must drop the permit. Its owner is then marked as slow, so that the next attempt queues for the
    /// slow tier.
    ///
    /// That attempt stays in the queue while it runs on borrowed memory, and therefore finishes in its turn at the latest.
    pub(super) fn give_way(&mut self, has_stopped: bool) -> bool {
        let current = self.account.tier;
        let is_wanted = match self.account.pool.lock() {
            state if state.has(rule::Fault::NoGivingWay) => return true,
            // The short tier has what the others leave, so a loan that achieves nothing is at its expense.
            state => state.is_wanted(current) || (has_stopped && current == Tier::Long && state.is_wanted(Tier::Short)),
        };

        self.is_slow = true;
        if has_stopped {
            // Otherwise each transfer to a peer that reads nothing would cost the others a whole turn.
            self.account.owner.mark_slow();
        }

        if current == Tier::Slow {
            return true;
        }

        let is_marked = self.account.owner.is_slow();
        let is_moved = (is_wanted && current != Tier::Long && self.try_borrow(self.size))
            || ((is_wanted || is_marked) && self.try_replace(Tier::Slow, self.size));
        if is_moved {
            return true;
        }

        let Account { pool, owner, .. } = &self.account;
        let mut state = pool.lock();
        if is_marked {
            state.keep_place(owner, Tier::Slow, self.size);
        }

        // Waiting for the turn to be overdue would cost every waiter that long, although this transfer frees nothing meanwhile.
        let is_abandoned = is_wanted && (has_stopped || state.is_overdue(current));
        if is_abandoned {
            owner.mark_slow();
        }
        !is_abandoned
    }

    /// Moves the permit to the long tier with this size. A transfer that is already in progress may use any room there.
    fn try_borrow(&mut self, size: usize) -> bool {
        let Account { pool, owner, tier, .. } = &mut self.account;
        let mut state = pool.lock();
        let is_in_progress = self.is_slow || (*tier == Tier::Long && self.size > 0);
        let is_granted = (is_in_progress || size <= state.lendable(owner)) && state.borrow(owner, (*tier, self.size), size);
        if is_granted {
            *tier = Tier::Long;
            self.size = size;
        }
        is_granted
    }

    fn try_replace(&mut self, tier: Tier, size: usize) -> bool {
        let account = &mut self.account;
        let is_granted = account.pool.lock().replace(&account.owner, (account.tier, self.size), (tier, size));
        if is_granted {
            account.tier = tier;
            self.size = size;
        }
        is_granted
    }

    /// Moves up to `size` into a permit of its own.
    pub fn split(&mut self, size: usize) -> Self {
        let part = Self { account: self.account.clone(), size: size.min(self.size), is_slow: self.is_slow };
        self.size -= part.size;
        part
    }

    /// Takes over another permit of the same owner.
    pub fn merge(&mut self, mut other: Self) {
        debug_assert!(Arc::ptr_eq(&self.account.owner, &other.account.owner));
        if self.size == 0 {
            *self = other;
        } else if self.account.tier == other.account.tier {
            self.size += std::mem::take(&mut other.size);
        } else {
            self.resize(self.size + other.size);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Permit({} of {})", self.size, self.account.pool.name)
    }
}

#[cfg(test)]
mod tests;
