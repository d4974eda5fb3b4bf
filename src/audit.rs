//! The audit log: who changed what, read or viewed messages, signed in or was denied.
//!
//! A record goes to the node's log immediately. For `AUDIT_TOPIC` it is also put in a bounded queue, so no request waits for that.
//! The records of reads are by far the most frequent, so they have their own queue, topic and subscription.

pub(crate) mod method;
mod reads;
mod record;
mod sample;
pub(crate) mod summary;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use parking_lot::Mutex;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tonic::Code;

pub(crate) use self::{
    reads::QueuedRead,
    record::{Actor, Record},
};
use self::{reads::Readers, sample::Sample};
use crate::model::{SubscriptionName, TopicName};

/// The target of the log lines.
pub(crate) const TARGET: &str = "landline::audit";
/// The subscription on the audit topic that retains the records for the Activity page. Nothing consumes it.
const SUBSCRIPTION_ID: &str = "landline-activity";
/// The topic for the records of reads, and the subscription that retains them. Both are in the project of the audit topic.
const READS_ID: &str = "landline-reads";
const MAX_QUEUED: usize = 4096;

/// Set while nobody reads standard error. The lines that can still be queued then are left to other records than reads.
pub(crate) static IS_LOG_STALLED: AtomicBool = AtomicBool::new(false);

/// Whether a subscription's ID or full name is one of those that are reserved for audit records.
pub(crate) fn is_reserved(subscription: &str) -> bool {
    subscription.rsplit('/').next().is_some_and(|id| [SUBSCRIPTION_ID, READS_ID].contains(&id))
}

tokio::task_local! {
    static METHOD: Option<&'static str>;
    static ACTOR: String;
}

/// Runs the change that `record` describes, and makes its actor the [`current_actor`].
pub(crate) fn acting<F: Future>(record: &Record, change: F) -> impl Future<Output = F::Output> + use<F> {
    let Actor { caller, operator, .. } = &record.actor;
    ACTOR.scope(operator.as_ref().map_or_else(|| caller.clone(), |name| format!("{caller} ({name})")), change)
}

/// Within [`acting`], names the actor more exactly than its audit record does.
pub(crate) fn acting_as<F: Future>(actor: &str, change: F) -> impl Future<Output = F::Output> + use<F> {
    ACTOR.scope(actor.to_owned(), change)
}

pub(crate) fn current_actor() -> Option<String> {
    ACTOR.try_with(String::clone).ok()
}

/// Runs `work`, and names `method` in the record of any denial within it.
pub(crate) fn serving<F: Future>(method: Option<&'static str>, work: F) -> impl Future<Output = F::Output> {
    METHOD.scope(method, work)
}

/// Cheap to clone. The default records nothing, for the sandboxes that only validate requests.
#[derive(Clone, Default)]
pub(crate) struct AuditLog(Option<Arc<Shared>>);

struct Shared {
    topic: Option<TopicName>,
    queue: Sender<String>,
    read_queue: Sender<QueuedRead>,
    readers: Mutex<Readers>,
    denials: Mutex<Sample>,
    rejections: Mutex<Sample>,
    views: Mutex<Sample>,
    unpublished: AtomicU64,
}

impl AuditLog {
    /// Also returns the queues of `LogEntry` documents for `topic` and for the topic of reads.
    pub fn new(topic: Option<TopicName>) -> (Self, Receiver<String>, Receiver<QueuedRead>) {
        let (queue, entries) = mpsc::channel(MAX_QUEUED);
        let (read_queue, reads) = mpsc::channel(MAX_QUEUED);
        let shared = Shared {
            topic,
            queue,
            read_queue,
            readers: Mutex::default(),
            denials: Mutex::default(),
            rejections: Mutex::default(),
            views: Mutex::default(),
            unpublished: AtomicU64::new(0),
        };
        (Self(Some(Arc::new(shared))), entries, reads)
    }

    pub fn topic(&self) -> Option<&TopicName> {
        self.0.as_ref()?.topic.as_ref()
    }

