//! A log on disk, as its callers use it.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    thread::{self, JoinHandle},
};

use parking_lot::{Mutex, MutexGuard};

use super::{
    allocator::Allocator,
    directory::Directory,
    frame::FIRST_FRAME,
    head::Head,
    recovery::{self, Visit},
    segment::Segment,
    shared::Shared,
    stepping::Stepper,
    types::{AppendKind, Appended, Body, Durability, Location, LogError, LogOptions, OnDurable, Usage},
    wait::yield_once,
    worker,
    writer::{self, Writer},
};
use crate::model::meter::HistogramView;

pub(super) struct Disk {
    shared: Arc<Shared>,
    background: Background,
}

enum Background {
    /// The committer's thread, which joins the pool's.
    Threads(Option<JoinHandle<()>>),
    Stepped(Mutex<Stepper>),
}

impl Disk {
    pub fn open(directory: Directory, options: &LogOptions, after: u64, visit: &mut Visit<'_>) -> Result<Self, LogError> {
        let directory = Arc::new(directory);
        let recovered = recovery::recover(&directory, options.segment_bytes, after, visit)?;
        let shared = Arc::new(Shared::new(directory, options, recovered));

        let background = if shared.directory.volume.stepped {
            Background::Stepped(Mutex::new(Stepper::new()))
        } else {
            let failed = |error| LogError::Unavailable(format!("can't start a thread for the log: {error}"));
            Background::Threads(Some(spawn_threads(&shared).map_err(failed)?))
        };
        Ok(Self { shared, background })
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// `None` if the log has real threads.
    pub fn stepper(&self) -> Option<MutexGuard<'_, Stepper>> {
        match &self.background {
            Background::Threads(_) => None,
            Background::Stepped(stepper) => Some(stepper.lock()),
        }
    }

