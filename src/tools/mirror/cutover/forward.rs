//! Runs the stages that move a subscription to the destination.

use std::time::SystemTime;

use super::{
    Cutover,
    delivery::Delivery,
    plan::Forward,
    record::Record,
    stage::{Handover, Stage},
};
use crate::{
    tools::mirror::{
        error::{Error, Result},
        resource::millis,
    },
    util::stderr::note,
};

impl Cutover<'_> {
    pub(super) async fn forward(&self, record: &mut Record) -> Result<()> {
        match record.forward(self.situation(record))? {
            Forward::AlreadyDone => return Ok(()),
            Forward::Resume => {
                self.check_endpoint(record)?;
                self.check_forward(record.stage, record).await?;
            }
            Forward::CopyAgain => {
                self.check_endpoint(record)?;
                self.check_forward(Stage::Preparing, record).await?;
                self.enter(record, Stage::Preparing).await?;
            }
            Forward::Reopen => {
                self.check_forward(Stage::Preparing, record).await?;
                self.reopen(record).await?;
            }
        }

        loop {
            let next = match record.stage {
                Stage::Waiting => self.start(record).await?,
                Stage::Preparing => self.prepare(record).await?,
                Stage::Copying { until } => self.run_copy(record, until).await?,
                Stage::Switching(handover) => {
                    self.switch(&self.source, &self.destination, handover, record).await?;
                    Stage::Done
                }
                Stage::Done => return Ok(()),
                Stage::Reversing(_) => return Err(Error::ReversalUnfinished),
            };
            self.enter(record, next).await?;
        }
    }

    /// Keeps a resumed cutover from pushing to the endpoint that it was meant to replace.
    fn check_endpoint(&self, record: &mut Record) -> Result<()> {
        let Some(endpoint) = record.delivery.as_ref().and_then(Delivery::push_endpoint) else { return Ok(()) };
        if self.destination.delivery.as_ref().and_then(Delivery::push_endpoint).is_some() {
            return Ok(());
        }

        let is_mapped = self.mapped_push(record).is_some();
        if record.maps_endpoint && !is_mapped {
            return Err(Error::PushEndpointOmitted);
        }
        if let Some(advice) = self.options.push_endpoints.unmapped_trigger(endpoint) {
            note(&format!("landline: cutover: warning: {}: {advice}", self.source.name));
        }

        record.maps_endpoint = is_mapped;
        Ok(())
    }

    /// [`Stage::Waiting`]. Like the other stages, it returns the next one.
    async fn start(&self, record: &Record) -> Result<Stage> {
        self.unless_dry(record.create(&self.destination.side, &self.destination.name)).await?;

        if self.options.backlog {
            self.wait_for_mirror(&self.source).await?;
            Ok(Stage::Preparing)
        } else {
            self.wait_for_subscribers(&self.source, &self.destination).await.map(Stage::Switching)
        }
    }

    /// [`Stage::Preparing`].
    async fn prepare(&self, record: &mut Record) -> Result<Stage> {
        let source = &self.source;
        record.consumes = self.options.consume;
        self.stop_delivery(source).await?;

        record.copied_until_ms = self.unless_dry(source.side.clock(&source.topic)).await?.map_or(0, millis);
        self.take_snapshot(record).await?;

        self.clear_destination(record).await?;
        self.copying_until_now(record).await
    }

    /// [`Stage::Copying`].
    async fn run_copy(&self, record: &mut Record, until: SystemTime) -> Result<Stage> {
        // The mirror has missed messages since an interruption, so the backlog must include them.
        if self.situation(record).has_gap {
            return self.copying_until_now(record).await;
        }

        // Recovery starts the source if a run ends just as this stage is stored.
        if record.consumes {
            self.stop_delivery(&self.source).await?;
        }

        let description = format!("copy the backlog into {}", self.destination.name);
        self.step(&description, self.copy_backlog(until, record.consumes)).await?;
        Ok(Stage::Switching(Handover::KeepBacklog))
    }

    /// Copies the backlog again after a gap in mirroring. There is no seek, because the destination is the active side.
    async fn reopen(&self, record: &mut Record) -> Result<()> {
        record.consumes |= self.options.consume;
        record.reopened = true;
        self.take_snapshot(record).await?;

        let copying = self.copying_until_now(record).await?;
        self.enter(record, copying).await
    }

    async fn take_snapshot(&self, record: &Record) -> Result<()> {
        if record.consumes {
            return Ok(());
        }

        if self.source.holds_back() {
            // Without a reader, the copy stages the backlog.
            self.unless_dry(self.delete_reader()).await?;
        } else {
            self.step("take a snapshot of the backlog at the source", self.open_reader()).await?;
        }
        Ok(())
    }

    /// The stage that copies everything published at the source until now, which includes any gap in mirroring.
    async fn copying_until_now(&self, record: &mut Record) -> Result<Stage> {
        let source = &self.source;
        record.generation = source.generation();

        let until = self.unless_dry(source.side.barrier(&source.topic)).await?.unwrap_or_else(SystemTime::now);
        Ok(Stage::Copying { until })
    }
}
