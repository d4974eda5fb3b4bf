//! The state under the log's lock: the frames that wait in memory, the committer and the segment pool. Nothing here does I/O.

use std::{collections::VecDeque, mem, sync::Arc};

use super::{
    committer::{Committer, Health},
    frame::{BODY_OVERHEAD, FIRST_FRAME, FRAME_HEADER, push_record, record_bytes},
    pool::{Pool, RESERVED, Spare},
    segment::Segment,
    types::{AppendKind, Appended, Body, Location, LogError, LogOptions, body_bytes},
};

// While there is no spare, the end of the active segment is kept free. Each amount is the segment's size divided by:
/// For messages, after the spare could not be allocated. Acks must continue on a full disk, or it would stay full.
const FULL_DISK_DIVISOR: u32 = 2;
/// For messages and background work, while the spare is still being prepared.
const PREPARING_DIVISOR: u32 = 4;
/// For [`Head::admit`], which guarantees space for the control records of one operation.
const ADMIT_DIVISOR: u32 = 64;

/// The spare is requested once the active segment's size divided by this is used.
const SPARE_DIVISOR: u32 = 16;
/// A batch of this size is sealed. A larger buffer is copied as it grows, and does not fit into the CPU's cache.
const FULL_BATCH_BYTES: usize = 1 << 20;
/// Larger buffers are not reused: they held a record of many megabytes.
const KEPT_BUFFER_BYTES: usize = 2 * FULL_BATCH_BYTES;
/// Enough for the batches of one write, and as many that are filled meanwhile.
const KEPT_BUFFERS: usize = 8;

/// The reason that a log gives once it is closed.
pub(super) const CLOSED: &str = "the log is closed";

/// Records that are written together, as one frame.
pub(super) struct Batch {
    pub segment: Arc<Segment>,
    pub offset: u32,
    /// Space for the frame's header, then the records.
    pub bytes: Vec<u8>,
    pub records: u32,
    pub closing: bool,
}

impl Batch {
    fn end(&self) -> u32 {
        self.offset + self.bytes.len() as u32
    }

    pub fn start_position(&self) -> u64 {
        self.segment.position_at(self.offset)
    }

    pub fn end_position(&self) -> u64 {
        self.segment.position_at(self.end())
    }

    /// The locations of the bodies of the last record, which begin at index `first` of `bytes`.
    fn locations(&self, first: usize, bodies: &[Body<'_>]) -> Vec<Location> {
        let mut offset = self.offset + first as u32;
        let place = |body: &Body<'_>| {
            let length = body_bytes(body) as u32;
            let location = Location { segment: self.segment.number, offset: offset + BODY_OVERHEAD as u32, length };
            offset = location.offset + length;
            location
        };
        bodies.iter().map(place).collect()
    }
}

pub(super) struct Head {
    pub committer: Committer,
    pub pool: Pool,
    /// The active segment.
    pub segment: Arc<Segment>,
    /// The end of the last record.
    pub position: u64,
    /// Bytes of records that are not written yet.
    pub pending_bytes: usize,
    max_pending_bytes: usize,
    /// The offset in the active segment at which `open` begins, or would begin.
    frame_offset: u32,
    /// The batch that accepts records.
    open: Option<Batch>,
    /// The batches before it.
    sealed: VecDeque<Batch>,
    /// Segments with writes that no sync has begun to cover, oldest first.
    unsynced: Vec<Arc<Segment>>,
    buffers: Vec<Vec<u8>>,
}

impl Head {
    /// The log continues at `offset` of `segment`.
    pub fn new(options: &LogOptions, segment: Arc<Segment>, offset: u32, spare: Option<Arc<Segment>>) -> Self {
        let position = segment.position_at(offset);
        Self {
            committer: Committer::new(options.durability, position),
            pool: Pool::new(options.segment_bytes, segment.number, spare),
            segment,
            position,
            pending_bytes: 0,
            max_pending_bytes: options.max_pending_bytes,
            frame_offset: offset,
            open: None,
            sealed: VecDeque::new(),
            unsynced: Vec::new(),
            buffers: Vec::new(),
        }
    }

    fn used_bytes(&self) -> u32 {
        self.open.as_ref().map_or(self.frame_offset, Batch::end)
    }

