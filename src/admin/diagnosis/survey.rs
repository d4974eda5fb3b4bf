//! The state of every subscription and node.
//!
//! A survey runs only when somebody asks, and all pages share it. It combines the inventory with one query to the other nodes.
//! Only a subscription whose state that leaves open gets a full diagnosis, and for pages only a few do at a time.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{
    admin::access::Visible,
    connector::{
        Connector, ConnectorError,
        diagnosis::{
            DeadLetterTopic, Reveal, TopicState,
            status::{Node, State, Status, Subject},
        },
        encryption::KeyState,
        monitor::inventory::{Inventory, Item},
        observer::quotas::QuotaReport,
    },
};

/// Pages reuse a survey for this long, unless a resource has changed.
const FRESH: Duration = Duration::from_secs(3);
/// A page waits this long for a new survey, and then uses the previous one unless it has expired.
const PAGE_WAIT: Duration = Duration::from_secs(2);
const EXPIRY: Duration = Duration::from_secs(60);
/// Backlogs of new subscriptions that a survey for pages reads ahead of the next sample.
const MAX_NEW_READS: usize = 50;
/// Full diagnoses in a survey for pages, their time limit, and how long each is reused. Some causes show only in a
/// subscription's messages, which are costly to read, so subscriptions take turns.
const MAX_DIAGNOSES: usize = 16;
const DIAGNOSES_TIME: Duration = Duration::from_secs(6);
const DIAGNOSIS_REUSE: Duration = Duration::from_secs(15);
/// The time limit of the full diagnoses in a complete survey.
const COMPLETE_TIME: Duration = Duration::from_secs(30);
const CONCURRENT_DIAGNOSES: usize = 4;
/// Subscriptions that are read or checked before other tasks get a turn.
const BATCH: usize = 500;
/// A node misses only one query, because it is then unregistered. It stays in the list for this long.
const LOST_NODE: Duration = Duration::from_secs(300);

#[derive(Default)]
pub struct Survey {
    /// By incarnation. A subscription is missing until its backlog has been read.
    statuses: HashMap<u64, Arc<Status>>,
    /// Empty if no survey has succeeded.
    pub nodes: Vec<Node>,
    pub quotas: Vec<QuotaReport>,
    /// The incarnations of the subscriptions that still need a full diagnosis.
    pub pending: HashSet<u64>,
}

impl Survey {
    pub fn status(&self, item: &Item) -> Option<&Arc<Status>> {
        self.statuses.get(&item.summary.queue.incarnation)
    }

    pub fn state(&self, item: &Item) -> State {
        self.status(item).map_or(State::Unknown, |status| status.state)
    }
}

struct Latest {
    survey: Arc<Survey>,
    at: Instant,
    generation: u64,
}

struct Diagnosed {
    /// `None` if the diagnosis failed.
    status: Option<Arc<Status>>,
    at: Instant,
    record_version: u64,
}

/// What a survey keeps for the next one.
#[derive(Default)]
struct Memory {
    diagnosed: HashMap<u64, Diagnosed>,
    lost_nodes: HashMap<String, Instant>,
}

#[derive(Default)]
pub(crate) struct Surveys {
    latest: Mutex<Option<Latest>>,
    /// Locked while a survey for pages runs.
    memory: Arc<tokio::sync::Mutex<Memory>>,
    /// Locked while a complete survey runs.
    complete: tokio::sync::Mutex<()>,
}

impl Surveys {
    /// A recent survey, or an empty one if the broker is too slow. The inventory must be in sync.
    pub async fn recent(self: &Arc<Self>, connector: &Arc<Connector>) -> Arc<Survey> {
        let renew = async {
            let mut memory = self.memory.clone().lock_owned().await;
            let generation = connector.monitor.inventory.resources().generation;
            if self.latest.lock().as_ref().is_some_and(|last| last.generation == generation && last.at.elapsed() < FRESH) {
                return;
            }
            let surveys = self.clone();
            let connector = connector.clone();
            // A task, so that a slow survey still serves the next page.
            let task = crate::util::task::spawn(async move {
                match timeout(EXPIRY, memory.survey(&connector.monitor.inventory, &connector)).await {
                    Ok(Ok(survey)) => {
                        *surveys.latest.lock() = Some(Latest { survey: Arc::new(survey), at: Instant::now(), generation });
                    }
                    Ok(Err(error)) => tracing::debug!(%error, "cannot check the subscriptions"),
                    Err(_) => tracing::debug!("timed out checking the subscriptions"),
                }
            });
            let _ = task.await;
        };
        let _ = timeout(PAGE_WAIT, renew).await;
        let latest = self.latest.lock();
        latest.as_ref().filter(|latest| latest.at.elapsed() < EXPIRY).map(|latest| latest.survey.clone()).unwrap_or_default()
    }

