//! Deferred messages. Those without an ordering key leave the window at once, for the schedule of the [spill](super::super::spill).

use super::Step;
use crate::broker::{
    Deferral, EngineError, Listing, ScheduleStats, SeqSet,
    cutoff::Reach,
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

    fn restart_journal(&mut self) {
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
        let loaded = ScheduleStats { is_throttled: window.is_full(), ..window.queue.schedule_stats(stats, listing) };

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
        Ok(ScheduleStats { listed, cut_keys, unlisted, ..loaded })
    }

    pub(super) async fn before(&mut self, time_ms: u64, reach: Reach) -> Result<Earlier, EngineError> {
        let mut positions = match reach {
            Reach::Expiry => self.needed().await?,
            Reach::Replay => self.reachable().await?,
        };
        positions.remove_range(0..self.log.locate(0).await?);
        positions.remove_range(self.log.locate(time_ms).await?..END);
        positions.remove_all(&self.replica.state.backlog.spill.schedule.waiting_set());

        let waiting = if positions.is_empty() { Vec::new() } else { self.replica.window.deferred_lines().collect() };
        Ok(Earlier { topic: self.log.topic, positions, unacked: self.replica.unacked(), waiting })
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