    /// The space left in the active segment.
    pub fn free_bytes(&self) -> u32 {
        self.segment.capacity() - self.used_bytes()
    }

    /// Whether an append that is rejected as unavailable will succeed shortly.
    pub fn is_behind(&self) -> bool {
        self.check_health(true).is_ok() && (self.pool.has_reserve() || self.pool.shortage().is_none())
    }

    /// Whether an operation may begin. Its records must be appended under the same lock of the caller.
    pub fn admit(&self, kind: AppendKind) -> Result<(), LogError> {
        self.check_health(true)?;
        if self.pending_bytes > self.max_pending_bytes {
            return Err(self.too_much_pending());
        }
        self.check_space(kind, 0)
    }

    /// Whether background work must wait for the spare before it appends `bytes`.
    pub fn awaits_spare(&self, bytes: usize) -> bool {
        let is_preparing = matches!(self.pool.spare(), Spare::NotRequested | Spare::Requested);
        let kept = self.segment.capacity() / PREPARING_DIVISOR;
        is_preparing && (self.free_bytes() as usize) < bytes + kept as usize && self.check_health(true).is_ok()
    }

    /// While a write is being retried, only operations that have begun may continue.
    fn check_health(&self, is_new_operation: bool) -> Result<(), LogError> {
        match self.committer.health() {
            Health::Stopped(reason) => Err(LogError::Unavailable(reason.clone())),
            Health::Failing(reason) if is_new_operation => Err(LogError::Unavailable(reason.clone())),
            _ if self.committer.is_closing() => Err(LogError::Unavailable(CLOSED.into())),
            _ => Ok(()),
        }
    }

    fn too_much_pending(&self) -> LogError {
        LogError::Unavailable(format!("{} bytes wait to be written to the log already", self.pending_bytes))
    }

    /// Rejects `bytes` that would use space which is kept for more urgent records.
    fn check_space(&self, kind: AppendKind, bytes: u32) -> Result<(), LogError> {
        if kind == AppendKind::Data {
            self.pool.check_reserve(bytes > self.free_bytes())?;
        }

        let divisor = match (self.pool.spare(), kind) {
            (Spare::Ready(_), _) => return Ok(()),
            (_, AppendKind::Control) => ADMIT_DIVISOR,
            (Spare::NotRequested | Spare::Requested, AppendKind::Data) => PREPARING_DIVISOR,
            (Spare::Failed(_), AppendKind::Data) => FULL_DISK_DIVISOR,
        };
        let kept = self.segment.capacity() / divisor;
        if self.free_bytes().saturating_sub(bytes) < kept { Err(self.pool.no_spare()) } else { Ok(()) }
    }

