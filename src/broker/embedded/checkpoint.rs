//! Checkpoints: the state written out, so that the log before it can go and a start need not repeat it.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use super::{
    Shared, background, checkpoint_file, encode,
    headroom::{BLOCK_BYTES, Headroom, is_full},
    index::LiveBytes,
    log::{AppendKind, Body, Location, Log, Volume},
    op::Op,
    state::{State, StoredState},
};
use crate::broker::EngineError;

/// The newest format, in which every checkpoint is written.
pub(super) const FORMAT: u32 = 5;
/// Bytes of index pages in one record, not counting their copies.
const PAGE_BATCH_BYTES: usize = 256 << 10;
/// Pages of keys that are encoded at a time.
const KEY_BATCH_PAGES: usize = 128;
/// The two copies of a page are at least this far apart, so that one bad sector cannot destroy both.
static SECTOR: [u8; 4096] = [0; 4096];

/// A checkpoint that was written.
#[derive(Clone, Copy)]
pub(super) struct Written {
    /// The log position that it covers.
    pub position: u64,
    pub bytes: u64,
    /// The memory of the delivery state in it.
    pub delivery_bytes: u64,
    /// There was no space for its second copy.
    pub lacks_copy: bool,
}

/// A checkpoint that was read.
pub(super) struct Loaded {
    /// The log position that it covers.
    pub position: u64,
    /// The segments that it refers to; `None` if it or its other copy may refer to more.
    live: Option<LiveBytes>,
}

impl Loaded {
    /// Frees the segments that a crash has kept or brought back after this checkpoint. On a full disk, another one may not fit.
    pub fn trim(&self, log: &Log) {
        if let Some(live) = &self.live {
            log.trim(self.position, &|segment| live.contains_key(&segment));
        }
    }
}

/// Reads a directory's checkpoint. Without one, the state is empty.
pub(super) fn read(volume: &Volume, directory: &Path) -> Result<(State, Option<Loaded>), EngineError> {
    let undecodable = |error| EngineError::Corrupt(format!("the checkpoint in {}: {error}", directory.display()));
    let (mut state, loaded) = match checkpoint_file::read(volume, directory, FORMAT)? {
        Some(file) => {
            let (stored, keys) = StoredState::decode(file.format, &file.body).map_err(undecodable)?;
            let mut state = State::load(stored);
            state.keys = keys.load(volume, directory)?;

            // A page of keys with a corrupt copy is no longer counted, but the next start needs its other copy.
            let is_complete = !file.has_older_copy && volume.corrupt_records() == 0;
            let live = is_complete.then(|| state.live_bytes());
            (state, Some(Loaded { position: file.position, live }))
        }
        None => (State::default(), None),
    };
    state.index.source = Some((volume.clone(), directory.into()));
    Ok((state, loaded))
}

/// Moves inline pages of the index and of keys to the log, as long as that leaves `keep_free` bytes for control records on a full disk.
pub(super) async fn write_pages(shared: &Shared, keep_free: u64) -> Result<(), EngineError> {
    let pages = shared.state.lock().index.unwritten();
    write_copies(shared, keep_free, &pages, |state, id, page, copies| state.index.written(id, page, copies)).await?;
    let keys = shared.state.lock().keys.unwritten();
    for batch in keys.chunks(KEY_BATCH_PAGES) {
        let pages = batch.iter().map(|(id, keys)| Ok((*id, postcard::to_allocvec(keys)?.into())));
        let pages = pages.collect::<postcard::Result<Vec<_>>>().map_err(|e| EngineError::Unavailable(e.to_string()))?;
        write_copies(shared, keep_free, &pages, |state, id, _, copies| state.keys.written(id, copies)).await?;
    }
    Ok(())
}

