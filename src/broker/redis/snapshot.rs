//! Snapshots, and seeks that need more than the queue's own index.
//!
//! A snapshot lies in its topic's slot: copies of the messages that were unacknowledged, and the last message id before it;
//! from then on the topic's log keeps everything. A queue is moved to a snapshot, or to a time that the topic's retention
//! reaches, by a plan: which of its own entries stay and with which messages, and what is copied in (see `lua/seek.lua`). No
//! step of it keeps Redis for longer than some milliseconds.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use redis::{Cmd, Value, cmd};

use super::{
    chunk::{Chunk, Entry},
    codec::{Reader, Set, foreign_data},
    connection::Request,
    library::function,
    node::{NEVER, Node, array, bytes},
    queue::{QueueView, topic_key},
    slots::slot_of,
};
use crate::broker::{EngineError, Filter, QueueRef, SeekTarget, TopicRef};

/// Entries read at once: a few megabytes of descriptions at most.
const PAGE: usize = 500;
/// Payloads copied at once.
const COPY_BATCH: usize = 32;
/// Entries that are looked at before others get their turn on this thread.
const TURN: usize = 16;
/// A plan that is not carried out within this is forgotten with what was copied for it.
const PLAN_LIFE_MS: u64 = 600_000;
/// How long a seek waits for another one of the subscription, after which that is taken for broken off, and how often it looks.
const TURN_PATIENCE: Duration = Duration::from_secs(10);
const TURN_PAUSE: Duration = Duration::from_millis(20);
/// How often a snapshot is begun anew because a seek has put another index in the place of the one that was copied.
const SNAPSHOT_TRIES: usize = 10;

/// A queue as a survey found it.
struct Survey {
    next_seq: u64,
    cursor: u64,
    skip: u16,
    retain: bool,
    retention_ms: u64,
    /// Of entries before it that are not looked at, nothing was retained.
    trim: u64,
    /// What is unacknowledged of entries the cursor has reached.
    started: HashMap<u64, Option<Set>>,
    /// Messages that no seek brings back.
    gone: HashMap<u64, Set>,
    /// Messages that count as acknowledged since the last seek.
    aside: HashMap<u64, Set>,
    /// First ids of chunks that came late for the snapshot that is sought, and belong to it.
    late: HashSet<u64>,
}

impl Survey {
    fn read(answer: &[Value]) -> Result<Self, EngineError> {
        let unknown = || EngineError::Damaged("unexpected response to a snapshot scan".into());
        let [_, _, _, state, Value::Array(started), late] = answer else { return Err(unknown()) };
        let mut from = Reader(bytes(state)?);
        let mut survey = Self {
            next_seq: from.u64()?,
            cursor: from.u64()?,
            skip: from.u32()? as u16,
            retain: from.u8()? == 1,
            retention_ms: from.u64()?,
            trim: from.u64()?,
            started: HashMap::new(),
            gone: HashMap::new(),
            aside: HashMap::new(),
            late: bytes(late)?.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id)).collect(),
        };
        for value in started {
            let mut from = Reader(bytes(value)?);
            let chunk = from.u64()?;
            let set = if from.is_empty() { None } else { Some(Set::read(&mut from)?) };
            survey.started.insert(chunk, set);
        }
        Ok(survey)
    }

    /// Whether a seek may bring a message back that was acknowledged.
    fn is_kept(&self, chunk: u64, index: u16) -> bool {
        let trimmed = chunk < self.trim && !self.started.contains_key(&chunk) && !self.aside.contains_key(&chunk);
        self.retain && !trimmed && !self.is_gone(chunk, index)
    }

    fn is_gone(&self, chunk: u64, index: u16) -> bool {
        self.gone.get(&chunk).is_some_and(|set| set.contains(index))
    }

    fn is_unacked(&self, chunk: u64, index: u16) -> bool {
        if let Some(set) = self.started.get(&chunk) {
            return set.as_ref().is_some_and(|s| s.contains(index));
        }
        (chunk > self.cursor || (chunk == self.cursor && index >= self.skip))
            && !self.is_gone(chunk, index)
            && !self.aside.get(&chunk).is_some_and(|set| set.contains(index))
    }
}

