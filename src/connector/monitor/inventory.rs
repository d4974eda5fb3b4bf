//! A summary of every topic and subscription with its last known backlog, so that pages can search and sort without the broker.

mod schedule;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    ops::Bound,
    sync::{Arc, atomic::AtomicUsize},
    time::Instant,
};

use futures::{StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::broadcast::Receiver;

use super::history::{Backlog, TOTAL};
use crate::{
    broker::{Engine, EngineError, Event, Kind, QueueRef, QueueStats, Record, engine::pages::Pages},
    connector::{
        ConnectorError, Stored,
        catalog::{pending_events, queue_ref},
        delivery::{self, Delivery},
        record,
        resources::{self, dead_letter_topics::has_transforms, topics::StoredTopic},
    },
    model::{MessageTransform, Subscription, SubscriptionName, TopicName, labels::INCOMPLETE_LABEL, resource::Labels},
    rules::{controls::Controls, transform::UnsupportedCall},
};

/// Changed records are read one by one, unless they are more than this number and more than this fraction of all records.
const MAX_SINGLE_READS: usize = 100;
const SINGLE_READS_DIVISOR: usize = 10;
/// Each can take a connection to the broker from deliveries.
const CONCURRENT_READS: usize = 4;
/// The same if they take none, or if a scrape is waiting. A thousand backlogs then take 16 round trips.
const MAX_CONCURRENT_READS: usize = 64;

/// The transforms that a diagnosis reports. A summary omits the others, because their code can be large.
fn diagnosed(transforms: &[MessageTransform]) -> Vec<MessageTransform> {
    transforms.iter().filter(|transform| UnsupportedCall::of_enabled(transform).is_some()).cloned().collect()
}

pub struct TopicSummary {
    pub name: TopicName,
    pub incarnation: u64,
    pub retention_ms: Option<u64>,
    pub has_transforms: bool,
    /// It rejects publishes until a command has restored or created its subscriptions.
    pub is_incomplete: bool,
    /// The record with only the [`diagnosed`] transforms.
    pub settings: StoredTopic,
    /// The lowercase text that a search matches.
    pub keywords: String,
}

pub struct SubscriptionSummary {
    pub name: SubscriptionName,
    pub queue: QueueRef,
    pub topic: TopicName,
    pub topic_incarnation: u64,
    /// The dead-letter topic and the maximum number of delivery attempts.
    pub dead_letter: Option<(TopicName, u32)>,
    pub delivery: &'static str,
    pub has_filter: bool,
    pub is_detached: bool,
    pub controls: Controls,
    /// Whether the ages of its messages count from their delivery times.
    pub has_timetable: bool,
    /// Its own period or its topic's, whichever applies.
    pub retention_ms: u64,
    pub keywords: String,
    /// The subscription with only the [`diagnosed`] transforms.
    pub settings: Arc<Subscription>,
}

impl SubscriptionSummary {
    /// The delivery type as the console shows it.
    pub fn delivery_name(&self) -> &'static str {
        match self.delivery {
            "bigquery" => "BigQuery",
            "cloud_storage" => "Cloud Storage",
            other => other,
        }
    }

    /// Whether it is delivered to a destination whose state only a full diagnosis reads.
    pub fn has_external_sink(&self) -> bool {
        !matches!(self.delivery, "pull" | "push" | "detached")
    }
}

/// A subscription and its backlog.
#[derive(Clone)]
pub struct Item {
    pub summary: Arc<SubscriptionSummary>,
    /// `None` if the backlog has not been read yet or is unreadable.
    pub stats: Option<QueueStats>,
    /// Messages that wait for their delivery time, which `stats` leaves out.
    pub scheduled: u64,
    pub is_throttled: bool,
    /// The last attempt to read the backlog failed.
    pub is_unreadable: bool,
    pub record_version: u64,
    /// The last attempt, even if it failed.
    read_at: Option<Instant>,
    changed_at: Option<Instant>,
    /// Roughly how many messages were published since the backlog was read.
    new_messages: u64,
}

