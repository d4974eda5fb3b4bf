//! The appending side: places records into batches in memory. Everything here happens under one lock and touches no file.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    frame::{BODY_OVERHEAD, FIRST_FRAME, FRAME_HEADER, push_record, record_bytes},
    reserve::Reserve,
    segment::Segment,
    types::{AppendKind, Appended, Body, Location, LogError, body_bytes},
};

/// Share of a segment that only control records may use while there is no segment after it: acknowledgements must go on
/// when the disk is full, or it would stay full.
const RESERVE_SHARE: u32 = 2;
/// Share that messages leave alone while it is open whether there will be one.
const WAITING_SHARE: u32 = 4;
/// Share that must be left for [`Head::admit`] to promise room for the control records of one operation.
const ADMIT_SHARE: u32 = 64;
/// Share of a segment that is used before the next one is made: small logs stay at one file.
const SPARE_SHARE: u32 = 16;
/// Gathering records costs more than it saves if a sync is faster than this, which is the timer slack of a sleeping thread.
const SLOW_SYNC: Duration = Duration::from_micros(50);
/// A sync of more takes its time for the bytes rather than for itself: a second one costs little, and while it is under way
/// the publishers of the first are at work.
const LIGHT_SYNC_BYTES: u64 = 64 << 10;
/// Share of a sync's time that may be spent on gathering records for the next.
const GATHERING_SHARE: u32 = 4;
/// A batch of this size is complete: a buffer that grows further is copied as it does, and leaves the processor's cache.
const FULL_BATCH_BYTES: usize = 1 << 20;
/// Larger buffers are not kept: they held a record of many megabytes.
const KEPT_BUFFER_BYTES: usize = 2 * FULL_BATCH_BYTES;
/// Those of a write, and as many that are filled meanwhile.
const KEPT_BUFFERS: usize = 8;

const NOT_READY: &str = "the next log segment is not ready yet";

/// Records that are written together, as one frame.
pub(super) struct Batch {
    pub segment: Arc<Segment>,
    pub offset: u32,
    /// Room for the frame's header, then the records.
    pub bytes: Vec<u8>,
    pub records: u32,
    pub closing: bool,
}

impl Batch {
    fn end(&self) -> u32 {
        self.offset + self.bytes.len() as u32
    }

    /// The log position after the batch.
    pub fn end_position(&self) -> u64 {
        self.segment.position_at(self.end())
    }
}

/// The segment after the current one.
pub(super) enum Spare {
    Ready(Arc<Segment>),
    /// Not there yet. `asked` once the stock thread is to make it.
    Wanted {
        asked: bool,
    },
    /// There was no room for it, for the reason given.
    Failed(String),
}

/// Whether records get through.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Health {
    Good,
    /// A write failed and is being repeated.
    Failing(String),
    /// Nothing more will be written.
    Dead(String),
}

/// What the committer is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Committer {
    Working,
    /// Waits a moment for more records before it writes.
    Gathering,
    /// Looks again before a sync that is deferred now would be due.
    Alert,
    /// Looks after a while by itself.
    Resting,
    /// Waits until it is woken.
    Asleep,
}

/// A sync that may wait for one that somebody else needs.
#[derive(Clone, Copy)]
pub(super) struct Deferred {
    pub position: u64,
    pub due: Instant,
}

/// See the module.
pub(super) struct Head {
    pub segment: Arc<Segment>,
    /// Where the next frame begins, not counting `open`.
    end: u32,
    open: Option<Batch>,
    /// Batches before the open one.
    sealed: VecDeque<Batch>,
    pub pending_bytes: usize,
    /// Records among the pending ones that are to be synced.
    pending_syncs: u32,
    /// Records that the last sync was for, how long it took, and the bytes that it brought to the disk.
    pub last_syncs: u32,
    pub last_sync: Duration,
    pub last_sync_bytes: u64,
    pub deferred: Option<Deferred>,
    /// A sync was deferred recently. The committer then stays alert, so that the next one need not wake it.
    pub expects_deferred: bool,
    pub position: u64,
    pub spare: Spare,
    /// Segments whose records are no longer needed.
    pub freed: Vec<Arc<Segment>>,
    /// One of them is being turned into the spare.
    pub recycling: bool,
    pub reserve: Option<Reserve>,
    /// The next record goes into the spare.
    pub close_segment: bool,
    /// Full segments for the stock thread to sync, without durability.
    pub to_sync: VecDeque<Arc<Segment>>,
    pub health: Health,
    pub closing: bool,
    /// The stock thread may end.
    pub stock_done: bool,
    pub committer: Committer,
    /// Batches wait for a write to be repeated.
    pub retrying: bool,
    max_pending_bytes: usize,
    buffers: Vec<Vec<u8>>,
}

