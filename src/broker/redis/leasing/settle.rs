//! Acks, nacks and deadline changes. Tokens are grouped by chunk and lease, so that Lua handles whole ranges at once.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use parking_lot::Mutex;

use super::Leasing;
use crate::broker::{
    AckOrder, Backoff, DeadlineChange, Deferral, EngineError, LeaseToken, Outcome, QueueRef, Urgency,
    redis::{
        calls,
        calls::{Call, DeferredGroup, GROUPS_PER_CALL, GroupOutcome, Updated},
        codec::{Group, Place, group},
        executor::Writer,
        queues::view::QueueView,
    },
};

/// Chunks noted per subscription and interval. Compaction's scan finds any others.
const MAX_NOTED: usize = 10_000;

type Chunks = HashMap<QueueRef, BTreeSet<u64>>;

/// Chunks in which this node acknowledged messages since compaction last looked.
#[derive(Default)]
pub struct Acknowledged(Mutex<Chunks>);

impl Acknowledged {
    pub fn take(&self) -> Chunks {
        std::mem::take(&mut self.0.lock())
    }

    pub fn note(&self, queue: &QueueRef, acknowledged: impl Iterator<Item = u64>) {
        let mut acknowledged = acknowledged.peekable();
        if acknowledged.peek().is_none() {
            return;
        }
        let mut queues = self.0.lock();
        let chunks = queues.entry(queue.clone()).or_default();
        if chunks.len() < MAX_NOTED {
            chunks.extend(acknowledged);
        }
    }
}

impl Leasing {
    pub async fn acknowledge(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        order: AckOrder,
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        let queue = self.queues.view(queue).await?;
        let (groups, places) = group(tokens.iter().copied());

        let results = match order {
            AckOrder::Any => {
                let calls = groups.chunks(GROUPS_PER_CALL).map(|groups| calls::Acknowledge { groups }).collect();
                self.executor.durably(async |writer| self.write_groups(writer, &queue, urgency, calls).await).await?
            }
            AckOrder::ByKey => {
                let calls = groups.chunks(GROUPS_PER_CALL).map(|groups| calls::AcknowledgeInOrder { groups }).collect();
                self.executor.durably(async |writer| self.write_groups(writer, &queue, urgency, calls).await).await?
            }
        };

        let unfinished = groups.iter().zip(&results).filter(|(_, result)| **result != GroupOutcome::ChunkFinished);
        self.acknowledged.note(&queue.queue, unfinished.map(|(group, _)| group.chunk));

        queue.note_acknowledged(tokens);
        Ok(places.into_iter().map(|place| outcome_at(place, &results)).collect())
    }

    pub async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError> {
        let queue = self.queues.view(queue).await?;
        self.queues.run(&queue, Urgency::Now, calls::AckOrder { tokens }).await
    }

    pub async fn modify_deadlines(
        &self,
        queue: &QueueRef,
        changes: &[DeadlineChange],
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        let queue = self.queues.view(queue).await?;
        let mut outcomes = vec![Outcome::Done; changes.len()];

        // Google's clients send the first extension and the ack of a message at about the same time.
        if queue.has_acknowledged(changes.iter().map(|change| change.token)) {
            return Ok(outcomes);
        }
        queue.note_returned(changes.iter().filter(|change| change.deadline_ms == 0).map(|change| change.token), true);

        let modify = self.executor.durably(async |writer| {
            for mut run in runs_of_same_terms(changes) {
                // A run can take several calls, and a key's first failing message must be in the earliest.
                if changes[run[0]].order == AckOrder::ByKey && changes[run[0]].deadline_ms == 0 {
                    run.sort_by_key(|at| changes[*at].token.sequence);
                }
                let (groups, places) = group(run.iter().map(|at| changes[*at].token));
                let results = self.modify_groups(writer, &queue, urgency, &changes[run[0]], &groups).await?;

                for (at, place) in run.into_iter().zip(places) {
                    outcomes[at] = outcome_at(place, &results);
                }
            }
            Ok(outcomes)
        });
        modify.await
    }

