//! Periodic work that one node does for all.
//!
//! The connector elects the leader. The work is safe on any number of nodes, so they need not agree.

use std::time::Duration;

use tokio::time::Instant;

/// The other nodes do the work this often, because a leader can be live and still be unable to do it.
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(120);

pub struct Duty {
    done_at: Instant,
}

impl Duty {
    pub fn new() -> Self {
        Self { done_at: Instant::now() }
    }

    /// Whether this node should do the work now.
    pub fn claim(&mut self, is_leader: bool) -> bool {
        let is_due = is_leader || self.done_at.elapsed() >= FOLLOWER_INTERVAL;
        if is_due {
            self.done_at = Instant::now();
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_follower_works_seldom_until_it_leads() {
        let mut duty = Duty::new();
        let mut claims = 0;
        for _ in 0..2 * FOLLOWER_INTERVAL.as_secs() + 1 {
            claims += u32::from(duty.claim(false));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(claims, 2);
        assert!(duty.claim(true) && duty.claim(true));
    }
}
