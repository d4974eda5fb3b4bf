//! The stages of a closed stream's unread messages.
//!
//! ```text
//!                the node closes                  the client cancels
//!                       │                                  │
//!                       ▼       the client has             ▼
//!                   Readable ── dropped them ─────────► Dropped ── after 4 s ──► released
//!                     │   ▲
//!        no evidence  │   │  a receipt, or it holds a read message
//!                     ▼   │
//!                    InDoubt ── after 4 s, at the deadline that they were sent with ──► released
//! ```
//!
//! Each check takes the stage from the evidence that it finds. The four seconds allow for a receipt that is on its way.
//!
//! A stopping node has only those seconds. It then releases what is `Dropped`, and what is `InDoubt` and past its first deadline.
//! Everything else expires. A client that drops its buffers with its connection is `Connected` until the node has closed that, and
//! `InDoubt` afterwards.

use std::time::Duration;

use tokio::time::Instant;

/// The Rust library sends its receipts every three seconds, and the others sooner.
const RECEIPT_DELAY: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The client is busy, and may read them later.
    Readable,
    /// The client can read them until the stopping node closes its connection.
    Connected,
    /// The client may have dropped them, or be running them. So they return no sooner than they would have expired.
    InDoubt,
    /// The client will not run them.
    Dropped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Renew those that are due, and check again.
    Keep,
    ReleaseAll,
    /// Release those that would have expired without a renewal, and leave the rest.
    ReleaseOverdue,
    LeaveAll,
}

pub(super) struct Stages {
    /// Until then, a receipt may be on its way.
    decide_at: Instant,
    current: Option<Stage>,
}

impl Stages {
    pub fn new(now: Instant) -> Self {
        Self { decide_at: now + RECEIPT_DELAY, current: None }
    }

    pub fn decide_at(&self) -> Instant {
        self.decide_at
    }

    pub fn current(&self) -> Option<Stage> {
        self.current
    }

    /// `first_expiry` is the latest of the deadlines that the messages were sent with.
    pub fn enter(&mut self, stage: Stage, first_expiry: Instant, is_draining: bool, now: Instant) -> Action {
        if stage == Stage::Readable && !is_draining {
            *self = Self::new(now);
        }
        self.current = Some(stage);

        match stage {
            _ if now < self.decide_at => Action::Keep,
            Stage::Readable => Action::LeaveAll,
            Stage::Connected => Action::Keep,
            Stage::InDoubt if now < first_expiry && !is_draining => Action::Keep,
            Stage::InDoubt => Action::ReleaseOverdue,
            Stage::Dropped => Action::ReleaseAll,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Action::*, Stage::*, *};

    /// The first action other than `Keep`, and its second, for messages that were sent with a deadline of ten seconds.
    fn outcome(is_draining: bool, stage_at: impl Fn(u64) -> Stage) -> Option<(Action, u64)> {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut stages = Stages::new(start);

        let mut actions = (0..3600).map(|second| (stages.enter(stage_at(second), at(10), is_draining, at(second)), second));
        actions.find(|(action, _)| *action != Keep)
    }

    #[test]
    fn only_dropped_messages_return_before_their_deadline() {
        assert_eq!(outcome(false, |_| Readable), None);
        assert_eq!(outcome(false, |_| InDoubt), Some((ReleaseOverdue, 10)));
        assert_eq!(outcome(false, |_| Dropped), Some((ReleaseAll, 4)));
    }

    #[test]
    fn a_short_doubt_releases_nothing() {
        assert_eq!(outcome(false, |second| if second % 4 == 0 { Readable } else { InDoubt }), None);
        assert_eq!(outcome(false, |second| if second <= 100 { Readable } else { InDoubt }), Some((ReleaseOverdue, 104)));
    }

    #[test]
    fn a_stopping_node_decides_after_four_seconds() {
        for (stage, action) in [(Readable, LeaveAll), (InDoubt, ReleaseOverdue), (Dropped, ReleaseAll)] {
            assert_eq!(outcome(true, |_| stage), Some((action, 4)));
        }
    }

    #[test]
    fn a_stopping_node_releases_nothing_before_it_has_closed_the_connection() {
        assert_eq!(outcome(true, |second| if second < 20 { Connected } else { InDoubt }), Some((ReleaseOverdue, 20)));
    }
}
