//! Rebuilds a queue's index: writes a plan to Redis page by page, and has `lua/plan.lua` carry it out in short calls.

use super::{
    Seeking,
    pages::{Pages, index_of},
    planner::{Planner, Target, Wanted},
};
use crate::broker::{
    EngineError, Urgency,
    engine::bulk::Holder,
    redis::{calls, executor::Writer, merge::Index, queues::view::QueueView},
};

/// A plan that is stored in Redis.
struct Plan {
    steps: usize,
    /// It covers the queue's entries before this sequence.
    end: u64,
    snapshot_entries: u64,
}

fn superseded() -> EngineError {
    EngineError::Unavailable("another seek of the subscription has begun, or this one was interrupted".into())
}

impl Seeking {
    /// `sources` are the indexes in the topic's hash slot that have the messages which the queue may lack.
    pub(super) async fn seek_by_plan(
        &self,
        writer: &Writer<'_>,
        queue: &QueueView,
        topic: &str,
        sources: Vec<Index>,
        wanted: Wanted,
    ) -> Result<(), EngineError> {
        let (future_ms, snapshot) = match &wanted.target {
            Target::Time(time_ms) if *time_ms > self.executor.clock.now_ms() => (*time_ms, None),
            Target::Time(_) => (0, None),
            Target::Snapshot { name, .. } => (0, Some(name.as_str())),
        };

        let name = format!("{:016x}", rand::random::<u64>());
        let holder = format!("s{name}");
        let cleanup = self.record_holder(queue, &holder).await?;
        let held = self.pin_index(queue, &holder, snapshot, None).await?;

        // A seek to the future also purges what arrives before it takes effect. A replay cannot, because that may be due later.
        let floor_ms = if wanted.cutoff.is_none() { future_ms } else { 0 };
        let retained_from_ms = if held.retain { 0 } else { wanted.logged_from_ms };
        let restore_from_ms = retained_from_ms.max(future_ms);

        let mut planner = Planner { seeking: self, queue, topic, name: &name, held: &held, wanted };
        let rebuild = async {
            let plan = self.write_plan(&mut planner, sources, &name).await?;
            self.check_snapshot(topic, &planner.wanted.target, &plan).await?;

            let build = calls::BuildIndex { planned_end: plan.end, floor_ms, restore_from_ms, plan: &name, steps: plan.steps };
            self.carry_out(writer, queue, build).await
        };
        let result = rebuild.await;

        // A seek that has filled Redis frees its copies before the client can retry.
        let _ = cleanup.run().await;
        result.map_err(|error| if error == EngineError::Stale { superseded() } else { error })
    }

    async fn write_plan(&self, planner: &mut Planner<'_>, mut indexes: Vec<Index>, name: &str) -> Result<Plan, EngineError> {
        // The queue comes last, so that a publish which arrives now is not both copied and kept.
        let own = index_of(planner.queue);
        // A cutoff needs the ordering keys, which only selected entries keep.
        indexes.push(if planner.wanted.cutoff.is_some() { own.selecting(|_| true) } else { own });
        let mut pages = Pages::new(self, indexes).await?;

        let mut plan = Plan { steps: 0, end: planner.held.next_seq, snapshot_entries: 0 };
        while let Some(page) = pages.next().await? {
            for (holder, entry) in &page.entries {
                match holder {
                    Holder::Unacked(_) => plan.end = plan.end.max(entry.sequence + u64::from(entry.count)),
                    Holder::Snapshot(_) => plan.snapshot_entries += 1,
                    _ => {}
                }
            }

            let (steps, payloads) = planner.plan(&page).await?;
            let call = calls::PushPlan { plan: name, steps: &steps };
            self.executor.run(&planner.queue.key, calls::WithPayloads { payloads, call }).await?;
            plan.steps += steps.len();
        }
        Ok(plan)
    }

    /// Fails if the plan may lack some of its snapshot's messages.
    async fn check_snapshot(&self, topic: &str, target: &Target, plan: &Plan) -> Result<(), EngineError> {
        let Target::Snapshot { name, sealed_entries, .. } = target else { return Ok(()) };
        if !self.has_snapshot(topic, name).await? {
            return Err(EngineError::Gone);
        }

        // A snapshot that release 0.4.0 or earlier took can lack entries.
        if plan.snapshot_entries < *sealed_entries {
            return Err(EngineError::Corrupt("the snapshot has lost some of its messages; create another".into()));
        }
        Ok(())
    }

    async fn carry_out(&self, writer: &Writer<'_>, queue: &QueueView, build: calls::BuildIndex<'_>) -> Result<(), EngineError> {
        while self.queues.run(queue, Urgency::Now, build).await?.ok_or_else(superseded)?.has_more {}

        let switch = calls::SwitchIndex { floor_ms: build.floor_ms, plan: build.plan };
        let has_switched = self.queues.write(writer, queue, Urgency::Now, switch).await?;
        if has_switched { Ok(()) } else { Err(superseded()) }
    }
}
