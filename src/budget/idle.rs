//! When a transfer loses its memory: if it moves no bytes, or if it is slow and cannot give way to a waiter.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::memory::{MemoryPool, Permit, RECHECK_INTERVAL, SHORT_HOLD};

const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Applies while the pool is too full for someone.
const CONTENDED_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Revoked {
    Stalled,
    ForWaiter,
}

/// The idle deadline of bytes that are being sent or received.
#[derive(Clone)]
pub(crate) struct Idle {
    pool: Arc<MemoryPool>,
    moved_at: Arc<Mutex<Instant>>,
}

impl Idle {
    pub fn new(pool: &Arc<MemoryPool>) -> Self {
        Self { pool: pool.clone(), moved_at: Arc::new(Mutex::new(Instant::now())) }
    }

    pub fn of(permit: &Permit) -> Self {
        Self::new(permit.account().pool())
    }

    pub fn moved(&self) {
        *self.moved_at.lock() = Instant::now();
    }

    /// Resolves at the deadline, or when `give_way` fails. The caller must then release its memory.
    ///
    /// `give_way` is told whether the transfer has stopped while the pool is contended.
    pub(super) async fn expired(self, give_way: impl Fn(bool) -> bool) -> Revoked {
        sleep(SHORT_HOLD).await;
        let revoked = loop {
            let idle = self.moved_at.lock().elapsed();
            if idle >= IDLE_TIMEOUT || (idle >= CONTENDED_IDLE_TIMEOUT && self.pool.is_contended()) {
                break Revoked::Stalled;
            }
            if !give_way(idle >= SHORT_HOLD && self.pool.is_contended()) {
                break Revoked::ForWaiter;
            }
            sleep(RECHECK_INTERVAL).await;
        };
        self.pool.count_revocation();
        revoked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_idle_deadline_follows_progress_and_is_shorter_under_contention() {
        let pool = &MemoryPool::new("test", 1000);
        let idle = Idle::new(pool);
        let start = Instant::now();
        let moving = async {
            for _ in 0..10 {
                tokio::time::sleep(IDLE_TIMEOUT / 2).await;
                idle.moved();
            }
        };
        tokio::join!(idle.clone().expired(|_| true), moving);
        assert_eq!(start.elapsed(), IDLE_TIMEOUT * 6);
        let [mut holder, mut denied] = ["holder", "denied"].map(|name| pool.account(name).permit());
        assert!(holder.try_resize(1000) && !denied.try_resize(100));
        let start = Instant::now();
        Idle::new(pool).expired(|_| true).await;
        assert_eq!((start.elapsed(), pool.usage(0).revoked), (CONTENDED_IDLE_TIMEOUT, 2));
    }
}