    /// Adds a record, which the caller must then report to the committer. A control record is rejected only if it cannot fit at
    /// all, so that an operation that was [admitted](Self::admit) can finish.
    pub fn append(&mut self, kind: AppendKind, header: &[u8], bodies: &[Body<'_>]) -> Result<Appended, LogError> {
        self.check_health(kind == AppendKind::Data)?;

        let size = record_bytes(header.len(), bodies.iter().map(body_bytes).sum(), bodies.len());
        let needed = u32::try_from(size + FRAME_HEADER).unwrap_or(u32::MAX);
        let spare_capacity = self.pool.ready_spare().map_or(0, |spare| spare.capacity());
        if needed > self.segment.capacity().max(spare_capacity) - FIRST_FRAME {
            return Err(too_large(size));
        }

        if kind == AppendKind::Data {
            if self.pending_bytes > 0 && self.pending_bytes + size > self.max_pending_bytes {
                return Err(self.too_much_pending());
            }
            self.check_space(kind, needed)?;
        }
        if needed > self.free_bytes() {
            self.activate_spare(needed)?;
        }
        debug_assert!(kind == AppendKind::Control || self.pool.is_reserve_intact(), "a message uses the reserve");

        Ok(self.push(header, bodies, size))
    }

    fn push(&mut self, header: &[u8], bodies: &[Body<'_>], size: usize) -> Appended {
        let batch = self.open_batch();
        let before = batch.bytes.len();
        let first_body = push_record(&mut batch.bytes, header, bodies, size);
        batch.records += 1;

        let after = batch.bytes.len();
        let appended = Appended { position: batch.end_position(), bodies: batch.locations(first_body, bodies) };
        debug_assert!(batch.end() <= batch.segment.capacity(), "a frame ends beyond its segment");

        self.pending_bytes += after - before;
        self.position = appended.position;
        if after >= FULL_BATCH_BYTES {
            self.seal();
        }
        appended
    }

    fn open_batch(&mut self) -> &mut Batch {
        self.open.get_or_insert_with(|| {
            let mut bytes = self.buffers.pop().unwrap_or_default();
            bytes.resize(FRAME_HEADER, 0);
            Batch { segment: self.segment.clone(), offset: self.frame_offset, bytes, records: 0, closing: false }
        })
    }

    fn seal(&mut self) {
        self.frame_offset = self.used_bytes();
        self.sealed.extend(self.open.take());
    }

    /// Closes the active segment and continues in the spare, which must have space for `needed` bytes.
    fn activate_spare(&mut self, needed: u32) -> Result<(), LogError> {
        let spare = self.pool.ready_spare().cloned().ok_or_else(|| self.pool.no_spare())?;
        if needed > spare.capacity() - FIRST_FRAME {
            return Err(too_large(needed as usize));
        }

        self.seal();
        let position = self.segment.position_at(self.frame_offset);
        self.segment.set_end(position);
        spare.set_start(position);

        self.pool.spare_activated();
        self.segment = spare;
        self.frame_offset = FIRST_FRAME;
        Ok(())
    }

    /// Closes the active segment before it is full, if the reserve is complete. Returns whether it did.
    pub fn close_segment(&mut self) -> bool {
        self.check_health(false).is_ok() && self.pool.files() >= RESERVED && self.activate_spare(0).is_ok()
    }

    /// Requests the spare if it is needed soon, or if a record was `rejected`. Returns whether to notify the pool's thread.
    #[must_use]
    pub fn request_spare(&mut self, rejected: bool) -> bool {
        let is_filling = self.used_bytes() > self.segment.capacity() / SPARE_DIVISOR;
        self.pool.request_spare(rejected || is_filling)
    }

    /// Adds a frame without records, for the mark in its header. Returns false if there is no space, or a frame is open already.
    pub fn append_mark(&mut self, closing: bool) -> bool {
        if self.open.is_some() || (self.free_bytes() as usize) < FRAME_HEADER {
            return false;
        }

        let batch = self.open_batch();
        batch.closing = closing;
        let end = batch.end_position();
        // Only the committer's thread appends marks.
        _ = self.committer.append(end, false);
        true
    }

    /// Moves all batches to `queue`, in order. Returns the mark for their headers.
    pub fn take_batches(&mut self, queue: &mut VecDeque<Batch>) -> u64 {
        self.seal();
        queue.append(&mut self.sealed);
        self.committer.frames_taken()
    }

    /// Returns whether the batch is the first of its segment while an earlier segment is unsynced.
    pub fn batch_written(&mut self, batch: Batch, mark: u64) -> bool {
        self.committer.frame_written(batch.start_position()..batch.end_position(), mark);

        let Batch { segment, mut bytes, .. } = batch;
        self.pending_bytes -= bytes.len() - FRAME_HEADER;
        if bytes.capacity() <= KEPT_BUFFER_BYTES && self.buffers.len() < KEPT_BUFFERS {
            bytes.clear();
            self.buffers.push(bytes);
        }

        if self.unsynced.last().is_some_and(|last| last.number == segment.number) {
            return false;
        }
        self.unsynced.push(segment);
        self.unsynced.len() > 1
    }

    /// The segments to sync so that everything written so far is on the disk.
    pub fn take_unsynced(&mut self) -> Vec<Arc<Segment>> {
        mem::take(&mut self.unsynced)
    }

    /// The oldest unsynced segment, if it is completely written.
    pub fn take_completed_segment(&mut self) -> Option<Arc<Segment>> {
        (self.unsynced.len() > 1).then(|| self.unsynced.remove(0))
    }
}

fn too_large(bytes: usize) -> LogError {
    LogError::Full(format!("a record of {bytes} bytes does not fit into a log segment"))
}
