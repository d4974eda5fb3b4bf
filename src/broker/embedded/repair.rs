//! Offline verification and repair of a data directory.
//!
//! A repair is a normal start that continues past corruption, reads every message that is still needed, and writes a checkpoint
//! after the corrupt records. Verification is the same repair on a copy-on-write view, so it predicts the result exactly.

mod overlay;
mod quarantine;
pub(super) mod scrub;
mod seals;

use std::{fs, os::unix::fs::MetadataExt, path::Path, sync::Arc};

use self::overlay::Overlay;
pub(crate) use self::quarantine::quarantine;
use super::{
    Clock, Durability, Embedded, checkpoint_file,
    log::{Damage, FileSystem, Lock, LogOptions, Os, Volume},
    maintenance, open,
};
use crate::broker::{Engine, EngineError};

/// Sequence numbers that a repair skips: more than a topic assigns between two checkpoints, and a whole number of blocks.
const SEQUENCE_GAP: u64 = 1 << 26;

/// The result of a repair, real or previewed.
#[derive(Debug)]
pub(crate) struct Report {
    pub findings: Vec<Damage>,
    pub intact_messages: u64,
    /// Not included are those of lost log records, whose number is unknown.
    pub corrupt_messages: u64,
    /// Each remaining subscription, as `project/id`, and its backlog.
    pub backlogs: Vec<(Arc<str>, u64)>,
}

/// Reports what [`repair`] would do. Needs only read access.
pub(crate) fn verify(directory: &Path) -> Result<Report, EngineError> {
    let _lock = lock_for_reading(directory)?;
    preview(Arc::new(Os), options(directory), Clock::System)
}

/// Opens a copy-on-write view for an export, which leaves the directory and its format unchanged. The broker has no background
/// threads, so it must be dropped, not closed. No node can start until the lock is dropped.
pub(crate) fn open_read_only(directory: &Path) -> Result<(Arc<dyn Engine>, Lock), EngineError> {
    let lock = lock_for_reading(directory)?;
    let broker = Embedded::start_on(&Volume::stepped(Arc::new(Overlay::new(Arc::new(Os)))), options(directory), Clock::System)?;
    let log = &broker.shared.log;
    log.block_on(log.written(log.position()))?;
    Ok((broker, lock))
}

fn is_data(name: &str) -> bool {
    is_segment(name) || name == "watermark" || checkpoint_file::NAMES.contains(&name)
}

/// Whether a node has used the directory.
pub(crate) fn has_data(directory: &Path) -> std::io::Result<bool> {
    Ok(Os.list(directory)?.iter().any(|name| is_data(name)))
}

/// Fails if the data belongs to another user, whose node could not open the files that this process would write. Other faults of
/// the directory are left to the code that opens it.
pub(crate) fn check_owner(directory: &Path) -> Result<(), EngineError> {
    let names = Os.list(directory).unwrap_or_default();
    let files = names.iter().filter(|name| is_data(name)).filter_map(|name| fs::metadata(directory.join(name)).ok());
    let owners: Vec<_> = files.map(|file| file.uid()).collect();
    let Some(owner) = owners.first() else { return Ok(()) };

    // A network file system can give new files another owner than the process's user, so this asks with a file that has no name.
    let user = tempfile::tempfile_in(directory).and_then(|file| file.metadata());
    if owners.contains(&user.map_or_else(|_| rustix::process::geteuid().as_raw(), |file| file.uid())) {
        return Ok(());
    }
    Err(EngineError::Unavailable(format!(
        "the data in {} belongs to the user with ID {owner}, whose node could not open the files that this command writes; run it \
         as that user, for example with `sudo -u '#{owner}'`",
        directory.display()
    )))
}

fn lock_for_reading(directory: &Path) -> Result<Lock, EngineError> {
    let failed = |error| EngineError::Unavailable(format!("data directory {}: {error}", directory.display()));
    if !has_data(directory).map_err(failed)? {
        return Err(failed(std::io::Error::other("it contains no data of the embedded broker")));
    }
    Os.lock_shared(directory).map_err(failed)
}

/// Drops what is corrupt, so that the directory starts.
pub(crate) fn repair(directory: &Path) -> Result<Report, EngineError> {
    apply(Volume::stepped(Arc::new(Os)), options(directory), Clock::System)
}

fn is_segment(name: &str) -> bool {
    name.strip_suffix(".log").is_some_and(|number| number.parse::<u32>().is_ok())
}

fn options(directory: &Path) -> LogOptions {
    LogOptions { segment_bytes: open::segment_bytes(directory), ..LogOptions::on_disk(directory, Durability::Fsync) }
}

pub(super) fn preview(fs: Arc<dyn FileSystem>, options: LogOptions, clock: Clock) -> Result<Report, EngineError> {
    salvage(Volume::stepped(Arc::new(Overlay::new(fs))), options, clock).map(|(_, report)| report)
}

pub(super) fn apply(volume: Volume, options: LogOptions, clock: Clock) -> Result<Report, EngineError> {
    let (broker, report) = salvage(volume, options, clock)?;
    let log = &broker.shared.log;
    // Clients may hold ack IDs of lost messages, which must not match new ones.
    for topic in broker.shared.state.lock().topics.values_mut() {
        let next = (topic.next_sequence() + SEQUENCE_GAP).next_multiple_of(SEQUENCE_GAP);
        topic.skip_to(next);
    }
    log.block_on(maintenance::checkpoint(&broker.shared))?;
    log.block_on(log.close());
    Ok(report)
}

fn salvage(mut volume: Volume, options: LogOptions, clock: Clock) -> Result<(Arc<Embedded>, Report), EngineError> {
    volume.salvage = true;
    let broker = Embedded::start_on(&volume, options, clock)?;
    let log = &broker.shared.log;
    let (intact_messages, corrupt_messages) = log.block_on(scrub::scrub(&broker.shared))?;
    let queues: Vec<_> = broker.shared.state.lock().queues.values().map(|slot| slot.queue.config.queue.clone()).collect();
    let mut backlogs = Vec::new();
    for queue in queues {
        let stats = log.block_on(broker.stats(&queue))?;
        backlogs.push((queue.channel, stats.undelivered_messages));
    }
    backlogs.sort();
    Ok((broker, Report { findings: volume.findings(), intact_messages, corrupt_messages, backlogs }))
}
