//! Decides, for one page of a seek, which of the queue's own messages stay and what is copied from the topic or the snapshot.

use std::collections::{HashMap, HashSet};

use redis::Cmd;

use super::{Seeking, pages::Page};
use crate::broker::{
    Cutoff, EngineError, Filter,
    engine::{
        bulk::Holder,
        cutoff::{Candidate, Custody},
    },
    redis::{
        calls::{EntryState, HeldIndex, PlanStep, ReferInPlan, SharedSource, set_payload},
        chunk::{Chunk, Entry},
        keys,
        queues::view::QueueView,
    },
};

/// The messages that are unacknowledged after a seek.
pub(super) struct Wanted {
    pub target: Target,
    pub filter: Option<Filter>,
    /// Adds earlier messages to those of a time.
    pub cutoff: Option<Cutoff>,
    /// The topic or the snapshot has the wanted messages that were published from this time on.
    pub logged_from_ms: u64,
}

pub(super) enum Target {
    Time(u64),
    Snapshot { name: String, boundary: u64, sealed_entries: u64 },
}

/// An entry, and the indexes of its messages that the seek still considers.
struct Selection<'a> {
    holder: Holder,
    entry: &'a Entry,
    ids: Vec<u64>,
    indexes: Vec<u16>,
    /// `None` until it has been read, and if it has been removed.
    chunk: Option<Chunk>,
}

impl Selection<'_> {
    fn selected_ids(&self) -> impl Iterator<Item = u64> {
        self.indexes.iter().map(|index| self.ids[usize::from(*index)])
    }

    fn retain_ids(&mut self, keeps: impl Fn(u64) -> bool) {
        self.indexes.retain(|index| keeps(self.ids[usize::from(*index)]));
    }

    /// Its place in the new index.
    fn rank(&self) -> (u64, u64) {
        (self.entry.publish_ms, self.selected_ids().next().unwrap_or(self.entry.first_id))
    }
}

pub(super) struct Planner<'a> {
    pub seeking: &'a Seeking,
    pub queue: &'a QueueView,
    pub topic: &'a str,
    /// The plan's name.
    pub name: &'a str,
    pub held: &'a HeldIndex,
    pub wanted: Wanted,
}

