//! The emulator's controls: an adjustable clock, and acks that get lost.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::{Clock, Embedded, timer};
use crate::{
    broker::{
        AckOrder, Backoff, DeadlineChange, Engine, EngineError, LeaseToken, Outcome, QueueRef, Urgency,
        engine::controls::{Controls, DuplicateFilter},
        queue::Need,
    },
    util::held_clock::{self, ManualClock},
};

/// A clock plus an offset, which is zero outside the emulator.
pub(super) struct OffsetClock {
    base: Clock,
    /// Replaces `base`.
    held: Option<Arc<dyn ManualClock>>,
    offset_ms: AtomicU64,
}

impl OffsetClock {
    pub fn new(base: Clock) -> Self {
        Self { base, held: held_clock::get(), offset_ms: AtomicU64::new(0) }
    }

    pub fn is_steady(&self) -> bool {
        self.base.is_steady() && self.held.is_none()
    }

    pub fn now_ms(&self) -> u64 {
        self.held.as_ref().map_or_else(|| self.base.now_ms(), |held| held.now_ms()) + self.offset_ms.load(Ordering::Acquire)
    }
}

impl Controls for Embedded {
    fn clock_offset(&self) -> Duration {
        Duration::from_millis(self.shared.clock.offset_ms.load(Ordering::Acquire))
    }

    fn set_clock_offset(&self, offset: Duration) {
        self.shared.clock.offset_ms.store(offset.as_millis() as u64, Ordering::Release);
        timer::step(&self.shared);
        // The timer thread computed its sleep from the previous time.
        self.shared.timer.arm(Some(0));
    }

    fn duplicate_when(&self, filter: DuplicateFilter) {
        let _ = self.shared.duplicates.set(filter);
    }
}

impl Embedded {
    /// Nacks the messages that the filter selects, and returns the tokens that remain to be acknowledged, or `None` if it selects
    /// nothing.
    pub(super) async fn lose_acks(
        &self,
        filter: &DuplicateFilter,
        queue: &QueueRef,
        tokens: &[LeaseToken],
    ) -> Result<Option<Vec<LeaseToken>>, EngineError> {
        let (exactly_once, _) = self.shared.on_queue(queue, Need::Nothing, |q, _, _, _| (q.config.exactly_once, Vec::new()))?;
        if exactly_once {
            return Ok(None);
        }
        let before = self.ack_order(queue, tokens).await?;
        let lost = tokens.iter().zip(&before).filter(|(token, state)| **state != Outcome::Invalid && filter(queue, token));
        let nack = |token| DeadlineChange { token, deadline_ms: 0, backoff: Backoff::None, max_life_ms: 0, order: AckOrder::Any };
        let nacks: Vec<_> = lost.map(|(token, _)| nack(*token)).collect();
        if nacks.is_empty() {
            return Ok(None);
        }
        self.modify_deadlines(queue, &nacks, Urgency::Now).await?;
        // A nack also ends the leases of later messages with its ordering key. They must follow the duplicate.
        let after = self.ack_order(queue, tokens).await?;
        let unaffected = (0..tokens.len()).filter(|at| before[*at] == Outcome::Invalid || after[*at] != Outcome::Invalid);
        Ok(Some(unaffected.map(|at| tokens[at]).collect()))
    }
}
