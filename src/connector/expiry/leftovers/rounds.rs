//! The leader's rounds. In them, each subscription to which the labels apply is at one of these stages:
//!
//! ```text
//!  first seen ──► Active ── no new use, and no lease ──► Idle ── at its deadline ──► deleted
//!                   ▲                                     │
//!                   └──── a use, or a lease after all ────┘
//! ```
//!
//! Only the broker knows of leases, and a lease can end unnoticed between two rounds. The period therefore starts with the round
//! that finds the subscription idle, which is at most two rounds after its last use.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{StreamExt, future::ready, stream};
use tokio::{
    sync::broadcast::Receiver,
    time::{Instant, MissedTickBehavior, interval},
};

use super::Labelled;
use crate::{
    audit::{self, method},
    broker::{EngineError, Event, Kind, Record, engine::pages::Pages},
    connector::{
        ConnectorError, SubscriptionEntry,
        catalog::pending_events,
        cluster::liveness::Instance,
        expiry::{Expiry, report},
        observer::uses::Use,
        record,
        resources::undo::{self, LEFTOVER_ACTOR},
    },
    rules::expiry::{Interruptions, LastUse},
};

/// Three of these and a deletion fit into the minute that may follow a period.
const ROUND: Duration = Duration::from_secs(10);
/// A longer time without a complete round is a disturbance: a node or the broker has not replied, or the clock has jumped.
const MAX_GAP_MS: u64 = 60_000;
/// Each can take a connection to the broker from deliveries.
const CONCURRENT_CHECKS: usize = 4;
/// After changes of more topics than this, one listing is cheaper than reading each.
const MAX_SINGLE_READS: usize = 100;

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Active,
    Idle,
}

struct Watched {
    /// Holding it keeps this node from forgetting what the others have reported.
    memory: Arc<Use>,
    stage: Stage,
    /// As of the previous round.
    unused_since_ms: u64,
}

/// A subscription about which the broker must be asked.
struct Check {
    topic: Arc<Labelled>,
    entry: Arc<SubscriptionEntry>,
    /// `Idle` if its deadline has passed.
    stage: Stage,
}

/// What the leader keeps from one round to the next.
#[derive(Default)]
pub(in crate::connector::expiry) struct Rounds {
    /// `None` if the topics must be listed.
    events: Option<Receiver<Event>>,
    topics: HashMap<String, Arc<Labelled>>,
    /// By incarnation.
    watched: HashMap<u64, Watched>,
    nodes: BTreeSet<Instance>,
    completed_ms: Option<u64>,
    disturbed_ms: u64,
}

/// Lists the topics once, and then makes no call while none has the labels or changes.
#[tracing::instrument(name = "leftovers", skip_all)]
pub(in crate::connector::expiry) async fn run(expiry: Weak<Expiry>) {
    let mut ticks = interval(ROUND);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let slept_at = Instant::now();
        ticks.tick().await;
        let Some(expiry) = expiry.upgrade() else { return };

        expiry.membership.stranding.watch_clock();

        // The node was frozen, which on the embedded broker is an outage. `MAX_GAP_MS` allows for slow rounds, so it misses a short one.
        if slept_at.elapsed() > 2 * ROUND {
            expiry.membership.note_disturbance();
        }

        match expiry.remove_leftovers().await {
            Err(ConnectorError::Unavailable(cause)) => tracing::debug!(cause, "cannot check for leftover subscriptions"),
            outcome => report(outcome),
        }
    }
}

