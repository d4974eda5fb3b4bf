//! The segment pool: files that are allocated but hold no needed records. This module decides, and `allocator` does the I/O.
//!
//! The *spare* is the segment that follows the active one. *Free* files are recycled into later spares.
//!
//! The *reserve* is [`RESERVED`] of these files, which messages may not use, so that everything else continues on a full disk.
//! Control records and compaction write to one and then to the other while a checkpoint frees the first, which can go on
//! indefinitely. The files stay allocated throughout, so other users of the disk cannot take their space.
//!
//! Invariants of the pool:
//!
//! 1. There is at most one spare, ready or being prepared, and its number follows that of the active segment.
//! 2. A segment becomes free only once it is closed and the log is durable beyond its end.
//! 3. No file is in the pool twice.
//!
//! Invariants of the reserve:
//!
//! 4. Once the log has left its first segment, every message that it accepts leaves [`RESERVED`] files in the pool.
//! 5. Only a checkpoint may delete a file that the reserve needs, and only while the pool may not grow into that space again.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{schedule::Next, segment::Segment, types::LogError};

/// Files that messages cannot use. The pool keeps one more for them.
pub(super) const RESERVED: usize = 2;
/// The names of files that are allocated and have never been a segment.
pub(super) const BLANK_NAMES: [&str; RESERVED] = ["reserve.0", "reserve.1"];
/// Free files that a pool without a reserve keeps for recycling. There are more only after a burst.
const KEPT_WITHOUT_RESERVE: usize = 2;
/// The time between attempts to allocate a file on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const NOT_READY: &str = "the next log segment is not ready yet";
const CHECKPOINTS_FIRST: &str = "the remaining space is reserved for checkpoints";

pub(super) enum Spare {
    /// A small log stays at one file.
    NotRequested,
    Requested,
    Ready(Arc<Segment>),
    /// It could not be allocated, for this reason.
    Failed(String),
}

#[derive(Default)]
struct Reserve {
    /// Why the last attempt to add a file failed.
    failure: Option<String>,
    /// Checkpoints need disk space more urgently than messages do.
    growth_suspended: bool,
}

/// What the pool's thread does outside the lock.
pub(super) enum Action {
    /// Make the spare, from a free file if there is one. Report with [`Pool::prepare_finished`].
    Prepare { number: u32, recycle: Option<Arc<Segment>> },
    /// Allocate a blank file, which makes `files` in the pool. Report with [`Pool::grow_finished`].
    Grow { name: &'static str, files: usize },
    /// Delete a free file.
    Remove(Arc<Segment>),
}

pub(super) struct Pool {
    segment_bytes: u32,
    /// The number of the segment that the log appends to.
    active: u32,
    spare: Spare,
    /// The last is recycled first.
    free: Vec<Arc<Segment>>,
    /// A free file is being turned into the spare.
    recycling: bool,
    reserve: Option<Reserve>,
    /// When to retry a failed allocation.
    retry_at: Option<Instant>,
    closing: bool,
}

impl Pool {
    pub fn new(segment_bytes: u32, active: u32, spare: Option<Arc<Segment>>) -> Self {
        let pool = Self {
            segment_bytes,
            active,
            spare: spare.map_or(Spare::NotRequested, Spare::Ready),
            free: Vec::new(),
            recycling: false,
            reserve: None,
            retry_at: None,
            closing: false,
        };
        pool.assert_invariants();
        pool
    }

    pub fn spare(&self) -> &Spare {
        &self.spare
    }

    pub fn ready_spare(&self) -> Option<&Arc<Segment>> {
        match &self.spare {
            Spare::Ready(spare) => Some(spare),
            _ => None,
        }
    }

    pub fn has_reserve(&self) -> bool {
        self.reserve.is_some()
    }

    /// The number of files in the pool.
    pub fn files(&self) -> usize {
        self.free.len() + usize::from(self.recycling || self.ready_spare().is_some())
    }

    /// The size of each file in the pool.
    pub fn capacities(&self) -> impl Iterator<Item = u32> {
        let recycled = self.recycling.then_some(self.segment_bytes);
        self.free.iter().chain(self.ready_spare()).map(|segment| segment.capacity()).chain(recycled)
    }

    /// Why messages cannot have another segment, if the reason is a lack of disk space.
    pub fn shortage(&self) -> Option<&str> {
        if let Spare::Failed(reason) = &self.spare {
            return Some(reason);
        }

        let reserve = self.reserve.as_ref().filter(|_| self.files() <= RESERVED)?;
        if reserve.growth_suspended { Some(CHECKPOINTS_FIRST) } else { reserve.failure.as_deref() }
    }

