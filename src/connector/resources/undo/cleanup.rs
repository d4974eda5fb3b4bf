//! Ends the keeping of changes: at their deadline, after an interruption, and when the broker needs the space.
//!
//! Every node follows the records, because any node can find the broker full. Only the leader does the rest.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::broadcast::error::RecvError,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::{PREFIX, RecordedChange, Undo, usage::Usage};
use crate::{
    broker::{
        Engine, EngineError, Event, Holders, Kind, Record, TopicRef,
        engine::{
            bulk::{Bulk, Load},
            pages::Pages,
        },
    },
    connector::{
        ConnectorError,
        cluster::membership::Leadership,
        resources::{Resources, records::Records, topics::Topics},
        supervisor::Supervisor,
    },
};

const PERIOD: Duration = Duration::from_secs(1);
/// A change that has not taken effect this long after its record was last written has failed.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(60);
/// The broker is near its limit if it has less free space than this fraction of the kept bytes. One eviction frees that much.
pub(super) const HEADROOM_DIVISOR: u64 = 4;
/// Engines free space in the background, so the effect of one eviction is not visible sooner.
const EVICTION_INTERVAL: Duration = Duration::from_secs(4);
/// How long a publish waits for evictions, and how long after the last one it can expect free space.
const SPACE_TIMEOUT: Duration = Duration::from_secs(30);
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Removes what is kept, measures it, and makes space for publishes.
pub(crate) struct Cleanup {
    broker: Arc<dyn Engine>,
    pub(super) records: Arc<Records>,
    pub(super) undo: Arc<Undo>,
    pub(super) topics: Arc<Topics>,
    /// When this node last knew of kept messages, by [shard](Bulk::shard_of).
    held_at: Mutex<HashMap<String, Instant>>,
    /// The shards for which a publish on this node is waiting.
    full: Mutex<HashSet<String>>,
    bytes: Mutex<BTreeMap<String, u64>>,
}

impl Cleanup {
    pub(in crate::connector) fn new(resources: &Resources) -> Self {
        Self {
            broker: resources.broker.clone(),
            records: resources.records.clone(),
            undo: resources.undo.clone(),
            topics: resources.topics.clone(),
            held_at: Mutex::default(),
            full: Mutex::default(),
            bytes: Mutex::default(),
        }
    }

    pub(in crate::connector) fn start(self: &Arc<Self>, supervisor: &Supervisor) {
        let cleanup = Arc::downgrade(self);
        let leadership = supervisor.membership.leadership.clone();
        supervisor.spawn_service("undo", move || run(cleanup.clone(), leadership.clone()));
    }

    /// The bytes of the messages that each project keeps for undo, as last measured.
    pub(crate) fn kept_bytes(&self) -> BTreeMap<String, u64> {
        self.bytes.lock().clone()
    }

    /// Call after the broker has rejected a publish as full, with the time of its first rejection. Returns whether to try again,
    /// because kept messages are making way for it.
    pub(in crate::connector) async fn wait_for_kept_space(&self, topic: &TopicRef, rejected_at: Instant) -> bool {
        let shard = self.broker.bulk().shard_of(topic);
        let is_holding = self.held_at.lock().get(&shard).is_some_and(|held_at| held_at.elapsed() < SPACE_TIMEOUT);
        if !is_holding || rejected_at.elapsed() > SPACE_TIMEOUT {
            return false;
        }

        self.full.lock().insert(shard);
        sleep(SPACE_POLL_INTERVAL).await;
        true
    }

    /// Does what an interrupted request has left undone.
    async fn conclude(&self, pending: &RecordedChange, age: Duration) -> Result<(), ConnectorError> {
        if !self.undo.has_happened(pending).await? {
            return if age > ABANDONED_AFTER { self.undo.remove_change(pending).await.map(drop) } else { Ok(()) };
        }

        let Some(mut record) = self.undo.read_unchanged(pending).await? else { return Ok(()) };

        // The snapshot has also received what was published since.
        if let Some((_, bytes)) = &mut record.change.backlog {
            let holders = Holders { snapshots: vec![pending.id()], ..Holders::none(pending.topic()) };
            *bytes = self.broker.held_bytes(&holders).await?.max(*bytes);
        }
        self.undo.confirm_change(record).await.map(drop)
    }

