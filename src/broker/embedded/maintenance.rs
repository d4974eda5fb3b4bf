//! Background work: finding what is no longer needed, compaction and checkpoints.
//!
//! All of it happens in [`step`], which a thread calls once per second. Intervals are counted in steps, so a simulator can drive
//! the same policy.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::Duration,
};

use super::{
    Shared,
    checkpoint::{self, Written},
    checkpoint_file, compaction,
    headroom::Headroom,
    index::LiveBytes,
    log::Volume,
    state::Reclaimed,
};
use crate::{broker::EngineError, util::supervision::supervise_thread};

const PERIOD: Duration = Duration::from_secs(1);
/// While disk space is short. Control records must not fill the reserved segments between two steps.
const URGENT_PERIOD: Duration = Duration::from_millis(250);
/// Steps between two sweeps while there is disk space.
const SWEEP_STEPS: u64 = 5;
/// After this many steps any new record justifies a checkpoint.
const IDLE_STEPS: u64 = 60;
/// Log bytes that always justify a checkpoint; recovery replays this much in well under a second.
const LOG_BYTES: u64 = 128 << 20;
/// A sweep that loads more blocks of one topic shrinks the caches before it continues.
const FEW_BLOCKS: usize = 8;

/// What is remembered between steps. Its lock keeps two checkpoints or compactions from overlapping.
pub(super) struct Maintenance {
    /// `None` for a broker in memory.
    headroom: Option<Headroom>,
    last: Written,
    steps_since_checkpoint: u64,
    steps_until_sweep: u64,
    /// As of the previous compaction round.
    live: LiveBytes,
    progress: compaction::Progress,
}

/// Does the background work that is due. Returns whether it compacted segments, in which case there may be more to do.
pub(super) async fn step(shared: &Shared) -> Result<bool, EngineError> {
    let mut maintenance = shared.maintenance.lock().await;
    let result = maintenance.step(shared).await;
    maintenance.reserve_space(shared);
    result
}

/// Writes a checkpoint now.
pub(super) async fn checkpoint(shared: &Shared) -> Result<(), EngineError> {
    let mut maintenance = shared.maintenance.lock().await;
    sweep(shared).await;
    maintenance.measure_backlog(shared);
    let result = maintenance.checkpoint(shared).await;
    maintenance.reserve_space(shared);
    result
}

/// Writes the last checkpoint of an orderly shutdown.
pub(super) async fn finish(shared: &Shared) {
    let covered = shared.maintenance.lock().await.last.position;
    if shared.log.position() > covered
        && let Err(error) = checkpoint(shared).await
    {
        tracing::warn!(%error, "no checkpoint was written at shutdown; the next start replays the log");
    }
}

/// Drops unneeded blocks and updates the disk usage of the others, taking the lock once per block.
pub(super) async fn sweep(shared: &Shared) -> LiveBytes {
    let reclaimed = {
        let mut state = shared.state.lock();
        let now_ms = shared.tick(&mut state);
        state.reclaim(now_ms)
    };
    while expire_keys(shared) {
        shared.log.preempt().await;
    }

    // On a full disk, rewritten pages would go into the checkpoint, which has no space for them.
    let may_rewrite = !shared.log.short_of_space();
    for Reclaimed { topic, needed, stale } in reclaimed {
        let loads = stale.len() > FEW_BLOCKS;
        for index in stale {
            shared.log.preempt().await;
            let mut state = shared.state.lock();
            if let Err(error) = state.prune((topic, index), &needed.bits(index), may_rewrite) {
                tracing::debug!(%error, "cannot read an index page; its messages keep their disk space");
            }
            parking_lot::MutexGuard::unlock_fair(state);
        }
        if loads {
            shared.state.lock().shrink_caches();
        }
    }
    let mut state = shared.state.lock();
    state.pack_throttled();
    state.live_bytes()
}

/// Returns whether more keys may have expired.
fn expire_keys(shared: &Shared) -> bool {
    let mut state = shared.state.lock();
    let now_ms = state.now_ms;
    let more = state.keys.expire(now_ms);
    parking_lot::MutexGuard::unlock_fair(state);
    more
}

impl Maintenance {
    /// `position` is the log position that the existing checkpoint covers.
    pub fn new(volume: &Volume, directory: Option<PathBuf>, position: u64) -> Self {
        let file = directory.as_ref().and_then(|directory| volume.fs.open(&directory.join(checkpoint_file::NAMES[0])).ok());
        let bytes = file.and_then(|file| file.size().ok()).unwrap_or(0);
        Self {
            headroom: directory.map(Headroom::new),
            last: Written { position, bytes, delivery_bytes: 0, lacks_copy: false },
            steps_since_checkpoint: 0,
            steps_until_sweep: SWEEP_STEPS,
            live: LiveBytes::new(),
            progress: compaction::Progress::default(),
        }
    }

