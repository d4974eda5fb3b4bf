//! The stock thread: keeps one prepared segment at hand, recycles and removes those that are no longer needed.

use std::{io, sync::Arc, time::Duration};

use super::{
    disk::Shared,
    head::{Head, Spare},
    reserve::Reserve,
    segment::Segment,
    types::MIN_SEGMENT_BYTES,
};

/// Freed segments that are kept for recycling; more come only after a burst.
const KEPT_SEGMENTS: usize = 2;
/// Between attempts to find room for the next segment.
const RETRY: Duration = Duration::from_secs(1);

enum Errand {
    Sync(Arc<Segment>),
    Prepare { number: u32, old: Option<Arc<Segment>> },
    Grow,
    Remove(Arc<Segment>),
    Done,
}

/// The thread's life.
pub(super) fn run(shared: &Shared) {
    shared.supervise(|| while shared.perform(shared.next_errand()) {});
}

impl Shared {
    /// One iteration of [`run`], as if its timeout had elapsed.
    pub fn step_pool(&self) {
        let errand = choose(&mut self.head.lock(), self.segment_bytes, true);
        if let Some(errand) = errand {
            self.perform(errand);
        }
    }

    /// Returns false when the log is closed.
    fn perform(&self, errand: Errand) -> bool {
        match errand {
            Errand::Sync(segment) => self.sync_full(&segment),
            Errand::Prepare { number, old } => self.prepare(number, old),
            Errand::Grow => self.grow_pool(),
            Errand::Remove(segment) => remove(&segment),
            Errand::Done => return false,
        }
        true
    }

    fn next_errand(&self) -> Errand {
        let mut head = self.head.lock();
        // The first attempt after a failure waits, unless space comes free.
        let mut due = false;
        loop {
            if let Some(errand) = choose(&mut head, self.segment_bytes, due) {
                return errand;
            }
            if head.short_of_space() {
                due = self.errands.wait_for(&mut head, RETRY).timed_out();
            } else {
                self.errands.wait(&mut head);
            }
        }
    }

    /// Without durability full segments are still synced, off the path of the writes, so that a crash of the machine
    /// leaves only the last ones in doubt.
    fn sync_full(&self, segment: &Segment) {
        match segment.sync() {
            Ok(()) => {
                self.note_synced(segment.end());
            }
            Err(error) => self.die(format!("syncing {} failed: {error}", segment.display())),
        }
    }

    fn prepare(&self, number: u32, old: Option<Arc<Segment>>) {
        let made = match old.map(Arc::try_unwrap) {
            Some(Ok(old)) if old.capacity() == self.segment_bytes => old.recycle(number),
            Some(Ok(old)) => {
                remove(&old);
                // An open file keeps its space.
                drop(old);
                self.create(number)
            }
            // Somebody still reads it; its space is free once they are done.
            Some(Err(old)) => {
                remove(&old);
                self.create(number)
            }
            None => self.create(number),
        };
        match made.map(Arc::new) {
            Ok(segment) => {
                let mut head = self.head.lock();
                (head.spare, head.recycling) = (Spare::Ready(segment), false);
            }
            Err(error) => {
                let mut head = self.head.lock();
                if matches!(head.spare, Spare::Wanted { .. }) {
                    tracing::warn!("no disk space for another log segment in {}: {error}", self.directory.path().display());
                }
                (head.spare, head.recycling) = (Spare::Failed(error.to_string()), false);
            }
        }
    }

    fn create(&self, number: u32) -> io::Result<Segment> {
        let create =
            |bytes: u32| self.check_max_bytes(bytes.into()).and_then(|()| Segment::create(&self.directory, number, bytes));
        create(self.segment_bytes).or_else(|error| {
            // The disk filled up before there was a reserve. A small segment lets consumers continue and free space.
            let head = self.head.lock();
            let urgent = head.reserve.is_some() && head.room() < head.segment.capacity() / 8;
            drop(head);
            let sizes = [8, 64].map(|share| self.segment_bytes / share);
            sizes
                .into_iter()
                .filter(|bytes| urgent && *bytes >= MIN_SEGMENT_BYTES)
                .find_map(|bytes| create(bytes).ok())
                .ok_or(error)
        })
    }

    /// Whether the segments with records and `more` bytes stay within the log's bound.
    pub fn check_max_bytes(&self, more: u64) -> io::Result<()> {
        if let Some(max) = self.max_bytes {
            let held: u64 = self.segments.read().values().map(|s| u64::from(s.capacity())).sum();
            if held + more > max {
                return Err(io::Error::other(format!("the log is limited to {max} bytes, and its segments use {held}")));
            }
        }
        Ok(())
    }
}

fn choose(head: &mut Head, segment_bytes: u32, due: bool) -> Option<Errand> {
    if let Some(segment) = head.to_sync.pop_front() {
        return Some(Errand::Sync(segment));
    }
    if head.stock_done {
        // On a full disk the reserve could not be allocated again.
        let keep = head.reserve.is_some() && head.short_of_space();
        return Some(head.freed.pop_if(|_| !keep).map_or(Errand::Done, Errand::Remove));
    }
    let wanted = match head.spare {
        Spare::Ready(_) => false,
        Spare::Wanted { asked } => asked,
        Spare::Failed(_) => due || !head.freed.is_empty(),
    };
    if wanted {
        head.recycling = !head.freed.is_empty();
        return Some(Errand::Prepare { number: head.segment.number + 1, old: head.freed.pop() });
    }
    // The reserve is counted in segments, so the space of a larger one is worth more as several.
    if let Some(at) = head.freed.iter().position(|segment| segment.capacity() > segment_bytes) {
        return Some(Errand::Remove(head.freed.remove(at)));
    }
    let target = head.pool_target().unwrap_or(KEPT_SEGMENTS);
    if head.freed.len() > target {
        return Some(Errand::Remove(head.freed.remove(0)));
    }
    if let (Spare::Ready(_), Some(reserve @ Reserve { yielding: false, .. })) = (&head.spare, &mut head.reserve) {
        if head.freed.len() == target {
            reserve.failure = None;
        } else if reserve.failure.is_none() || due {
            return Some(Errand::Grow);
        }
    }
    None
}

pub(super) fn remove(segment: &Segment) {
    if let Err(error) = segment.remove() {
        tracing::warn!("{} could not be removed: {error}", segment.display());
    }
}
