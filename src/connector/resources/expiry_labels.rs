//! Puts a topic's labels for expiry into effect. They delete data, so that takes the permission to delete subscriptions.

use crate::{
    connector::{ConnectorError, resources::topics::StoredTopic},
    model::resource::Labels,
    rules::expiry::{self, ExpiryRule},
};

impl StoredTopic {
    /// What is in effect.
    pub(crate) fn expiry(&self) -> Option<&ExpiryRule> {
        self.checked_expiry.as_ref().filter(|expiry| expiry.agrees_with(&self.topic.labels))
    }

    /// Whether an earlier release has stored the labels, so that they have no effect.
    pub(crate) fn has_unchecked_expiry(&self) -> bool {
        self.expiry().is_none() && expiry::values(&self.topic.labels) != [None, None]
    }

    /// Call after a request has replaced the labels `before`. Returns false if the caller lacks the permission for that change.
    pub(in crate::connector::resources) fn check_expiry(
        &mut self,
        before: &Labels,
        may_delete: bool,
        now_ms: u64,
    ) -> Result<bool, ConnectorError> {
        let labels = &self.topic.labels;
        let parsed = ExpiryRule::parse(labels, now_ms);

        if expiry::values(labels) != expiry::values(before) {
            self.checked_expiry = parsed.map_err(|why| ConnectorError::argument("Invalid labels", why))?;
            return Ok(may_delete || self.checked_expiry.is_none());
        }

        // A request that changes another label only carries these along, and must not put unchecked ones into effect.
        if self.expiry().is_none() {
            self.checked_expiry = parsed.ok().flatten().filter(|_| may_delete && labels == before);
        }
        Ok(true)
    }

    /// Starts a new period for a topic that is being restored.
    pub(in crate::connector::resources) fn restart_expiry(&mut self, now_ms: u64) {
        self.checked_expiry = self.expiry().map(|expiry| ExpiryRule { since_ms: now_ms, ..expiry.clone() });
    }
}
