//! Makes one side the active one: the last stage of a cutover and of a reversal.

use super::{
    Cutover,
    end::End,
    record::Record,
    stage::{Handover, Stage},
};
use crate::tools::mirror::error::Result;

impl Cutover<'_> {
    pub(super) async fn switch(&self, previous: &End, next: &End, handover: Handover, record: &mut Record) -> Result<()> {
        let seeking_to = |time| Stage::handing_over_to(next.side.role, Handover::Seek(time));

        // The copies are newer than the time of the seek, which then drops those that came through the mirror.
        if let Handover::CopyScheduled { until, seek_to } = handover {
            let description = format!("copy the scheduled messages into {}", next.name);
            self.step(&description, self.copy_staged(previous, next, until)).await?;
            self.enter(record, seeking_to(seek_to)).await?;
        }

        match handover.seek_time() {
            // An export stops before the seek, so that it closes no further file.
            Some(time) if record.exports() => {
                self.stop_delivery(previous).await?;
                let time = self.last_exported(previous).await?.map_or(time, |exported| exported.max(time));
                self.enter(record, seeking_to(time)).await?;
                self.discard(next, time, record).await?;
            }
            // Push stops after it, which keeps the pause short.
            Some(time) => self.discard(next, time, record).await?,
            None => {
                self.step("resume mirroring and delete temporary resources", self.release_backlog()).await?;
            }
        }

        self.stop_delivery(previous).await?;
        self.start_delivery(next, record).await
    }

    /// Reads the subscription again, because the recovery of another run may have started it.
    pub(super) async fn stop_delivery(&self, end: &End) -> Result<()> {
        let current = self.unless_dry(end.current_delivery()).await?.flatten();
        let was_delivering = end.is_delivering.replace(false);
        let Some(delivery) = current.as_ref().or(end.delivery.as_ref().filter(|_| was_delivering)) else { return Ok(()) };

        let kind = delivery.kind();
        self.step(&format!("stop {} at the {}", kind.noun(), end.side.role), kind.stop(&end.side, &end.name)).await.map(drop)
    }

    /// A configuration that `end` already has is kept.
    async fn start_delivery(&self, end: &End, record: &Record) -> Result<()> {
        let Some(delivery) = self.delivery_at(end, record).filter(|_| !end.is_delivering.get()) else { return Ok(()) };

        let description = format!("start {} at the {}", delivery.kind().noun(), end.side.role);
        self.step(&description, delivery.start(&end.side, &end.name)).await?;
        end.is_delivering.set(true);
        Ok(())
    }
}