    /// Reads every visible backlog now, and diagnoses each subscription that has one and no known error.
    pub async fn complete(&self, connector: &Connector, visible: &Visible) -> Result<(Vec<Item>, Survey), ConnectorError> {
        let _turn = self.complete.lock().await;
        connector.monitor.inventory.sync().await?;
        let mut items: Vec<_> = connector.monitor.inventory.resources().subscriptions.values().cloned().collect();
        items.retain(|item| visible.contains(item.summary.name.project()));
        for items in items.chunks_mut(BATCH) {
            items.iter_mut().for_each(|item| item.stats = None);
            // A failure is reported for each subscription that it affects.
            let _ = connector.monitor.inventory.refresh(items).await;
            items.iter_mut().for_each(|item| item.is_unreadable = item.stats.is_none());
        }
        let mut survey = check(&connector.monitor.inventory, connector, &items).await?;
        let is_open = |item: &&Item| {
            let has_backlog = item.backlog().messages > 0;
            survey.status(item).is_some_and(|status| !status.is_conclusive || (has_backlog && status.state != State::Error))
        };
        let mut open: Vec<_> = items.iter().filter(is_open).cloned().collect();
        open.sort_by_key(|item| item.backlog().oldest_ms);
        survey.pending = open.iter().map(|item| item.summary.queue.incarnation).collect();
        for (item, status) in diagnose(connector, open, COMPLETE_TIME).await {
            if let Some(status) = status {
                survey.statuses.insert(item.summary.queue.incarnation, status);
                survey.pending.remove(&item.summary.queue.incarnation);
            }
        }
        Ok((items, survey))
    }
}

impl Memory {
    async fn survey(&mut self, inventory: &Inventory, connector: &Connector) -> Result<Survey, ConnectorError> {
        let is_new = |item: &&Item| item.stats.is_none() && !item.is_unreadable;
        let mut new: Vec<_> = inventory.resources().subscriptions.values().filter(is_new).take(MAX_NEW_READS).cloned().collect();
        if !new.is_empty() {
            // The inventory notes which backlogs are unreadable.
            let _ = inventory.refresh(&mut new).await;
        }
        let mut items: Vec<_> = inventory.resources().subscriptions.values().cloned().collect();
        let mut survey = check(inventory, connector, &items).await?;
        self.remember_lost_nodes(&mut survey.nodes);
        items.retain(|item| survey.status(item).is_some_and(|status| !status.is_conclusive));
        self.renew_diagnoses(connector, &items).await;
        for item in &items {
            let incarnation = item.summary.queue.incarnation;
            match self.diagnosed.get(&incarnation).and_then(|diagnosed| diagnosed.status.clone()) {
                Some(status) => _ = survey.statuses.insert(incarnation, status),
                None if survey.state(item) == State::Unknown => {}
                None => _ = survey.pending.insert(incarnation),
            }
        }
        Ok(survey)
    }

    /// Forgets all other subscriptions, and diagnoses those of `open` that have waited longest.
    async fn renew_diagnoses(&mut self, connector: &Connector, open: &[Item]) {
        let versions: HashMap<_, _> = open.iter().map(|item| (item.summary.queue.incarnation, item.record_version)).collect();
        self.diagnosed.retain(|incarnation, diagnosed| versions.get(incarnation) == Some(&diagnosed.record_version));
        let diagnosed_at = |item: &Item| self.diagnosed.get(&item.summary.queue.incarnation).map(|diagnosed| diagnosed.at);
        let mut due: Vec<_> =
            open.iter().filter(|item| diagnosed_at(item).is_none_or(|at| at.elapsed() >= DIAGNOSIS_REUSE)).cloned().collect();
        due.sort_by_key(|item| (diagnosed_at(item), item.backlog().oldest_ms));
        due.truncate(MAX_DIAGNOSES);
        // Diagnoses that hang count as failed, so that the other subscriptions get their turn.
        let unfinished: Vec<_> = due.iter().take(CONCURRENT_DIAGNOSES).map(|item| (item.clone(), None)).collect();
        for (item, status) in unfinished.into_iter().chain(diagnose(connector, due, DIAGNOSES_TIME).await) {
            let diagnosed = Diagnosed { status, at: Instant::now(), record_version: item.record_version };
            self.diagnosed.insert(item.summary.queue.incarnation, diagnosed);
        }
    }

