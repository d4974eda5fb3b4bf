//! Everything the embedded broker knows, as one state machine: records, topics' indexes, queues and snapshots.
//!
//! [`State`] is changed by live calls (under the broker's lock) and by [`State::replay`] with the records of
//! the log. Both go through the same functions of [`Queue`] and [`TopicLog`].

mod format1;
mod replay;
mod space;
mod stored;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Instant,
};

pub use self::{space::Reclaimed, stored::StoredState};
use super::{
    index::Index,
    keys::KeyStore,
    limits::Limits,
    log::{Location, LogError},
    op::{Recipient, Rescheduling},
};
use crate::broker::{
    Change, Effect, EngineError, Expect, Kind, QueueConfig, QueueRef, Record, SeekTarget, Session, TopicRef,
    common::{outages::Outage, sessions::Sessions},
    queue::{Effects, Need, Queue, SeqSet, SnapshotState, topic_log::TopicLog},
};

/// Delay before the timer retries a queue whose index page could not be read.
const READ_RETRY_MS: u64 = 1000;

/// A queue and what belongs to this process only.
pub struct QueueSlot {
    pub queue: Queue,
    sessions: Sessions,
    due_at_ms: u64,
    /// The queue's part of [`Limits::delivery`].
    memory_bytes: u64,
    /// Its part of [`Limits::sleeping`].
    sleeping_bytes: u64,
    /// The log position of the first lease after recovery: `None` until there is one, and 0 in a queue created since. Nothing is
    /// delivered before it is durable, or the next recovery could skip to the same lease numbers.
    pub first_lease: Option<u64>,
}

impl QueueSlot {
    fn new(queue: Queue) -> Self {
        Self {
            queue,
            sessions: Sessions::default(),
            due_at_ms: u64::MAX,
            memory_bytes: 0,
            sleeping_bytes: 0,
            first_lease: Some(0),
        }
    }
}

type StoredRecord = (u64, Arc<[u8]>);

/// An append that is not durable yet.
struct PendingAppend {
    position: u64,
    topic: u64,
    /// One past the last sequence.
    end: u64,
    /// The queues to wake; `None` for all of the topic's.
    queues: Option<Vec<u64>>,
}

/// The whole state.
#[derive(Default)]
pub struct State {
    pub now_ms: u64,
    pub next_message_id: u64,
    version: u64,
    /// Version and body by kind and name.
    records: BTreeMap<(Kind, String), StoredRecord>,
    pub topics: BTreeMap<u64, TopicLog>,
    pub queues: BTreeMap<u64, QueueSlot>,
    pub snapshots: BTreeMap<u64, SnapshotState>,
    pub index: Index,
    pub keys: KeyStore,
    pub limits: Limits,
    due: BTreeSet<(u64, u64)>,
    pending: VecDeque<PendingAppend>,
    /// When the clock was last looked at, by a clock that nobody sets.
    pub looked_at: Option<Instant>,
    pub lacks_upgrade_time: bool,
    /// The last time at which a record was written because leases expired.
    pub expiry_logged_ms: u64,
    /// The latest outage for which leases have been spared.
    pub last_outage: Option<Outage>,
}

impl State {
    /// The time never goes back, except by [`set_back`](Self::set_back).
    pub fn tick(&mut self, clock_ms: u64) -> u64 {
        self.now_ms = self.now_ms.max(clock_ms);
        self.now_ms
    }

    /// The clock was set back, to `now_ms`: so is whatever waits for a time.
    pub fn set_back(&mut self, now_ms: u64, by_ms: u64) {
        self.now_ms = now_ms;
        self.keys.set_back(by_ms);
        self.due.clear();
        let queues: Vec<u64> = self.queues.keys().copied().collect();
        for queue in queues {
            if let Some(slot) = self.queues.get_mut(&queue) {
                slot.queue.set_back(by_ms);
                slot.due_at_ms = u64::MAX;
            }
            self.reschedule(queue);
        }
    }

    // ---- records

    pub fn record(&self, kind: Kind, name: &str) -> Option<Record> {
        let (version, body) = self.records.get(&(kind, name.to_owned()))?;
        Some(Record { name: name.to_owned(), version: *version, body: bytes::Bytes::from_owner(body.clone()) })
    }

