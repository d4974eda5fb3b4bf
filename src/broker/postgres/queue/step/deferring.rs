//! Deferred messages. Those without an ordering key leave the window at once, for the schedule of the [spill](super::super::spill).

use super::Step;
use crate::broker::{
    Deferral, EngineError, Listing, ScheduleStats, SeqSet,
    engine::cutoff::{Extent, Reach},
    postgres::{
        log::END,
        queue::{calls::Earlier, journal::Op},
    },
    queue::Deferred,
};

impl Step<'_> {
    pub(super) fn defer(&mut self, deferrals: &[Deferral]) {
        let genuine = deferrals.iter().filter(|deferral| self.replica.window.is_genuine(deferral.token));
        self.apply(Op::Defer(genuine.map(Deferred::from).collect()));
    }

    pub(super) fn wake_deferred(&mut self) {
        let window = &mut self.replica.window;
        window.queue.wake_deferred(&mut window.effects);
        self.replica.state.backlog.spill.schedule.advance(u64::MAX);
        self.restart_journal();
    }

    pub fn restart_journal(&mut self) {
        self.replica.request_checkpoint();
        self.restarts_journal = true;
        self.must_write = true;
    }

    pub(super) async fn schedule_stats(
        &mut self,
        listing: Listing,
        active_ms: u64,
        expired_before: u64,
    ) -> Result<ScheduleStats, EngineError> {
        let stats = self.stats(active_ms, expired_before).await?;
        let window = &self.replica.window;
        let loaded = ScheduleStats {
            is_throttled: window.is_full(),
            retains_acked: self.replica.state.config.retain_acked,
            ..window.queue.schedule_stats(stats, listing)
        };

        let backlog = &self.replica.state.backlog;
        let spill = &backlog.spill;
        let keyed = spill.tally.messages.cast_unsigned().saturating_sub(spill.schedule.len() + spill.retries.count());
        let unlisted = loaded.unlisted + spill.schedule.waiting() + keyed;
        if listing == Listing::Nothing {
            return Ok(ScheduleStats { unlisted, ..loaded });
        }

        let mut listed = backlog.pending.clone();
        listed.remove_range(0..spill.end);
        listed.remove_range(self.log.head..END);
        listed.insert_all(spill.schedule.woken());
        spill.retries.add_to(&mut listed);
        window.positions_of(&loaded.listed).for_each(|position| listed.insert(position));

        let cut_keys = spill.keys.keys().copied().filter(|key| !window.queue.is_key_deferred(*key)).collect();
        Ok(ScheduleStats { listed, cut_keys, cursor: backlog.cursor(), unlisted, ..loaded })
    }

    pub(super) async fn before(&mut self, time_ms: u64, reach: Reach) -> Result<Earlier, EngineError> {
        let held = self.needed().await?;
        let deferred = self.replica.state.backlog.spill.schedule.waiting_set();
        let mut extent = Extent::new(reach, held, self.replica.unacked(), &deferred);

        let end = self.log.locate(time_ms).await?;
        if let Reach::Replay { logged_before_ms } = reach {
            extent.add_logged(self.reachable().await?, self.log.locate(logged_before_ms).await?..end);
        }
        extent.candidates.remove_range(0..self.log.locate(reach.start_ms()).await?);
        extent.candidates.remove_range(end..END);

        let mut waiting = Vec::new();
        if !extent.candidates.is_empty() {
            waiting.extend(self.replica.window.deferred_lines().map(|(_, position)| position));
        }
        Ok(Earlier { topic: self.log.topic, extent, waiting })
    }

    /// Removes messages wherever they are, and from those that a seek can return to.
    pub(super) async fn discard(&mut self, positions: &SeqSet) -> Result<(), EngineError> {
        // What has been trimmed cannot be counted.
        self.expire().await?;

        let backlog = &mut self.replica.state.backlog;
        let mut kept = backlog.pending.clone();
        kept.remove_all(positions);
        let mut pending = backlog.pending.clone();
        pending.remove_all(&kept);
        let mut spilled = pending.clone();
        spilled.remove_range(backlog.spill.end..END);

        backlog.passed = backlog.passed + self.log.count(&pending).await?;
        backlog.spill.discard(&spilled, self.log.count(&spilled).await?);
        backlog.pending = kept;
        backlog.retained.remove_all(positions);
        backlog.clear_empty_spill();

        self.replica.window.discard(positions);
        self.restart_journal();
        Ok(())
    }
}