    fn remember_lost_nodes(&mut self, nodes: &mut Vec<Node>) {
        self.lost_nodes.retain(|id, at| at.elapsed() < LOST_NODE && nodes.iter().all(|node| node.id != *id));
        let earlier: Vec<_> = self.lost_nodes.keys().cloned().map(Node::unreachable).collect();
        self.lost_nodes.extend(nodes.iter().filter(|node| node.version.is_none()).map(|node| (node.id.clone(), Instant::now())));
        nodes.extend(earlier);
        nodes.sort_by(|a, b| a.id.cmp(&b.id));
    }
}

/// Checks `items` with one query to the other nodes.
async fn check(inventory: &Inventory, connector: &Connector, items: &[Item]) -> Result<Survey, ConnectorError> {
    let mut observations = connector.diagnostics.observations().await?;

    // A dead-letter topic can be shared with subscriptions that are not among `items`.
    let all: Vec<_> = inventory.resources().subscriptions.values().map(|item| item.summary.clone()).collect();
    let mut attached: HashMap<u64, usize> = HashMap::new();
    for summary in all.iter().filter(|summary| !summary.is_detached) {
        *attached.entry(summary.topic_incarnation).or_default() += 1;
    }
    let dead_letter_topics: HashSet<_> =
        all.iter().filter_map(|summary| Some(summary.dead_letter.as_ref()?.0.as_str())).collect();

    let topics = inventory.resources().topics.clone();
    let mut statuses = HashMap::with_capacity(items.len());
    for items in items.chunks(BATCH) {
        for item in items {
            let summary = &item.summary;
            let status = match &item.stats {
                _ if item.is_unreadable => Status::unreadable(observations.consumer_count(summary.queue.incarnation)),
                None => continue,
                Some(_) if summary.has_external_sink() => Status::undecided(),
                Some(stats) => {
                    let dead_letter_topic = summary.dead_letter.as_ref().and_then(|(name, _)| topics.get(name.as_str()));
                    let topic = topics.get(summary.topic.as_str());
                    let attached_to = topic.filter(|topic| topic.incarnation == summary.topic_incarnation);
                    let subject = Subject {
                        subscription: summary.settings.clone(),
                        version: item.record_version,
                        retention_ms: summary.retention_ms,
                        topic: TopicState::of(&summary.settings, topic.map(|topic| topic.incarnation)),
                        is_topic_incomplete: topic.is_some_and(|topic| topic.is_incomplete),
                        topic_key: attached_to
                            .map_or(KeyState::Plain, |topic| connector.encryption().state_of(&topic.settings.key())),
                        dead_letter_topic: dead_letter_topic.map(|topic| DeadLetterTopic {
                            retention_ms: topic.retention_ms,
                            subscriptions: attached.get(&topic.incarnation).copied().unwrap_or_default(),
                            has_transforms: topic.has_transforms,
                        }),
                        is_on_dead_letter_topic: dead_letter_topics.contains(summary.topic.as_str()),
                        stats: stats.clone(),
                        scheduled: item.scheduled,
                        is_throttled: item.is_throttled,
                    };
                    connector.diagnostics.status(subject, &mut observations)
                }
            };
            statuses.insert(summary.queue.incarnation, Arc::new(status));
        }
        tokio::task::yield_now().await;
    }
    Ok(Survey { statuses, nodes: observations.nodes, quotas: observations.quotas, pending: HashSet::new() })
}

/// Runs full diagnoses, and returns those that end within `limit`. One that fails has no status.
async fn diagnose(connector: &Connector, items: Vec<Item>, limit: Duration) -> Vec<(Item, Option<Arc<Status>>)> {
    let one = |item: Item| async move {
        let status = connector
            .diagnostics
            .diagnose(&item.summary.name, Reveal::default())
            .await
            .ok()
            .map(|diagnosis| Arc::new(Status::of(&diagnosis)));
        (item, status)
    };
    stream::iter(items).map(one).buffer_unordered(CONCURRENT_DIAGNOSES).take_until(tokio::time::sleep(limit)).collect().await
}