/// What a seek wants, and where it comes from.
struct Wanted {
    /// The snapshot's name; empty for a time.
    snapshot: String,
    filter: Option<Filter>,
    /// Ids that come from elsewhere when the queue has them not.
    sources: Vec<Source>,
    target: Target,
}

enum Target {
    Time(u64),
    Snapshot { held: HashSet<u64>, boundary: u64 },
}

impl Wanted {
    /// The time of a seek to the future, which also purges what arrives before the seek takes effect; otherwise 0.
    fn floor(&self, now_ms: u64) -> u64 {
        if let Target::Time(time_ms) = self.target { Some(time_ms).filter(|t| *t > now_ms).unwrap_or(0).min(NEVER) } else { 0 }
    }
}

/// A chunk in the topic's slot and the messages of it that the queue may get.
struct Source {
    entry: Entry,
    indexes: Vec<u16>,
}

/// Where a step stands in a plan: the first message it brings; own entries before copied ones; a number.
type Rank = (u64, u8, u64);

/// One of the queue's own entries in the new index.
struct Kept<'a> {
    entry: &'a Entry,
    /// What is unacknowledged then.
    brought: Vec<u16>,
    /// What counts as acknowledged until the next seek. The rest is gone for good.
    aside: Vec<u16>,
}

impl Kept<'_> {
    /// The step that keeps the entry; nothing when all of it is gone.
    fn step(&self) -> Option<Vec<u8>> {
        if self.brought.is_empty() && self.aside.is_empty() {
            return None;
        }
        let mut step = vec![b'K'];
        step.extend_from_slice(&self.entry.sequence.to_le_bytes());
        let here: HashSet<&u16> = self.brought.iter().chain(&self.aside).collect();
        let gone: Vec<u16> = (0..self.entry.count).filter(|index| !here.contains(index)).collect();
        for mask in [&self.aside, &gone] {
            step.push(u8::from(!mask.is_empty()));
            if !mask.is_empty() {
                Set::from_sorted(mask).write(&mut step);
            }
        }
        Some(step)
    }
}

