//! Deferred messages. Those without an ordering key leave the window at once, for the schedule of the [spill](super::super::spill).

use super::Step;
use crate::broker::{Deferral, EngineError, ScheduleStats, postgres::journal::Op, queue::Deferred};

impl Step<'_> {
    pub(super) fn defer(&mut self, deferrals: &[Deferral]) {
        let genuine = deferrals.iter().filter(|deferral| self.replica.window.is_genuine(deferral.token));
        self.apply(Op::Defer(genuine.map(Deferred::from).collect()));
    }

    pub(super) async fn schedule_stats(&mut self, active_ms: u64, expired_before: u64) -> Result<ScheduleStats, EngineError> {
        let stats = self.stats(active_ms, expired_before).await?;
        let (window, backlog) = (&self.replica.window, &self.replica.state.backlog);
        let spill = &backlog.spill;
        let mut scheduled = window.queue.scheduled() + spill.schedule.waiting();
        // The spilled messages of keys are counted together.
        if !spill.keys.is_empty() && spill.keys.keys().all(|key| window.queue.is_key_deferred(*key)) {
            scheduled += spill.tally.messages.cast_unsigned().saturating_sub(spill.schedule.len() + spill.retries.count());
        }
        let unread = Some(backlog.cursor()).filter(|cursor| *cursor < self.log.head);
        let firsts = [window.first_unscheduled(), spill.retries.first(), spill.schedule.woken().next(0), unread];
        Ok(ScheduleStats { stats, scheduled, first_unscheduled: firsts.into_iter().flatten().min() })
    }
}
