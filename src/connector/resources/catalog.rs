//! Resource records as the data path needs them: parsed, compiled and remembered.
//!
//! Reads go through to the broker on a miss. A change made here is forgotten at once, one made by another node when its
//! event arrives; until then a lagging view is caught by the broker, which answers `Stale` or `Gone`. What such a view alone
//! refuses is not refused before the records were looked at once more.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::RwLock;
use serde::de::DeserializeOwned;
use tokio::sync::broadcast::{
    Receiver,
    error::{RecvError, TryRecvError},
};
use tokio_util::sync::CancellationToken;

use super::schemas::SchemaEntry;
use super::{
    deduplication::Deduplication, exact_durations::ExactDurations, route::RouteCache, subscriptions::Stored, topics::StoredTopic,
};
use crate::{
    broker::{Change, Engine, EngineError, Event, Kind, QueueRef, Record, TopicRef},
    connector::{
        ConnectorError,
        encryption::{KeyHistory, TopicKey},
        observer::meters::{Meters, TopicMeter},
        record,
        transforms::{Pipeline, pipeline},
    },
    model::{
        EncodedMessage, Schema, Snapshot, Subscription, SubscriptionName, Topic, TopicName,
        export::Export,
        labels::BACKLOG_LABEL,
        migration::digest,
        recipients::{self, Sources},
    },
    rules::{
        controls::Controls,
        delay::{Intent, Timetable},
        filter::Filter,
    },
};

/// Entries remembered of one kind. Ten projects' worth of the API's own quota of 10,000; beyond it everything is forgotten
/// and read again, which costs one broker read an entry.
const MAX_ENTRIES: usize = 100_000;
/// Schemas remembered. Each may have megabytes of definitions.
const MAX_SCHEMAS: usize = 1000;
/// Reads of one record before giving up on a view that no change interrupts.
const LOAD_TRIES: usize = 16;
/// After changes of this many names, the reads in flight are repeated, whichever records they are for.
const MAX_CHANGED_NAMES: usize = 4096;

/// A topic as remembered.
#[derive(Debug)]
pub struct TopicEntry {
    pub topic: Topic,
    pub(crate) exact_durations: ExactDurations,
    /// Version of the record.
    pub(crate) version: u64,
    /// How the broker knows the topic.
    pub(crate) reference: TopicRef,
    /// The enabled transforms.
    pub(in crate::connector) transforms: Pipeline,
    pub(in crate::connector) deduplication: Option<Deduplication>,
    key_history: KeyHistory,
    meter: OnceLock<Arc<TopicMeter>>,
    pub(in crate::connector) route: RouteCache,
}

/// A subscription as remembered.
#[derive(Debug)]
pub struct SubscriptionEntry {
    pub subscription: Subscription,
    /// Version of the record.
    pub version: u64,
    /// How the broker knows the subscription's queue.
    pub queue: QueueRef,
    /// The compiled filter; none takes every message.
    pub filter: Option<Filter>,
    /// The enabled transforms.
    pub(in crate::connector) transforms: Pipeline,
    pub(crate) export: Export,
    pub(crate) controls: Controls,
    pub(crate) timetable: Option<Timetable>,
    sources: Sources,
    pub(super) intent: Option<Intent>,
    pub(super) retention_aligned: tokio::sync::OnceCell<()>,
    retired: CancellationToken,
    /// The record is the latest there is, whatever the queue says.
    latest: AtomicBool,
}

impl TopicEntry {
    fn new(StoredTopic { topic, exact_durations, key_history, .. }: StoredTopic, version: u64) -> Self {
        let reference = topic_ref(&topic.name, topic.incarnation);
        let transforms = pipeline(&topic.message_transforms);
        let deduplication = Deduplication::of(&topic);
        Self {
            reference,
            transforms,
            deduplication,
            topic,
            exact_durations,
            version,
            key_history,
            meter: OnceLock::new(),
            route: RouteCache::default(),
        }
    }