impl Node {
    /// Moves a queue.
    ///
    /// # Errors
    /// What the port says, for all functions here.
    pub async fn seek(self: &Arc<Self>, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> {
        let view = self.queue(queue);
        let mark = self.mark(view.slot).await?;
        let (topic, _) = self.topic_of(queue).await?.ok_or(EngineError::Gone)?;
        let snapshot = if let SeekTarget::Snapshot(id) = target { format!("{id:x}") } else { String::new() };
        let info = array(
            self.on_topic(&topic, "landline_topic_info", |call| {
                call.arg(&snapshot);
            })
            .await?,
        )?;
        let number = |at: usize| if let Some(Value::Int(ms)) = info.get(at) { *ms as u64 } else { 0 };
        let (retention, since) = (number(0), number(1));
        match target {
            SeekTarget::Time(time_ms) if retention == 0 => {
                let mut from = 0;
                loop {
                    let call = |call: &mut Cmd| {
                        call.arg(time_ms.min(NEVER)).arg(from);
                    };
                    let answer = self.on_queue(&view, "landline_seek_time", call).await?;
                    match answer.get(3) {
                        Some(Value::Int(next @ 1..)) => from = *next,
                        _ => break,
                    }
                }
            }
            SeekTarget::Time(time_ms) => {
                let sources = self.log_since(&topic, queue.incarnation, |entry, now| {
                    entry.publish_ms >= time_ms.max(since) && entry.publish_ms + retention > now
                });
                let wanted = Wanted { snapshot, filter, sources: sources.await?, target: Target::Time(time_ms) };
                self.carry_out_plan(&view, &topic, wanted).await?;
            }
            SeekTarget::Snapshot(_) => {
                let boundary = match info.get(2) {
                    Some(Value::BulkString(text)) => std::str::from_utf8(text).ok().and_then(|t| t.parse().ok()),
                    _ => None,
                };
                let boundary: u64 = boundary.ok_or(EngineError::Gone)?;
                let mut sources = Vec::new();
                let mut held = HashSet::new();
                for (turn, entry) in self.entries(&format!("{topic}:sn:{snapshot}"), &topic, NEVER).await?.into_iter().enumerate()
                {
                    if turn % TURN == 0 {
                        tokio::task::yield_now().await;
                    }
                    let ids = self.ids(&topic, &entry).await?;
                    held.extend(ids);
                    sources.push(Source { indexes: (0..entry.count).collect(), entry });
                }
                sources.extend(self.log_since(&topic, queue.incarnation, |entry, _| entry.first_id > boundary).await?);
                let wanted = Wanted { snapshot, filter, sources, target: Target::Snapshot { held, boundary } };
                self.carry_out_plan(&view, &topic, wanted).await?;
            }
        }
        self.barrier(view.slot, &view.key, mark).await
    }

    /// The chunks of an index, oldest first, up to the sequence `end`.
    async fn entries(&self, name: &str, key: &str, end: u64) -> Result<Vec<Entry>, EngineError> {
        let of_queue = name.ends_with(":cx") && key.starts_with("gcp.sub.");
        let (mut entries, mut from) = (Vec::new(), String::from("-"));
        loop {
            let mut range = cmd("XRANGE");
            range.arg(name).arg(&from).arg("+").arg("COUNT").arg(PAGE);
            let rows = array(self.shards.call(slot_of(key), &Request::One(range)).await?)?;
            for row in &rows {
                let (id, entry) = Entry::read(row, of_queue).map_err(|_| foreign_data(name))?;
                if entry.sequence >= end {
                    return Ok(entries);
                }
                from = format!("({id}");
                entries.push(entry);
            }
            if rows.len() < PAGE {
                return Ok(entries);
            }
        }
    }

    /// The part of a topic's log that satisfies `wanted`, without what the queue's filter left out.
    async fn log_since(&self, topic: &str, queue: u64, wanted: impl Fn(&Entry, u64) -> bool) -> Result<Vec<Source>, EngineError> {
        let now = self.now_ms();
        let entries = self.entries(&format!("{topic}:cx"), topic, NEVER).await?;
        let chosen = entries.into_iter().filter(|entry| wanted(entry, now)).map(|entry| {
            let left_out: HashSet<u16> = entry.left_out(queue).into_iter().collect();
            Source { indexes: (0..entry.count).filter(|index| !left_out.contains(index)).collect(), entry }
        });
        Ok(chosen.filter(|source| !source.indexes.is_empty()).collect())
    }

    /// The message ids of a chunk, in order.
    async fn ids(&self, key: &str, entry: &Entry) -> Result<Vec<u64>, EngineError> {
        if !entry.has_gaps() {
            return Ok((entry.first_id..entry.first_id + u64::from(entry.count)).collect());
        }
        let count = usize::from(entry.count);
        let mut get = cmd("GETRANGE");
        get.arg(entry.payload_key(key)).arg(count * 4).arg(count * 6 - 1);
        let values = self.shards.call(slot_of(key), &Request::One(get)).await?;
        let table = values.first().map(bytes).transpose()?.unwrap_or_default();
        Ok(table.chunks_exact(2).map(|b| entry.first_id + u64::from(u16::from_le_bytes([b[0], b[1]]))).collect())
    }

    /// Looks at a queue, whose index `holder` then holds until it releases it. `boundary` is the last message id before a
    /// snapshot that is to be taken.
    async fn survey(
        &self,
        queue: &QueueView,
        holder: &str,
        snapshot: &str,
        boundary: Option<u64>,
    ) -> Result<Survey, EngineError> {
        let boundary = boundary.map(|id| id.to_string()).unwrap_or_default();
        let patience = tokio::time::Instant::now() + TURN_PATIENCE;
        let call = |call: &mut Cmd| {
            call.arg(holder).arg(snapshot).arg(&boundary).arg(u8::from(tokio::time::Instant::now() >= patience));
        };
        let answer = loop {
            let answer = self.on_queue(queue, "landline_survey", call).await?;
            if answer.len() > 3 {
                break answer;
            }
            tokio::time::sleep(TURN_PAUSE).await;
        };
        let mut survey = Survey::read(&answer)?;
        survey.gone = self.masks(queue, "gm").await?;
        survey.aside = self.masks(queue, "mk").await?;
        Ok(survey)
    }

    /// Reads masks. What is acknowledged while they are read counts as either.
    async fn masks(&self, queue: &QueueView, name: &str) -> Result<HashMap<u64, Set>, EngineError> {
        let unknown = || foreign_data(&format!("{}:{name}", queue.key));
        let (mut masks, mut cursor) = (HashMap::new(), String::from("0"));
        loop {
            let mut scan = cmd("HSCAN");
            scan.arg(format!("{}:{name}", queue.key)).arg(&cursor).arg("COUNT").arg(PAGE);
            let answer = array(self.shards.call(queue.slot, &Request::One(scan)).await?)?;
            let [next, Value::Array(pairs)] = answer.as_slice() else { return Err(unknown()) };
            for pair in pairs.chunks_exact(2) {
                let chunk = std::str::from_utf8(bytes(&pair[0])?).ok().and_then(|c| c.parse().ok()).ok_or_else(unknown)?;
                let mask = bytes(&pair[1])?;
                masks.insert(
                    chunk,
                    if mask == b"*" { Set::everything() } else { Set::read(&mut Reader(mask)).map_err(|_| unknown())? },
                );
            }
            cursor = String::from_utf8(bytes(next)?.to_vec()).map_err(|_| unknown())?;
            if cursor == "0" {
                return Ok(masks);
            }
        }
    }

    /// Lets go of an index. Answers whether it was held until now.
    async fn release_index(&self, queue: &QueueView, holder: &str) -> Result<bool, EngineError> {
        let call = |call: &mut Cmd| {
            call.arg(holder);
        };
        let answer = self.on_queue(queue, "landline_release_index", call).await?;
        Ok(matches!(answer.get(3), Some(Value::Int(1))))
    }

    async fn carry_out_plan(self: &Arc<Self>, queue: &QueueView, topic: &str, wanted: Wanted) -> Result<(), EngineError> {
        self.tidy(queue).await?;
        let name = format!("{:016x}", rand::random::<u64>());
        let holder = format!("s{name}");
        let survey = self.survey(queue, &holder, &wanted.snapshot, None).await?;
        let floor = wanted.floor(self.now_ms());
        let rebuilt = async {
            let plan = self.plan(queue, topic, &name, &survey, wanted).await?;
            self.rebuild(queue, &name, &survey, plan, floor).await
        };
        let rebuilt = rebuilt.await;
        if rebuilt.is_err() {
            // It ends by itself, but till then nothing that is acknowledged is removed.
            let _ = self.release_index(queue, &holder).await;
        }
        rebuilt?;
        // The next seek does what this leaves undone.
        let _ = self.tidy(queue).await;
        Ok(())
    }

    /// Decides what becomes of each entry of the queue and copies in what it lacks.
    async fn plan(
        &self,
        queue: &QueueView,
        topic: &str,
        name: &str,
        survey: &Survey,
        wanted: Wanted,
    ) -> Result<Vec<Vec<u8>>, EngineError> {
        let now = self.now_ms();
        // In the order of the message ids, so that the queue is again in the order of publishing.
        let mut steps: BTreeMap<Rank, Vec<u8>> = BTreeMap::new();
        let (mut own, mut unused) = (HashMap::new(), Vec::new());
        let entries = self.entries(&format!("{}:cx", queue.key), &queue.key, survey.next_seq).await?;
        let mut kept: HashMap<Rank, Kept> = HashMap::new();
        for (turn, entry) in entries.iter().enumerate() {
            if turn % TURN == 0 {
                tokio::task::yield_now().await;
            }
            let ids = self.ids(&queue.key, entry).await?;
            let retained = survey.retain && entry.publish_ms + survey.retention_ms > now;
            let is_kept = |index| survey.is_kept(entry.sequence, index);
            let wants = |index: u16, id: u64| match &wanted.target {
                Target::Time(time_ms) => {
                    let eligible = if retained { is_kept(index) } else { survey.is_unacked(entry.sequence, index) };
                    entry.publish_ms >= *time_ms && eligible
                }
                Target::Snapshot { held, boundary } => {
                    // Compaction may have removed the others, so they are copied from the snapshot or the topic's log.
                    let stored = is_kept(index) || survey.is_unacked(entry.sequence, index);
                    stored && (id > *boundary || held.contains(&id) || survey.late.contains(&entry.first_id))
                }
            };
            let (brought, rest): (Vec<_>, Vec<_>) = (0..entry.count).zip(&ids).partition(|(index, id)| wants(*index, **id));
            let rank = (brought.first().map_or(entry.first_id, |(_, id)| **id), 0, entry.sequence);
            own.extend(brought.iter().map(|(_, id)| (**id, rank)));
            let aside = rest.into_iter().map(|(index, _)| index).filter(|index| is_kept(*index)).collect();
            kept.insert(rank, Kept { entry, brought: brought.into_iter().map(|(index, _)| index).collect(), aside });
        }
        let mut missing = Vec::new();
        for (turn, (mut source, ids)) in self.lacking(topic, &own, wanted).await?.into_iter().enumerate() {
            if turn % TURN == 0 {
                tokio::task::yield_now().await;
            }
            let ranks: Vec<Option<Rank>> = source.indexes.iter().map(|i| own.get(&ids[usize::from(*i)]).copied()).collect();
            if ranks.iter().all(Option::is_some) {
                continue;
            }
            // Of a publish that is there in part, all comes anew: what is there would stand before or behind what lies between.
            let there: HashSet<Rank> = ranks.iter().flatten().copied().collect();
            let is_all = |rank: &Rank| {
                kept.get(rank).is_some_and(|kept| ranks.iter().filter(|r| **r == Some(*rank)).count() == kept.brought.len())
            };
            if there.iter().all(is_all) {
                for rank in &there {
                    kept.entry(*rank).and_modify(|kept| kept.brought.clear());
                }
            } else {
                let mut lacks = ranks.iter().map(Option::is_none);
                source.indexes.retain(|_| lacks.next().unwrap_or_default());
            }
            let Some(first) = source.indexes.first().map(|index| ids[usize::from(*index)]) else { continue };
            own.extend(source.indexes.iter().map(|index| (ids[usize::from(*index)], (first, 1, 0))));
            missing.push((first, source));
        }
        for (rank, kept) in kept {
            match kept.step() {
                Some(step) => drop(steps.insert(rank, step)),
                None => unused.push(kept.entry.payload_id().to_vec()),
            }
        }
        for sources in missing.chunks(COPY_BATCH) {
            self.copy_in(queue, topic, sources, &mut steps).await?;
        }
        self.push(queue, &format!("{}:sg:{name}:d", queue.key), &unused).await?;
        Ok(std::iter::once(vec![b'N']).chain(steps.into_values()).collect())
    }

    /// The sources with something that the queue has not and may get, and their message ids.
    async fn lacking(
        &self,
        topic: &str,
        own: &HashMap<u64, Rank>,
        wanted: Wanted,
    ) -> Result<Vec<(Source, Vec<u64>)>, EngineError> {
        let mut lacking = Vec::new();
        for (turn, mut source) in wanted.sources.into_iter().enumerate() {
            if turn % TURN == 0 {
                tokio::task::yield_now().await;
            }
            let ids = self.ids(topic, &source.entry).await?;
            source.indexes.retain(|index| usize::from(*index) < ids.len());
            if !source.indexes.iter().all(|index| own.contains_key(&ids[usize::from(*index)])) {
                lacking.push((source, ids));
            }
        }
        if let Some(filter) = &wanted.filter {
            for batch in lacking.chunks_mut(COPY_BATCH) {
                let chunks = self.chunks(topic, batch.iter().map(|(source, _)| &source.entry)).await?;
                for ((source, _), chunk) in batch.iter_mut().zip(chunks) {
                    source.indexes.retain(|index| chunk.as_ref().is_some_and(|chunk| chunk.passes(*index, filter)));
                }
            }
        }
        Ok(lacking)
    }

    /// Appends to a list of the plan.
    async fn push(&self, queue: &QueueView, name: &str, values: &[Vec<u8>]) -> Result<(), EngineError> {
        for part in values.chunks(PAGE) {
            let mut push = function("landline_seek_push", &[&queue.key]);
            push.arg(name);
            for value in part {
                push.arg(value.as_slice());
            }
            self.shards.call(queue.slot, &Request::One(push)).await?;
        }
        Ok(())
    }

    /// Has a plan carried out, in parts between which others are served.
    async fn rebuild(
        &self,
        queue: &QueueView,
        name: &str,
        survey: &Survey,
        plan: Vec<Vec<u8>>,
        floor: u64,
    ) -> Result<(), EngineError> {
        self.push(queue, &format!("{}:sg:{name}", queue.key), &plan).await?;
        let superseded =
            || EngineError::Unavailable("another seek of the subscription has begun, or this one took too long".into());
        let part = |call: &mut Cmd| {
            call.arg(survey.next_seq).arg(floor).arg(name);
        };
        loop {
            match self.on_queue(queue, "landline_seek_part", part).await?.get(3) {
                Some(Value::Int(0)) => {}
                Some(Value::Int(1)) => break,
                _ => return Err(superseded()),
            }
        }
        match self.on_queue(queue, "landline_seek_switch", part).await?.get(3) {
            Some(Value::Int(1)) => Ok(()),
            _ => Err(superseded()),
        }
    }

    /// Removes the payloads that a new index left without an entry.
    async fn tidy(&self, queue: &QueueView) -> Result<(), EngineError> {
        while let Some(Value::Int(1)) = self.on_queue(queue, "landline_seek_tidy", |_| {}).await?.get(3) {}
        Ok(())
    }

    /// Copies messages that the queue lacks into its slot and adds them to the plan.
    async fn copy_in(
        &self,
        queue: &QueueView,
        topic: &str,
        sources: &[(u64, Source)],
        steps: &mut BTreeMap<Rank, Vec<u8>>,
    ) -> Result<(), EngineError> {
        let mut writes = Vec::new();
        for ((first, source), chunk) in sources.iter().zip(self.chunks(topic, sources.iter().map(|(_, s)| &s.entry)).await?) {
            let Some(chunk) = chunk else { continue };
            let id = self.payload_id();
            let part = chunk.part(id, &source.indexes);
            let mut set = cmd("SET");
            set.arg(format!("{}:p:{id:016x}", queue.key)).arg(part.payload.as_slice()).arg("PX").arg(PLAN_LIFE_MS);
            writes.push(set);
            let mut step = vec![b'I'];
            step.extend_from_slice(&source.entry.first_id.to_le_bytes());
            step.extend_from_slice(&source.entry.publish_ms.to_le_bytes());
            step.extend_from_slice(&part.description);
            steps.insert((*first, 1, id), step);
        }
        if !writes.is_empty() {
            self.shards.call(queue.slot, &Request::Many(writes)).await?;
        }
        Ok(())
    }

    /// Reads whole chunks; nothing stands for one that is gone.
    async fn chunks<'a>(
        &self,
        key: &str,
        entries: impl Iterator<Item = &'a Entry> + Clone,
    ) -> Result<Vec<Option<Chunk>>, EngineError> {
        let gets: Vec<Cmd> = entries
            .clone()
            .map(|entry| {
                let mut get = cmd("GET");
                get.arg(entry.payload_key(key));
                get
            })
            .collect();
        if gets.is_empty() {
            return Ok(Vec::new());
        }
        let values = self.shards.call(slot_of(key), &Request::Many(gets)).await?;
        let read = values.into_iter().zip(entries).map(|(value, entry)| match value {
            Value::BulkString(payload) => {
                Chunk::read(entry, Bytes::from(payload)).map(Some).map_err(|_| foreign_data(&entry.payload_key(key)))
            }
            _ => Ok(None),
        });
        read.collect()
    }