impl Item {
    pub(crate) fn new(stored: &Stored) -> Self {
        let Stored { subscription, export, .. } = stored;
        let Subscription { name, topic, .. } = subscription;
        let delivery = match (subscription.detached, subscription.push_config.endpoint.is_empty()) {
            (true, _) => "detached",
            (false, true) => export.destination().map_or("pull", |(kind, _)| kind),
            (false, false) => "push",
        };
        let policy = subscription.dead_letter_policy.as_ref();
        let summary = SubscriptionSummary {
            name: name.clone(),
            queue: queue_ref(subscription),
            topic: topic.clone(),
            topic_incarnation: subscription.topic_incarnation,
            dead_letter: policy.and_then(|policy| Some((policy.dead_letter_topic.clone()?, policy.max_delivery_attempts))),
            delivery,
            has_filter: !subscription.filter.is_empty(),
            is_detached: subscription.detached,
            controls: Controls::of(&subscription.labels),
            has_timetable: stored.timetable().is_some(),
            retention_ms: stored.retention_ms(),
            keywords: keywords(format!("{}/{} {}", name.project(), name.id(), topic.id()), &subscription.labels),
            settings: Arc::new(Subscription {
                message_transforms: diagnosed(&subscription.message_transforms),
                ..subscription.clone()
            }),
        };
        Self {
            summary: Arc::new(summary),
            stats: None,
            scheduled: 0,
            is_throttled: false,
            is_unreadable: false,
            read_at: None,
            changed_at: None,
            new_messages: 0,
            record_version: 0,
        }
    }

    pub fn backlog(&self) -> Backlog {
        self.stats.as_ref().map_or_else(Backlog::default, |stats| Backlog {
            messages: stats.undelivered_messages,
            in_flight: stats.outstanding_messages,
            oldest_ms: stats.oldest_unacked_ms,
        })
    }

    pub fn backlog_bytes(&self) -> u64 {
        self.stats.as_ref().map_or(0, |stats| stats.backlog_bytes)
    }
}

fn keywords(names: String, labels: &Labels) -> String {
    labels.iter().fold(names, |text, (key, value)| format!("{text} {key}={value}")).to_lowercase()
}

/// Resources by full name.
#[derive(Default)]
pub struct Resources {
    pub topics: BTreeMap<Arc<str>, Arc<TopicSummary>>,
    pub subscriptions: BTreeMap<Arc<str>, Item>,
    /// Increases with every record that is stored or removed.
    pub generation: u64,
}

impl Resources {
    pub fn contains(&self, kind: Kind, name: &str) -> bool {
        if kind == Kind::Topic { self.topics.contains_key(name) } else { self.subscriptions.contains_key(name) }
    }

    fn count(&self) -> usize {
        self.topics.len() + self.subscriptions.len()
    }

    /// The subscriptions that receive the messages of the topic with this incarnation.
    pub fn attached_to(&self, topic: u64) -> impl Iterator<Item = &Item> {
        self.subscriptions.values().filter(move |item| item.summary.topic_incarnation == topic && !item.summary.is_detached)
    }

    /// A project's subscriptions, by name.
    pub fn subscriptions_of(&self, project: &str) -> impl Iterator<Item = &Item> {
        let prefix = format!("projects/{project}/");
        let from = self.subscriptions.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        from.take_while(move |(name, _)| name.starts_with(&prefix)).map(|(_, item)| item)
    }

    /// Stores a record. An unreadable one is left out, so that it does not hide the others.
    fn put(&mut self, kind: Kind, name: &str, found: Option<&Record>) {
        self.generation += 1;
        if kind == Kind::Topic {
            self.topics.remove(name);
            let Some(Ok(mut settings)) = found.map(record::decode::<StoredTopic>) else { return };
            let has_transforms = has_transforms(&settings.topic);
            settings.topic.message_transforms = diagnosed(&settings.topic.message_transforms);

            let topic = &settings.topic;
            let keywords = keywords(topic.name.short(), &topic.labels);
            let summary = TopicSummary {
                has_transforms,
                is_incomplete: topic.labels.contains_key(INCOMPLETE_LABEL),
                name: topic.name.clone(),
                incarnation: topic.incarnation,
                retention_ms: topic.message_retention_ms,
                keywords,
                settings,
            };
            self.topics.insert(summary.name.shared(), Arc::new(summary));
        } else {
            let record_version = found.map_or(0, |found| found.version);
            let known = self.subscriptions.remove(name);
            let Some(Ok(stored)) = found.map(record::decode::<Stored>) else { return };
            let mut item = Item { record_version, ..Item::new(&stored) };
            if let Some(known) = known.filter(|known| known.summary.queue == item.summary.queue) {
                let changed_at = if known.record_version == record_version { known.changed_at } else { Some(Instant::now()) };
                item = Item { summary: item.summary, changed_at, record_version, ..known };
            }
            self.subscriptions.insert(stored.subscription.name.shared(), item);
        }
    }
}