    pub fn records(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Vec<Record> {
        let from = if after > prefix { after } else { prefix };
        self.records
            .range((kind, from.to_owned())..)
            .take_while(|((k, name), _)| *k == kind && name.starts_with(prefix))
            .filter(|((_, name), _)| after.is_empty() || name.as_str() > after)
            .take(limit)
            .map(|((_, name), (version, body))| Record {
                name: name.clone(),
                version: *version,
                body: bytes::Bytes::from_owner(body.clone()),
            })
            .collect()
    }

    pub fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> bool {
        let names = (kind, prefix.to_owned())..(kind, format!("{prefix}{}", char::MAX));
        self.records.len() >= count && self.records.range(names).take(count).count() == count
    }

    /// Whether a change can be carried out. Answers the version it will have.
    pub fn check(&self, change: &Change) -> Result<u64, EngineError> {
        let current = self.records.get(&(change.kind, change.name.clone())).map(|(version, _)| *version);
        match (change.expect, current) {
            (Expect::Absent, None) => {}
            (Expect::Version(expected), Some(version)) if expected == version => {}
            (_, version) => return Err(EngineError::Conflict(version.unwrap_or(0))),
        }
        let topic_open = |topic: &TopicRef| self.topics.get(&topic.incarnation).is_some_and(|t| !t.closed);
        let queue_known = |queue: &QueueRef| self.queues.contains_key(&queue.incarnation);
        let possible = match &change.effect {
            Effect::None | Effect::OpenTopic(_) => true,
            Effect::CloseTopic(topic) => topic_open(topic),
            Effect::OpenQueue(config) => queue_known(&config.queue) || topic_open(&config.topic),
            Effect::DetachQueue(queue) | Effect::CloseQueue(queue) => queue_known(queue),
            Effect::TakeSnapshot { queue, .. } => queue_known(queue),
            Effect::DropSnapshot { snapshot, .. } => self.snapshots.contains_key(snapshot),
        };
        if possible { Ok(self.version + 1) } else { Err(EngineError::Gone) }
    }

    /// Carries out what is due under the settings before a change. It may read index pages, which the change itself does not.
    pub fn prepare_change(&mut self, effect: &Effect) -> Result<(), LogError> {
        match effect {
            Effect::OpenTopic(config) => self.advance_topic(config.topic.incarnation, self.now_ms),
            Effect::OpenQueue(QueueConfig { queue, .. }) | Effect::TakeSnapshot { queue, .. } => {
                self.catch_up(queue.incarnation, self.now_ms)
            }
            _ => Ok(()),
        }
    }

    pub fn change(&mut self, kind: Kind, name: &str, version: u64, body: Option<Arc<[u8]>>, effect: &Effect, fx: &mut Effects) {
        self.version = self.version.max(version);
        match body {
            Some(body) => self.records.insert((kind, name.to_owned()), (version, body)),
            None => self.records.remove(&(kind, name.to_owned())),
        };
        match effect {
            Effect::None => {}
            Effect::OpenTopic(config) => {
                let id = config.topic.incarnation;
                // A publish that was checked against the previous record must not be stored.
                let entry = self.topics.entry(id).and_modify(|log| log.route_version += 1);
                let log = entry.or_insert_with(|| TopicLog::new(config.topic.channel.clone(), None));
                log.set_retention(config.retention_ms);
                if log.closed {
                    self.reopen_topic(id);
                }
            }
            Effect::CloseTopic(topic) => self.close_topic(topic.incarnation),
            Effect::OpenQueue(config) => self.open_queue(name, version, config, fx),
            Effect::DetachQueue(queue) => self.detach_queue(queue.incarnation, fx),
            Effect::CloseQueue(queue) => self.close_queue(queue.incarnation, fx),
            Effect::TakeSnapshot { snapshot, queue } => {
                if let Some(slot) = self.queues.get(&queue.incarnation) {
                    let topic = slot.queue.config.topic.incarnation;
                    if let Some(log) = self.topics.get_mut(&topic) {
                        log.references += 1;
                        self.snapshots.insert(*snapshot, slot.queue.snapshot(topic, log));
                    }
                }
            }
            Effect::DropSnapshot { snapshot, .. } => {
                if let Some(state) = self.snapshots.remove(snapshot) {
                    let topic = state.topic;
                    if let Some(log) = self.topics.get_mut(&topic) {
                        log.references = log.references.saturating_sub(1);
                    }
                    self.forget_topic(topic);
                }
            }
        }
    }

    fn close_topic(&mut self, topic: u64) {
        self.keys.remove_topic(topic);
        if let Some(log) = self.topics.get_mut(&topic) {
            log.closed = true;
            log.attached.clear();
            log.route_version += 1;
            log.set_retention(None);
        }
        self.forget_topic(topic);
    }

    fn reopen_topic(&mut self, topic: u64) {
        let Some(log) = self.topics.get_mut(&topic) else { return };
        log.closed = false;
        for (id, QueueSlot { queue, .. }) in &self.queues {
            if queue.config.topic.incarnation == topic && !queue.detached {
                log.attached.insert(queue.config.queue.subscription_name(), *id);
            }
        }
    }

    /// Drops the index of a deleted topic that nothing refers to.
    fn forget_topic(&mut self, topic: u64) {
        if self.topics.get(&topic).is_some_and(|log| log.closed && log.references == 0)
            && let Some(log) = self.topics.remove(&topic)
        {
            self.index.retain(topic, &log, &SeqSet::default());
        }
    }

    fn open_queue(&mut self, name: &str, version: u64, config: &QueueConfig, fx: &mut Effects) {
        let id = config.queue.incarnation;
        let Some(log) = self.topics.get_mut(&config.topic.incarnation) else { return };
        let now_ms = self.now_ms;
        match self.queues.get_mut(&id) {
            Some(slot) => {
                slot.queue.configure(config.clone(), fx);
                slot.queue.record_version = version;
                slot.queue.active_ms = now_ms;
            }
            None => {
                let mut queue = Queue::new(config.clone(), log);
                queue.active_ms = now_ms;
                log.references += 1;
                log.attached.insert(name.to_owned(), id);
                log.route_version += 1;
                self.queues.insert(id, QueueSlot::new(queue));
            }
        }
    }

    fn detach_queue(&mut self, queue: u64, fx: &mut Effects) {
        let Some(slot) = self.queues.get_mut(&queue) else { return };
        slot.queue.detached = true;
        if let Some(log) = self.topics.get_mut(&slot.queue.config.topic.incarnation) {
            slot.queue.clear(log, fx);
            log.attached.retain(|_, id| *id != queue);
            log.route_version += 1;
        }
        slot.sessions.offer(u64::MAX);
    }

    fn close_queue(&mut self, queue: u64, fx: &mut Effects) {
        self.detach_queue(queue, fx);
        let Some(slot) = self.queues.remove(&queue) else { return };
        slot.sessions.apply(fx);
        self.limits.delivery -= slot.memory_bytes;
        self.limits.sleeping -= slot.sleeping_bytes;
        self.due.remove(&(slot.due_at_ms, queue));
        let topic = slot.queue.config.topic.incarnation;
        if let Some(log) = self.topics.get_mut(&topic) {
            log.references = log.references.saturating_sub(1);
        }
        self.forget_topic(topic);
    }

    // ---- messages

    /// Takes in messages that lie at `locations`.
    pub fn append(
        &mut self,
        topic: u64,
        keys: &[u64],
        filtered: &[(u64, Vec<u32>)],
        recipients: Option<&[Recipient]>,
        published_ms: u64,
        locations: &[Location],
    ) -> u64 {
        let Some(log) = self.topics.get_mut(&topic) else { return 0 };
        // The index is in the order of time, whatever the clock does.
        let published_ms = published_ms.max(log.last_published_ms());
        let first = log.extend(published_ms, locations, keys);
        if let Some(recipients) = recipients {
            for (queue, indexes) in recipients {
                let Some(slot) = self.queues.get_mut(queue) else { continue };
                indexes.runs().for_each(|run| slot.queue.append(log, first + run.start, run.end - run.start, &[], published_ms));
            }
        } else {
            for &queue in log.attached.values() {
                let skip = filtered.iter().find(|(id, _)| *id == queue).map_or(&[][..], |(_, skip)| skip);
                if let Some(slot) = self.queues.get_mut(&queue) {
                    slot.queue.append(log, first, locations.len() as u64, skip, published_ms);
                }
            }
        }
        self.index.evict(topic, log);
        log.next_sequence()
    }

    /// The queues that hold messages of a topic.
    fn queues_of(&self, topic: u64) -> Vec<u64> {
        match self.topics.get(&topic) {
            // A deleted topic lists them no longer.
            Some(log) if log.closed => {
                let of_topic = |slot: &QueueSlot| slot.queue.config.topic.incarnation == topic;
                self.queues.iter().filter(|(_, slot)| of_topic(slot)).map(|(id, _)| *id).collect()
            }
            Some(log) => log.attached.values().copied().collect(),
            None => Vec::new(),
        }
    }

    /// The append at `position` waits for durability before it may be delivered.
    pub fn await_durable(&mut self, position: u64, topic: u64, end: u64, recipients: Option<&[Recipient]>) {
        let queues = recipients.map(|recipients| recipients.iter().map(|(queue, _)| *queue).collect());
        self.pending.push_back(PendingAppend { position, topic, end, queues });
    }

    /// A seek can bring the messages of pending appends into a queue that was not among their recipients.
    fn wake_when_durable(&mut self, queue: u64) {
        self.pending.iter_mut().filter_map(|append| append.queues.as_mut()).for_each(|queues| queues.push(queue));
    }

    /// Everything up to `position` is durable: lets it be delivered. Returns the sessions to wake.
    pub fn durable(&mut self, position: u64) -> Vec<Arc<Session>> {
        let mut sessions = Vec::new();
        while self.pending.front().is_some_and(|append| append.position <= position)
            && let Some(PendingAppend { topic, end, queues, .. }) = self.pending.pop_front()
        {
            let Some(log) = self.topics.get_mut(&topic) else { continue };
            log.visible_end = log.visible_end.max(end);
            for queue in queues.unwrap_or_else(|| self.queues_of(topic)) {
                sessions.extend(self.choose_sessions(queue).cloned());
                self.reschedule(queue);
            }
        }
        sessions
    }

    /// As [`at`](Self::at), and counts as use of the queue.
    pub fn used(
        &mut self,
        queue: u64,
        need: Need<'_>,
        now_ms: u64,
        fx: &mut Effects,
    ) -> Result<(&mut Queue, &TopicLog), EngineError> {
        let (queue, log) = self.at(queue, need, now_ms, fx)?;
        queue.active_ms = now_ms;
        Ok((queue, log))
    }

    /// The queue and its topic's index, prepared for an operation at `now_ms`.
    pub fn at(
        &mut self,
        queue: u64,
        need: Need<'_>,
        now_ms: u64,
        fx: &mut Effects,
    ) -> Result<(&mut Queue, &TopicLog), EngineError> {
        while !self.prepare(queue, need, now_ms, fx)? {}
        self.queue(queue)
    }

    pub fn queue(&mut self, queue: u64) -> Result<(&mut Queue, &TopicLog), EngineError> {
        let slot = self.queues.get_mut(&queue).ok_or(EngineError::Gone)?;
        let log = self.topics.get(&slot.queue.config.topic.incarnation).ok_or(EngineError::Gone)?;
        Ok((&mut slot.queue, log))
    }

    /// One round of [`Queue::prepare`] and loading. Returns whether the queue, if it exists, is ready for the operation.
    pub fn prepare(&mut self, queue: u64, need: Need<'_>, now_ms: u64, fx: &mut Effects) -> Result<bool, LogError> {
        let Some(slot) = self.queues.get_mut(&queue) else { return Ok(true) };
        let topic = slot.queue.config.topic.incarnation;
        let Some(log) = self.topics.get_mut(&topic) else { return Ok(true) };
        self.limits.apply(&mut slot.queue, slot.memory_bytes);
        let mut missing = slot.queue.prepare(log, need, now_ms, fx);

        // These need no record, because recovery prepares the queue in the same way.
        let removals = slot.queue.due_removals();
        if !removals.is_empty() {
            missing = slot.queue.prepare(log, Need::Settle(&removals), now_ms, fx);
            if missing.is_empty() {
                slot.queue.remove_all(log, removals, fx);
                missing = slot.queue.prepare(log, need, now_ms, fx);
            }
        }

        if let Err(error) = self.index.load(topic, log, &missing) {
            self.settle_in_background(queue, std::mem::take(fx));
            return Err(error);
        }
        Ok(missing.is_empty())
    }

    /// Carries out what is due in one queue.
    fn catch_up(&mut self, queue: u64, now_ms: u64) -> Result<(), LogError> {
        let mut fx = Effects::default();
        while !self.prepare(queue, Need::Nothing, now_ms, &mut fx)? {}
        self.settle_in_background(queue, fx);
        Ok(())
    }

    /// Carries out what is due in every queue and topic, before the clock is set back.
    pub fn catch_up_all(&mut self, now_ms: u64) -> Result<(), LogError> {
        self.queues.keys().copied().collect::<Vec<_>>().into_iter().try_for_each(|queue| self.catch_up(queue, now_ms))?;
        self.topics.keys().copied().collect::<Vec<_>>().into_iter().try_for_each(|topic| self.advance_topic(topic, now_ms))
    }

    /// [`settle_effects`](Self::settle_effects), leaving it to the timer to announce dead letters.
    pub fn settle_in_background(&mut self, queue: u64, fx: Effects) {
        if let Some(slot) = self.queues.get_mut(&queue).filter(|_| fx.dead) {
            slot.queue.announce_dead();
        }
        self.settle_effects(queue, fx);
    }

    /// Packs the queues that exceed their memory limit: the limit may have shrunk, or an earlier release may have stored them.
    pub fn pack_throttled(&mut self) {
        let mut packed = Vec::new();
        for (id, slot) in &mut self.queues {
            self.limits.apply(&mut slot.queue, slot.memory_bytes);
            if slot.queue.is_memory_limited() {
                slot.queue.pack_all();
                packed.push((*id, !slot.queue.is_memory_limited()));
            }
        }
        for (queue, available) in packed {
            self.settle_effects(queue, Effects { available, ..Effects::default() });
        }
    }

    /// Limits the loaded blocks of all topics together.
    pub fn shrink_caches(&mut self) {
        self.index.evict_all(&mut self.topics);
    }

    // ---- sessions and time

    pub fn attach(&mut self, queue: u64, session: &Arc<Session>) {
        if let Some(slot) = self.queues.get_mut(&queue) {
            slot.sessions.attach(session.clone());
            slot.queue.session(session.id, true);
        }
        session.wake();
    }

    pub fn detach(&mut self, queue: u64, session: &Arc<Session>) {
        if let Some(slot) = self.queues.get_mut(&queue) {
            slot.queue.session(session.id, false);
            slot.queue.active_ms = self.now_ms;
            slot.sessions.detach(session.id);
        }
        // It may have been woken for something it will not fetch now.
        self.offer(queue);
    }

    /// The session gives up its turn until it leases again.
    pub fn rest(&mut self, queue: u64, session: &Arc<Session>) {
        if let Some(slot) = self.queues.get_mut(&queue) {
            slot.sessions.stop_waiting(session.id);
        }
        self.offer(queue);
    }

    /// The session got less than it wanted: it waits its turn.
    pub fn wait(&mut self, queue: u64, session: &Session) {
        if let Some(slot) = self.queues.get_mut(&queue) {
            slot.sessions.wait(session.id);
        }
    }

    /// Sessions that wait for something to lease.
    pub fn waiting(&self, queue: u64) -> usize {
        self.queues.get(&queue).map_or(0, |slot| slot.sessions.waiting())
    }

    /// Wakes as many waiting sessions as there is work for.
    pub fn offer(&mut self, queue: u64) {
        self.choose_sessions(queue).for_each(|session| session.wake());
    }

    fn choose_sessions(&mut self, queue: u64) -> impl Iterator<Item = &Arc<Session>> {
        let slot = self.queues.get_mut(&queue).filter(|slot| slot.sessions.waiting() > 0);
        let chosen = slot.and_then(|slot| {
            let log = self.topics.get(&slot.queue.config.topic.incarnation)?;
            Some(slot.sessions.choose(slot.queue.available(log)))
        });
        chosen.into_iter().flatten()
    }

    /// Passes on what a queue operation did to others. Answers whether there are dead letters.
    pub fn settle_effects(&mut self, queue: u64, fx: Effects) -> bool {
        if let Some(slot) = self.queues.get_mut(&queue) {
            slot.sessions.apply(&fx);
            let before = std::mem::replace(&mut slot.memory_bytes, slot.queue.memory_bytes());
            self.limits.delivery = self.limits.delivery + slot.memory_bytes - before;

            let before = std::mem::replace(&mut slot.sleeping_bytes, slot.queue.sleeping_bytes());
            self.limits.sleeping = self.limits.sleeping + slot.sleeping_bytes - before;
        }
        if fx.available {
            self.offer(queue);
        }
        self.reschedule(queue);
        fx.dead
    }

    fn reschedule(&mut self, queue: u64) {
        let Some(slot) = self.queues.get_mut(&queue) else { return };
        // A later time than the one noted is left alone: a spurious look is cheaper than moving the note at every call.
        if let Some(at) = slot.queue.next_due_ms().filter(|at| *at < slot.due_at_ms) {
            self.due.remove(&(slot.due_at_ms, queue));
            slot.due_at_ms = at;
            self.due.insert((at, queue));
        }
    }

    /// When something is due next.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.due.first().map(|(at, _)| *at)
    }