impl Planner<'_> {
    /// Returns the steps in publish order, and the commands that store their copies.
    pub async fn plan(&mut self, page: &Page<'_>) -> Result<(Vec<PlanStep>, Vec<Cmd>), EngineError> {
        let mut own = self.select_all(&self.queue.key, page, |holder| matches!(holder, Holder::Unacked(_)), false).await?;

        // A snapshot can pass on messages that were published to another queue alone, so the seek's filter decides again.
        let refilters = matches!(self.wanted.target, Target::Snapshot { .. }) && self.wanted.filter.is_some();
        let mut sources = self.select_all(self.topic, page, |holder| !matches!(holder, Holder::Unacked(_)), refilters).await?;
        let states = self.seeking.states(self.queue, &entries_of(&own)).await?;

        for (own, state) in own.iter_mut().zip(&states) {
            // Such an entry is intact, and can be too recent for the pages of the topic's log.
            if own.entry.sequence >= self.held.next_seq && own.entry.publish_ms >= self.wanted.logged_from_ms {
                continue;
            }

            // Compaction may have removed the other messages, so those have to be copied.
            own.indexes.retain(|index| state.is_stored((*index).into()));
        }

        match self.wanted.target {
            Target::Time(time_ms) => self.select_since(time_ms, &mut own, &states, &mut sources).await?,
            Target::Snapshot { boundary, .. } => {
                let copied: HashSet<u64> = sources.iter().flat_map(Selection::selected_ids).collect();
                for own in own.iter_mut().filter(|own| !self.held.late.contains(&own.entry.first_id)) {
                    own.retain_ids(|id| id > boundary || copied.contains(&id));
                }
            }
        }

        let set_aside: Vec<_> = own.iter().zip(&states).map(|(own, state)| self.set_aside(own, state)).collect();
        let mut payloads = Vec::new();
        let mut steps = self.copy_missing(&mut own, sources, &mut payloads).await?;
        for (own, set_aside) in own.iter().zip(set_aside) {
            steps.push((own.rank(), PlanStep::keep(own.entry, &own.indexes, &set_aside)));
        }

        steps.sort_by_key(|(rank, _)| *rank);
        Ok((steps.into_iter().map(|(_, step)| step).collect(), payloads))
    }

    /// Selects the messages of some holders. Those that the queue did not get when they were published need `includes_rejected`.
    async fn select_all<'p>(
        &self,
        key: &str,
        page: &'p Page<'_>,
        is_holder: fn(&Holder) -> bool,
        includes_rejected: bool,
    ) -> Result<Vec<Selection<'p>>, EngineError> {
        let held: Vec<_> = page.entries.iter().filter(|(holder, _)| is_holder(holder)).collect();
        let entries: Vec<_> = held.iter().map(|(_, entry)| entry).collect();
        let ids = self.seeking.ids(key, &entries).await?;

        let selections = held.into_iter().zip(ids).map(|((holder, entry), ids)| {
            let rejected: HashSet<u16> = entry.left_out(self.queue.queue.incarnation).into_iter().collect();
            let indexes = (0..ids.len() as u16).filter(|index| includes_rejected || !rejected.contains(index)).collect();
            Selection { holder: *holder, entry, ids, indexes, chunk: None }
        });
        Ok(selections.collect())
    }

    async fn select_since<'p>(
        &mut self,
        time_ms: u64,
        own: &mut [Selection<'p>],
        states: &[EntryState],
        sources: &mut [Selection<'p>],
    ) -> Result<(), EngineError> {
        if let Some(cutoff) = &self.wanted.cutoff {
            let must_read = |selection: &Selection, state: Option<&EntryState>| {
                selection.indexes.iter().any(|index| cutoff.must_read(&candidate(selection, *index, state)))
            };
            self.read_chunks(self.topic, sources, |_, source| must_read(source, None)).await?;
            self.read_chunks(&self.queue.key, own, |at, own| must_read(own, states.get(at))).await?;
        }

        let spared = self.find_spared(own, states, sources);
        for earlier in own.iter_mut().chain(sources).filter(|selection| selection.entry.publish_ms < time_ms) {
            earlier.retain_ids(|id| spared.contains(&id));
        }

        let now_ms = self.seeking.executor.clock.now_ms();
        for (own, state) in own.iter_mut().zip(states) {
            if own.entry.publish_ms + self.held.retention_ms <= now_ms {
                own.indexes.retain(|index| state.is_unacked((*index).into()));
            }
        }
        Ok(())
    }

    /// Reads the missing chunks of the selections that `is_wanted` accepts. It also gets their positions.
    async fn read_chunks(
        &self,
        key: &str,
        selections: &mut [Selection<'_>],
        is_wanted: impl Fn(usize, &Selection) -> bool,
    ) -> Result<(), EngineError> {
        let mut unread = Vec::new();
        for (at, selection) in selections.iter_mut().enumerate() {
            if selection.chunk.is_none() && !selection.indexes.is_empty() && is_wanted(at, selection) {
                unread.push(selection);
            }
        }

        let entries: Vec<_> = unread.iter().map(|selection| selection.entry).collect();
        let chunks = self.seeking.queues.chunks(key, &entries).await?;
        for (selection, chunk) in unread.into_iter().zip(chunks) {
            selection.chunk = chunk;
        }
        Ok(())
    }

    /// Returns the IDs of the messages that the cutoff spares. The queue's own copy decides for the topic's.
    fn find_spared(&mut self, own: &[Selection], states: &[EntryState], sources: &[Selection]) -> HashSet<u64> {
        let mut spared = HashSet::new();
        let Some(cutoff) = &mut self.wanted.cutoff else { return spared };

        let held: HashSet<u64> = own.iter().flat_map(Selection::selected_ids).collect();
        let mut selections: Vec<_> = sources.iter().map(|source| (source, None)).collect();
        selections.extend(own.iter().zip(states.iter().map(Some)));

        // A message spares the later ones of its ordering key.
        selections.sort_by_key(|(selection, _)| selection.entry.first_id);
        for (selection, state) in selections {
            for &index in &selection.indexes {
                let candidate = candidate(selection, index, state);
                if state.is_none() && held.contains(&candidate.rank) {
                    continue;
                }

                let stored = selection.chunk.as_ref().map(|chunk| chunk.message(index));
                if cutoff.spares(&candidate, candidate.rank, stored.unwrap_or_default()) {
                    spared.insert(candidate.rank);
                }
            }
        }
        spared
    }

    /// The messages that count as acknowledged until the next seek.
    fn set_aside(&self, own: &Selection, state: &EntryState) -> Vec<u16> {
        let retained = (0..own.entry.count).filter(|index| self.held.retain && state.is_stored((*index).into()));
        retained.filter(|index| own.indexes.binary_search(index).is_err()).collect()
    }

    /// Returns the steps that index what the queue lacks, with their ranks. Adds to `payloads` what it cannot share.
    async fn copy_missing(
        &self,
        own: &mut [Selection<'_>],
        mut sources: Vec<Selection<'_>>,
        payloads: &mut Vec<Cmd>,
    ) -> Result<Vec<((u64, u64), PlanStep)>, EngineError> {
        let executor = &self.seeking.executor;
        let mut present = Present::new(own);
        sources.retain(|source| !present.has_all(source));
        self.read_chunks(self.topic, &mut sources, |_, _| true).await?;

        let mut missing = Vec::new();
        let mut parts = Vec::new();
        for mut source in sources {
            let Some(chunk) = source.chunk.take().filter(|chunk| !chunk.lacks_any(&source.indexes)) else { continue };
            if let Some(filter) = &self.wanted.filter {
                source.indexes.retain(|index| chunk.passes(*index, filter));
            }
            if present.has_all(&source) {
                continue;
            }
            present.add(&mut source, own);

            parts.push(chunk.part(executor.identity.payload_id(), &source.indexes));
            missing.push(source);
        }

        let mut shared = self.share(&missing, own).await?;
        let mut steps = Vec::new();
        for (source, mut part) in missing.iter().zip(parts) {
            match source.entry.shared_id().filter(|id| shared.remove(id)) {
                Some(id) => part.refer_to(id),
                None => payloads.push(set_payload(&self.queue.key, &part)),
            }
            steps.push((source.rank(), PlanStep::import(source.entry, &part)));
        }
        Ok(steps)
    }

    /// Makes the queue a holder of the shared payloads that it needs whole, and returns their IDs.
    async fn share(&self, missing: &[Selection<'_>], own: &[Selection<'_>]) -> Result<HashSet<u64>, EngineError> {
        // The seek releases the payload of an entry that it replaces.
        let held: HashSet<u64> = own.iter().filter_map(|own| own.entry.shared_id()).collect();

        let mut sources = Vec::new();
        for source in missing.iter().filter(|source| source.indexes.len() == usize::from(source.entry.count)) {
            let Some(id) = source.entry.shared_id().filter(|id| !held.contains(id)) else { continue };
            let snapshot =
                if let Holder::Snapshot(snapshot) = source.holder { Some(keys::snapshot_name(snapshot)) } else { None };
            sources.push(SharedSource { payload: id.to_be_bytes(), snapshot });
        }
        if sources.is_empty() || !self.seeking.queues.are_with_topic([self.queue], self.topic) {
            return Ok(HashSet::new());
        }

        let referred = self.seeking.executor.run(&self.queue.key, ReferInPlan { plan: self.name, sources: &sources }).await?;
        let shared = sources.iter().zip(referred).filter(|(_, is_referred)| *is_referred);
        Ok(shared.map(|(source, _)| u64::from_be_bytes(source.payload)).collect())
    }
}

/// Only the queue's own entries have a `state`. The rank is the message's ID.
fn candidate(selection: &Selection, index: u16, state: Option<&EntryState>) -> Candidate {
    let custody = match state {
        Some(state) if state.is_unacked(index.into()) => Custody::Unacked,
        Some(_) => Custody::Acked,
        None => Custody::Logged,
    };
    let entry = selection.entry;
    Candidate { published_ms: entry.publish_ms, rank: selection.ids[usize::from(index)], key: entry.key(index), custody }
}

fn entries_of<'a>(selections: &[Selection<'a>]) -> Vec<&'a Entry> {
    selections.iter().map(|selection| selection.entry).collect()
}