impl Expiry {
    /// Runs one round, if this node is the leader.
    pub(in crate::connector) async fn remove_leftovers(&self) -> Result<(), ConnectorError> {
        let rounds = &mut *self.rounds.lock().await;
        if !self.membership.leadership.is_leader() {
            *rounds = Rounds::default();
            return Ok(());
        }

        // A node without a current heartbeat cannot tell which others are running.
        if self.broker.capabilities().multiple_nodes && !self.membership.is_settled() {
            return Ok(());
        }

        let until = Instant::now() + ROUND;
        rounds.follow_topics(self).await?;
        let mut checks = rounds.ask_nodes(self).await?;
        self.spare_targets_of_undo(&mut checks).await?;

        // What is left over waits for the next round, so that the nodes are asked in time.
        let checks = stream::iter(checks).take_while(|_| ready(Instant::now() < until));
        let nodes = &rounds.nodes;
        let checked =
            checks.map(|check| async move { (check.entry.queue.incarnation, self.check_leftover(&check, nodes).await) });
        let results: Vec<_> = checked.buffer_unordered(CONCURRENT_CHECKS).boxed().collect().await;

        let mut outcome = Ok(());
        for (incarnation, result) in results {
            match (result, rounds.watched.get_mut(&incarnation)) {
                (Ok(Some((stage, unused_since_ms))), Some(watched)) => watched.enter(stage, unused_since_ms),
                (Ok(_), _) => {}
                (Err(error), _) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Call after the rounds have ended. A single node needs the record only for topics that have the labels.
    pub(in crate::connector) async fn record_clean_stop(&self) -> Result<(), ConnectorError> {
        if self.broker.capabilities().multiple_nodes {
            return Ok(());
        }

        let rounds = &mut *self.rounds.lock().await;
        rounds.follow_topics(self).await?;
        if rounds.topics.is_empty() { Ok(()) } else { self.membership.stranding.note_clean_stop().await }
    }

    /// The rest of an interrupted undo needs its target. Deleting that would also be the change that a repeated command selects.
    async fn spare_targets_of_undo(&self, checks: &mut Vec<Check>) -> Result<(), ConnectorError> {
        if checks.iter().all(|check| check.stage == Stage::Active) {
            return Ok(());
        }

        for record in self.resources.undo.list_records().await? {
            let undo::Stage::Restoring { target } = &record.change.stage else { continue };
            for check in checks.extract_if(.., |check| check.entry.subscription.name.as_str() == target) {
                self.resources.uses.record_use(check.entry.queue.incarnation);
            }
        }
        Ok(())
    }

    /// Deletes the subscription if it has expired. Otherwise, returns its stage and the start of its period if they have changed.
    async fn check_leftover(&self, check: &Check, nodes: &BTreeSet<Instance>) -> Result<Option<(Stage, u64)>, ConnectorError> {
        let Check { topic, entry, stage } = check;
        let subscription = &entry.subscription;

        let now_ms = self.broker.now_ms();
        let stored_ms = match self.stored_use_ms(subscription, |_| true).await {
            Err(EngineError::Gone) => return Ok(None),
            stored_ms => stored_ms?,
        };
        if stored_ms >= now_ms {
            self.resources.uses.record_use(subscription.incarnation);
            return Ok(Some((Stage::Active, now_ms)));
        }
        if *stage == Stage::Active {
            return Ok(Some((Stage::Idle, now_ms)));
        }
        if stored_ms.saturating_add(topic.expiry.period_ms) > now_ms {
            return Ok(Some((Stage::Idle, stored_ms)));
        }

        let delete = self.resources.subscriptions.delete_at_if(subscription, entry.version, self.has_expired(check, nodes));
        self.resources
            .auditor
            .expire(method::DELETE_SUBSCRIPTION, subscription.name.as_str(), audit::acting_as(LEFTOVER_ACTOR, delete))
            .await?;
        Ok(None)
    }

    /// The last check, because keeping the backlog for an undo takes time. `nodes` have replied in this round.
    async fn has_expired(&self, Check { topic, entry, .. }: &Check, nodes: &BTreeSet<Instance>) -> Result<bool, ConnectorError> {
        let now_ms = self.broker.cleanup_ms().await?;
        let current =
            self.resources.catalog.read(Kind::Topic, topic.name.as_str()).await?.and_then(|(stored, _)| Labelled::of(&stored));
        let known = self.known_uses(vec![entry.queue.incarnation]).await?;

        let deadline_ms = topic.expiry.deadline_ms(known.of(entry.queue.incarnation), known.interruptions);
        let is_certain = current.as_ref() == Some(&**topic) && known.gaps.is_empty() && known.nodes.is_superset(nodes);
        let has_expired = is_certain && deadline_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms);

        if has_expired {
            tracing::info!("removing the subscription {}, which expired by the labels of its topic", entry.subscription.name);
        }
        Ok(has_expired)
    }
}

impl Watched {
    fn enter(&mut self, stage: Stage, unused_since_ms: u64) {
        self.memory.learn(LastUse { doubt_ms: unused_since_ms, ..LastUse::default() });
        self.stage = stage;
        self.unused_since_ms = unused_since_ms.max(self.unused_since_ms);
    }

    /// Returns whether there has been a use since the previous round.
    fn observe(&mut self, last: LastUse) -> bool {
        self.memory.learn(last);

        let was_used = last.is_open || last.unused_since_ms() > self.unused_since_ms;
        if was_used {
            self.enter(Stage::Active, last.unused_since_ms());
        }
        was_used
    }
}

impl Rounds {
    /// After a failure, the next call lists the topics again.
    async fn follow_topics(&mut self, expiry: &Expiry) -> Result<(), ConnectorError> {
        let broker = expiry.broker.as_ref();
        let mut must_list = self.events.is_none();
        let mut events = self.events.take().unwrap_or_else(|| broker.events());

        let mut changed = HashSet::new();
        for event in pending_events(&mut events) {
            match event {
                Event::RecordChanged { kind: Kind::Topic, name } => _ = changed.insert(name),
                Event::Reset => must_list = true,
                _ => {}
            }
        }

        if must_list || changed.len() > MAX_SINGLE_READS {
            self.topics.clear();
            let mut records = Pages::new(broker, Kind::Topic, "projects/");
            while let Some(found) = records.next_record().await? {
                self.note_topic(&found);
            }
        } else {
            for name in changed {
                self.topics.remove(&name);
                if let Some(found) = broker.get(Kind::Topic, &name).await? {
                    self.note_topic(&found);
                }
            }
        }

        self.events = Some(events);
        Ok(())
    }

    fn note_topic(&mut self, found: &Record) {
        if let Some(topic) = record::decode(found).ok().as_ref().and_then(Labelled::of) {
            self.topics.insert(found.name.clone(), Arc::new(topic));
        }
    }

    /// Returns the subscriptions to check, the longest unused first. There are none unless every node has replied.
    async fn ask_nodes(&mut self, expiry: &Expiry) -> Result<Vec<Check>, ConnectorError> {
        let mut candidates = Vec::new();
        for topic in self.topics.values() {
            candidates.extend(expiry.candidates(topic).await?.into_iter().map(|entry| (topic.clone(), entry)));
        }
        if candidates.is_empty() {
            *self = Self { events: self.events.take(), topics: std::mem::take(&mut self.topics), ..Self::default() };
            return Ok(Vec::new());
        }

        let known = expiry.known_uses(candidates.iter().map(|(_, entry)| entry.queue.incarnation).collect()).await?;
        let now_ms = expiry.broker.now_ms();
        if !known.gaps.is_empty() {
            tracing::debug!(gaps = ?known.gaps, "no subscription can expire by its topic's labels");
            return Ok(Vec::new());
        }

        // Tests move the emulator's clock in order to see subscriptions expire.
        let has_gap = |completed_ms: u64| now_ms.abs_diff(completed_ms) > MAX_GAP_MS && !expiry.options.emulator;
        if self.completed_ms.replace(now_ms).is_some_and(has_gap) || !known.nodes.is_superset(&self.nodes) {
            expiry.membership.note_disturbance();
        }
        self.nodes.clone_from(&known.nodes);

        let disturbed_ms = known.interruptions.disturbed_ms.max(expiry.membership.disturbed_ms());
        let interruptions = Interruptions { disturbed_ms, ..known.interruptions };
        if std::mem::replace(&mut self.disturbed_ms, disturbed_ms) < disturbed_ms && !self.watched.is_empty() {
            tracing::info!("the periods of expiry start again, because a node has started, stopped or lost the broker");
        }

        let mut earlier = std::mem::take(&mut self.watched);
        let mut checks = Vec::new();
        for (topic, entry) in candidates {
            let incarnation = entry.queue.incarnation;
            let mut last = known.of(incarnation);

            // Its earlier use is unknown, or it has just stopped being exempt.
            let mut watched = earlier.remove(&incarnation).unwrap_or_else(|| {
                last.doubt_ms = now_ms;
                Watched { memory: expiry.observer.uses.of(incarnation, now_ms), stage: Stage::Active, unused_since_ms: 0 }
            });

            let is_due = topic.expiry.deadline_ms(last, interruptions).is_some_and(|deadline_ms| deadline_ms <= now_ms);
            if !watched.observe(last) && (watched.stage == Stage::Active || is_due) {
                checks.push((watched.unused_since_ms, Check { topic, entry, stage: watched.stage }));
            }
            self.watched.insert(incarnation, watched);
        }

        checks.sort_by_key(|(unused_since_ms, _)| *unused_since_ms);
        Ok(checks.into_iter().map(|(_, check)| check).collect())
    }
}
