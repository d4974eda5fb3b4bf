//! Waits for the mirror and for the subscribers, and finds the time to which the next side can then seek.

use std::time::{Duration, SystemTime};

use tokio_util::sync::CancellationToken;

use super::{Cutover, end::End, stage::Handover};
use crate::tools::mirror::error::Result;

/// What is published within one interval can be exported on both sides.
const MARK_INTERVAL: Duration = Duration::from_millis(500);

/// Every message that the next side received before `next` had reached the active side by `active`. Each is that side's time.
pub(super) struct Mark {
    next: SystemTime,
    active: SystemTime,
}

impl Cutover<'_> {
    /// Waits until everything that was published on this side so far is also on the other.
    pub(super) async fn wait_for_mirror(&self, end: &End) -> Result<()> {
        let Some(mirror) = &end.mirror else { return Ok(()) };
        let catching_up = async {
            let now = end.side.barrier(&end.topic).await?;
            end.side.wait_past(&mirror.name, now, self.timeout()).await
        };

        let waited = self.step(&format!("wait for the mirror from the {} to catch up", end.side.role), catching_up).await;
        waited.map(drop).map_err(|error| error.with_advice("check that the mirror is running"))
    }

    /// Returns a time before which every message on this side is also on the other.
    pub(super) async fn checkpoint(&self, end: &End) -> Result<SystemTime> {
        let time = self.unless_dry(end.side.clock(&end.topic)).await?.unwrap_or_else(SystemTime::now);
        self.wait_for_mirror(end).await?;
        Ok(time)
    }

    /// Waits until the subscribers of `active` have processed what `next` has received so far, except scheduled messages.
    pub(super) async fn wait_for_subscribers(&self, active: &End, next: &End) -> Result<Handover> {
        self.wait_for_mirror(active).await?;
        let seek_to = self.checkpoint(next).await?;

        let description = format!("wait for the subscribers at the {} to process the backlog", active.side.role);
        let waited = self.step(&description, self.drain_with_marks(active, next)).await;
        let scheduled_until = match waited.map_err(|error| error.with_advice("keep the subscribers running, or use --backlog"))? {
            Some(until) => until,
            // A dry run shows the copy if the real run would make one.
            None => (active.scheduled().await? > 0).then_some(seek_to),
        };

        Ok(scheduled_until.map_or(Handover::Seek(seek_to), |until| Handover::CopyScheduled { until, seek_to }))
    }

    /// If scheduled messages are left, returns the time up to which they were published.
    async fn drain_with_marks(&self, active: &End, next: &End) -> Result<Option<SystemTime>> {
        let now = active.side.barrier(&active.topic).await?;
        let done = CancellationToken::new();
        if !active.exports() {
            done.cancel();
        }

        let draining = async {
            let _done = done.clone().drop_guard();
            self.drain(active, next, now).await
        };
        let (drained, marked) = tokio::join!(draining, self.take_marks(active, next, &done));
        let is_empty = drained?;
        marked?;

        Ok((!is_empty).then_some(now))
    }

    /// Waits until `active` has acknowledged what was published up to `time`. Returns false if scheduled messages are left.
    async fn drain(&self, active: &End, next: &End, time: SystemTime) -> Result<bool> {
        if !active.can_pass_scheduled_to(next) {
            active.side.wait_past(&active.name, time, self.timeout()).await?;
            return Ok(true);
        }

        active.wait_past_due(time, self.timeout()).await?;
        Ok(active.side.watermark(&active.name).await? > Some(time))
    }

    /// Notes how far the mirror has come, until `done`.
    ///
    /// A file export acknowledges minutes of messages at once, when it closes a file. That file also has what was published
    /// during the wait for it, which the next side would export again unless it seeks to a later time than the start of the wait.
    async fn take_marks(&self, active: &End, next: &End, done: &CancellationToken) -> Result<()> {
        while done.run_until_cancelled(tokio::time::sleep(MARK_INTERVAL)).await.is_some() {
            let reached = match &next.mirror {
                Some(mirror) => next.side.watermark(&mirror.name).await?,
                None => Some(next.side.clock(&next.topic).await?),
            };
            let now = active.side.barrier(&active.topic).await?;
            self.marks.borrow_mut().extend(reached.map(|reached| Mark { next: reached, active: now }));
        }
        Ok(())
    }

    /// The latest time of the next side before which `previous` has acknowledged every message, as far as the marks show.
    pub(super) async fn last_exported(&self, previous: &End) -> Result<Option<SystemTime>> {
        if self.marks.borrow().is_empty() {
            return Ok(None);
        }

        let watermark = previous.side.watermark(&previous.name).await?;
        Ok(self.marks.borrow().iter().filter(|mark| Some(mark.active) < watermark).map(|mark| mark.next).max())
    }
}
