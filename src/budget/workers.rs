//! A pool of worker slots that projects, and the owners within a project, use in turn.
//!
//! The last free slot is kept for an owner that has no job running and is not slow. Quick jobs go before slow ones, and share the
//! workers by time: after a job, its owner and project yield to others in proportion to its length. So that slow jobs do not
//! starve, one goes first if no other is running. They take strict turns, whatever else their project runs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::ledger::{Ledger, Owner, Period, SLOW_PERIOD, Share, Usage};

/// In a timed pool, a longer job makes its owner slow.
const SLOW_AFTER: Duration = Duration::from_millis(150);
/// After a quick job, its owner and project yield for this many times its length.
const YIELD_FACTOR: u32 = 16;
const MAX_YIELD: Duration = Duration::from_secs(2);

pub(crate) struct WorkerPool {
    name: &'static str,
    capacity: usize,
    slow_after: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    ledger: Ledger<History>,
    /// In order of arrival.
    waiters: Vec<Waiter>,
    slow_jobs: usize,
    slow_turns: u64,
}

#[derive(Default)]
struct History {
    yielding: Period,
    last_slow_turn: AtomicU64,
    /// Of an owner: it was reported as slow once.
    reported: Period,
    /// Of an owner: its latest job ran out of time or memory.
    is_runaway: AtomicBool,
}

struct Waiter {
    account: WorkerAccount,
    /// The job is known to be slow, even if its owner is not.
    is_slow_job: bool,
    grant: oneshot::Sender<Slot>,
}

/// From first to last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// A slow job, while no other is running.
    Promoted,
    Quick,
    Slow,
}

/// The waiter with the lowest rank is served first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: Priority,
    project: Turn,
    owner: Turn,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    held: usize,
    yields_until: Option<Instant>,
    last_grant: u64,
}

/// One owner's use of one pool.
#[derive(Clone)]
pub(crate) struct WorkerAccount {
    pool: Arc<WorkerPool>,
    owner: Arc<Owner<History>>,
}

/// The right to run one job, returned on drop.
pub(crate) struct Slot {
    account: WorkerAccount,
    is_slow: bool,
    since: Instant,
}

impl WorkerPool {
    /// A pool that tells slow owners by the length of their jobs.
    pub fn timed(name: &'static str, capacity: usize) -> Arc<Self> {
        Arc::new(Self { name, capacity, slow_after: SLOW_AFTER, state: Mutex::default() })
    }

    /// A pool whose users [report](WorkerAccount::report_slow) slow jobs. On a busy machine, any job may take long.
    pub fn untimed(name: &'static str, capacity: usize) -> Arc<Self> {
        Arc::new(Self { name, capacity, slow_after: Duration::MAX, state: Mutex::default() })
    }

    /// The account of a resource or project. The first two segments of its name, such as `projects/shop`, are its project.
    pub fn account(self: &Arc<Self>, name: &str) -> WorkerAccount {
        WorkerAccount { pool: self.clone(), owner: self.state.lock().ledger.owner(name) }
    }

    /// Lists up to `count` holders and as many waiters.
    pub fn usage(&self, count: usize) -> Usage {
        let state = self.state.lock();
        let waiters = state.waiters.iter().filter(|waiter| !waiter.grant.is_closed());
        let usage = state.ledger.usage(count, waiters.map(|waiter| (&waiter.account.owner, 1)));
        Usage { pool: self.name.into(), capacity: self.capacity, ..usage }
    }

    /// The capacity, or 0 if no job has ever run.
    pub(super) fn capacity_if_used(&self) -> usize {
        if self.state.lock().ledger.has_granted() { self.capacity } else { 0 }
    }

    fn fits(&self, state: &State, account: &WorkerAccount, priority: Priority) -> bool {
        let may_take_last = self.capacity == 1 || (priority != Priority::Slow && account.owner.own.held() == 0);
        state.ledger.used + usize::from(!may_take_last) < self.capacity
    }