/// Appends two copies of each page, and passes their locations to `written`.
async fn write_copies<Id: Copy>(
    shared: &Shared,
    keep_free: u64,
    pages: &[(Id, Arc<[u8]>)],
    written: impl Fn(&mut State, Id, &Arc<[u8]>, [Location; 2]),
) -> Result<(), EngineError> {
    let (log, header) = (&shared.log, encode(&Op::Pages)?);
    let (mut rest, limit) = (pages, PAGE_BATCH_BYTES.min(log.segment_bytes() as usize / 16));
    while !rest.is_empty() {
        let (mut bodies, mut bytes, mut largest) = (Vec::<Body<'_>>::new(), 0, 0);
        while let Some((_, page)) = rest.get(bodies.len()).filter(|_| bytes < limit) {
            bodies.push([&page[..], &[]]);
            (bytes, largest) = (bytes + page.len(), largest.max(page.len()));
        }
        let (batch, later) = rest.split_at(bodies.len());
        bodies.push([&SECTOR[..SECTOR.len().saturating_sub(bytes - largest)], &[]]);
        bodies.extend_from_within(..batch.len());
        let appended = {
            let record_bytes = 2 * bytes + SECTOR.len();
            // Space that the log has promised to an operation is protected only by this lock.
            let _state = background::lock_for_append(shared, record_bytes).await;
            let fits = log.control_room() >= keep_free + record_bytes as u64;
            let kind = if fits { AppendKind::Control } else { AppendKind::Data };
            log.admit(kind).and_then(|()| log.append(kind, false, &header, &bodies))
        };
        // What the log does not accept goes into the checkpoint itself.
        let Ok(appended) = appended else { break };
        log.written(appended.position).await?;
        let mut state = shared.state.lock();
        for (at, (id, page)) in batch.iter().enumerate() {
            written(&mut state, *id, page, [appended.bodies[at], appended.bodies[batch.len() + 1 + at]]);
        }
        rest = later;
    }
    Ok(())
}

/// Writes the state to the directory of `headroom`, if there is one, and frees the segments that it does not refer to.
/// A checkpoint that `frees` a segment may take the space of a reserved one, the end of the current one, and finally that of its
/// own second copy.
pub(super) async fn write(shared: &Shared, headroom: Option<&mut Headroom>, frees: bool) -> Result<Written, EngineError> {
    let log = &shared.log;
    let (stored, live, mut written) = {
        let mut state = shared.state.lock();
        // Appends take their ids outside of the lock; only a replay counts them in the state.
        state.next_message_id = shared.next_message_id.load(Ordering::Relaxed);
        let written = Written { position: log.position(), bytes: 0, delivery_bytes: state.limits.delivery, lacks_copy: false };
        (headroom.is_some().then(|| (state.store(), state.keys.store())), state.live_bytes(), written)
    };
    log.preempt().await;
    if let Some((headroom, (stored, keys))) = headroom.zip(stored) {
        let body = stored.encode(&keys).map_err(|e| EngineError::Unavailable(e.to_string()))?;
        drop((stored, keys));
        log.durable(written.position).await?;
        // The checkpoint will be on the disk, and says how far the log goes.
        log.sync_files()?;
        written.bytes = body.len() as u64;
        let replace = |directory: &Path| checkpoint_file::replace(log.volume(), directory, FORMAT, written.position, &body);
        let mut result = headroom.with_space(log, written.bytes, replace, || frees && take_log_space(shared, written.bytes, 2));
        if frees && result.as_ref().is_err_and(is_full) {
            let replace =
                |directory: &Path| checkpoint_file::replace_with_one(log.volume(), directory, FORMAT, written.position, &body);
            result = headroom.with_space(log, written.bytes, replace, || take_log_space(shared, written.bytes, 1));
            written.lacks_copy = true;
        }
        result.map_err(|e| EngineError::Full(format!("checkpoint: {e}")))?;
        log.preempt().await;
    }
    log.trim(written.position, &|segment| live.contains_key(&segment));
    Ok(written)
}

/// Takes space from the log for some `copies` of a checkpoint of `bytes`, and returns whether it got any. It takes none that would be
/// too little, because acks and deletions could still use that.
fn take_log_space(shared: &Shared, bytes: u64, copies: u64) -> bool {
    // Space that the log has promised to an operation is protected only by this lock.
    let _state = shared.state.lock();
    let log = &shared.log;

    // Under a quota, the file system reports space that cannot be used.
    let needed = copies * (bytes.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES);
    let lacking = needed - log.free_bytes().filter(|free| *free < needed).unwrap_or(0);
    let lacking = lacking.next_multiple_of(BLOCK_BYTES);

    (lacking <= log.segment_bytes().into() && log.delete_free_segment()) || log.shrink_current_segment(lacking)
}