    async fn step(&mut self, shared: &Shared) -> Result<bool, EngineError> {
        let log = &shared.log;
        shared.state.lock().shrink_caches();
        self.steps_since_checkpoint += 1;
        self.steps_until_sweep = self.steps_until_sweep.saturating_sub(1);
        let short = log.short_of_space();
        let allowed = match short {
            _ if self.steps_since_checkpoint > IDLE_STEPS => 0,
            // The state must not outgrow the space reserved for it unnoticed.
            true => u64::from(log.segment_bytes()) / 32,
            false => LOG_BYTES.max(2 * self.last.bytes),
        };
        let overdue = log.position().saturating_sub(self.last.position) > allowed || (self.last.lacks_copy && !short);
        let compaction_due = short || self.steps_until_sweep == 0;
        if !overdue && !compaction_due {
            return Ok(false);
        }
        // Read before the sweep, so that no message arrives in these bytes after it.
        let (current, mut sizes) = (log.current_segment(), log.segment_sizes());
        let live = sweep(shared).await;
        let must_write_pages = self.measure_backlog(shared);
        let size = sizes.values().sum();
        let current_size = if self.headroom.is_some() { sizes.split_off(&current).remove(&current) } else { None };
        let freeable = sizes.keys().any(|segment| !live.contains_key(segment));
        let mut compacted = Ok(false);
        // On a full disk, segments that need no copying are freed first.
        if compaction_due && !(short && freeable) {
            sizes.retain(|segment, _| *segment < current);
            let headroom = !short || self.headroom.as_ref().is_none_or(|headroom| headroom.bytes() > self.last.bytes);
            let victims = compaction::choose(log, &sizes, &live, &self.live, headroom);
            let paused = short && !victims.is_empty() && !self.progress.allows_round(log, size, live.values().sum());
            if !paused {
                compacted = compaction::compact(shared, &victims).await;
            }
            if !short || compacted.is_err() {
                self.progress = compaction::Progress::default();
            }
            if short && victims.is_empty() {
                compaction::close_if_sparse(shared, current_size.unwrap_or(0), live.get(&current).copied().unwrap_or(0));
            }
            self.steps_until_sweep = if compacted == Ok(true) { 1 } else { SWEEP_STEPS };
            self.live = live;
        }
        if overdue || must_write_pages || freeable || compacted == Ok(true) {
            self.checkpoint(shared).await?;
        }
        compacted
    }

    /// Updates the backlog's memory use. Returns true if it fits its budget only once a checkpoint has written out index pages.
    /// Those pages are then not counted, so that publishes continue meanwhile.
    fn measure_backlog(&self, shared: &Shared) -> bool {
        let can_write = self.headroom.is_some() && !shared.log.short_of_space();
        let mut state = shared.state.lock();
        let budget = state.limits.backlog_budget();
        state.limits.backlog = state.backlog_memory_bytes();
        if state.limits.backlog <= budget || !can_write {
            return false;
        }

        let unwritten: u64 = state.index.unwritten().iter().map(|(_, page)| page.len() as u64).sum();
        let remaining = state.limits.backlog - unwritten;
        if remaining > budget {
            return false;
        }

        state.limits.backlog = remaining;
        true
    }

    async fn checkpoint(&mut self, shared: &Shared) -> Result<(), EngineError> {
        let (log, current) = (&shared.log, shared.log.current_segment());
        let live = shared.state.lock().live_bytes();
        let frees = log.segment_sizes().range(..current).any(|(segment, _)| !live.contains_key(segment));
        if self.headroom.is_some() {
            // Pages never use the last free segment, because each crash before the checkpoint would waste their space.
            let segment = u64::from(log.segment_bytes());
            checkpoint::write_pages(shared, segment + segment / 4).await?;
        }
        self.last = checkpoint::write(shared, self.headroom.as_mut(), frees).await?;
        self.steps_since_checkpoint = 0;
        Ok(())
    }

    /// Sets space aside for the next checkpoint, and limits the state to what fits there.
    fn reserve_space(&mut self, shared: &Shared) {
        let (log, last) = (&shared.log, self.last);
        let Some(headroom) = &mut self.headroom else { return };
        let (segment, next) = (u64::from(log.segment_bytes()), shared.state.lock().checkpoint_bytes().max(last.bytes));
        // A checkpoint exists three times while it is replaced. Two copies of the last one already have their space.
        let target = 3 * next - last.bytes + segment / 8;

        // Nothing is freed without acks, so a log that has no room for them gets the space for its next segment.
        let is_log_exhausted = log.short_of_space() && log.control_room() < segment / 16;
        let complete = headroom.resize(log, if is_log_exhausted { 0 } else { target }) && !is_log_exhausted;

        // Delivery state encodes to at most a third of its size in memory.
        let fits = last.delivery_bytes + headroom.bytes().saturating_sub(last.bytes);
        let limit = log.short_of_space().then_some(fits.max(segment / 64));
        let mut state = shared.state.lock();
        (state.limits.checkpoint, state.limits.reserve_incomplete) = (limit, !complete);

        let limits = &mut state.limits;
        limits.checkpoint_sleeping = limit.map(|fits| limits.checkpoint_sleeping.unwrap_or(limits.sleeping + fits / 4));
    }
}

pub(super) fn spawn(shared: &Arc<Shared>) -> JoinHandle<()> {
    let shared = shared.clone();
    std::thread::spawn(move || {
        let _span = tracing::info_span!("embedded_maintenance").entered();
        supervise_thread("embedded_maintenance", |delay| shared.timer.pause(delay), || run(&shared));
        if shared.orderly.load(Ordering::Acquire) {
            shared.log.block_on(finish(&shared));
        }
    })
}

fn run(shared: &Shared) {
    let mut pause = PERIOD;
    let mut failing = false;
    while shared.timer.pause(pause) {
        let result = shared.log.block_on(step(shared));
        if !std::mem::replace(&mut failing, result.is_err())
            && let Err(error) = &result
        {
            tracing::warn!(%error, "checkpoint or compaction failed; no disk space is freed until a retry succeeds");
        }
        pause = if result == Ok(true) || shared.log.short_of_space() { URGENT_PERIOD } else { PERIOD };
    }
}
