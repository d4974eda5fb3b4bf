//! Checkpoints: the state written out, so that the log before it can go and a start need not repeat it.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::{
    Shared, checkpoint_file,
    log::Volume,
    state::{State, StoredState},
};
use crate::broker::BrokerError;

const FORMAT: u32 = 1;
/// How often the thread looks whether a checkpoint is worth its cost.
const PERIOD: Duration = Duration::from_secs(5);
/// Log bytes that always make one worth it; a start repeats this much in well under a second.
const LOG_BYTES: u64 = 128 << 20;
/// After this long any growth makes one worth it: the space of what was consumed comes back.
const IDLE: Duration = Duration::from_secs(60);

/// Reads a directory's checkpoint: the state, and the log position after it.
pub(super) fn read(volume: &Volume, directory: &Path) -> Result<(State, Option<u64>), BrokerError> {
    let Some(file) = checkpoint_file::read(volume, directory, FORMAT)? else { return Ok((State::default(), None)) };
    let undecodable = |error| BrokerError::Damaged(format!("the checkpoint in {}: {error}", directory.display()));
    let stored: StoredState = postcard::from_bytes(&file.body).map_err(undecodable)?;
    Ok((State::load(stored), Some(file.position)))
}

/// Writes the state out and lets go of the log before it. Answers the checkpoint's bytes.
pub(super) fn write(shared: &Shared, directory: Option<&Path>) -> Result<u64, BrokerError> {
    let (stored, position) = {
        let mut state = shared.state.lock();
        let now_ms = shared.tick(&mut state);
        state.reclaim(now_ms);
        // Appends take their ids outside of the lock; only a replay counts them in the state.
        state.next_message_id = shared.next_message_id.load(Ordering::Relaxed);
        (state.store(), shared.log.position())
    };
    let used = stored.used_segments();
    let mut size = 0;
    if let Some(directory) = directory {
        let body = postcard::to_allocvec(&stored).map_err(|e| BrokerError::Unavailable(e.to_string()))?;
        drop(stored);
        shared.log.block_on(shared.log.durable(position))?;
        // The checkpoint will be on the disk, and says how far the log goes.
        shared.log.sync_files()?;
        size = body.len() as u64;
        checkpoint_file::replace(shared.log.volume(), directory, FORMAT, position, &body)
            .map_err(|e| BrokerError::Full(format!("checkpoint: {e}")))?;
    }
    shared.log.trim(position, &|segment| used.contains(&segment));
    Ok(size)
}

pub(super) fn spawn(shared: &Arc<Shared>, directory: Option<PathBuf>) -> JoinHandle<()> {
    let shared = shared.clone();
    std::thread::spawn(move || {
        let directory = directory.as_deref();
        let (mut last, mut size, mut at) = (shared.log.position(), 0, Instant::now());
        loop {
            let go_on = shared.timer.pause(PERIOD);
            let grown = shared.log.position().saturating_sub(last);
            let worth = match go_on {
                true => grown > LOG_BYTES.max(2 * size) || shared.log.short_of_space() || at.elapsed() > IDLE,
                false => shared.orderly.load(Ordering::Acquire),
            };
            if worth && (grown > 0 || shared.log.short_of_space()) {
                at = Instant::now();
                let position = shared.log.position();
                match write(&shared, directory) {
                    Ok(written) => (last, size) = (position, written),
                    Err(error) => tracing::warn!(%error, "checkpoint not written; the log before it stays"),
                }
                if go_on && let Err(error) = super::gather::gather(&shared) {
                    tracing::debug!(%error, "sparse segments of the log stay for now");
                }
            }
            if !go_on {
                return;
            }
        }
    })
}