    /// Changes the state and serves the waiters that then fit.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        // A slow job that is ending still counts, so that quick jobs get a turn between two slow ones.
        let mut may_promote = state.slow_jobs == 0;
        state.waiters.retain(|waiter| !waiter.grant.is_closed());
        change(&mut state);
        let mut served = Vec::new();
        while let Some((rank, index)) = self.next_waiter(&state, may_promote) {
            let Waiter { account, grant, .. } = state.waiters.remove(index);
            let slot = state.occupy(account, rank.priority);
            may_promote &= !slot.is_slow;
            served.push((grant, slot));
        }
        // Sending a slot may drop it, which locks the pool.
        drop(state);
        for (grant, slot) in served {
            let _ = grant.send(slot);
        }
    }

    fn next_waiter(&self, state: &State, may_promote: bool) -> Option<(Rank, usize)> {
        let rank = |(index, waiter): (usize, &Waiter)| {
            let priority = match waiter.account.priority(waiter.is_slow_job) {
                Priority::Slow if may_promote => Priority::Promoted,
                priority => priority,
            };
            let Owner { own, project, .. } = &*waiter.account.owner;
            let fits = self.fits(state, &waiter.account, priority);
            fits.then(|| (Rank { priority, project: Turn::of(project, priority), owner: Turn::of(own, priority) }, index))
        };
        state.waiters.iter().enumerate().filter_map(rank).min()
    }
}

impl State {
    fn occupy(&mut self, account: WorkerAccount, priority: Priority) -> Slot {
        let is_slow = priority != Priority::Quick;
        self.ledger.book(&account.owner, 0, 1);
        if is_slow {
            self.slow_jobs += 1;
            self.slow_turns += 1;
            for share in [&account.owner.own, &*account.owner.project] {
                share.history.last_slow_turn.store(self.slow_turns, Relaxed);
            }
        }
        Slot { account, is_slow, since: Instant::now() }
    }
}

impl Turn {
    fn of(share: &Share<History>, priority: Priority) -> Self {
        if priority != Priority::Quick {
            return Self { held: 0, yields_until: None, last_grant: share.history.last_slow_turn.load(Relaxed) };
        }
        Self { held: share.held(), yields_until: share.history.yielding.end(), last_grant: share.last_grant() }
    }
}

impl WorkerAccount {
    /// Waits for a slot. Cancelling the wait does not cost the account its turn.
    pub async fn acquire(&self) -> Slot {
        self.acquire_for(false).await
    }

    /// The same for a job that may be known to be slow. Such a job waits as if its owner were slow.
    pub async fn acquire_for(&self, is_slow_job: bool) -> Slot {
        let (grant, mut receiver) = oneshot::channel();
        self.pool.change(|state| state.waiters.push(Waiter { account: self.clone(), is_slow_job, grant }));
        if let Ok(slot) = receiver.try_recv() {
            return slot;
        }

        self.pool.state.lock().ledger.denials += 1;
        self.owner.note_denial(1);
        receiver.await.expect("a pool drops a sender only after its receiver is closed")
    }

    pub fn is_slow(&self) -> bool {
        self.owner.is_slow()
    }

    /// The second report within [`SLOW_PERIOD`] marks the owner as slow. A single one may be an accident.
    pub fn report_slow(&self) {
        let reported = &self.owner.own.history.reported;
        if reported.is_running() {
            self.owner.mark_slow();
        }
        reported.extend(SLOW_PERIOD);
    }

    pub fn is_runaway(&self) -> bool {
        self.owner.own.history.is_runaway.load(Relaxed)
    }

    pub fn set_runaway(&self, is_runaway: bool) {
        self.owner.own.history.is_runaway.store(is_runaway, Relaxed);
    }

    fn priority(&self, is_slow_job: bool) -> Priority {
        if is_slow_job || self.is_slow() { Priority::Slow } else { Priority::Quick }
    }
}

impl Slot {
    pub fn account(&self) -> &WorkerAccount {
        &self.account
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let WorkerAccount { pool, owner } = &self.account;
        let length = self.since.elapsed();
        if length > pool.slow_after {
            owner.mark_slow();
        }
        // Slow jobs wait behind others anyway, and must not hold back the rest of their project.
        if !self.is_slow {
            for share in [&owner.own, &*owner.project] {
                share.history.yielding.extend((length * YIELD_FACTOR).min(MAX_YIELD));
            }
        }
        pool.change(|state| {
            state.ledger.book(owner, 1, 0);
            state.slow_jobs -= usize::from(self.is_slow);
        });
    }
}

#[cfg(test)]
mod tests;
