//! Moves a subscription back to the source, or cancels an unfinished cutover.

use super::{
    Cutover,
    plan::Reversal,
    record::Record,
    stage::{Handover, Stage},
};
use crate::tools::mirror::error::Result;

impl Cutover<'_> {
    pub(super) async fn reverse(&self, record: &mut Record) -> Result<()> {
        let Self { source, destination, .. } = self;
        if record.stage == Stage::Done {
            self.check_delivery(source, record).await?;
            destination.check_times_are_kept(source).await?;
        }

        let handover = match record.reversal(self.situation(record))? {
            Reversal::Wait => {
                self.check_wait(destination, source).await?;
                self.wait_for_subscribers(destination, source).await?
            }
            Reversal::Resume(handover) => handover,
            Reversal::LeaveBacklog => {
                self.keep_backlog().await?;
                Handover::KeepBacklog
            }
            Reversal::Cancel => Handover::KeepBacklog,
        };
        self.enter(record, Stage::Reversing(handover)).await?;

        self.switch(destination, source, handover, record).await?;
        self.unless_dry(destination.side.delete_subscription(&Record::name(&destination.name))).await.map(drop)
    }
}