    pub fn subscription(&self) -> Option<SubscriptionName> {
        SubscriptionName::new(self.topic()?.project(), SUBSCRIPTION_ID).ok()
    }

    pub fn reads_topic(&self) -> Option<TopicName> {
        TopicName::new(self.topic()?.project(), READS_ID).ok()
    }

    pub fn reads_subscription(&self) -> Option<SubscriptionName> {
        SubscriptionName::new(self.topic()?.project(), READS_ID).ok()
    }

    /// The subscriptions that retain records.
    pub fn subscriptions(&self) -> Vec<SubscriptionName> {
        self.subscription().into_iter().chain(self.reads_subscription()).collect()
    }

    /// Records that a principal reads a subscription with a key, unless this node has done so in the last hour.
    pub fn read(&self, principal: &str, key_id: Option<&str>, subscription: &str, record: impl FnOnce() -> Record) {
        let Some(shared) = &self.0 else { return };
        let (reader, due) = {
            let mut readers = shared.readers.lock();
            let reader = readers.identify(principal, key_id, subscription);
            (reader, readers.admit(reader, !IS_LOG_STALLED.load(Relaxed), Instant::now()))
        };
        if !due.log && !due.topic {
            return;
        }

        let record = record();
        if due.log {
            record.log();
        }
        if let Some(topic) = shared.topic.as_ref().filter(|_| due.topic) {
            let read = QueuedRead { reader, entry: record.log_entry(topic.project()).to_string() };
            if let Err(rejected) = shared.read_queue.try_send(read) {
                self.drop_reads(&[rejected.into_inner()]);
            }
        }
    }

    /// These records did not reach their topic, so the next reads are recorded there instead.
    pub fn drop_reads(&self, reads: &[QueuedRead]) {
        let Some(shared) = &self.0 else { return };
        self.count_unpublished(reads.len());

        let mut readers = shared.readers.lock();
        reads.iter().for_each(|read| readers.retry(read.reader, Instant::now()));
    }

    pub fn record(&self, record: &Record) {
        let Some(shared) = &self.0 else { return };
        record.log();

        if let Some(topic) = &shared.topic
            && shared.queue.try_send(record.log_entry(topic.project()).to_string()).is_err()
        {
            self.count_unpublished(1);
        }
    }

    /// Starts the record of a change.
    pub fn begin(&self, record: Record) -> Pending {
        let record = record.with_outcome(Code::Cancelled, "the request was cancelled; the change may have taken effect");
        Pending { log: self.clone(), record }
    }

    /// Records a denial, or only counts it if there are too many.
    pub fn deny(&self, record: &Record) {
        self.record_sampled(|shared| &shared.denials, record);
    }

    /// The same for a change that was rejected, as with clients that try to create their topic before each publish.
    fn reject(&self, record: &Record) {
        self.record_sampled(|shared| &shared.rejections, record);
    }

    /// The same for a diagnosis that quotes a message. An open page repeats it every few seconds.
    pub fn view(&self, record: &Record) {
        self.record_sampled(|shared| &shared.views, record);
    }

    fn record_sampled(&self, sample: fn(&Shared) -> &Mutex<Sample>, record: &Record) {
        if self.0.as_ref().is_some_and(|shared| sample(shared).lock().admit(record)) {
            self.record(record);
        }
    }

    /// Records how many sampled records were left out, and starts a new interval.
    pub fn summarize_denials(&self) {
        let Some(shared) = &self.0 else { return };

        let take = |sample: &Mutex<Sample>| std::mem::take(&mut *sample.lock()).omitted;
        let reads = std::mem::take(&mut shared.readers.lock().omitted);
        for (omitted, kind) in [
            (take(&shared.denials), "denials"),
            (take(&shared.rejections), "rejected changes"),
            (take(&shared.views), "diagnoses"),
            (reads, "reads"),
        ] {
            if omitted > 0 {
                let record = Record::new(Actor::system("audit"), method::OMIT_DENIALS, "");
                self.record(&record.with_outcome(Code::Ok, &format!("{omitted} {kind} were not recorded")));
            }
        }
    }

