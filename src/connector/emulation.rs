//! Operations that exist only in the emulator.

use std::time::Duration;

use super::{Connector, ConnectorError};
use crate::{
    broker::{Kind, engine::pages::Pages},
    model::Name,
};

impl Connector {
    pub(crate) fn clock_offset(&self) -> Duration {
        self.node.broker.controls().map_or(Duration::ZERO, |controls| controls.clock_offset())
    }

    /// The broker's time without the emulator's offset, for tokens that other programs check against their own clocks.
    pub(crate) fn real_time_ms(&self) -> u64 {
        self.node.broker.now_ms().saturating_sub(self.clock_offset().as_millis() as u64)
    }

    /// Moves the clock, and removes the resources that have then expired.
    pub(crate) async fn set_clock_offset(&self, offset: Duration) -> Result<(), ConnectorError> {
        let controls = self.node.broker.controls().ok_or(ConnectorError::Unsupported("clock"))?;
        let is_set_back = offset < self.clock_offset();

        // Two rounds start the periods of the subscriptions that have just been used.
        self.expiry.remove_leftovers().await?;
        self.expiry.remove_leftovers().await?;

        self.monitor.record_pending_counts();
        controls.set_clock_offset(offset);
        if is_set_back {
            self.monitor.clear_history();
        }

        self.delivery.clock_moved.send_replace(());
        self.expiry.remove_expired_snapshots().await?;
        self.expiry.remove_expired_messages(0).await?;
        self.expiry.remove_leftovers().await?;
        self.expiry.remove_idle_subscriptions().await
    }

    /// Deletes the resources of all projects.
    pub(crate) async fn delete_everything(&self) -> Result<(), ConnectorError> {
        for kind in [Kind::Snapshot, Kind::Subscription, Kind::Topic, Kind::Schema] {
            let mut pages = Pages::new(self.node.broker.as_ref(), kind, "projects/");
            while let Some(record) = pages.next_record().await? {
                match self.delete_resource(kind, &record.name).await {
                    Ok(()) | Err(ConnectorError::NotFound(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    async fn delete_resource(&self, kind: Kind, name: &str) -> Result<(), ConnectorError> {
        match kind {
            Kind::Snapshot => self.resources.snapshots.delete(&Name::parse(name)?).await,
            Kind::Subscription => self.resources.subscriptions.delete(&Name::parse(name)?).await,
            Kind::Topic => self.resources.topics.delete(&Name::parse(name)?).await,
            Kind::Schema => self.resources.schemas.delete(&Name::parse(name)?).await,
            _ => Ok(()),
        }
    }
}