    pub(crate) fn key(&self) -> TopicKey<'_> {
        TopicKey { topic: &self.topic, history: &self.key_history }
    }

    /// Its counters, looked up once.
    pub(in crate::connector) fn meter(&self, meters: &Meters) -> &TopicMeter {
        self.meter.get_or_init(|| meters.topics.get(&self.reference.channel))
    }
}

impl SubscriptionEntry {
    pub(crate) fn new(stored: Stored, version: u64) -> Result<Self, ConnectorError> {
        let timetable = stored.timetable();
        let Stored { subscription, export, replay_history, sources, .. } = stored;
        let queue = queue_ref(&subscription);
        let filter = compile_filter(&subscription)?;
        let transforms = pipeline(&subscription.message_transforms);
        Ok(Self {
            controls: Controls::of(&subscription.labels),
            subscription,
            version,
            queue,
            filter,
            transforms,
            export,
            timetable,
            sources,
            intent: replay_history.intent,
            retention_aligned: Default::default(),
            retired: CancellationToken::new(),
            latest: AtomicBool::new(false),
        })
    }

    /// False for a stored message that was published to other subscriptions only. A seek can bring one into this backlog.
    pub(crate) fn is_recipient(&self, stored: &[u8]) -> bool {
        self.is_recipient_at(stored, || EncodedMessage::sealed(stored).map_or(0, |(_, published_ms)| published_ms))
    }

    fn is_recipient_at(&self, stored: &[u8], published_ms: impl FnOnce() -> u64) -> bool {
        let Subscription { name, labels, .. } = &self.subscription;
        EncodedMessage::recipient_of(stored).is_none_or(|address| {
            address == name.as_str()
                || recipients::includes(address, &digest(name.as_str()))
                || labels.get(BACKLOG_LABEL).is_some_and(|source| recipients::includes(address, source))
                || self.sources.cover(address, published_ms())
        })
    }

    /// Whether a stored message of the topic is for this subscription and passes its filter.
    pub(crate) fn accepts(&self, message: &EncodedMessage, published_ms: u64) -> bool {
        self.is_recipient_at(message.wire(), || published_ms) && self.filter.as_ref().is_none_or(|filter| filter.matches(message))
    }

    /// The same for a message as the broker returns it. One that is corrupt passes the filter.
    pub(crate) fn accepts_stored(&self, stored: &bytes::Bytes) -> bool {
        let passes =
            |filter: &Filter| EncodedMessage::scan_system(stored.clone()).map_or(true, |message| filter.matches(&message));
        self.is_recipient(stored) && self.filter.as_ref().is_none_or(passes)
    }

    /// What a lease request names as the record's version.
    pub fn lease_version(&self) -> u64 {
        if self.latest.load(Ordering::Acquire) { 0 } else { self.version }
    }

    pub(in crate::connector) fn set_latest(&self) {
        self.latest.store(true, Ordering::Release);
    }

    /// Resolves once the entry is out of date: the record changed or was deleted, or may have been. Look it up again then.
    pub async fn retired(&self) {
        self.retired.cancelled().await;
    }

    /// True once the entry is out of date.
    pub fn is_retired(&self) -> bool {
        self.retired.is_cancelled()
    }
}

/// A subscription's compiled filter; none takes every message.
pub(crate) fn compile_filter(subscription: &Subscription) -> Result<Option<Filter>, ConnectorError> {
    if subscription.filter.is_empty() {
        return Ok(None);
    }
    let unreadable =
        |e| ConnectorError::Internal(format!("the record {} has a filter that can't be read: {e}", subscription.name));
    Filter::parse(&subscription.filter).map(Some).map_err(unreadable)
}

/// How the broker knows a topic.
pub fn topic_ref(name: &TopicName, incarnation: u64) -> TopicRef {
    TopicRef { channel: name.short().into(), incarnation }
}