/// Work stays in here until it is done, so a failed or cancelled sync loses nothing.
#[derive(Default)]
struct Changes {
    events: Option<Receiver<Event>>,
    records: BTreeSet<(Kind, String)>,
    is_loaded: bool,
}

/// The backlogs that the engine reported in one call, by incarnation.
struct BulkRead {
    at: Instant,
    stats: HashMap<u64, QueueStats>,
}

pub struct Inventory {
    broker: Arc<dyn Engine>,
    catalog: Arc<resources::Resources>,
    delivery: Arc<Delivery>,
    resources: Mutex<Resources>,
    changes: tokio::sync::Mutex<Changes>,
    swept_at: Mutex<Option<Instant>>,
    /// A backlog that was last read before this time may have had traffic that no node has reported.
    trusted_since: Mutex<Option<Instant>>,
    /// Idle backlogs that every sample reads.
    sweep_reads: AtomicUsize,
}

impl Inventory {
    pub(super) fn new(catalog: Arc<resources::Resources>, delivery: Arc<Delivery>) -> Self {
        Self {
            broker: catalog.broker.clone(),
            catalog,
            delivery,
            resources: Mutex::default(),
            changes: Default::default(),
            swept_at: Mutex::default(),
            trusted_since: Mutex::default(),
            sweep_reads: AtomicUsize::new(0),
        }
    }

