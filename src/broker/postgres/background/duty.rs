//! Periodic work that one node does for all.
//!
//! The leader is the node with the lowest ID among those that hear each other. The work is safe on any number of nodes, so they
//! need not agree: behind a pooler, where they hear nothing, each one leads.

use std::time::Duration;

use tokio::time::Instant;

use crate::broker::postgres::node::notifications::Notifications;

/// The other nodes do the work this often, because a leader can be heard and still be unable to do it.
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(120);

pub struct Duty {
    done_at: Instant,
}

impl Duty {
    pub fn new() -> Self {
        Self { done_at: Instant::now() }
    }

    /// Whether this node should do the work now.
    pub fn claim(&mut self, notifications: &Notifications) -> bool {
        let is_due = notifications.is_leader() || self.done_at.elapsed() >= FOLLOWER_INTERVAL;
        if is_due {
            self.done_at = Instant::now();
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Notify;

    use super::*;
    use crate::broker::postgres::node::registry::Registry;

    #[tokio::test(start_paused = true)]
    async fn a_follower_works_seldom_until_the_leader_falls_silent() {
        let notifications = Notifications::new();
        let mut duty = Duty::new();
        let mut claims = 0;
        for _ in 0..2 * FOLLOWER_INTERVAL.as_secs() + 1 {
            notifications.receive("0", &Registry::default(), &Notify::new());
            claims += u32::from(duty.claim(&notifications));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(claims, 2);

        tokio::time::advance(Duration::from_secs(10)).await;
        assert!(duty.claim(&notifications) && duty.claim(&notifications));
    }
}
