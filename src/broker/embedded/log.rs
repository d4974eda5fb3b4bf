//! The embedded broker's write-ahead log: records in segment files, written in group commits, or kept in memory.
//!
//! The caller appends records under its own lock, so that the log has them in the order in which it applied them, and waits for
//! them outside that lock. A record has a header (the operation, opaque here) and any number of bodies (messages), each of which
//! can be read alone by its [`Location`]. The caller's checkpoint covers everything up to a position. The next start replays the
//! records after it, and [`trim`](Log::trim) frees the segments before it.
//!
//! The parts of a log on disk, each of which uses only those below it:
//!
//! | Part | Responsibility |
//! |---|---|
//! | `scan`, `read`, `reserve`, `disk` | The operations of callers |
//! | `stepping` | Runs the two background threads on the caller's thread, for offline commands and the simulator |
//! | `writer`, `allocator` | The I/O of the committer's thread and of the segment pool's |
//! | `worker` | The loop of both threads: decide, perform, report |
//! | `shared` | The locks, signals and waiters that all of these share |
//! | `head` | The state under the lock; places records in frames |
//! | `committer`, `pool`, `positions` | State machines without I/O. Each states its invariants, and debug builds assert them. |
//! | `recovery` | Replays the log at the start |
//! | `segment`, `frame`, `watermark` | The files and their formats |

mod allocator;
mod committer;
mod correction;
mod directory;
mod disk;
mod frame;
mod fs;
mod head;
mod memory;
mod permissions;
mod pool;
mod positions;
mod read;
mod recovery;
mod reserve;
mod scan;
mod schedule;
mod segment;
mod shared;
#[cfg(test)]
pub(super) mod simulated;
mod stepping;
mod types;
mod volume;
mod wait;
mod watermark;
mod window;
mod worker;
mod writer;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;

pub use types::Durability;
pub(crate) use types::{
    AppendKind, Appended, Body, DEFAULT_SEGMENT_BYTES, Location, LogError, LogOptions, MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES,
    OnDurable, Usage,
};

#[cfg(test)]
pub(crate) use self::tests::threads::{Fault, Thread};
pub(crate) use self::{
    correction::correct_bit,
    directory::{lock, segment_path},
    fs::{File, FileSystem, Lock, Os, create_data_directory},
    read::{Stamps, read_body},
    scan::{ScannedBody, scan_segment},
    segment::allocate,
    volume::{Damage, Volume},
};
use self::{directory::Directory, disk::Disk, memory::Memory};
use crate::model::meter::HistogramView;

/// A log on disk or in memory. Dropping it writes and syncs what is pending, and blocks for that.
pub struct Log {
    backend: Backend,
    volume: Volume,
}

enum Backend {
    Memory(Memory),
    Disk(Disk),
}

impl Log {
    /// [`open_on`](Self::open_on) the file system.
    #[cfg(test)]
    pub fn open(
        options: LogOptions,
        after: Option<u64>,
        visit: impl FnMut(&[u8], &[Location]) -> Result<(), LogError>,
    ) -> Result<Arc<Self>, LogError> {
        Self::open_on(&Volume::os(), options, after, visit)
    }

    /// Opens or creates a log and hands the header and the bodies' locations of every record that ends after `after` to
    /// `visit`: `after` is the position that the caller's checkpoint covers, `None` repeats everything. Blocks. The
    /// directory stays locked until the log is closed or dropped.
    ///
    /// A torn tail, which a crash in the middle of a write leaves, is cut with a warning. A corrupt body does not
    /// prevent the start: [`read_each`](Self::read_each) reports it.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] when something that was durable can't be read back or files are missing;
    /// [`LogError::UnsupportedVersion`] for a newer format;
    /// [`LogError::Unavailable`] when the directory can't be used, an option is out of range or another process has the log;
    /// whatever `visit` answers.
    pub(crate) fn open_on(
        volume: &Volume,
        options: LogOptions,
        after: Option<u64>,
        mut visit: impl FnMut(&[u8], &[Location]) -> Result<(), LogError>,
    ) -> Result<Arc<Self>, LogError> {
        if !(MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&options.segment_bytes) {
            let (found, min, max) = (options.segment_bytes, MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES);
            return Err(LogError::Unavailable(format!("segment_bytes is {found}, but must be from {min} to {max}")));
        }
        let backend = match &options.directory {
            None => Backend::Memory(Memory::new(&options)),
            Some(path) => Backend::Disk(Disk::open(Directory::open(volume, path)?, &options, after.unwrap_or(0), &mut visit)?),
        };
        Ok(Arc::new(Self { backend, volume: volume.clone() }))
    }