    /// The queues that [`advance`](Self::advance) would look at by a time.
    pub fn due_queues(&self, by_ms: u64) -> Vec<u64> {
        self.due.iter().take_while(|(at, _)| *at <= by_ms).map(|(_, queue)| *queue).collect()
    }

    /// Carries out what is due everywhere. Answers the queues with dead letters.
    pub fn advance(&mut self, now_ms: u64) -> Vec<QueueRef> {
        let mut dead = Vec::new();
        while let Some((at, queue)) = self.due.first().copied().filter(|(at, _)| *at <= now_ms) {
            self.due.remove(&(at, queue));
            if let Some(slot) = self.queues.get_mut(&queue) {
                slot.due_at_ms = u64::MAX;
            }
            let mut fx = Effects::default();
            match self.prepare(queue, Need::Nothing, now_ms, &mut fx) {
                Ok(ready) => {
                    if self.settle_effects(queue, fx) {
                        dead.extend(self.queues.get(&queue).map(|slot| slot.queue.config.queue.clone()));
                    }
                    if !ready {
                        // The queue is still due. Other calls get the lock between two page reads.
                        break;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot read an index page to expire messages");
                    if let Some(slot) = self.queues.get_mut(&queue) {
                        self.due.remove(&(slot.due_at_ms, queue));
                        slot.due_at_ms = now_ms + READ_RETRY_MS;
                        self.due.insert((slot.due_at_ms, queue));
                    }
                }
            }
        }
        dead
    }

    /// Seeks a queue that was prepared for it.
    pub fn seek(&mut self, queue: u64, target: SeekTarget, now_ms: u64, fx: &mut Effects) -> Result<(), EngineError> {
        self.wake_when_durable(queue);
        let slot = self.queues.get_mut(&queue).ok_or(EngineError::Gone)?;
        slot.queue.active_ms = now_ms;
        let topic = slot.queue.config.topic.incarnation;
        let log = self.topics.get_mut(&topic).ok_or(EngineError::Gone)?;
        match target {
            SeekTarget::Time(time_ms) => slot.queue.seek_time(log, time_ms, now_ms, fx),
            SeekTarget::Snapshot(snapshot) => {
                let state = self.snapshots.get(&snapshot).filter(|s| s.topic == topic).ok_or(EngineError::Gone)?;
                slot.queue.seek_snapshot(log, state, fx);
            }
        }
        Ok(())
    }

    /// Changes a queue that was prepared for it.
    pub fn apply_rescheduling(&mut self, queue: u64, change: &Rescheduling, fx: &mut Effects) {
        self.wake_when_durable(queue);
        let Some(slot) = self.queues.get_mut(&queue) else { return };
        let Some(log) = self.topics.get_mut(&slot.queue.config.topic.incarnation) else { return };
        match change {
            Rescheduling::Wake => slot.queue.wake_deferred(fx),
            Rescheduling::SeekExcept(skipped) => slot.queue.seek_except(log, skipped, self.now_ms, fx),
        }
    }

    /// What ran out before this time was counted by an earlier process, if by any.
    pub fn count_from(&mut self, now_ms: u64) {
        self.queues.values_mut().for_each(|slot| slot.queue.count_from(now_ms));
    }
}
