//! Records what an ordered queue does with its due leases [instead of expiring them](crate::broker::queue::Queue::preempt_expiry).

use super::{Shared, log::AppendKind, op::Op, state::State};
use crate::broker::{
    EngineError,
    queue::{Effects, Need, Preempted, early_ack_deadline_ms},
};

impl Shared {
    /// Call whenever the state's time has advanced, after the leases are spared. After an error, the remaining leases expire.
    pub(super) fn preempt_expiry(&self, state: &mut State, due: &[u64]) -> Result<(), EngineError> {
        let now_ms = state.now_ms;
        for &id in due {
            let queue = state.queues.get(&id).map(|slot| &slot.queue).filter(|queue| queue.must_preempt_expiry(now_ms));
            let Some(first_deadline_ms) = queue.and_then(|queue| queue.first_due_deadline_ms(now_ms)) else { continue };

            // Recovery carries out what is due by the time of a record before it applies that record.
            let before_ms = first_deadline_ms.saturating_sub(1);
            self.log.admit(AppendKind::Control)?;
            let mut fx = Effects::default();
            let (queue, _) = state.at(id, Need::Nothing, before_ms, &mut fx)?;
            let Preempted { renewed, released, .. } = queue.preempt_expiry(now_ms, &mut fx);

            let deadline_at_ms = early_ack_deadline_ms(now_ms);
            let ops = [
                (!renewed.is_empty()).then_some(Op::Extend { now_ms: before_ms, queue: id, leases: renewed, deadline_at_ms }),
                (!released.is_empty()).then_some(Op::Release { now_ms: before_ms, queue: id, leases: released }),
            ];
            for op in ops.iter().flatten() {
                self.record(op, false).inspect_err(|error| self.fail(error))?;
            }
            state.settle_in_background(id, fx);
        }
        Ok(())
    }
}
