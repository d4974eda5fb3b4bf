//! The memory that all requests in flight on a node share.
//!
//! A request reserves memory for its body as it arrives, for its decoded form before it is decoded, and for what transforms
//! make of it. It holds the reservation until its response is ready.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

const BUDGET_BYTES: usize = 384 * 1024 * 1024;
/// The last part of the budget is kept for small requests, so that acks and health checks succeed while large publishes fail.
const HEADROOM_BYTES: usize = 64 * 1024 * 1024;
/// Enough for the largest Acknowledge request, decoded.
const SMALL_BYTES: usize = 2 * 1024 * 1024;

tokio::task_local! {
    static CURRENT: Arc<Reservation>;
}

/// The budget is used up. The request can be retried.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("The server is processing too many large requests. Please try again.")]
pub struct Exhausted;

/// Bytes reserved on a node; cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Budget(Arc<AtomicUsize>);

impl Budget {
    /// An empty reservation for a new request.
    pub fn reservation(&self) -> Arc<Reservation> {
        Arc::new(Reservation { budget: self.clone(), bytes: AtomicUsize::new(0) })
    }
}

/// One request's share of the budget, released on drop.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    bytes: AtomicUsize,
}

impl Reservation {
    /// The reservation of the request that the calling task serves.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Makes this the current reservation while `request` runs.
    pub fn scope<F: Future>(self: Arc<Self>, request: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, request)
    }

    pub fn grow(&self, bytes: usize) -> Result<(), Exhausted> {
        let is_small = self.bytes.load(Relaxed) + bytes <= SMALL_BYTES;
        let limit = if is_small { BUDGET_BYTES } else { BUDGET_BYTES - HEADROOM_BYTES };
        self.budget
            .0
            .fetch_update(Relaxed, Relaxed, |used| (used + bytes <= limit).then_some(used + bytes))
            .map_err(|_| Exhausted)?;
        self.bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    pub fn release(&self) {
        self.budget.0.fetch_sub(self.bytes.swap(0, Relaxed), Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_requests_leave_room_for_small_ones() {
        let budget = Budget::default();
        let large = budget.reservation();
        assert_eq!(large.grow(BUDGET_BYTES - HEADROOM_BYTES), Ok(()));
        assert_eq!(large.grow(1), Err(Exhausted));
        let small = (0..100).map(|_| budget.reservation()).filter(|small| small.grow(SMALL_BYTES).is_ok()).collect::<Vec<_>>();
        assert_eq!(small.len(), HEADROOM_BYTES / SMALL_BYTES);
        drop((large, small));
        assert_eq!(budget.0.load(Relaxed), 0);
    }
}
