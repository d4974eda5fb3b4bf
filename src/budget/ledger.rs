//! What memory pools and worker pools have in common: who holds how much, who was served when, and who is slow.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How long an owner counts as slow.
pub(super) const SLOW_PERIOD: Duration = Duration::from_secs(120);
/// How long an owner counts as waiting after it was denied. A Pull or a retried request waits only intermittently.
pub(super) const DENIAL_PERIOD: Duration = Duration::from_secs(5);
/// Unused owners are not removed from a smaller table.
const MIN_PURGE_SIZE: usize = 1024;

/// The state of a pool, for metrics and diagnosis.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Usage {
    pub pool: String,
    pub capacity: usize,
    pub used: usize,
    /// How often a request was rejected or had to wait.
    pub denied: u64,
    /// Permits that reached their idle deadline.
    pub revoked: u64,
    /// The largest holders and what they hold.
    pub holders: Vec<(String, usize)>,
    /// The resources that wait for the most or were just denied, and how much.
    pub waiters: Vec<(String, usize)>,
}

/// The books of one pool. `H` is the history that the kind of pool keeps of each owner and project.
#[derive(Default)]
pub(super) struct Ledger<H> {
    pub used: usize,
    /// How often a request was rejected or had to wait.
    pub denials: u64,
    owners: HashMap<Box<str>, Arc<Owner<H>>>,
    projects: HashMap<Box<str>, Arc<Share<H>>>,
    purge_at: usize,
    grants: u64,
}

/// A topic, subscription or client.
#[derive(Default)]
pub(super) struct Owner<H> {
    pub own: Share<H>,
    pub project: Arc<Share<H>>,
    slow: Period,
    denied: Period,
    denied_size: AtomicUsize,
    outgrown: Mutex<Option<Outgrown>>,
}

/// A request that was denied after it had grown beyond its estimate. Its retry is recognized by that estimate.
#[derive(Clone, Copy)]
struct Outgrown {
    estimate: usize,
    size: usize,
    expires_at: Instant,
}

/// What an owner or a project has of a pool. The counters change only under the pool's lock.
#[derive(Default)]
pub(super) struct Share<H> {
    held: AtomicUsize,
    last_grant: AtomicU64,
    pub history: H,
}

/// A condition that ends by itself.
#[derive(Default)]
pub(super) struct Period {
    end: Mutex<Option<Instant>>,
}

impl<H: Default> Ledger<H> {
    /// The first two segments of a name, such as `projects/shop`, are its project.
    pub fn owner(&mut self, name: &str) -> Arc<Owner<H>> {
        if let Some(owner) = self.owners.get(name) {
            return owner.clone();
        }
        if self.owners.len() >= self.purge_at {
            self.owners.retain(|_, owner| Arc::strong_count(owner) > 1 || owner.is_slow());
            self.projects.retain(|_, project| Arc::strong_count(project) > 1);
            self.purge_at = MIN_PURGE_SIZE.max(self.owners.len() * 2);
        }
        let project = name.match_indices('/').nth(1).map_or(name, |(end, _)| &name[..end]);
        let project = self.projects.entry(project.into()).or_default().clone();
        let owner = Arc::new(Owner { project, ..Owner::default() });
        self.owners.insert(name.into(), owner.clone());
        owner
    }

    /// Records that one of an owner's holdings has changed its size.
    pub fn book(&mut self, owner: &Owner<H>, from: usize, to: usize) {
        self.used = self.used + to - from;
        self.grants += u64::from(to > from);
        for share in [&owner.own, &*owner.project] {
            share.held.store(share.held() + to - from, Relaxed);
            if to > from {
                share.last_grant.store(self.grants, Relaxed);
            }
        }
    }

    pub fn has_granted(&self) -> bool {
        self.grants > 0
    }

    /// Lists up to `count` holders, and as many of the owners that are `waiting` for an amount or were just denied one.
    pub fn usage<'a>(&self, count: usize, waiting: impl Iterator<Item = (&'a Arc<Owner<H>>, usize)>) -> Usage
    where
        H: 'a,
    {
        let mut wanted = HashMap::new();
        for (owner, amount) in waiting {
            *wanted.entry(Arc::as_ptr(owner)).or_default() += amount;
        }
        let largest = |amount: &dyn Fn(&Arc<Owner<H>>) -> usize| {
            let amounts = self.owners.iter().map(|(name, owner)| (name, amount(owner)));
            let mut amounts: Vec<_> = amounts.filter(|(_, amount)| *amount > 0).collect();
            amounts.sort_unstable_by_key(|(name, amount)| (Reverse(*amount), *name));
            amounts.into_iter().take(count).map(|(name, amount)| (name.to_string(), amount)).collect()
        };
        Usage {
            used: self.used,
            denied: self.denials,
            holders: largest(&|owner| owner.own.held()),
            waiters: largest(&|owner| wanted.get(&Arc::as_ptr(owner)).copied().unwrap_or_else(|| owner.just_denied())),
            ..Usage::default()
        }
    }
}

impl<H> Owner<H> {
    pub fn is_slow(&self) -> bool {
        self.slow.is_running()
    }

    pub fn mark_slow(&self) {
        self.slow.extend(SLOW_PERIOD);
    }

    pub fn note_denial(&self, size: usize) {
        self.denied.extend(DENIAL_PERIOD);
        self.denied_size.store(size, Relaxed);
    }

    /// Remembers only the largest such request. The others follow once it has had its turn.
    pub fn note_outgrown(&self, estimate: usize, size: usize) {
        let now = Instant::now();
        let mut outgrown = self.outgrown.lock();
        if outgrown.is_none_or(|known| size >= known.size || known.expires_at <= now) {
            *outgrown = Some(Outgrown { estimate, size, expires_at: now + SLOW_PERIOD });
        }
    }

    pub fn forget_outgrown(&self, estimate: usize) {
        self.outgrown.lock().take_if(|known| known.estimate == estimate);
    }

    /// What a request with this estimate is known to need.
    pub fn corrected(&self, estimate: usize) -> usize {
        let known = self.outgrown.lock().filter(|known| known.estimate == estimate && Instant::now() < known.expires_at);
        known.map_or(estimate, |known| known.size)
    }

    pub fn just_denied(&self) -> usize {
        if self.denied.is_running() { self.denied_size.load(Relaxed) } else { 0 }
    }
}

impl<H> Share<H> {
    pub fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    /// Orders shares by when they were last served.
    pub fn last_grant(&self) -> u64 {
        self.last_grant.load(Relaxed)
    }
}

impl Period {
    /// Makes the period last for at least `length` from now.
    pub fn extend(&self, length: Duration) {
        let end = &mut *self.end.lock();
        *end = Some(Instant::now() + length).max(*end);
    }

    /// `None` if the period is over.
    pub fn end(&self) -> Option<Instant> {
        self.end.lock().filter(|end| Instant::now() < *end)
    }

    pub fn is_running(&self) -> bool {
        self.end().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_owners_are_removed() {
        let mut ledger = Ledger::<()>::default();
        let kept = ledger.owner("projects/kept/topics/t");
        ledger.book(&kept, 0, 1);
        (0..10 * MIN_PURGE_SIZE).for_each(|n| drop(ledger.owner(&format!("projects/p{n}/topics/t"))));
        assert_eq!(ledger.usage(1, std::iter::empty()).holders, [("projects/kept/topics/t".to_owned(), 1)]);
        assert!(ledger.owners.len() <= MIN_PURGE_SIZE && ledger.projects.len() <= MIN_PURGE_SIZE);
    }
}