/// The IDs that the new index has so far, each with its position among the queue's own entries, or `None` for a copy.
struct Present(HashMap<u64, Option<usize>>);

impl Present {
    fn new(own: &[Selection]) -> Self {
        Self(own.iter().enumerate().flat_map(|(at, own)| own.selected_ids().map(move |id| (id, Some(at)))).collect())
    }

    fn has_all(&self, source: &Selection) -> bool {
        source.selected_ids().all(|id| self.0.contains_key(&id))
    }

    /// Adds a copy, and removes the overlap from either side. Where it can, the copy replaces the own entries, because two
    /// interleaved parts of a publish would not be delivered in order.
    fn add(&mut self, source: &mut Selection, own: &mut [Selection]) {
        let mut overlaps: HashMap<Option<usize>, usize> = HashMap::new();
        for position in source.selected_ids().filter_map(|id| self.0.get(&id)) {
            *overlaps.entry(*position).or_default() += 1;
        }

        if overlaps.iter().all(|(position, count)| position.is_some_and(|at| own[at].indexes.len() == *count)) {
            for at in overlaps.into_keys().flatten() {
                own[at].indexes.clear();
            }
        } else {
            source.retain_ids(|id| !self.0.contains_key(&id));
        }
        self.0.extend(source.selected_ids().map(|id| (id, None)));
    }
}