/// How the broker knows a subscription's queue.
pub fn queue_ref(subscription: &Subscription) -> QueueRef {
    let name = &subscription.name;
    QueueRef { channel: name.short().into(), incarnation: subscription.incarnation }
}

pub(in crate::connector) trait Entry: Send + Sync {
    fn version(&self) -> u64;
    fn retire(&self);
}

impl Entry for TopicEntry {
    fn version(&self) -> u64 {
        self.version
    }
    fn retire(&self) {}
}

impl Entry for SubscriptionEntry {
    fn version(&self) -> u64 {
        self.version
    }
    fn retire(&self) {
        self.retired.cancel();
    }
}

/// Entries of one kind by full name. The generation counts what was forgotten, so that a read that began before a change
/// of its record can't leave its outcome here after it.
struct Cache<E> {
    state: RwLock<State<E>>,
    max_entries: usize,
}

struct State<E> {
    entries: HashMap<Arc<str>, Arc<E>>,
    generation: u64,
    /// The generation at which each name was last forgotten.
    changed: HashMap<String, u64>,
    /// The same for all other names.
    all_changed: u64,
}

impl<E: Entry> Cache<E> {
    fn new(max_entries: usize) -> Self {
        let state = State { entries: HashMap::new(), generation: 0, changed: HashMap::new(), all_changed: 0 };
        Self { state: RwLock::new(state), max_entries }
    }

    fn get(&self, name: &str) -> Option<Arc<E>> {
        self.state.read().entries.get(name).cloned()
    }

    fn generation(&self) -> u64 {
        self.state.read().generation
    }

    /// Remembers what was read while the generation was `generation`; `None` when the name was forgotten since.
    fn insert(&self, generation: u64, name: Arc<str>, entry: Arc<E>) -> Option<Arc<E>> {
        let mut state = self.state.write();
        if generation < *state.changed.get(&*name).unwrap_or(&state.all_changed) {
            return None;
        }
        if state.entries.len() >= self.max_entries {
            state.forget_all();
        }
        match state.entries.get(&name) {
            Some(known) if known.version() >= entry.version() => Some(known.clone()),
            _ => {
                if let Some(old) = state.entries.insert(name, entry.clone()) {
                    old.retire();
                }
                Some(entry)
            }
        }
    }

    fn forget(&self, name: &str) {
        let state = &mut *self.state.write();
        if state.changed.len() >= MAX_CHANGED_NAMES {
            state.invalidate_reads();
        }
        state.generation += 1;
        state.changed.insert(name.to_owned(), state.generation);
        if let Some(old) = state.entries.remove(name) {
            old.retire();
        }
    }

    fn forget_all(&self) {
        self.state.write().forget_all();
    }
}

impl<E: Entry> State<E> {
    fn invalidate_reads(&mut self) {
        self.generation += 1;
        self.all_changed = self.generation;
        self.changed.clear();
    }

    fn forget_all(&mut self) {
        self.invalidate_reads();
        for (_, old) in self.entries.drain() {
            old.retire();
        }
    }
}

/// What the connector remembers of resources.
pub(in crate::connector) struct Catalog {
    broker: Arc<dyn Engine>,
    topics: Cache<TopicEntry>,
    subscriptions: Cache<SubscriptionEntry>,
    schemas: Cache<SchemaEntry>,
    /// Record versions that are known to be durable, so that reading them does not wait for replicas.
    confirmed: RwLock<HashMap<(Kind, String), u64>>,
}

impl Catalog {
    pub fn new(broker: Arc<dyn Engine>) -> Self {
        Self {
            broker,
            topics: Cache::new(MAX_ENTRIES),
            subscriptions: Cache::new(MAX_ENTRIES),
            schemas: Cache::new(MAX_SCHEMAS),
            confirmed: RwLock::default(),
        }
    }

