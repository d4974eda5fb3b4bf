//! What a node knows of why a client leaves messages unread.

use super::Keeper;
use crate::{
    broker::EngineError,
    connector::delivery::stream::shared::Shared,
    rules::client_library::{Evidence, is_python_paused},
};

/// A client returns its HTTP/2 window of 64 KiB once it has used half, so this much always fits.
const OPEN_WINDOW_BYTES: u64 = 32 << 10;
/// An ack ID, and the framing of a received message.
const ENVELOPE_BYTES: u64 = 200;

/// Whether the status of a closed stream may be waiting behind its unread messages.
pub(in crate::connector::delivery::stream) fn may_hide_status(shared: &Shared) -> bool {
    shared.unread(|unread| unread.bytes() + ENVELOPE_BYTES * unread.messages() as u64) > OPEN_WINDOW_BYTES
}

impl Keeper {
    /// Without a heartbeat, only the leases that a client extends show that it is alive.
    pub(super) fn is_alive(&self) -> bool {
        !(self.habits().has_heartbeat && self.shared.is_silent())
    }

    /// A proxy closes its side of a stream without waiting for the client to see the status.
    pub(super) fn may_proxy_hide_status(&self) -> bool {
        self.shared.stream.client.is_proxied && may_hide_status(&self.shared)
    }

    /// Whether the client of an open stream has a reason not to read. `holds_read` saves a search if it is true.
    pub(super) async fn is_busy(&self, holds_read: bool) -> Result<bool, EngineError> {
        let is_evident = match self.habits().evidence {
            Evidence::MissingReceipt => true,
            Evidence::ReadMessageOrLimit => self.is_stopped_at_limit(),
            Evidence::ReadMessage | Evidence::ReadMessagesNearLimit | Evidence::None => false,
        };
        Ok(is_evident || (self.may_have_enough() && (holds_read || !self.holders().await?.is_empty())))
    }

    /// With exactly-once delivery, a library also discards the messages whose receipts fail, and those must expire.
    fn is_stopped_at_limit(&self) -> bool {
        !self.shared.entry().subscription.enable_exactly_once_delivery
            && !self.shared.is_silent()
            && self.shared.unread(|unread| unread.extends && unread.follows_limit())
    }

    /// Whether the stream's messages that are not unread could be enough to stop the client.
    pub(super) fn may_have_enough(&self) -> bool {
        let stream = &self.shared.stream;
        match self.habits().evidence {
            Evidence::None => false,
            Evidence::ReadMessagesNearLimit => self.shared.unread(|unread| {
                let messages = stream.session.outstanding_messages().saturating_sub(unread.messages() as u64);
                let bytes = stream.session.outstanding_bytes().saturating_sub(unread.bytes());
                is_python_paused(true, &stream.limits, messages, bytes)
            }),
            Evidence::ReadMessage | Evidence::ReadMessageOrLimit | Evidence::MissingReceipt => true,
        }
    }

    /// The client's sessions that hold read messages. This searches all leases of the subscription.
    pub(super) async fn holders(&self) -> Result<Vec<u64>, EngineError> {
        if !self.extends() && !self.searches.is_due() {
            return Ok(Vec::new());
        }

        let Shared { stream, life, .. } = &*self.shared;
        let holders = self.delivery.replacements.holders(&self.state.queue, &stream.session, *life).await?;
        if !holders.is_empty() {
            self.shared.unread(|unread| unread.extends = true);
        }
        Ok(holders)
    }

    pub(super) fn extends(&self) -> bool {
        self.shared.unread(|unread| unread.extends)
    }
}