    /// Copies a queue's unacknowledged messages.
    pub async fn take_snapshot(self: &Arc<Self>, snapshot: u64, queue: &QueueRef) -> Result<(), EngineError> {
        let (topic, _) = self.topic_of(queue).await?.ok_or(EngineError::Gone)?;
        let mark = self.mark(slot_of(&topic)).await?;
        let view = self.queue(queue);
        let id = format!("{snapshot:x}");
        let name = format!("{topic}:sn:{id}");
        let opened = self
            .on_topic(&topic, "landline_open_snapshot", |call| {
                call.arg(&id);
            })
            .await?;
        let boundary = opened.first().map(bytes).transpose()?.and_then(|t| std::str::from_utf8(t).ok()?.parse::<u64>().ok());
        let boundary = boundary.ok_or_else(|| EngineError::Damaged("a snapshot has no boundary".into()))?;
        for _ in 0..SNAPSHOT_TRIES {
            // What an attempt that was broken off left.
            self.remove_snapshot(&topic, &id, true).await?;
            let holder = format!("{:016x}", rand::random::<u64>());
            let survey = self.survey(&view, &holder, &id, Some(boundary)).await?;
            let copied = self.copy_out(&view, &topic, &name, &survey, boundary).await;
            let whole = self.release_index(&view, &holder).await?;
            copied?;
            if whole {
                return self.barrier(slot_of(&topic), &topic, mark).await;
            }
        }
        Err(EngineError::Unavailable("repeatedly interrupted by seeks of the subscription".into()))
    }

