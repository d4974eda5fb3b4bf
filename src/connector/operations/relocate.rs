//! Moves the audit records from one subscription to another.

use std::time::Duration;

use super::Operations;
use crate::{
    connector::{
        ConnectorError,
        publish::{Destination, PublishRequest},
    },
    model::{EncodedMessage, Subscription, SubscriptionName},
};

/// The attribute of the records that were moved.
pub(crate) const MOVED: &str = "moved";
const BATCH: i32 = 500;

impl Operations {
    /// Moves the data of every message to `to`, and deletes the subscription if it still has this version. Several nodes may do
    /// so at once; [`ConnectorError::Contended`] means that another is not done yet.
    pub(crate) async fn relocate(&self, from: &Subscription, version: u64, to: &SubscriptionName) -> Result<(), ConnectorError> {
        loop {
            let pulled = self.delivery.pull(&from.name, BATCH, Duration::ZERO).await?.messages;
            if pulled.is_empty() {
                break;
            }

            let ack_ids: Vec<_> = pulled.iter().map(|delivered| delivered.ack_id.clone()).collect();
            if self.resources.records.read_subscription(&from.name).await?.1 != version {
                self.delivery.modify_ack_deadline(&from.name, &ack_ids, 0).await?;
                return Err(ConnectorError::Contended);
            }

            let mut messages = Vec::with_capacity(pulled.len());
            for delivered in pulled {
                messages.push(EncodedMessage::encode(EncodedMessage::scan_system(delivered.message)?.data(), [(MOVED, "")], ""));
            }
            self.publisher.publish(PublishRequest::accepted(Destination::Subscription(to), &messages)).await?;
            self.delivery.acknowledge(&from.name, &ack_ids).await?;
        }

        let is_empty = self.resources.records.backlog(&from.name).await?.undelivered_messages == 0;
        if is_empty && self.resources.subscriptions.delete_at(from, version).await? {
            Ok(())
        } else {
            Err(ConnectorError::Contended)
        }
    }
}