    pub async fn topic(&self, name: &TopicName) -> Result<Option<Arc<TopicEntry>>, ConnectorError> {
        match self.topics.get(name.as_str()) {
            Some(entry) => Ok(Some(entry)),
            None => {
                let make = |record: &Record| Ok(TopicEntry::new(record::decode(record)?, record.version));
                self.load(&self.topics, Kind::Topic, name.shared(), make).await
            }
        }
    }

    pub async fn subscription(&self, name: &SubscriptionName) -> Result<Option<Arc<SubscriptionEntry>>, ConnectorError> {
        match self.subscriptions.get(name.as_str()) {
            Some(entry) => Ok(Some(entry)),
            None => {
                let make =
                    |record: &Record| SubscriptionEntry::new(record::decode::<Stored>(record)?.effective(), record.version);
                self.load(&self.subscriptions, Kind::Subscription, name.shared(), make).await
            }
        }
    }

    pub async fn schema(&self, name: &crate::model::SchemaName) -> Result<Option<Arc<SchemaEntry>>, ConnectorError> {
        match self.schemas.get(name.as_str()) {
            Some(entry) => Ok(Some(entry)),
            None => {
                let make = |record: &Record| Ok(SchemaEntry::new(record::decode(record)?, record.version));
                self.load(&self.schemas, Kind::Schema, name.shared(), make).await
            }
        }
    }

    /// The version of a record past the cache; none when there is no such record.
    pub async fn version(&self, kind: Kind, name: &str) -> Result<Option<u64>, ConnectorError> {
        Ok(self.broker.get(kind, name).await?.map(|record| record.version))
    }

    /// Reads a record past the cache: the truth at this moment, with its version. Clients act on whether a resource exists, so
    /// the result survives a failover, unless the record is the server's own.
    pub async fn read<T: DeserializeOwned>(&self, kind: Kind, name: &str) -> Result<Option<(T, u64)>, ConnectorError> {
        let mut found = self.broker.get(kind, name).await?;
        if kind != Kind::System && !found.as_ref().is_some_and(|record| self.is_confirmed(kind, record)) {
            // A name sorts before all others that it is a prefix of.
            found = self.broker.list_confirmed(kind, name, "", 1).await?.pop().filter(|record| record.name == name);
            found.iter().for_each(|record| self.note_confirmed(kind, name, record.version));
        }
        found.map(|found| Ok((record::decode(&found)?, found.version))).transpose()
    }

    fn is_confirmed(&self, kind: Kind, record: &Record) -> bool {
        self.confirmed.read().get(&(kind, record.name.clone())) == Some(&record.version)
    }

    /// Forgets the confirmed versions of the topics and subscriptions that no longer exist.
    pub fn retain_confirmed(&self, exists: impl Fn(Kind, &str) -> bool) {
        let mut confirmed = self.confirmed.write();
        confirmed.retain(|(kind, name), _| !matches!(kind, Kind::Topic | Kind::Subscription) || exists(*kind, name));
        let room = confirmed.len() * 2;
        confirmed.shrink_to(room);
    }

    fn note_confirmed(&self, kind: Kind, name: &str, version: u64) {
        let mut confirmed = self.confirmed.write();
        if confirmed.len() >= MAX_ENTRIES {
            confirmed.clear();
        }
        confirmed.insert((kind, name.to_owned()), version);
    }

    async fn load<E: Entry>(
        &self,
        cache: &Cache<E>,
        kind: Kind,
        name: Arc<str>,
        make: impl Fn(&Record) -> Result<E, ConnectorError>,
    ) -> Result<Option<Arc<E>>, ConnectorError> {
        let mut tries = LOAD_TRIES;
        loop {
            let generation = cache.generation();
            let Some(found) = self.broker.get(kind, &name).await? else { return Ok(None) };
            let entry = Arc::new(make(&found)?);
            if let Some(remembered) = cache.insert(generation, name.clone(), entry.clone()) {
                return Ok(Some(remembered));
            }
            tries -= 1;
            if tries == 0 {
                // True when it was read. Nobody would retire it later, so its holder has to look again soon.
                entry.retire();
                return Ok(Some(entry));
            }
        }
    }