    pub(crate) fn volume(&self) -> &Volume {
        &self.volume
    }

    fn disk(&self) -> Option<&Disk> {
        match &self.backend {
            Backend::Memory(_) => None,
            Backend::Disk(disk) => Some(disk),
        }
    }

    /// Whether an operation may begin. Under one lock of the caller's, control records appended after it are taken.
    ///
    /// # Errors
    /// Like [`append`](Self::append).
    pub fn admit(&self, kind: AppendKind) -> Result<(), LogError> {
        match &self.backend {
            Backend::Memory(memory) => memory.admit(kind),
            Backend::Disk(disk) => disk.admit(kind),
        }
    }

    /// Appends one record. It never waits for the disk, so the caller can hold its own lock.
    ///
    /// With `sync` the record is synced as soon as possible. Otherwise it is written when a call waits for it, or within 100 ms,
    /// and synced with a later record or when a call waits for [`durable`](Self::durable).
    ///
    /// # Errors
    /// [`LogError::Full`] or [`LogError::Unavailable`]; nothing was appended then.
    pub fn append(&self, kind: AppendKind, sync: bool, header: &[u8], bodies: &[Body<'_>]) -> Result<Appended, LogError> {
        match &self.backend {
            Backend::Memory(memory) => memory.append(kind, header.len(), bodies),
            Backend::Disk(disk) => disk.append(kind, sync, header, bodies),
        }
    }

    /// Resolves once the record at `position` is written: it survives the end of the process.
    ///
    /// # Errors
    /// [`LogError::Unavailable`] when the write failed. It is repeated, so the record may still get through.
    pub async fn written(&self, position: u64) -> Result<(), LogError> {
        match &self.backend {
            Backend::Memory(_) => Ok(()),
            Backend::Disk(disk) => disk.written(position).await,
        }
    }

    /// Resolves once the record at `position` is durable as [`Durability`] means it.
    ///
    /// # Errors
    /// As [`written`](Self::written). After a failed sync the log answers nothing else any more.
    pub async fn durable(&self, position: u64) -> Result<(), LogError> {
        match &self.backend {
            Backend::Memory(memory) => memory.durable(position),
            Backend::Disk(disk) => return disk.durable(position).await,
        }
        Ok(())
    }

    /// Like [`durable`](Self::durable) for a record that was appended without `sync`, but first waits a few milliseconds for a
    /// sync to share.
    pub(crate) async fn durable_soon(&self, position: u64) -> Result<(), LogError> {
        match &self.backend {
            Backend::Memory(_) => self.durable(position).await,
            Backend::Disk(disk) => disk.durable_soon(position).await,
        }
    }

    /// Sets what is called with each new durable position, before those who wait for it are woken: on the log's thread, or
    /// on one that waits in [`written`](Self::written) or [`durable`](Self::durable), and never under a lock of the log. In
    /// memory only on one that waits. Only the first callback counts.
    pub fn on_durable(&self, callback: OnDurable) {
        match &self.backend {
            Backend::Memory(memory) => memory.on_durable(callback),
            Backend::Disk(disk) => disk.on_durable(callback),
        }
    }

    /// Reads bodies, neighbours at once. Those of one call may share a buffer: copy what is kept long.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] naming file and offset, also when the segment was trimmed; [`LogError::Unavailable`] for what
    /// could not be written.
    #[cfg(test)]
    pub async fn read(&self, locations: &[Location]) -> Result<Vec<Bytes>, LogError> {
        match &self.backend {
            Backend::Memory(memory) => memory.read(locations),
            Backend::Disk(disk) => disk.read(locations).await,
        }
    }

    /// Reads bodies. A body that is corrupt or whose segment is gone is `None` and does not affect the
    /// others. An I/O error may be transient, so it fails the call instead.
    pub(crate) async fn read_each(&self, locations: &[Location]) -> Result<Vec<Option<Bytes>>, LogError> {
        match &self.backend {
            Backend::Memory(memory) => Ok(memory.read_each(locations)),
            Backend::Disk(disk) => disk.read_with(locations, |body| Ok(body.ok())).await,
        }
    }

    /// Overwrites the end of a body if the result matches the body's checksum. Returns whether it did.
    pub(crate) fn restore_end(&self, location: Location, end: &[u8]) -> Result<bool, LogError> {
        self.disk().map_or(Ok(false), |disk| disk.restore_end(location, end))
    }

    /// The file of a segment, for reports.
    pub(crate) fn segment_path(&self, segment: u32) -> PathBuf {
        match &self.backend {
            Backend::Memory(_) => format!("segment {segment}").into(),
            Backend::Disk(disk) => disk.shared().directory.segment_path(segment),
        }
    }

    /// Reports that a message was dropped because it is unreadable.
    pub(crate) fn report_lost(&self, location: Location, topic: &str) {
        let (path, what) = (self.segment_path(location.segment), format!("unreadable message of topic {topic}"));
        self.volume.report(match path.parent() {
            // The index no longer knows where the message was.
            Some(directory) if location.segment == u32::MAX => Damage::lost(directory, 0, 0, what),
            _ => Damage::lost(&path, location.offset.into(), location.length.into(), what),
        });
    }

    pub(crate) fn stamps(&self) -> Stamps {
        match &self.backend {
            Backend::Memory(_) => Stamps::default(),
            Backend::Disk(disk) => Stamps(std::sync::Arc::downgrade(disk.shared())),
        }
    }

    /// Forgets segments that end at or before `before` and that `keep` does not hold on to. Whoever opens the log later
    /// passes at least `before`. `keep` is called under a lock of the log.
    pub fn trim(&self, before: u64, keep: &dyn Fn(u32) -> bool) {
        match &self.backend {
            Backend::Memory(memory) => memory.trim(before, keep),
            Backend::Disk(disk) => disk.trim(before, keep),
        }
    }

    /// Syncs what is written, whatever [`Durability`] asks for. Blocks.
    ///
    /// # Errors
    /// [`LogError::Unavailable`].
    pub fn sync_files(&self) -> Result<(), LogError> {
        match &self.backend {
            Backend::Memory(_) => Ok(()),
            Backend::Disk(disk) => disk.sync_files(),
        }
    }

    /// The end of the last record appended, or at least replayed.
    pub fn position(&self) -> u64 {
        match &self.backend {
            Backend::Memory(memory) => memory.position(),
            Backend::Disk(disk) => disk.position(),
        }
    }

    /// Up to where the log is durable.
    #[cfg(test)]
    pub fn durable_position(&self) -> u64 {
        match &self.backend {
            Backend::Memory(memory) => memory.position(),
            Backend::Disk(disk) => disk.durable_position(),
        }
    }

    /// Whether there is no room for another segment: time to free some, before messages are refused.
    pub fn short_of_space(&self) -> bool {
        match &self.backend {
            Backend::Memory(memory) => memory.admit(AppendKind::Data).is_err(),
            Backend::Disk(disk) => disk.short_of_space(),
        }
    }

    /// The segments with records, ascending. After a start the caller can check that those its state refers to are there.
    pub fn segments(&self) -> Vec<u32> {
        match &self.backend {
            Backend::Memory(memory) => memory.segments(),
            Backend::Disk(disk) => disk.segments(),
        }
    }

    /// Whether an append that was refused as unavailable will do in a moment: the disk is only slower than the publishers.
    pub fn is_behind(&self) -> bool {
        match &self.backend {
            Backend::Memory(_) => false,
            Backend::Disk(disk) => disk.is_behind(),
        }
    }

    /// Number of the segment that is being filled; every later append lies there or in a later one.
    pub fn current_segment(&self) -> u32 {
        match &self.backend {
            Backend::Memory(memory) => memory.current_segment(),
            Backend::Disk(disk) => disk.current_segment(),
        }
    }

    /// Bytes of a segment.
    pub fn segment_bytes(&self) -> u32 {
        match &self.backend {
            Backend::Memory(memory) => memory.segment_bytes(),
            Backend::Disk(disk) => disk.segment_bytes(),
        }
    }

    /// Space taken.
    pub fn usage(&self) -> Usage {
        match &self.backend {
            Backend::Memory(memory) => memory.usage(),
            Backend::Disk(disk) => disk.usage(),
        }
    }

    /// How long syncs took; none in memory.
    pub fn syncs(&self) -> Option<HistogramView> {
        match &self.backend {
            Backend::Memory(_) => None,
            Backend::Disk(disk) => Some(disk.syncs()),
        }
    }

    /// What the file system has left for this process; none in memory, and where it does not say.
    pub fn free_bytes(&self) -> Option<u64> {
        match &self.backend {
            Backend::Memory(_) => None,
            Backend::Disk(disk) => disk.free_bytes(),
        }
    }

    /// Writes and syncs what is pending and lets go of the directory. Appends after it are refused.
    pub async fn close(&self) {
        if let Backend::Disk(disk) = &self.backend {
            disk.close().await;
        }
    }
}

/// Disk space. A log in memory has no reserve.
impl Log {
    /// Keeps a reserve from now on, unless `max_bytes` is too small for one.
    pub(crate) fn keep_reserve(&self) {
        if let Some(disk) = self.disk() {
            disk.keep_reserve();
        }
    }