    async fn copy_out(
        &self,
        queue: &QueueView,
        topic: &str,
        name: &str,
        survey: &Survey,
        boundary: u64,
    ) -> Result<(), EngineError> {
        let mut wanted = Vec::new();
        for entry in self.entries(&format!("{}:cx", queue.key), &queue.key, survey.next_seq).await? {
            if entry.first_id > boundary {
                continue; // in the topic's log
            }
            let indexes: Vec<u16> = (0..entry.count).filter(|index| survey.is_unacked(entry.sequence, *index)).collect();
            if !indexes.is_empty() {
                wanted.push(Source { entry, indexes });
            }
        }
        for sources in wanted.chunks(COPY_BATCH) {
            let mut writes = Vec::new();
            for (source, chunk) in sources.iter().zip(self.chunks(&queue.key, sources.iter().map(|s| &s.entry)).await?) {
                let Some(chunk) = chunk else { continue };
                let id = self.payload_id();
                let part = chunk.part(id, &source.indexes);
                let mut set = cmd("SET");
                set.arg(format!("{topic}:p:{id:016x}")).arg(part.payload.as_slice());
                let mut add = cmd("XADD");
                add.arg(name).arg("*").arg("d").arg(source.entry.describe(&part));
                writes.extend([set, add]);
            }
            if !writes.is_empty() {
                self.shards.call(slot_of(topic), &Request::Atomic(writes)).await?;
            }
        }
        Ok(())
    }

    /// Forgets a snapshot, and what the topic kept only for it.
    pub async fn drop_snapshot(self: &Arc<Self>, snapshot: u64, topic: &TopicRef) -> Result<(), EngineError> {
        let key = topic_key(topic);
        self.remove_snapshot(&key, &format!("{snapshot:x}"), false).await?;
        self.purge_later(key);
        Ok(())
    }

    /// Removes what was stored for a snapshot that could not be completed.
    pub async fn abandon_snapshot(self: &Arc<Self>, snapshot: u64, queue: &QueueRef) -> Result<(), EngineError> {
        let (topic, _) = self.topic_of(queue).await?.ok_or(EngineError::Gone)?;
        self.remove_snapshot(&topic, &format!("{snapshot:x}"), false).await?;
        self.purge_later(topic);
        Ok(())
    }

    /// Removes a snapshot, or only what was copied for it.
    async fn remove_snapshot(&self, topic: &str, snapshot: &str, only_copies: bool) -> Result<(), EngineError> {
        let call = |call: &mut Cmd| {
            call.arg(snapshot).arg(u8::from(only_copies));
        };
        while let Some(Value::Int(1)) = self.on_topic(topic, "landline_drop_snapshot", call).await?.first() {}
        Ok(())
    }
}
