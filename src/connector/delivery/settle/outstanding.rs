//! Tells whether ack IDs belong to outstanding messages, without changing any lease.

use crate::{
    broker::{Outcome, QueueRef},
    connector::{
        ConnectorError,
        delivery::{Delivery, ack_id::AckIdError, signer::Signer},
    },
    model::SubscriptionName,
};

/// Tokens per broker call.
const BATCH: usize = 1000;

impl Delivery {
    /// Whether at least one ID has a valid lease. IDs that were not issued for a subscription of this name cause no broker call.
    pub(crate) async fn has_valid_lease(&self, name: &SubscriptionName, ack_ids: &[&str]) -> Result<bool, ConnectorError> {
        // An ID names its subscription separately from the incarnation, which only the record has.
        let any_incarnation = QueueRef { channel: name.short().into(), incarnation: 0 };
        let signer = Signer::new(self.node.keyring.clone(), self.node.options.node_id.clone(), &any_incarnation);
        if !ack_ids.iter().any(|id| matches!(signer.read(id), Ok(_) | Err(AckIdError::Former))) {
            return Ok(false);
        }

        let entry = self.resources.subscription(name).await?;
        let state = self.state(&entry.queue);
        let tokens: Vec<_> = ack_ids.iter().filter_map(|id| state.signer.read(id).ok()).map(|id| id.token).collect();

        for batch in tokens.chunks(BATCH) {
            let outcomes = self.known(&entry, self.node.broker.ack_order(&entry.queue, batch).await)?;
            if outcomes.iter().any(|outcome| *outcome != Outcome::Invalid) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