impl Head {
    pub fn new(segment: Arc<Segment>, end: u32, position: u64, spare: Spare, max_pending_bytes: usize) -> Self {
        Self {
            segment,
            end,
            open: None,
            sealed: VecDeque::new(),
            pending_bytes: 0,
            pending_syncs: 0,
            last_syncs: 0,
            last_sync: Duration::ZERO,
            last_sync_bytes: 0,
            deferred: None,
            expects_deferred: false,
            position,
            spare,
            freed: Vec::new(),
            recycling: false,
            reserve: None,
            close_segment: false,
            to_sync: VecDeque::new(),
            health: Health::Good,
            closing: false,
            stock_done: false,
            committer: Committer::Working,
            retrying: false,
            max_pending_bytes,
            buffers: Vec::new(),
        }
    }

    fn used(&self) -> u32 {
        self.open.as_ref().map_or(self.end, Batch::end)
    }

    pub fn room(&self) -> u32 {
        self.segment.capacity() - self.used()
    }

    pub fn no_room(&self) -> LogError {
        match self.shortage() {
            Some(reason) => LogError::Full(format!("no disk space for another log segment: {reason}")),
            None => LogError::Unavailable(NOT_READY.into()),
        }
    }

    fn no_spare(&self) -> LogError {
        if self.recycling || !self.freed.is_empty() { LogError::Unavailable(NOT_READY.into()) } else { self.no_room() }
    }

    /// Whether an operation may begin whose records will be appended under the same lock of the caller's.
    pub fn admit(&self, kind: AppendKind) -> Result<(), LogError> {
        self.check_health(true)?;
        if self.pending_bytes > self.max_pending_bytes {
            let pending = self.pending_bytes;
            return Err(LogError::Unavailable(format!("{pending} bytes wait to be written to the log already")));
        }
        self.check_share(kind, 0)
    }

    fn check_health(&self, strictly: bool) -> Result<(), LogError> {
        match &self.health {
            Health::Dead(reason) => Err(LogError::Unavailable(reason.clone())),
            Health::Failing(reason) if strictly => Err(LogError::Unavailable(reason.clone())),
            _ if self.closing => Err(LogError::Unavailable("the log is closed".into())),
            _ => Ok(()),
        }
    }

    /// Keeps the shares of the current segment free that are not for this kind.
    fn check_share(&self, kind: AppendKind, size: u32) -> Result<(), LogError> {
        if kind == AppendKind::Data {
            self.check_reserve(size)?;
        }
        let share = match (&self.spare, kind) {
            (Spare::Ready(_), _) => return Ok(()),
            (_, AppendKind::Control) => ADMIT_SHARE,
            (Spare::Wanted { .. }, AppendKind::Data) => WAITING_SHARE,
            (Spare::Failed(_), AppendKind::Data) => RESERVE_SHARE,
        };
        let room = self.room();
        if size > room || room - size < self.segment.capacity() / share { Err(self.no_spare()) } else { Ok(()) }
    }

    /// Whether the log is well and there is room on the disk.
    pub fn is_behind(&self) -> bool {
        self.health == Health::Good && !self.closing && (self.reserve.is_some() || !self.short_of_space())
    }

    /// Whether messages are refused for want of space, or soon will be.
    pub fn short_of_space(&self) -> bool {
        self.shortage().is_some()
    }