    pub fn append(&self, kind: AppendKind, sync: bool, header: &[u8], bodies: &[Body<'_>]) -> Result<Appended, LogError> {
        let mut head = self.shared.head.lock();
        let segment_before = head.segment.number;
        let result = head.append(kind, header, bodies);
        self.finish_append(head, segment_before, result.as_ref().ok(), sync);
        result
    }

    /// Continues in the next segment with a control record, if the reserve is complete.
    pub fn start_segment(&self, header: &[u8]) {
        let mut head = self.shared.head.lock();
        let segment_before = head.segment.number;
        if head.close_segment() {
            let appended = head.append(AppendKind::Control, header, &[]).ok();
            self.finish_append(head, segment_before, appended.as_ref(), false);
        }
    }

    /// Tells readers and both threads of an append, which was rejected if `appended` is `None`.
    fn finish_append(&self, mut head: MutexGuard<'_, Head>, segment_before: u32, appended: Option<&Appended>, sync: bool) {
        let shared = &self.shared;
        if head.segment.number != segment_before {
            // Under the lock, so that the segment is known before any location in it is.
            shared.segments.write().insert(head.segment.number, head.segment.clone());
        }

        let notify_committer = appended.is_some_and(|appended| head.committer.append(appended.position, sync));
        if sync {
            shared.sync_requested.store(head.committer.sync_requested(), Ordering::Release);
        }
        let notify_pool = head.request_spare(appended.is_none());
        drop(head);

        if notify_committer {
            shared.committer_signal.notify();
        }
        if notify_pool {
            shared.pool_signal.notify();
        }
    }

    pub fn admit(&self, kind: AppendKind) -> Result<(), LogError> {
        self.shared.head.lock().admit(kind)
    }

    pub fn awaits_spare(&self, bytes: usize) -> bool {
        let mut head = self.shared.head.lock();
        let must_wait = head.awaits_spare(bytes);
        let notify_pool = must_wait && head.request_spare(true);
        drop(head);

        if notify_pool {
            self.shared.pool_signal.notify();
        }
        must_wait
    }

    pub fn short_of_space(&self) -> bool {
        self.shared.head.lock().pool.shortage().is_some()
    }

    pub fn is_behind(&self) -> bool {
        self.shared.head.lock().is_behind()
    }

    pub fn current_segment(&self) -> u32 {
        self.shared.head.lock().segment.number
    }

    pub fn segment_bytes(&self) -> u32 {
        self.shared.segment_bytes
    }

    pub fn position(&self) -> u64 {
        self.shared.head.lock().position
    }

    #[cfg(test)]
    pub fn durable_position(&self) -> u64 {
        self.shared.durable.reached()
    }

    pub fn syncs(&self) -> HistogramView {
        self.shared.sync_durations.view()
    }

    pub fn free_bytes(&self) -> Option<u64> {
        self.shared.directory.volume.fs.free_bytes(self.shared.directory.path())
    }

    pub fn on_durable(&self, callback: OnDurable) {
        // Only the first one counts, as documented.
        let _ = self.shared.on_durable.set(callback);
    }

    pub async fn written(&self, position: u64) -> Result<(), LogError> {
        self.write(position).await;
        self.shared.written.wait(position).await
    }

    pub async fn durable(&self, position: u64) -> Result<(), LogError> {
        match self.shared.durability {
            Durability::None => self.write(position).await,
            Durability::Fsync => self.request_sync(position),
        }
        self.shared.durable.wait(position).await
    }

    pub async fn durable_soon(&self, position: u64) -> Result<(), LogError> {
        match self.shared.durability {
            Durability::None => self.write(position).await,
            Durability::Fsync => self.defer_sync(position),
        }
        self.shared.durable.wait(position).await
    }

    /// Starts a write of everything up to `position`, on this thread or the committer's.
    async fn write(&self, position: u64) {
        let shared = &self.shared;
        if shared.written.reached() >= position {
            return;
        }

        // Other runnable tasks append first, so that one write covers them all.
        yield_once().await;
        if shared.written.reached() < position {
            writer::write_inline(shared);
        }
    }

    fn request_sync(&self, position: u64) {
        let shared = &self.shared;
        if shared.sync_requested.load(Ordering::Acquire) >= position {
            return;
        }

        let mut head = shared.head.lock();
        let notify = head.committer.request_sync(position);
        shared.sync_requested.store(head.committer.sync_requested(), Ordering::Release);
        drop(head);

        if notify {
            shared.committer_signal.notify();
        }
    }

    fn defer_sync(&self, position: u64) {
        let now = self.shared.clock.now();
        let notify = self.shared.head.lock().committer.defer_sync(position, now);
        if notify {
            self.shared.committer_signal.notify();
        }
    }

    /// The segment that contains `location`.
    fn segment_of(&self, location: Location) -> Result<Arc<Segment>, LogError> {
        let segment = self.shared.segments.read().get(&location.segment).cloned();
        let Some(segment) = segment else {
            return Err(LogError::Corrupt(format!("segment {} is not in the log", location.segment)));
        };

        let end = u64::from(location.offset) + u64::from(location.length);
        if end > u64::from(segment.capacity()) || location.offset < FIRST_FRAME {
            let Location { offset, length, .. } = location;
            let file = segment.display();
            return Err(LogError::Corrupt(format!("{file}: no body of {length} bytes can lie at offset {offset}")));
        }
        Ok(segment)
    }

    /// Waits until the body at `location` is in its file.
    pub async fn readable(&self, location: Location) -> Result<Arc<Segment>, LogError> {
        let segment = self.segment_of(location)?;

        // The end is tested first, because a segment before those that recovery replayed may have no known start.
        let written = self.shared.written.reached();
        if segment.end() > written && segment.position_at(location.offset + location.length) > written {
            self.written(self.position()).await?;
        }
        Ok(segment)
    }

    pub fn sync_files(&self) -> Result<(), LogError> {
        if self.shared.durability == Durability::Fsync {
            return Ok(());
        }

        let segments: Vec<_> = self.shared.segments.read().values().cloned().collect();
        segments.iter().try_for_each(|segment| self.shared.sync_or_stop(segment))
    }

    pub fn trim(&self, before: u64, keep: &dyn Fn(u32) -> bool) {
        let before = before.min(self.shared.durable.reached());
        let active = self.current_segment();

        let mut freed = Vec::new();
        self.shared.segments.write().retain(|number, segment| {
            let is_free = *number < active && segment.end() < before && !keep(*number);
            if is_free {
                freed.push(segment.clone());
            }
            !is_free
        });
        if freed.is_empty() {
            return;
        }

        let mut head = self.shared.head.lock();
        let durable = head.committer.durable();
        head.pool.release(freed, durable);
        drop(head);
        self.shared.pool_signal.notify();
    }

    pub fn segments(&self) -> Vec<u32> {
        self.shared.segments.read().keys().copied().collect()
    }

    pub fn usage(&self) -> Usage {
        let segments = self.shared.segments.read().len();
        let used_bytes = self.shared.segments_bytes();

        let head = self.shared.head.lock();
        let pool_bytes: u64 = head.pool.capacities().map(u64::from).sum();
        Usage { bytes: used_bytes + pool_bytes, segments, pending_bytes: head.pending_bytes }
    }

    fn begin_close(&self) {
        self.shared.head.lock().committer.close();
        self.shared.committer_signal.notify();
    }

    pub async fn close(&self) {
        self.begin_close();
        if let Some(mut stepper) = self.stepper() {
            stepper.finish(&self.shared);
        }

        // This wait never fails.
        let _ = self.shared.ended.wait(1).await;
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.begin_close();

        // The callback may have held the last reference to the log's owner, and then this is the committer's thread.
        if let Background::Threads(committer) = &mut self.background
            && let Some(committer) = committer.take_if(|committer| committer.thread().id() != thread::current().id())
        {
            // The thread reports its own panic.
            let _ = committer.join();
        }
    }
}

fn spawn_threads(shared: &Arc<Shared>) -> io::Result<JoinHandle<()>> {
    let pool = thread::Builder::new().name("log-pool".into()).spawn({
        let shared = shared.clone();
        move || worker::run::<Allocator>(&shared)
    })?;

    let committer = thread::Builder::new().name("log-committer".into()).spawn({
        let shared = shared.clone();
        move || {
            worker::run::<Writer>(&shared);
            writer::shut_down(&shared, || drop(pool.join()));
        }
    });

    committer.inspect_err(|_| {
        shared.head.lock().pool.close();
        shared.pool_signal.notify();
    })
}