    /// Carries out a change and forgets the resource. The change goes on if the caller stops waiting, so that a remembered
    /// entry can't outlive it.
    pub async fn change(self: &Arc<Self>, change: Change) -> Result<u64, EngineError> {
        let broker = self.broker.as_ref();
        let change = match change.kind {
            Kind::Topic => record::preserve_unknown_fields::<StoredTopic>(broker, change).await?,
            Kind::Subscription => record::preserve_unknown_fields::<Stored>(broker, change).await?,
            Kind::Snapshot => record::preserve_unknown_fields::<Snapshot>(broker, change).await?,
            Kind::Schema => record::preserve_unknown_fields::<Schema>(broker, change).await?,
            Kind::Policy | Kind::System => change,
        };
        let catalog = self.clone();
        let task = crate::util::task::spawn(async move {
            let (kind, name) = (change.kind, change.name.clone());
            let is_kept = matches!(kind, Kind::Topic | Kind::Subscription) && change.body.is_some();
            let outcome = catalog.broker.change(change).await;
            if let Ok(version) = outcome
                && is_kept
            {
                catalog.note_confirmed(kind, &name, version);
            }
            catalog.apply(&Event::RecordChanged { kind, name });
            outcome
        });
        task.await?
    }

    /// Before a change of a topic's route, waits for the publishes of this node that earlier changes have delayed.
    pub(super) async fn yield_to_publishes(&self, topic: &TopicName) {
        if let Some(entry) = self.topics.get(topic.as_str()) {
            entry.route.wait_for_holds().await;
        }
    }

    pub fn forget_topic(&self, name: &str) {
        self.topics.forget(name);
    }

    /// Makes the next look-up read the record. Call it when the broker reports that the queue is gone.
    pub fn forget_subscription(&self, name: &str) {
        self.subscriptions.forget(name);
    }

    pub fn forget_schema(&self, name: &str) {
        self.schemas.forget(name);
    }

    fn forget_all(&self) {
        self.topics.forget_all();
        self.subscriptions.forget_all();
        self.schemas.forget_all();
    }

    fn apply(&self, event: &Event) {
        // The change may be a deletion, which `retain_confirmed` does not learn of for these kinds.
        if let Event::RecordChanged { kind: kind @ (Kind::Snapshot | Kind::Schema), name } = event {
            self.confirmed.write().remove(&(*kind, name.clone()));
        }

        match event {
            Event::RecordChanged { kind: Kind::Topic, name } => self.forget_topic(name),
            Event::RecordChanged { kind: Kind::Subscription, name } => self.forget_subscription(name),
            Event::RecordChanged { kind: Kind::Schema, name } => self.schemas.forget(name),
            Event::RecordChanged { .. } | Event::DeadLetters(_) => {}
            Event::Reset => self.forget_all(),
        }
    }
}

/// The events that have arrived so far.
pub(in crate::connector) fn pending_events(events: &mut Receiver<Event>) -> impl Iterator<Item = Event> {
    std::iter::from_fn(move || match events.try_recv() {
        Ok(event) => Some(event),
        Err(TryRecvError::Lagged(_)) => Some(Event::Reset),
        Err(TryRecvError::Empty | TryRecvError::Closed) => None,
    })
}

