//! What of leased messages is for the client.

use super::{
    batch::{Batch, Verdict},
    pull::PULL,
};
use crate::{
    broker::{BrokerError, Leased},
    connector::{Connector, Error, SubscriptionEntry},
    model::{
        EncodedMessage,
        migration::{BACKLOG_LABEL, digest},
    },
};

impl SubscriptionEntry {
    /// False for a stored message that was published to another subscription only. A seek can bring one into this backlog.
    pub(crate) fn is_recipient(&self, stored: &[u8]) -> bool {
        EncodedMessage::recipient_of(stored).is_none_or(|name| {
            name == self.subscription.name.as_str() || self.subscription.labels.get(BACKLOG_LABEL) == Some(&digest(name))
        })
    }
}

impl Connector {
    /// What is left of leased messages after the subscription's filter and its transforms; everything else is settled. The
    /// filter keeps messages out when they are published, but a seek may bring in what was published before the subscription
    /// was there, or what a snapshot of another subscription held. Leases are given back when the future is dropped.
    ///
    /// # Errors
    /// None from a server with transforms; one without refuses subscriptions that have some.
    #[deprecated(since = "0.3.0", note = "use `Connector::pull`, which applies the filter and the transforms")]
    pub async fn deliverable(&self, entry: &SubscriptionEntry, leased: Vec<Leased>) -> Result<Vec<Leased>, Error> {
        let mut batch = Batch::new(&self.delivery.channel(&entry.queue), &PULL, leased, None);
        self.screen(entry, &mut batch).await?;
        Ok(batch.take())
    }

    /// Acknowledges messages that the filter excludes or that are for other subscriptions, and transforms the rest.
    pub(super) async fn screen(&self, entry: &SubscriptionEntry, batch: &mut Batch) -> Result<(), Error> {
        let count = batch.messages.len();
        let matches = |leased: &Leased| {
            entry.is_recipient(&leased.message)
                && entry
                    .filter
                    .as_ref()
                    .is_none_or(|filter| EncodedMessage::scan_system(leased.message.clone()).map_or(true, |m| filter.matches(&m)))
        };
        if !batch.messages.iter().all(matches) {
            let verdicts: Vec<_> = batch.messages.iter().map(|m| if matches(m) { Verdict::Keep } else { Verdict::Ack }).collect();
            batch.decide(verdicts).write().await;
        }
        if !entry.transforms.is_empty() && !batch.is_empty() {
            let verdicts = Box::pin(self.transform_leased(entry, &mut batch.messages)).await?;
            batch.decide(verdicts).write().await;
        }
        if batch.messages.len() < count {
            self.traffic.mark_changed(entry.queue.incarnation);
        }
        Ok(())
    }
}

/// A fault of the broker is as good as a lost answer: the leases run out.
pub fn note_settled<T>(entry: &SubscriptionEntry, settled: Result<T, BrokerError>) {
    if let Err(error) = settled {
        tracing::warn!(%error, subscription = %entry.subscription.name, "cannot ack or nack messages; they will be redelivered after their ack deadline");
    }
}