    /// While growth is not allowed, the log allocates nothing beyond its spare and deletes free segments beyond the reserve.
    pub(crate) fn allow_growth(&self, allowed: bool) {
        if let Some(disk) = self.disk() {
            disk.allow_growth(allowed);
        }
    }

    /// Deletes a segment of the reserve, and returns whether there was one. Growth must not be allowed.
    pub(crate) fn delete_free_segment(&self) -> bool {
        self.disk().is_some_and(Disk::delete_free_segment)
    }

    /// Releases `bytes` of the unused end of the current segment, and returns whether it had as many.
    pub(crate) fn shrink_current_segment(&self, bytes: u64) -> bool {
        self.disk().is_some_and(|disk| disk.shrink_current_segment(bytes))
    }

    /// Whether `bytes` would use the end of the segment, which acks and leases need until the next one is ready. Requests that one.
    pub(crate) fn awaits_spare(&self, bytes: usize) -> bool {
        self.disk().is_some_and(|disk| disk.awaits_spare(bytes))
    }

    /// Allocated bytes that control records can still use.
    pub(crate) fn control_room(&self) -> u64 {
        self.disk().map_or(u64::MAX, Disk::control_room)
    }

    /// Continues in the next segment with a control record, if the reserve is complete.
    pub(crate) fn start_segment(&self, header: &[u8]) {
        if let Some(disk) = self.disk() {
            disk.start_segment(header);
        }
    }

    /// An upper bound on the bytes written to each segment.
    pub(crate) fn segment_sizes(&self) -> BTreeMap<u32, u64> {
        match &self.backend {
            Backend::Memory(memory) => memory.segment_sizes(),
            Backend::Disk(disk) => disk.segment_sizes(),
        }
    }
}

/// Background work that also runs on a stepped volume, which has no threads.
impl Log {
    /// Marks a point in background work at which other threads can run. Does nothing in a server.
    pub(crate) async fn preempt(&self) {
        if self.volume.stepped {
            wait::yield_once().await;
        }
    }

    /// Runs a future that waits for nothing but this log to completion.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        if !self.volume.stepped {
            return futures::executor::block_on(future);
        }

        let mut future = pin!(future);
        loop {
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return result;
            }
            if let Some(disk) = self.disk()
                && let Some(mut stepper) = disk.stepper()
            {
                stepper.run_round(disk.shared());
            }
        }
    }
}

#[cfg(test)]
mod tests;