    pub async fn summarize_denials_periodically(self) {
        loop {
            tokio::time::sleep(sample::INTERVAL).await;
            self.summarize_denials();
        }
    }

    pub fn count_unpublished(&self, records: usize) {
        if let Some(shared) = &self.0 {
            shared.unpublished.fetch_add(records as u64, Relaxed);
        }
    }

    /// The number of records that did not reach the topic.
    pub fn unpublished(&self) -> u64 {
        self.0.as_ref().map_or(0, |shared| shared.unpublished.load(Relaxed))
    }
}

/// A change in progress. It is recorded when this is dropped, so also if the client disconnects.
pub(crate) struct Pending {
    log: AuditLog,
    pub record: Record,
}

impl Pending {
    /// `outcome` must not be an error's text, which can quote a message or a URL with a secret.
    pub fn finish(mut self, status: Code, outcome: &str) {
        self.record = self.record.clone().with_outcome(status, outcome);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        match self.record.status {
            Code::PermissionDenied => self.log.deny(&self.record),
            // These can fail after they have moved messages.
            Code::AlreadyExists | Code::NotFound | Code::InvalidArgument
                if ![method::REDRIVE, method::RESTORE, method::UNDO].contains(&self.record.method) =>
            {
                self.log.reject(&self.record)
            }
            _ => {
                self.log.record(&self.record);
                if let Some(record) = self.record.topic.as_ref().and_then(|topic| self.record.counterpart(topic)) {
                    self.log.record(&record);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open() -> (AuditLog, Receiver<String>) {
        let (log, entries, _) = AuditLog::new(Some(TopicName::new("ops", "audit").unwrap()));
        (log, entries)
    }

    fn record(resource: &str) -> Record {
        Record::new(Actor::default(), "Delete", resource)
    }

    #[test]
    fn an_abandoned_change_is_recorded_once() {
        let (log, mut entries) = open();
        drop(log.begin(record("a")));

        assert!(entries.try_recv().unwrap().contains("may have taken effect"));
        assert!(entries.is_empty());
    }

    #[test]
    fn denials_are_bounded_and_the_rest_are_counted() {
        let (log, mut entries) = open();
        (0..100).for_each(|_| log.deny(&record("same")));
        assert_eq!(entries.len(), 1);

        (0..100).for_each(|number| log.deny(&record(&number.to_string())));
        assert_eq!(std::iter::from_fn(|| entries.try_recv().ok()).count(), 20);

        log.summarize_denials();
        assert!(entries.try_recv().unwrap().contains("180 denials"));
        log.deny(&record("same"));
        assert_eq!(entries.len(), 1);
    }

    #[test]
    fn rejected_changes_are_bounded_and_do_not_hide_denials() {
        let (log, entries) = open();
        (0..100).for_each(|number| log.begin(record(&number.to_string())).finish(Code::AlreadyExists, ""));
        assert_eq!(entries.len(), 20);

        log.deny(&record("0"));
        log.begin(record("0")).finish(Code::Ok, "");
        assert_eq!(entries.len(), 22);
    }

    #[test]
    fn a_flood_of_reads_leaves_room_for_other_records() {
        let (log, entries, reads) = AuditLog::new(Some(TopicName::new("ops", "audit").unwrap()));
        (0..MAX_QUEUED + 3).for_each(|number| log.read(&number.to_string(), None, "s", || record("s")));

        log.record(&record("a"));
        log.deny(&record("a"));
        assert_eq!((entries.len(), reads.len(), log.unpublished()), (2, MAX_QUEUED, 3));
    }

    #[test]
    fn a_full_queue_counts_what_it_drops() {
        let (log, _entries) = open();
        (0..MAX_QUEUED + 3).for_each(|_| log.record(&record("a")));
        assert_eq!(log.unpublished(), 3);
    }
}