    /// The error for a record that needs the spare when it is not ready.
    pub fn no_spare(&self) -> LogError {
        if self.files() > 0 { LogError::Unavailable(NOT_READY.into()) } else { self.no_space() }
    }

    fn no_space(&self) -> LogError {
        match self.shortage() {
            Some(reason) => LogError::Full(format!("no disk space for another log segment: {reason}")),
            None => LogError::Unavailable(NOT_READY.into()),
        }
    }

    /// Rejects messages that would use the reserve.
    pub fn check_reserve(&self, needs_spare: bool) -> Result<(), LogError> {
        let allowed = if needs_spare && self.has_reserve() { self.files() > RESERVED } else { self.is_reserve_intact() };
        if allowed { Ok(()) } else { Err(self.no_space()) }
    }

    pub fn is_reserve_intact(&self) -> bool {
        !self.needs_reserve() || self.files() >= RESERVED
    }

    /// A log that is still in its first segment has not allocated its reserve.
    fn needs_reserve(&self) -> bool {
        self.has_reserve() && self.active > 1
    }

    fn assert_invariants(&self) {
        if let Some(spare) = self.ready_spare() {
            debug_assert_eq!(spare.number, self.active + 1, "the spare does not follow the active segment");
            debug_assert!(!self.recycling, "a second spare is being prepared");
        }

        let is_repeated = |at: usize| self.free[..at].iter().any(|earlier| earlier.path() == self.free[at].path());
        debug_assert!(!(0..self.free.len()).any(is_repeated), "a file is in the pool twice");
    }
}

/// Events from the log's callers.
impl Pool {
    /// Requests the spare if the log `needs_it_soon`, or if it belongs to the reserve. Returns whether to notify the thread.
    #[must_use]
    pub fn request_spare(&mut self, needs_it_soon: bool) -> bool {
        let request = matches!(self.spare, Spare::NotRequested) && (needs_it_soon || self.needs_reserve());
        if request {
            self.spare = Spare::Requested;
        }
        request
    }

    /// The spare has become the active segment.
    pub fn spare_activated(&mut self) {
        debug_assert!(self.ready_spare().is_some(), "the spare is not ready");
        self.spare = Spare::NotRequested;
        self.active += 1;
    }

    /// Adds segments whose records are no longer needed. The caller must notify the thread.
    ///
    /// A segment that ends exactly at `durable` must stay: it may be all that shows recovery how far the log reached.
    pub fn release(&mut self, segments: Vec<Arc<Segment>>, durable: u64) {
        for segment in segments {
            let number = segment.number;
            debug_assert!(number < self.active, "segment {number} was freed before it was closed");
            debug_assert!(segment.end() < durable, "segment {number} was freed before the log was durable beyond it");
            self.free.push(segment);
        }
        self.assert_invariants();
    }

    /// Keeps a reserve from now on, beginning with the `blanks` of an earlier run. The caller must notify the thread.
    ///
    /// Returns a spare that the caller must delete before it unlocks the pool. An older store can have large segments on any
    /// volume, and on a full volume its spare is the only space for the reserve.
    pub fn enable_reserve(&mut self, blanks: Vec<Arc<Segment>>) -> Option<Arc<Segment>> {
        self.free.extend(blanks);
        self.reserve = Some(Reserve::default());
        self.assert_invariants();

        let oversized = self.ready_spare().filter(|spare| spare.capacity() > self.segment_bytes)?.clone();
        self.spare = Spare::Requested;
        Some(oversized)
    }

    /// Returns whether to notify the thread.
    #[must_use]
    pub fn allow_growth(&mut self, allowed: bool) -> bool {
        let Some(reserve) = &mut self.reserve else { return false };
        let was_allowed = !reserve.growth_suspended;
        reserve.growth_suspended = !allowed;
        allowed != was_allowed
    }

    /// Gives up a file for a checkpoint. The caller must delete it before it unlocks the pool, because the next spare may get
    /// the same name, and then notify the thread.
    pub fn evict(&mut self) -> Option<Arc<Segment>> {
        debug_assert!(
            self.reserve.as_ref().is_none_or(|reserve| reserve.growth_suspended),
            "a file of the reserve was given up while the pool may allocate it again"
        );
        if let Some(free) = self.free.pop() {
            return Some(free);
        }

        let spare = self.ready_spare()?.clone();
        self.spare = Spare::Failed(CHECKPOINTS_FIRST.into());
        Some(spare)
    }

