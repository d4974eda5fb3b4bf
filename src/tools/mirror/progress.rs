//! A route's counters, its lines on standard error, and stall detection.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{error::Error, routes::Route};
use crate::util::stderr::note;

/// A trouble is told again after this time if it is still the same one.
const REPEAT: Duration = Duration::from_secs(30);
/// A rejected message is retried every few seconds. After this long without a rejection, it is no longer blocking the route.
const REJECTION_GAP: Duration = Duration::from_secs(15);

/// Counters of one pair.
#[derive(Default)]
pub(super) struct Progress {
    pub route: Route,
    /// The route runs from the destination to the source.
    pub is_reverse: bool,
    /// Confirmed by the destination.
    pub copied: AtomicU64,
    pub bytes: AtomicU64,
    /// Copies of the other direction, acknowledged without being copied.
    pub skipped: AtomicU64,
    /// Delivered again while or after they were copied, and not copied again.
    pub repeated: AtomicU64,
    /// Rejected by the destination, and nacked or parked.
    pub refused: AtomicU64,
    pub parked: AtomicU64,
    /// Publishes that were tried again.
    pub retries: AtomicU64,
    pub errors: AtomicU64,
    /// Received and not yet confirmed.
    pub waiting: AtomicU64,
    /// Age of the oldest of those messages.
    pub lag_ms: AtomicU64,
    reported: AtomicU64,
    told: Mutex<Option<(String, Instant)>>,
    stall_after: Duration,
    /// The unfinished operations.
    pending: Mutex<BTreeMap<u64, (Instant, &'static str)>>,
    /// The first and the latest of a series of nacked rejections.
    rejections: Mutex<Option<(Instant, Instant)>>,
}

/// An operation, with its retries, that stalls the route unless this is dropped in time.
pub(super) struct Pending<'a> {
    progress: &'a Progress,
    id: u64,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.progress.pending.lock().remove(&self.id);
    }
}

impl Progress {
    pub fn new(route: Route, is_reverse: bool, stall_after: Duration) -> Arc<Self> {
        Arc::new(Self { route, is_reverse, stall_after, ..Self::default() })
    }

    pub fn name(&self) -> String {
        format!("{} -> {}{}", self.route.subscription, self.route.topic, if self.is_reverse { " (reverse)" } else { "" })
    }

    /// `symptom` describes the stall that the operation would cause.
    pub fn begin(&self, symptom: &'static str) -> Pending<'_> {
        self.resume(Instant::now(), symptom)
    }

    /// Begins an operation that has been failing since an earlier time.
    pub fn resume(&self, since: Instant, symptom: &'static str) -> Pending<'_> {
        let mut pending = self.pending.lock();
        let id = pending.last_key_value().map_or(0, |(id, _)| id + 1);
        pending.insert(id, (since, symptom));
        Pending { progress: self, id }
    }

    /// Records that a rejected message is nacked.
    pub fn nacked(&self) {
        let now = Instant::now();
        let first = self.rejecting_since().unwrap_or(now);
        *self.rejections.lock() = Some((first, now));
    }

    fn oldest_pending(&self) -> Option<(Instant, &'static str)> {
        self.pending.lock().values().min().copied()
    }

    fn rejecting_since(&self) -> Option<Instant> {
        let (first, latest) = (*self.rejections.lock())?;
        // A retry that is still in flight continues the series, however long its rejection takes.
        let oldest = self.oldest_pending().map_or_else(Instant::now, |(since, _)| since);
        (oldest < latest + REJECTION_GAP).then_some(first)
    }

    pub fn has_nacked(&self) -> bool {
        self.rejections.lock().is_some()
    }

    /// True if no operation is unfinished.
    pub fn is_idle(&self) -> bool {
        self.pending.lock().is_empty()
    }

    /// The error, if the route is stalled.
    pub fn stall(&self) -> Option<Error> {
        let oldest = self.oldest_pending();
        let rejecting = self.rejecting_since().map(|since| (since, "messages are rejected; fix the cause or use --park-file"));
        let (since, symptom) =
            oldest.into_iter().chain(rejecting).min().filter(|(since, _)| since.elapsed() >= self.stall_after)?;
        Some(Error::Stalled { route: self.name(), seconds: since.elapsed().as_secs(), symptom })
    }

    /// Counts and reports a failed call.
    pub fn error(&self, text: &str) {
        self.errors.fetch_add(1, Relaxed);
        self.tell(text);
    }

    /// Tells of a trouble, once in a while.
    pub fn tell(&self, text: &str) {
        let mut told = self.told.lock();
        if told.as_ref().is_none_or(|(last, at)| last != text || at.elapsed() > REPEAT) {
            note(&format!("mirror {}: {text}", self.name()));
            *told = Some((text.to_owned(), Instant::now()));
        }
    }
}

/// Prints the totals of some routes, and an error for each that is stalled. `elapsed` is the time since their last report.
pub(super) fn report(name: &str, routes: &[Arc<Progress>], elapsed: Duration) {
    let sum = |counter: fn(&Progress) -> &AtomicU64| routes.iter().map(|route| counter(route).load(Relaxed)).sum::<u64>();
    let before: u64 = routes.iter().map(|route| route.reported.swap(route.copied.load(Relaxed), Relaxed)).sum();
    let copied = sum(|route| &route.reported);
    eprintln!(
        "mirror {name}: copied={copied} bytes={} per_second={:.0} skipped={} repeated={} refused={} retries={} waiting={} \
         parked={} errors={} lag_ms={}",
        sum(|route| &route.bytes),
        (copied - before) as f64 / elapsed.as_secs_f64().max(1e-3),
        sum(|route| &route.skipped),
        sum(|route| &route.repeated),
        sum(|route| &route.refused),
        sum(|route| &route.retries),
        sum(|route| &route.waiting),
        sum(|route| &route.parked),
        sum(|route| &route.errors),
        routes.iter().map(|route| route.lag_ms.load(Relaxed)).max().unwrap_or_default(),
    );
    routes.iter().filter_map(|route| route.stall()).for_each(|stall| eprintln!("mirror: error: {stall}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_rejections_of_a_message_add_up_to_a_stall() {
        let progress = Progress::new(Route::default(), false, 4 * REJECTION_GAP);
        let ago = |gaps: u32| Instant::now() - gaps * REJECTION_GAP;
        *progress.rejections.lock() = Some((ago(5), ago(2)));
        assert!(progress.stall().is_none());
        let retry = progress.resume(ago(2), "");
        progress.nacked();
        drop(retry);
        assert!(progress.stall().is_some_and(|stall| stall.to_string().contains("messages are rejected")));
    }
}