    pub fn resources(&self) -> MutexGuard<'_, Resources> {
        self.resources.lock()
    }

    /// Makes the next sync read a record, even if the broker's event has not arrived by then.
    pub async fn invalidate(&self, kind: Kind, name: &str) {
        self.changes.lock().await.records.insert((kind, name.to_owned()));
    }

    /// Reads the records that have changed.
    pub async fn sync(&self) -> Result<(), ConnectorError> {
        let mut changes = self.changes.lock().await;
        let Changes { events, records, is_loaded } = &mut *changes;
        for event in pending_events(events.get_or_insert_with(|| self.broker.events())) {
            match event {
                Event::RecordChanged { kind: kind @ (Kind::Topic | Kind::Subscription), name } => {
                    _ = records.insert((kind, name))
                }
                Event::Reset => {
                    // Reports of traffic may have been lost too.
                    let now = Some(Instant::now());
                    self.resources().subscriptions.values_mut().for_each(|item| item.changed_at = now);
                    *is_loaded = false;
                }
                _ => {}
            }
        }
        *is_loaded &= records.len() <= MAX_SINGLE_READS.max(self.resources().count() / SINGLE_READS_DIVISOR);
        if !*is_loaded {
            records.clear();
            let topics = self.load(Kind::Topic).await?;
            self.resources().topics.retain(|name, _| topics.contains(&**name));
            let subscriptions = self.load(Kind::Subscription).await?;
            self.resources().subscriptions.retain(|name, _| subscriptions.contains(&**name));
            *is_loaded = true;
        }
        while let Some((kind, name)) = records.first() {
            let found = self.broker.get(*kind, name).await?;
            self.resources().put(*kind, name, found.as_ref());
            records.pop_first();
        }
        Ok(())
    }

    /// Stores all records of a kind and returns their names.
    async fn load(&self, kind: Kind) -> Result<HashSet<String>, ConnectorError> {
        let (mut names, mut pages) = (HashSet::new(), Pages::new(self.broker.as_ref(), kind, "projects/"));
        while let Some(found) = pages.next_record().await? {
            self.resources().put(kind, &found.name, Some(&found));
            names.insert(found.name);
        }
        Ok(names)
    }

    /// Reads the backlogs of `items` from the broker and remembers them.
    pub async fn refresh(&self, items: &mut [Item]) -> Result<(), ConnectorError> {
        let bulk = self.read_in_bulk(items).await?;
        let capabilities = self.broker.capabilities();
        let takes_census = items.iter().any(|item| item.summary.has_timetable);
        let is_pipelined = if takes_census { capabilities.pipelines_calls } else { capabilities.pipelines_stats };
        let concurrency = if is_pipelined { MAX_CONCURRENT_READS } else { CONCURRENT_READS };
        self.finish_refresh(items, bulk, concurrency).await
    }

    async fn read_in_bulk(&self, items: &[Item]) -> Result<BulkRead, ConnectorError> {
        let at = Instant::now();
        let queues: Vec<_> = items.iter().map(|item| item.summary.queue.clone()).collect();
        Ok(BulkRead { at, stats: self.broker.quiet_stats(&queues).await? })
    }

    /// Reads the backlogs that `bulk` lacks, and remembers all of them.
    async fn finish_refresh(&self, items: &mut [Item], mut bulk: BulkRead, concurrency: usize) -> Result<(), ConnectorError> {
        let read_at = Some(bulk.at);
        let inputs: Vec<_> =
            items.iter().map(|item| (bulk.stats.remove(&item.summary.queue.incarnation), item.summary.clone())).collect();
        let reads = stream::iter(inputs.into_iter().enumerate())
            .map(|(index, (known, summary))| async move { (index, self.read(known, summary).await) });
        // Unordered, because most results are known already and would take the places of real reads.
        let mut results = reads.buffer_unordered(concurrency);

        let mut outcome = Ok(());
        while let Some((index, result)) = results.next().await {
            let mut resources = self.resources();
            let item = &mut items[index];
            item.stats = result.as_ref().ok().map(|backlog| backlog.stats.clone());
            item.scheduled = result.as_ref().map_or(0, |backlog| backlog.scheduled);
            item.is_throttled = result.as_ref().is_ok_and(|backlog| backlog.is_throttled);
            let known = resources.subscriptions.get_mut(item.summary.name.as_str());
            let mut known = known.filter(|known| known.summary.queue == item.summary.queue && known.read_at <= read_at);
            if let Some(known) = &mut known {
                known.is_unreadable = result.is_err();
                known.read_at = read_at;
            }
            if let Err(error @ ConnectorError::Unavailable(_)) = result {
                outcome = Err(error);
            } else if let Some(known) = known {
                known.stats.clone_from(&item.stats);
                known.scheduled = item.scheduled;
                known.is_throttled = item.is_throttled;
                known.new_messages = 0;
            }
        }
        outcome
    }

    /// A subscription that was deleted meanwhile has an empty backlog.
    async fn read(
        &self,
        known: Option<QueueStats>,
        summary: Arc<SubscriptionSummary>,
    ) -> Result<delivery::backlog::Backlog, ConnectorError> {
        let result = match known {
            _ if summary.has_timetable => match self.catalog.subscription(&summary.name).await {
                Err(ConnectorError::NotFound(_)) => Err(EngineError::Gone),
                entry => self.delivery.backlog(entry?.as_ref(), known).await,
            },
            Some(stats) => Ok(stats.into()),
            None => self.broker.stats(&summary.queue).await.map(Into::into),
        };
        match result {
            Err(EngineError::Gone) => Ok(QueueStats::default().into()),
            result => Ok(result?),
        }
    }

    /// The bytes in the backlog of every subscription by incarnation, where they are known.
    pub(super) fn sizes(&self) -> Vec<(u64, Option<u64>)> {
        let size = |item: &Item| (item.summary.queue.incarnation, item.stats.as_ref().map(|stats| stats.backlog_bytes));
        self.resources().subscriptions.values().map(size).collect()
    }

    /// The backlog of every subscription and topic by incarnation, and their [`TOTAL`].
    pub(super) fn backlogs(&self) -> HashMap<u64, Backlog> {
        let resources = self.resources();
        let mut backlogs = HashMap::with_capacity(resources.topics.len() + resources.subscriptions.len() + 1);
        backlogs.extend(resources.topics.values().map(|topic| (topic.incarnation, Backlog::default())));
        let mut total = Backlog::default();
        for item in resources.subscriptions.values() {
            let backlog = item.backlog();
            total.include(backlog);
            backlogs.entry(item.summary.topic_incarnation).or_default().include(backlog);
            backlogs.insert(item.summary.queue.incarnation, backlog);
        }
        backlogs.insert(TOTAL, total);
        backlogs
    }
}
