//! Leaves one side delivering after a cutover has failed or was interrupted.

use super::{Cutover, record::Record, say, stage::Stage};
use crate::tools::mirror::{
    error::{Aftermath, Error, Result},
    side::Role,
};

impl Cutover<'_> {
    pub(super) async fn recover(&self, record: &Record) -> Aftermath {
        let role = record.side_to_recover(self.destination.delivery.is_some());
        let Some(role) = role.filter(|_| !self.options.dry_run) else { return Aftermath::Unchanged };

        let unfinished = match record.stage {
            Stage::Reversing(_) => Aftermath::ReversalUnfinished,
            _ => Aftermath::CutoverUnfinished,
        };
        match self.keep_delivering(role, record).await {
            Ok(()) => unfinished,
            Err(error) => Aftermath::NotDelivering { cause: Box::new(error), unfinished: Box::new(unfinished) },
        }
    }

    /// Starts delivery on the side with this role, unless a side is delivering.
    async fn keep_delivering(&self, role: Role, record: &Record) -> Result<()> {
        let [end, other] = match role {
            Role::Source => [&self.source, &self.destination],
            Role::Destination => [&self.destination, &self.source],
        };
        // The side's own configuration has the endpoint that an earlier --push-endpoint gave it.
        let Some(delivery) = end.delivery.clone().or_else(|| self.delivery_at(end, record)) else { return Ok(()) };

        // A call that failed may have had its effect. A side that cannot be read counts as stopped: duplicates do less harm.
        for side in [end, other] {
            if side.current_delivery().await.is_ok_and(|current| current.is_some()) {
                return Ok(());
            }
        }

        let needs_mapping = role == Role::Destination && end.delivery.is_none() && record.maps_endpoint;
        if needs_mapping && self.mapped_push(record).is_none() {
            return Err(Error::NoPushEndpoint);
        }

        say(&format!("- start {} at the {role} until this is resumed", delivery.kind().noun()));
        delivery.start(&end.side, &end.name).await?;

        // A resumed cutover then starts over and pauses again, except with --consume. The caller warns that a pause may remain.
        if role == Role::Source && self.destination.is_ordered() && !record.consumes {
            let _ = self.resume_mirroring().await;
        }
        Ok(())
    }
}
