//! Seeks and snapshots.
//!
//! A seek within the queue's own index usually runs in Lua. One that has to examine many entries, or that needs a snapshot or the
//! topic's log, runs by a [`plan`].

mod pages;
mod pin;
mod plan;
mod planner;
mod snapshot;

use std::{collections::HashSet, sync::Arc, time::Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::planner::{Target, Wanted};
use super::{
    calls,
    calls::{NEVER, SeekOutcome, SeekPosition},
    executor::{Executor, RETRY_FOR, Writer},
    keys,
    merge::Index,
    queues::{Queues, view::QueueView},
};
use crate::broker::{Cutoff, EngineError, Filter, QueueRef, SeekTarget, Urgency, engine::bulk::Holder};

pub struct Seeking {
    executor: Arc<Executor>,
    queues: Arc<Queues>,
    /// One permit for each byte of the pages in progress.
    memory: Semaphore,
    /// The keys of the topics of which this node has dropped a snapshot since compaction last looked.
    pub released_topics: Mutex<HashSet<String>>,
}

impl Seeking {
    pub fn new(executor: Arc<Executor>, queues: Arc<Queues>) -> Arc<Self> {
        Arc::new(Self { executor, queues, memory: Semaphore::new(pages::TOTAL_BYTES), released_topics: Mutex::default() })
    }

    /// A `cutoff` has the time of the target.
    pub async fn seek(
        &self,
        queue: &QueueRef,
        target: SeekTarget,
        filter: Option<Filter>,
        cutoff: Option<Cutoff>,
    ) -> Result<(), EngineError> {
        let queue = self.queues.view(queue).await?;
        let seek = self.executor.durably(async |writer| {
            Box::pin(self.seek_with(writer, &queue, target, filter, cutoff)).await?;
            self.queues.finish_scans(writer, &queue, calls::ContinueScans { is_update: false }).await
        });
        seek.await
    }

    async fn seek_with(
        &self,
        writer: &Writer<'_>,
        queue: &QueueView,
        target: SeekTarget,
        filter: Option<Filter>,
        cutoff: Option<Cutoff>,
    ) -> Result<(), EngineError> {
        writer.cover(&queue.key).await?;
        let topic = self.queues.topic_of(queue).await?.ok_or(EngineError::Gone)?;
        let log = Index::new(Holder::Topic, topic.clone(), keys::index(&topic));

        let (target, sources, logged_from_ms) = match target {
            SeekTarget::Snapshot(id) => {
                let name = keys::snapshot_name(id);
                let kept = self.executor.run(&topic, calls::ReadRetention { snapshot: Some(&name) }).await?;
                let boundary = kept.boundary.ok_or(EngineError::Gone)?;

                let copies = Index::new(Holder::Snapshot(id), topic.clone(), keys::snapshot(&topic, &name));
                let log = log.selecting(move |entry| entry.first_id > boundary);
                (Target::Snapshot { name, boundary, sealed_entries: kept.sealed_entries }, vec![copies, log], 0)
            }
            SeekTarget::Time(time_ms) => {
                let kept = self.executor.run(&topic, calls::ReadRetention { snapshot: None }).await?;
                if kept.retention_ms == 0 && cutoff.is_none() && self.seek_in_index(writer, queue, time_ms).await? {
                    return Ok(());
                }

                let retained_ms = kept.since_ms.max((self.executor.clock.now_ms() + 1).saturating_sub(kept.retention_ms));
                let first_ms = time_ms.max(retained_ms);
                let earlier_ms = retained_ms..cutoff.as_ref().map_or(0, |cutoff| cutoff.reach.logged_before_ms());
                let log = (kept.retention_ms > 0)
                    .then(|| log.selecting(move |entry| entry.publish_ms >= first_ms || earlier_ms.contains(&entry.publish_ms)));
                let logged_from_ms = if log.is_some() { first_ms } else { NEVER };
                (Target::Time(time_ms), Vec::from_iter(log), logged_from_ms)
            }
        };
        self.seek_by_plan(writer, queue, &topic, sources, Wanted { target, filter, cutoff, logged_from_ms }).await
    }

    /// Returns false if the seek needs a plan.
    async fn seek_in_index(&self, writer: &Writer<'_>, queue: &QueueView, time_ms: u64) -> Result<bool, EngineError> {
        // A purge returns before its messages have been removed.
        let _cleanup = self.record_holder(queue, &format!("{:016x}", rand::random::<u64>())).await?;

        let started = Instant::now();
        let mut position = SeekPosition::default();
        loop {
            let call = calls::SeekTime { time_ms, from: position.from, barrier: position.barrier };
            let next = match self.queues.write(writer, queue, Urgency::Now, call).await? {
                SeekOutcome::Done => return Ok(true),
                SeekOutcome::NeedsPlan => return Ok(false),
                SeekOutcome::Continue(next) => next,
            };

            // Of two simultaneous seeks, either may be the last. But after a delay, the other may be this one's retry.
            if position.barrier != 0 && next.barrier != position.barrier && started.elapsed() >= RETRY_FOR {
                return Err(EngineError::Unavailable("another seek of the subscription has overtaken this one".into()));
            }
            position = next;
        }
    }
}