    async fn modify_groups(
        &self,
        writer: &Writer<'_>,
        queue: &QueueView,
        urgency: Urgency,
        terms: &DeadlineChange,
        groups: &[Group],
    ) -> Result<Vec<GroupOutcome>, EngineError> {
        let &DeadlineChange { deadline_ms, max_life_ms, backoff, order, .. } = terms;
        if deadline_ms == 0 {
            let min_backoff_ms = match backoff {
                Backoff::None => None,
                Backoff::Policy => Some(0),
                Backoff::AtLeast(ms) => Some(ms),
            };
            let is_by_key = order == AckOrder::ByKey;
            let calls = groups.chunks(GROUPS_PER_CALL).map(|groups| calls::Nack { min_backoff_ms, is_by_key, groups }).collect();
            return self.write_groups(writer, queue, Urgency::Now, calls).await;
        }

        let calls = groups.chunks(GROUPS_PER_CALL).map(|groups| calls::Extend { deadline_ms, max_life_ms, groups }).collect();
        let results = self.write_groups(writer, queue, urgency, calls).await?;

        queue.extended(groups, &results, self.executor.clock.now_ms() + deadline_ms);
        Ok(results)
    }

    pub async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError> {
        let queue = self.queues.view(queue).await?;
        queue.note_returned(tokens.iter().copied(), false);

        let (groups, _) = group(tokens.iter().copied());
        let calls = groups.chunks(GROUPS_PER_CALL).map(|groups| calls::Release { groups });
        self.queues.write_all(&queue, calls.collect()).await
    }

    pub async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<(), EngineError> {
        let queue = self.queues.view(queue).await?;

        let (groups, places) = group(deferrals.iter().map(|deferral| deferral.token));
        let mut groups: Vec<_> = groups.into_iter().map(|group| DeferredGroup { group, until_ms: BTreeMap::new() }).collect();
        for (place, deferral) in places.into_iter().zip(deferrals) {
            if let Some((at, index)) = place {
                groups[at].until_ms.insert(index, deferral.until_ms);
            }
        }

        let calls = groups.chunks(GROUPS_PER_CALL).map(|groups| calls::Defer { record_version, groups });
        self.queues.write_all(&queue, calls.collect()).await
    }

    /// Runs calls in order, and returns the outcomes of all their groups.
    async fn write_groups<C>(
        &self,
        writer: &Writer<'_>,
        queue: &QueueView,
        urgency: Urgency,
        calls: Vec<C>,
    ) -> Result<Vec<GroupOutcome>, EngineError>
    where
        C: Call<Response = Updated<Vec<GroupOutcome>>> + Copy,
    {
        // Otherwise each call would wait for a batch.
        let urgency = if calls.len() > 1 { Urgency::Now } else { urgency };

        let mut results = Vec::new();
        for call in calls {
            results.extend(self.queues.write(writer, queue, urgency, call).await?);
        }
        Ok(results)
    }
}

fn outcome_at(place: Place, results: &[GroupOutcome]) -> Outcome {
    let Some((at, index)) = place else { return Outcome::Invalid };
    match &results[at] {
        GroupOutcome::Late(late) if late.contains(index) => Outcome::Invalid,
        _ => Outcome::Done,
    }
}

/// Divides the positions of the changes into runs that can share a call. Several changes of one token keep their order.
fn runs_of_same_terms(changes: &[DeadlineChange]) -> Vec<Vec<usize>> {
    let terms_of = |change: &DeadlineChange| (change.deadline_ms, change.backoff, change.max_life_ms);
    if changes.first().is_some_and(|first| changes.iter().all(|change| terms_of(change) == terms_of(first))) {
        return vec![(0..changes.len()).collect()];
    }

    let tokens: HashSet<LeaseToken> = changes.iter().map(|change| change.token).collect();
    let must_keep_order = tokens.len() < changes.len();

    let mut runs: Vec<Vec<usize>> = Vec::new();
    let mut open_runs = HashMap::new();
    for (at, change) in changes.iter().enumerate() {
        let terms = terms_of(change);
        if must_keep_order {
            open_runs.retain(|open, _| *open == terms);
        }

        let run = *open_runs.entry(terms).or_insert(runs.len());
        match runs.get_mut(run) {
            Some(run) => run.push(at),
            None => runs.push(vec![at]),
        }
    }
    runs
}