/// Forgets what changed elsewhere, until the broker or the connector is gone.
#[tracing::instrument(name = "catalog", skip_all)]
pub(in crate::connector) async fn follow(catalog: Weak<Catalog>, mut events: Receiver<Event>) {
    loop {
        let event = match events.recv().await {
            Ok(event) => event,
            Err(RecvError::Lagged(_)) => Event::Reset,
            Err(RecvError::Closed) => return,
        };
        match catalog.upgrade() {
            Some(catalog) => catalog.apply(&event),
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::broadcast;

    use super::*;
    use crate::{
        broker::{Effect, Expect, embedded::Embedded},
        connector::{Connector, Options, draft::TopicDraft},
    };

    struct Numbered(u64, CancellationToken);

    impl Entry for Numbered {
        fn version(&self) -> u64 {
            self.0
        }
        fn retire(&self) {
            self.1.cancel();
        }
    }

    fn numbered(version: u64) -> Arc<Numbered> {
        Arc::new(Numbered(version, CancellationToken::new()))
    }

    #[test]
    fn what_was_read_before_a_change_is_not_remembered_after_it() {
        for later_changes in [0, MAX_CHANGED_NAMES] {
            let cache = Cache::new(MAX_ENTRIES);
            let generation = cache.generation();
            cache.forget("name");
            (0..later_changes).for_each(|number| cache.forget(&number.to_string()));

            assert!(cache.insert(generation, "name".into(), numbered(1)).is_none());
            assert!(cache.get("name").is_none());
            assert!(cache.state.read().changed.len() <= MAX_CHANGED_NAMES);
        }
    }

    #[tokio::test]
    async fn no_version_is_kept_of_a_policy_or_of_a_record_that_another_node_deletes() {
        let catalog = Arc::new(Catalog::new(Embedded::memory()));
        let create = |kind| {
            let body = Some(record::encode(&0).unwrap());
            Change::new(kind, "name".into(), Expect::Absent, body, Effect::None)
        };
        catalog.change(create(Kind::Policy)).await.unwrap();

        for kind in [Kind::Snapshot, Kind::Schema] {
            catalog.broker.change(create(kind)).await.unwrap();
            catalog.read::<i32>(kind, "name").await.unwrap().unwrap();
            assert_eq!(catalog.confirmed.read().len(), 1);

            catalog.apply(&Event::RecordChanged { kind, name: "name".into() });
            assert_eq!(catalog.confirmed.read().len(), 0);
        }
    }

    #[test]
    fn a_change_does_not_invalidate_the_read_of_another_record() {
        let cache = Cache::new(MAX_ENTRIES);
        let generation = cache.generation();
        cache.forget("another");
        assert!(cache.insert(generation, "name".into(), numbered(1)).is_some());
    }

    #[test]
    fn of_two_reads_at_once_the_newer_version_stays() {
        let cache = Cache::new(MAX_ENTRIES);
        let (old, new) = (numbered(1), numbered(2));
        assert_eq!(cache.insert(0, "name".into(), old.clone()).unwrap().version(), 1);
        assert_eq!(cache.insert(0, "name".into(), new.clone()).unwrap().version(), 2);
        assert_eq!(cache.insert(0, "name".into(), numbered(1)).unwrap().version(), 2);
        assert_eq!((old.1.is_cancelled(), new.1.is_cancelled()), (true, false));
        cache.forget("name");
        assert!(new.1.is_cancelled() && cache.get("name").is_none());
    }

    #[tokio::test]
    async fn a_follower_that_fell_behind_forgets_everything() {
        let broker = Embedded::memory();
        let connector = Connector::open(broker.clone(), Options::default()).await.unwrap();
        let name = TopicName::new("p1", "t11").unwrap();
        connector.create_topic(TopicDraft { name: name.to_string(), ..TopicDraft::default() }).await.unwrap();
        let catalog = Arc::new(Catalog::new(broker));
        let known = catalog.topic(&name).await.unwrap().unwrap();
        assert!(Arc::ptr_eq(&known, &catalog.topic(&name).await.unwrap().unwrap()));
        // Room for one event: the first is lost, and the second is about something else.
        let (events, receiver) = broadcast::channel(1);
        for name in ["a", "b"] {
            events.send(Event::RecordChanged { kind: Kind::Schema, name: name.into() }).unwrap();
        }
        drop(events);
        follow(Arc::downgrade(&catalog), receiver).await;
        assert!(!Arc::ptr_eq(&known, &catalog.topic(&name).await.unwrap().unwrap()));
    }
}
