//! Changes to a subscription's labels for delayed delivery, pause and limits.

use super::Subscriptions;
use crate::{
    connector::{ConnectorError, retry_budget::update_record},
    model::{
        SubscriptionName,
        labels::{Holder, PAUSED_LABEL, features_of},
        resource::Labels,
    },
    rules::controls,
};

impl Subscriptions {
    /// Checks the labels that a request changes. Those that the subscription has already are accepted as they are.
    pub(in crate::connector) fn check_controls(&self, before: &Labels, after: &Labels) -> Result<(), ConnectorError> {
        for label in features_of(Holder::Subscription) {
            let previous = before.get(label);
            let Some(value) = after.get(label).filter(|value| Some(*value) != previous) else { continue };
            controls::check(label, value).map_err(|why| ConnectorError::argument("Invalid labels", why))?;
        }
        Ok(())
    }

    /// Pauses or resumes a subscription, and keeps its other labels even if they change at the same time.
    pub(crate) async fn set_paused(&self, name: &SubscriptionName, is_paused: bool) -> Result<(), ConnectorError> {
        update_record(|| async {
            let (mut next, version) = self.records.read_stored_subscription(name).await?;
            let mut labels = next.subscription.labels.clone();
            if is_paused {
                labels.insert(PAUSED_LABEL.into(), "true".into());
            } else {
                labels.remove(PAUSED_LABEL);
            }
            self.check_controls(&next.subscription.labels, &labels)?;
            next.subscription.labels = self.options.labels(&labels)?;
            Ok(self.records.write_subscription(&mut next, version).await?.then_some(()))
        })
        .await
    }
}
