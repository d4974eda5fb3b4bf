//! Whether a subscription that exists can take the messages of an earlier one.

use super::protocol::Existing;
use crate::{
    connector::Stored,
    model::{labels::DELIVER_AT_LABEL, text},
};

/// How the user of a command or page resolves a conflict. Each is part of a sentence.
pub(crate) struct Remedies {
    /// The remedy that always works.
    pub rename: &'static str,
    /// The option that adds messages to a backlog.
    pub append: &'static str,
    /// Pauses an existing subscription.
    pub pause: &'static str,
}

impl Existing {
    fn backlog_text(&self) -> String {
        text::count(self.backlog, "unacknowledged message")
    }

    /// Says why the subscription is not on the topic of `earlier`, if it is not.
    pub fn topic_conflict(&self, earlier: &Stored, remedies: &Remedies) -> Option<String> {
        let rename = remedies.rename;
        let topic = &earlier.subscription.topic;
        (self.topic.as_ref() != Some(topic)).then(|| {
            format!(
                "is not attached to {topic}, and has {}. If that topic was deleted and created again, delete the new one and repeat \
                 this command. Otherwise {rename}.",
                self.backlog_text()
            )
        })
    }

    /// Says why the messages of `earlier` must not be added, and what to do instead.
    pub fn conflict(&self, earlier: &Stored, must_be_paused: bool, may_append: bool, remedies: &Remedies) -> Option<String> {
        let Remedies { rename, append, pause } = remedies;
        let subscription = &earlier.subscription;
        let deliver_at = subscription.labels.get(DELIVER_AT_LABEL);

        if let Some(conflict) = self.topic_conflict(earlier, remedies) {
            Some(conflict)
        } else if !self.filter.is_empty() && self.filter != subscription.filter {
            Some(format!("has another filter now, which could discard messages. Delete it, or {rename}."))
        } else if let Some(attribute) = deliver_at.filter(|_| deliver_at != self.deliver_at.as_ref()) {
            Some(format!(
                "would deliver scheduled messages at once. Set the label {DELIVER_AT_LABEL} to {attribute:?}, or {rename}."
            ))
        } else if subscription.enable_message_ordering && !self.is_ordered {
            Some(format!("has no message ordering now. Delete it, or {rename}."))
        } else if must_be_paused && self.is_sending {
            Some(format!("is not paused, and a restore does not change its settings. {pause} first."))
        } else if self.backlog > 0 && !may_append {
            Some(format!(
                "has {}, so messages could be duplicated or an ordering key reordered. Let it drain, accept that with {append}, or \
                 {rename}.",
                self.backlog_text()
            ))
        } else {
            None
        }
    }
}
