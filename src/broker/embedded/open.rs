//! Opening the broker: loading the checkpoint, replaying the log and starting the background threads.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
};

use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::{
    Clock, Durability, EVENT_BUFFER, Embedded, Shared, checkpoint,
    controls::OffsetClock,
    keys,
    log::{self, Log, LogOptions, Volume},
    maintenance::{self, Maintenance},
    repair::scrub,
    state::State,
    timer::{self, Timer},
};
use crate::broker::{EngineError, Guarantee, common::outages::Outages};

/// Below this volume size the reserve of default segments would be too large a share.
const SMALL_VOLUME_BYTES: u64 = 2 << 30;
/// Still holds the largest publish request.
const SMALL_SEGMENT_BYTES: u32 = 16 << 20;

/// The segment size for the volume of a directory that may not exist yet.
pub(super) fn segment_bytes(directory: &Path) -> u32 {
    let volume = Path::new(".").join(directory).ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    let small = volume.is_some_and(|volume| (1..SMALL_VOLUME_BYTES).contains(&volume.f_blocks.saturating_mul(volume.f_frsize)));
    if small { SMALL_SEGMENT_BYTES } else { log::DEFAULT_SEGMENT_BYTES }
}

fn log_options(directory: &Path, durability: Durability) -> LogOptions {
    LogOptions { segment_bytes: segment_bytes(directory), ..LogOptions::on_disk(directory, durability) }
}

impl Embedded {
    /// Opens or creates the broker in a directory.
    ///
    /// # Errors
    /// If the stored data is corrupt or has a later release's format, or if the directory cannot be used, for example because
    /// another process has it.
    pub fn open(directory: &Path, durability: Durability) -> Result<Arc<Self>, crate::broker::BrokerError> {
        Self::start_on(&Volume::os(), log_options(directory, durability), Clock::System)
    }

    /// The same for a node that looks for outages. Time stands still until it has told the broker of them.
    pub(crate) fn expecting_service(directory: &Path, durability: Durability) -> Result<Arc<Self>, EngineError> {
        Self::recover(&Volume::os(), log_options(directory, durability), Clock::System, true)
    }

    /// A broker that keeps everything in memory and forgets it at the end.
    pub fn memory() -> Arc<Self> {
        Self::memory_with_clock(Clock::System)
    }

    /// The same with a clock of the caller's.
    pub fn memory_with_clock(clock: Clock) -> Arc<Self> {
        match Self::start_on(&Volume::os(), LogOptions::in_memory(), clock) {
            Ok(broker) => broker,
            Err(error) => unreachable!("a log in memory has nothing to fail on: {error}"),
        }
    }

    /// Recovers what the volume holds and starts the background threads.
    pub(crate) fn start_on(volume: &Volume, options: LogOptions, clock: Clock) -> Result<Arc<Self>, EngineError> {
        Self::recover(volume, options, clock, false)
    }

    fn recover(volume: &Volume, options: LogOptions, clock: Clock, expects_service: bool) -> Result<Arc<Self>, EngineError> {
        let directory = options.directory.clone();
        let guarantee = Guarantee::local(directory.is_some().then_some(options.durability == Durability::Fsync));
        let (mut state, loaded) = match &directory {
            Some(directory) => {
                // A process that is shutting down may still be writing its last checkpoint.
                let _lock = log::lock(volume, directory)?;
                checkpoint::read(volume, directory)?
            }
            None => (State::default(), None),
        };
        let from = loaded.as_ref().map(|loaded| loaded.position);
        let log = Log::open_on(volume, options, from, |header, bodies| {
            let (op, recorded) = keys::decode_record(header)?;
            if volume.salvage
                && let Some(directory) = &directory
            {
                scrub::report_orphans(volume, directory, &state, &op, bodies);
            }
            state.replay(op, bodies)?;
            if let Some(recorded) = recorded {
                state.replay_keys(&recorded);
            }
            Ok(())
        })?;
        state.index.stamps = log.stamps();
        scrub::check_segments(&log, &mut state)?;
        if !volume.salvage {
            log.keep_reserve();
            if let Some(loaded) = loaded {
                loaded.trim(&log);
            }
        }
        state.recovered();
        let upgraded_ms = state.recover_upgrade_time();
        let clock = OffsetClock::new(clock);
        let now_ms = state.now_ms.max(clock.now_ms());
        state.queues.values_mut().for_each(|slot| slot.queue.skip_leases_until(now_ms));
        // Ids go on from the clock, so that none is repeated, be it of an earlier store or of a message that nobody wanted and
        // no record tells of. 16 digits, as Google's are.
        let next_message_id = state.next_message_id.max(now_ms * 1000);
        let outages = Outages::recovered_at(state.now_ms);
        if expects_service {
            outages.expect_service();
        }
        let (events, _) = broadcast::channel(EVENT_BUFFER);
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            log,
            clock,
            duplicates: Default::default(),
            events,
            outages,
            timer: Timer::default(),
            maintenance: Maintenance::new(volume, directory, from.unwrap_or(0)).into(),
            next_message_id: AtomicU64::new(next_message_id),
            upgraded_ms,
            last_change: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            orderly: AtomicBool::new(false),
        });
        shared.log.on_durable(Box::new({
            let shared = Arc::downgrade(&shared);
            move |position| {
                if let Some(shared) = shared.upgrade() {
                    let mut state = shared.state.lock();
                    let sessions = state.durable(position);
                    shared.timer.arm(state.next_due_ms());
                    // A woken thread needs this lock first, and may preempt the thread that woke it.
                    drop(state);
                    sessions.iter().for_each(|session| session.wake());
                }
            }
        }));
        {
            let mut state = shared.state.lock();
            let now_ms = shared.tick(&mut state);
            state.count_from(now_ms);
        }
        let workers = if volume.stepped { Vec::new() } else { vec![timer::spawn(&shared), maintenance::spawn(&shared)] };
        Ok(Arc::new(Self { guarantee, shared, workers: Mutex::new(workers) }))
    }
}