    /// The thread deletes the free files and stops. The caller must notify it.
    pub fn close(&mut self) {
        self.closing = true;
    }

    /// A planted fault.
    #[cfg(test)]
    pub fn forget_reserve(&mut self) {
        self.reserve = None;
    }
}

/// The thread's decisions and their results.
impl Pool {
    pub fn next(&mut self, now: Instant) -> Next<Action> {
        if self.closing {
            // On a full disk the reserve could not be allocated again.
            let keep = self.has_reserve() && self.shortage().is_some();
            return self.free.pop_if(|_| !keep).map_or(Next::Stop, |free| Next::Run(Action::Remove(free)));
        }

        let retry_at = self.retry_at.take();
        let may_retry = retry_at.is_some_and(|at| at <= now);
        if let Some(action) = self.prepare(may_retry).or_else(|| self.shrink()).or_else(|| self.grow(may_retry)) {
            return Next::Run(action);
        }

        if self.shortage().is_some() {
            self.retry_at = Some(retry_at.filter(|_| !may_retry).unwrap_or(now + RETRY_INTERVAL));
        }
        Next::Wait(self.retry_at)
    }

    fn prepare(&mut self, may_retry: bool) -> Option<Action> {
        let needed = match self.spare {
            Spare::NotRequested | Spare::Ready(_) => false,
            Spare::Requested => true,
            Spare::Failed(_) => may_retry || !self.free.is_empty(),
        };
        if !needed {
            return None;
        }

        let recycle = self.free.pop();
        self.recycling = recycle.is_some();
        Some(Action::Prepare { number: self.active + 1, recycle })
    }

    fn shrink(&mut self) -> Option<Action> {
        // The reserve is counted in files, so the space of an oversized one is worth more as several.
        if let Some(at) = self.free.iter().position(|segment| segment.capacity() > self.segment_bytes) {
            return Some(Action::Remove(self.free.remove(at)));
        }
        if self.free.len() <= self.free_target() {
            return None;
        }

        let surplus = self.free.remove(0);
        debug_assert!(self.files() >= RESERVED || !self.may_grow(), "a file of the reserve was deleted as surplus");
        Some(Action::Remove(surplus))
    }

    fn grow(&mut self, may_retry: bool) -> Option<Action> {
        if !self.may_grow() || self.ready_spare().is_none() {
            return None;
        }

        let is_complete = self.free.len() == self.free_target();
        let reserve = self.reserve.as_mut()?;
        if is_complete {
            reserve.failure = None;
            return None;
        }
        if reserve.failure.is_some() && !may_retry {
            return None;
        }

        let name = BLANK_NAMES.into_iter().find(|name| !self.free.iter().any(|segment| segment.path().ends_with(name)))?;
        Some(Action::Grow { name, files: self.files() + 1 })
    }

    fn may_grow(&self) -> bool {
        self.reserve.as_ref().is_some_and(|reserve| !reserve.growth_suspended)
    }

    /// How many free files to keep in addition to the spare.
    fn free_target(&self) -> usize {
        match &self.reserve {
            None => KEPT_WITHOUT_RESERVE,
            Some(reserve) if reserve.growth_suspended => RESERVED - 1,
            Some(_) => RESERVED,
        }
    }

    /// Returns the error if it is the first in a row.
    pub fn prepare_finished(&mut self, result: Result<Arc<Segment>, String>) -> Option<String> {
        debug_assert!(matches!(self.spare, Spare::Requested | Spare::Failed(_)), "no spare was being prepared");
        let first_error = result.as_ref().err().filter(|_| matches!(self.spare, Spare::Requested)).cloned();

        self.recycling = false;
        self.spare = result.map_or_else(Spare::Failed, Spare::Ready);
        self.assert_invariants();
        first_error
    }

    /// Returns the error if it is the first in a row.
    pub fn grow_finished(&mut self, result: Result<Arc<Segment>, String>) -> Option<String> {
        let failure = result.as_ref().err().cloned();
        if let Ok(blank) = result {
            // Used last, because a former segment need not be filled with zeros.
            self.free.insert(0, blank);
            self.assert_invariants();
        }

        let reserve = self.reserve.as_mut()?;
        let first_error = failure.clone().filter(|_| reserve.failure.is_none());
        reserve.failure = failure;
        first_error
    }
}
