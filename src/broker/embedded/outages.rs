//! Moves the deadlines that [an outage spares](crate::broker::common::outages), before anything can expire them.

use super::{Shared, log::AppendKind, op::Op, state::State};
use crate::broker::{EngineError, common::outages::Service};

impl Shared {
    /// Call whenever the state's time has advanced, with the queues that are due. After an error, the remaining leases expire.
    pub(super) fn spare_leases(&self, state: &mut State, due: &[u64], service: &Service) -> Result<(), EngineError> {
        let now_ms = state.now_ms;
        // Looking ahead once for each outage is enough.
        let is_new = std::mem::replace(&mut state.last_outage, service.outages.last().copied()) != state.last_outage;
        let due_by_ms = if is_new { service.due_by_ms(now_ms) } else { now_ms };
        let due = if is_new { &state.due_queues(due_by_ms) } else { due };

        for &id in due {
            let Some(queue) = state.queues.get_mut(&id).map(|slot| &mut slot.queue) else { continue };
            let Some(first_deadline_ms) = queue.first_due_deadline_ms(due_by_ms) else { continue };

            // Recovery expires what is due by the time of a record before it applies that record.
            let before_ms = now_ms.min(first_deadline_ms.saturating_sub(1));

            let mut spared = queue.spared(service, now_ms, due_by_ms);
            spared.sort_unstable_by_key(|spared| (spared.deadline_at_ms, spared.token.sequence));
            for group in spared.chunk_by(|a, b| a.deadline_at_ms == b.deadline_at_ms) {
                let deadline_at_ms = group[0].deadline_at_ms;
                let leases = group.iter().map(|spared| (spared.token.sequence, spared.token.lease)).collect();

                self.log.admit(AppendKind::Control)?;
                self.record(&Op::Extend { now_ms: before_ms, queue: id, leases, deadline_at_ms }, false)?;
                for spared in group {
                    queue.set_deadline(spared.token, deadline_at_ms);
                }
            }
        }
        Ok(())
    }

    /// After a crash, the outage begins at the time of the last record. The leases that expire now must be over by then.
    pub(super) fn log_expiry(&self, state: &mut State, due: &[u64]) -> Result<(), EngineError> {
        let now_ms = state.now_ms;
        let expires = |id: &u64| state.queues.get(id).is_some_and(|slot| slot.queue.first_due_deadline_ms(now_ms).is_some());
        if state.expiry_logged_ms != now_ms
            && let Some(queue) = due.iter().copied().find(expires)
        {
            self.log.admit(AppendKind::Control)?;
            self.record(&Op::Use { now_ms, queue }, false)?;
            state.expiry_logged_ms = now_ms;
        }
        Ok(())
    }
}