    async fn expire(&self, change: &RecordedChange) -> Result<(), ConnectorError> {
        if change.snapshot.expire_time_ms <= self.broker.cleanup_ms().await? {
            self.abandon_undo(change).await?;
            self.undo.remove_change(change).await?;
        }
        Ok(())
    }
}

/// What the loop keeps from one round to the next.
struct Rounds {
    /// By record name, each with the time at which this node first saw its version.
    records: HashMap<String, (RecordedChange, Instant)>,
    must_reload: bool,
    next_eviction: Instant,
    /// When to count the records again, if there is a new one. That can read every subscription, so it waits for more.
    next_count: Option<Instant>,
}

/// Makes no call while nothing is kept.
#[tracing::instrument(name = "undo", skip_all)]
async fn run(cleanup: Weak<Cleanup>, leadership: Leadership) {
    let Some(mut events) = cleanup.upgrade().map(|cleanup| cleanup.broker.events()) else { return };
    let mut rounds = Rounds { records: HashMap::new(), must_reload: true, next_eviction: Instant::now(), next_count: None };
    let mut usage = Usage::default();
    let mut ticks = interval(PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let changed = tokio::select! {
            _ = ticks.tick(), if rounds.must_reload || !rounds.records.is_empty() => None,
            event = events.recv() => match event {
                Ok(Event::RecordChanged { kind: Kind::Snapshot, name }) if name.starts_with(PREFIX) => Some(name),
                Ok(Event::Reset) | Err(RecvError::Lagged(_)) => {
                    rounds.must_reload = true;
                    continue;
                }
                Ok(_) => continue,
                Err(RecvError::Closed) => return,
            },
        };

        let Some(cleanup) = cleanup.upgrade() else { return };
        let bulk = cleanup.broker.bulk();
        let is_round = changed.is_none();
        let outcome = match changed {
            Some(name) => rounds.reread(&cleanup, bulk, name).await,
            None => rounds.round(&cleanup, bulk, leadership.is_leader()).await,
        };
        if let Err(error) = outcome {
            tracing::debug!(%error, "cannot clean up the records for undo");
        }

        // No round follows the removal of the last record.
        if is_round || rounds.records.is_empty() {
            let changes = rounds.records.values().map(|(change, _)| change).collect();
            let bytes = usage.measure(cleanup.broker.as_ref(), changes).await;
            *cleanup.bytes.lock() = bytes;
        }
    }
}

impl Rounds {
    fn note(&mut self, found: &Record, earlier: Option<(RecordedChange, Instant)>) {
        if earlier.is_none() {
            self.next_count.get_or_insert_with(|| Instant::now() + EVICTION_INTERVAL);
        }

        let seen_at = earlier.filter(|(earlier, _)| earlier.version == found.version).map_or_else(Instant::now, |(_, at)| at);
        match RecordedChange::decode(found) {
            Ok(change) => _ = self.records.insert(found.name.clone(), (change, seen_at)),
            Err(error) => tracing::error!("{}", error.internal().unwrap_or_default()),
        }
    }

    async fn reread(&mut self, cleanup: &Cleanup, bulk: &dyn Bulk, name: String) -> Result<(), ConnectorError> {
        let found = cleanup.broker.get(Kind::Snapshot, &name).await.inspect_err(|_| self.must_reload = true)?;
        let earlier = self.records.remove(&name);
        if let Some(found) = found {
            self.note(&found, earlier);
        }

        if let Some((change, _)) = self.records.get(&name).filter(|(change, _)| change.takes_space()) {
            cleanup.held_at.lock().insert(bulk.shard_of(&change.topic()), Instant::now());
        }
        Ok(())
    }

    async fn reload(&mut self, cleanup: &Cleanup) -> Result<(), ConnectorError> {
        let mut earlier = std::mem::take(&mut self.records);
        let mut pages = Pages::new(cleanup.broker.as_ref(), Kind::Snapshot, PREFIX);
        while let Some(found) = pages.next_record().await? {
            self.note(&found, earlier.remove(&found.name));
        }

        self.must_reload = false;
        Ok(())
    }