    /// Adds a record. A control record is refused only when it can't fit at all, so that what
    /// [`admit`](Self::admit) let begin can be finished.
    pub fn append(&mut self, kind: AppendKind, header: &[u8], bodies: &[Body<'_>]) -> Result<Appended, LogError> {
        self.check_health(kind == AppendKind::Data)?;
        let size = record_bytes(header.len(), bodies.iter().map(body_bytes).sum(), bodies.len());
        let needed = u32::try_from(size + FRAME_HEADER).unwrap_or(u32::MAX);
        // A record that does not fit into a fresh segment fits nowhere.
        let next = if let Spare::Ready(spare) = &self.spare { spare.capacity() } else { 0 };
        let largest = self.segment.capacity().max(next) - FIRST_FRAME;
        if needed > largest {
            return Err(LogError::Full(format!("a record of {size} bytes does not fit into a log segment")));
        }
        if kind == AppendKind::Data {
            if self.pending_bytes > 0 && self.pending_bytes + size > self.max_pending_bytes {
                let pending = self.pending_bytes;
                return Err(LogError::Unavailable(format!("{pending} bytes wait to be written to the log already")));
            }
            self.check_share(kind, needed)?;
        }
        if std::mem::take(&mut self.close_segment) || needed > self.room() {
            self.change_segment(needed)?;
        }
        let batch = match &mut self.open {
            Some(batch) => batch,
            None => self.open.insert(start_batch(&self.segment, self.end, &mut self.buffers)),
        };
        let before = batch.bytes.len();
        let first = push_record(&mut batch.bytes, header, bodies, size);
        batch.records += 1;
        self.pending_bytes += batch.bytes.len() - before;
        self.position = batch.end_position();
        let appended = Appended { position: self.position, bodies: locations(batch, first, bodies) };
        if batch.bytes.len() >= FULL_BATCH_BYTES {
            self.end = batch.end();
            self.sealed.extend(self.open.take());
        }
        Ok(appended)
    }

    /// Goes on in the spare segment.
    fn change_segment(&mut self, needed: u32) -> Result<(), LogError> {
        let Spare::Ready(next) = &self.spare else { return Err(self.no_spare()) };
        if needed > next.capacity() - FIRST_FRAME {
            return Err(LogError::Full(format!("a record of {needed} bytes does not fit into a log segment")));
        }
        let next = next.clone();
        let position = self.segment.position_at(self.used());
        self.segment.set_end(position);
        next.set_start(position);
        self.sealed.extend(self.open.take());
        self.spare = Spare::Wanted { asked: false };
        self.segment = next;
        self.end = FIRST_FRAME;
        Ok(())
    }

    /// Whether the stock thread is to be told that there is something for it: soon another segment is needed, or something
    /// was `refused` without it.
    pub fn has_errand(&mut self, refused: bool) -> bool {
        let used = self.used();
        let reserving = self.reserve.is_some() && self.segment.number > 1;
        let spare_due = (refused || reserving || used > self.segment.capacity() / SPARE_SHARE)
            && matches!(self.spare, Spare::Wanted { asked: false });
        if spare_due {
            self.spare = Spare::Wanted { asked: true };
        }
        spare_due
    }

    /// Adds a batch without records, which tells a later start how far the log was durable. Answers whether there was room.
    pub fn push_mark(&mut self, closing: bool) -> bool {
        if self.open.is_some() || (self.room() as usize) < FRAME_HEADER {
            return false;
        }
        let mut batch = start_batch(&self.segment, self.end, &mut self.buffers);
        batch.closing = closing;
        self.open = Some(batch);
        true
    }

    pub fn has_pending(&self) -> bool {
        self.open.is_some() || !self.sealed.is_empty()
    }

    /// Counts a record in that is to be synced. Answers whether that completes what the committer waits for.
    pub fn count_sync(&mut self) -> bool {
        self.pending_syncs += 1;
        self.committer == Committer::Gathering && self.pending_syncs >= self.last_syncs
    }

    /// How long to wait for more records. Publishers that the last sync let go on are about to come again; without them
    /// the next sync would be for a few, and the others would wait for two.
    pub fn gathering_time(&self) -> Option<Duration> {
        let worth_it = self.last_sync >= SLOW_SYNC && self.last_sync_bytes <= LIGHT_SYNC_BYTES && !self.closing;
        (worth_it && (1..self.last_syncs).contains(&self.pending_syncs)).then(|| self.last_sync / GATHERING_SHARE)
    }

    /// Moves everything pending to `queue`, in order. Answers how many records among it are to be synced.
    pub fn take_pending(&mut self, queue: &mut VecDeque<Batch>) -> u32 {
        queue.append(&mut self.sealed);
        if let Some(open) = self.open.take() {
            self.end = open.end();
            queue.push_back(open);
        }
        std::mem::take(&mut self.pending_syncs)
    }

    /// Takes a written batch's buffer back.
    pub fn give_back(&mut self, mut bytes: Vec<u8>) {
        self.pending_bytes = self.pending_bytes.saturating_sub(bytes.len() - FRAME_HEADER);
        if bytes.capacity() <= KEPT_BUFFER_BYTES && self.buffers.len() < KEPT_BUFFERS {
            bytes.clear();
            self.buffers.push(bytes);
        }
    }
}

fn start_batch(segment: &Arc<Segment>, offset: u32, buffers: &mut Vec<Vec<u8>>) -> Batch {
    let mut bytes = buffers.pop().unwrap_or_default();
    bytes.resize(FRAME_HEADER, 0);
    Batch { segment: segment.clone(), offset, bytes, records: 0, closing: false }
}

/// Where the bodies of the record just added to `batch` lie.
fn locations(batch: &Batch, first: usize, bodies: &[Body<'_>]) -> Vec<Location> {
    let mut offset = batch.offset + first as u32;
    let place = |body: &Body<'_>| {
        let length = body_bytes(body) as u32;
        let location = Location { segment: batch.segment.number, offset: offset + BODY_OVERHEAD as u32, length };
        offset = location.offset + length;
        location
    };
    bodies.iter().map(place).collect()
}
