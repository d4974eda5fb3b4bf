//! The kinds of consumer.

use crate::{
    broker::engine::room::Cost,
    budget::{CHUNK_BYTES, RESPONSE_BYTES, Tier},
    connector::observer::meters::DeliveryType,
};

/// About how much of a body that an endpoint does not read is buffered by hyper, TLS and the kernel together.
pub(crate) const BUFFERED_BYTES: usize = 4 * CHUNK_BYTES;

/// What distinguishes the kinds of consumer.
pub(crate) struct Profile {
    pub role: ConsumerRole,
    pub cost: Cost,
}

/// Why a consumer leases messages. This decides which of the subscription's settings apply to it.
#[derive(Clone, Copy)]
pub(crate) enum ConsumerRole {
    /// Hands messages to a recipient, subject to the limits, the delay, the filter and the transforms.
    Deliver(DeliveryType),
    /// Defers the messages that are not due, and releases the others. Only the delay applies.
    ReadAhead,
    /// Takes messages as they are stored, to publish them elsewhere. No setting applies.
    Forward,
}

/// Who gets a consumer's messages. This decides how long their memory is held.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// Until they are sent.
    Client,
    /// Until they are sent, and a part until the response arrives.
    Endpoint,
    /// Until they are stored elsewhere.
    Destination,
}

impl Recipient {
    /// The tier for messages that cost about this much each. A large push starts in the short tier, so that it does not wait for
    /// the responses to others.
    pub(super) fn tier(self, is_transformed: bool, message_cost: usize) -> Tier {
        match self {
            _ if is_transformed => Tier::Long,
            Self::Client => Tier::Short,
            Self::Endpoint if message_cost > RESPONSE_BYTES => Tier::Short,
            Self::Endpoint => Tier::Response,
            Self::Destination => Tier::Long,
        }
    }
}

impl Profile {
    pub const fn delivering(by: DeliveryType, cost: Cost) -> Self {
        Self { role: ConsumerRole::Deliver(by), cost }
    }

    pub const fn forwarding(cost: Cost) -> Self {
        Self { role: ConsumerRole::Forward, cost }
    }
}

impl ConsumerRole {
    pub fn delivers(self) -> bool {
        matches!(self, Self::Deliver(_))
    }

    /// Whether the messages go to a client, which acknowledges them.
    pub fn is_subscriber(self) -> bool {
        matches!(self, Self::Deliver(DeliveryType::Pull | DeliveryType::StreamingPull))
    }

    pub fn defers(self) -> bool {
        matches!(self, Self::Deliver(_) | Self::ReadAhead)
    }
}