    /// One record that cannot be removed does not keep the others.
    async fn round(&mut self, cleanup: &Cleanup, bulk: &dyn Bulk, is_leader: bool) -> Result<(), ConnectorError> {
        if self.must_reload {
            self.reload(cleanup).await?;
        }

        let mut outcome = self.make_space(cleanup, bulk, is_leader).await;
        if !is_leader {
            return outcome;
        }

        let mut remaining = Vec::new();
        for (change, seen_at) in self.records.values() {
            if change.snapshot.expire_time_ms <= cleanup.broker.now_ms() {
                outcome = outcome.and(cleanup.expire(change).await);
                continue;
            }

            if change.is_pending() && seen_at.elapsed() > PERIOD {
                outcome = outcome.and(cleanup.conclude(change, seen_at.elapsed()).await);
            }
            remaining.push(change);
        }

        if self.next_count.is_some_and(|due| due <= Instant::now()) {
            cleanup.remove_excess_changes(remaining).await?;
            self.next_count = None;
        }
        outcome
    }

    /// Evicts the oldest messages of each shard that is near its limit. Those of leftover subscriptions go first. Those of a running undo
    /// go only for a waiting publish, and last.
    async fn make_space(&mut self, cleanup: &Cleanup, bulk: &dyn Bulk, is_leader: bool) -> Result<(), ConnectorError> {
        let mut by_shard = HashMap::<String, Vec<&RecordedChange>>::new();
        for (change, _) in self.records.values().filter(|(change, _)| change.takes_space()) {
            by_shard.entry(bulk.shard_of(&change.topic())).or_default().push(change);
        }

        let now = Instant::now();
        cleanup.held_at.lock().extend(by_shard.keys().map(|shard| (shard.clone(), now)));
        let full = std::mem::take(&mut *cleanup.full.lock());
        if now < self.next_eviction {
            return Ok(());
        }

        for (shard, mut holders) in by_shard {
            let is_full = full.contains(&shard);
            holders.retain(|change| is_full || (is_leader && !change.is_restoring()));
            holders.sort_by_key(|change| (change.is_restoring(), change.eviction_order()));
            let Some(&oldest) = holders.first() else { continue };

            let headroom = distinct_bytes(&holders) / HEADROOM_DIVISOR;
            let loads = [(oldest.topic(), Load { bytes: headroom, delivered_bytes: headroom, ..Load::default() })];
            if is_full || matches!(bulk.check_space(&loads).await, Err(EngineError::Full(_))) {
                let to_free = holders.iter().map(|change| change.bytes()).sum::<u64>() / HEADROOM_DIVISOR;

                // Without the leftovers, the other changes may fit.
                if oldest.is_leftover() && !oldest.is_restoring() {
                    holders.retain(|change| change.is_leftover() && !change.is_restoring());
                }
                holders.truncate(count_to_free(&holders, to_free));
                cleanup.undo.evict_changes(&holders, "the broker is near its limit").await?;
                self.next_eviction = Instant::now() + EVICTION_INTERVAL;
                bulk.reclaim(&[]).await?;
            }
        }
        Ok(())
    }
}

/// The leftovers of a topic have mostly the same messages, so only the largest counts.
fn distinct_bytes(changes: &[&RecordedChange]) -> u64 {
    let mut by_holder = HashMap::<u64, u64>::new();
    for change in changes {
        let holder = if change.is_leftover() { change.snapshot.topic_incarnation } else { change.id() };
        let bytes = by_holder.entry(holder).or_default();
        *bytes = change.bytes().max(*bytes);
    }
    by_holder.values().sum()
}

/// How many of the first records, at least one, add up to `bytes`.
fn count_to_free(changes: &[&RecordedChange], bytes: u64) -> usize {
    let mut freed = 0;
    let last = changes.iter().position(|change| {
        freed += change.bytes();
        freed >= bytes
    });
    last.map_or(changes.len(), |last| last + 1)
}
