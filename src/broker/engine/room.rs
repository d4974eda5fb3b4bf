//! Lets a caller reserve memory after an engine has picked messages and before it reads them.
//!
//! The size of a message is unknown until it is picked, and reserving for the largest possible one would let only a few calls
//! run at a time. So a call takes a [`Room`], the engine asks it to [`admit`](Room::admit) what it picked, and the permit comes
//! back with the messages in a [`Fetched`].

use std::time::Duration;

use crate::budget::Permit;

/// Engines stop taking dead letters once they have this many bytes.
pub(crate) const DEAD_LETTER_BYTES: u64 = 2 << 20;

/// The peak memory of messages on their way to one kind of recipient.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cost {
    /// A multiple of the stored size.
    pub copies: usize,
    pub per_message: usize,
}

impl Cost {
    pub fn of(self, messages: usize, bytes: usize) -> usize {
        bytes * self.copies + messages * self.per_message
    }
}

/// The memory that one engine call may use for the contents of messages.
pub(crate) struct Room {
    limit: Limit,
    /// Set if the latest messages were not admitted.
    shortfall: Option<Shortfall>,
}

enum Limit {
    Unlimited,
    NoContents,
    Budget {
        permit: Permit,
        cost: Cost,
        /// How long the engine may wait for memory while it holds the messages.
        timeout: Duration,
    },
}

/// The size of the permit that a call needed and did not get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shortfall {
    pub bytes: usize,
}

/// The result of a call that reads messages.
pub(crate) struct Fetched<T> {
    pub value: T,
    /// The permit that covers the messages, if the room had one. After a shortfall, the messages have no contents.
    pub memory: Result<Option<Permit>, Shortfall>,
}

impl Room {
    /// The call enlarges `permit` to the cost of its messages, and waits up to `timeout` for that.
    pub fn new(permit: Permit, cost: Cost, timeout: Duration) -> Self {
        Self { limit: Limit::Budget { permit, cost, timeout }, shortfall: None }
    }

    /// For a caller outside the memory budget.
    pub fn unlimited() -> Self {
        Self { limit: Limit::Unlimited, shortfall: None }
    }

    /// For a caller that does not need the contents of the messages.
    pub fn without_contents() -> Self {
        Self { limit: Limit::NoContents, shortfall: None }
    }

    /// Whether the engine may read these messages. If not, it must return each with empty contents.
    pub async fn admit(&mut self, messages: usize, bytes: u64) -> bool {
        let (permit, size, timeout) = match &mut self.limit {
            _ if messages == 0 => return true,
            Limit::Unlimited => return true,
            Limit::NoContents => return false,
            Limit::Budget { permit, cost, timeout } => (permit, cost.of(messages, bytes as usize), *timeout),
        };
        // A larger permit was granted for what transforms will make of the messages.
        let is_admitted = permit.try_resize(size.max(permit.size())) || wait_for(permit, size, timeout).await;
        self.shortfall = (!is_admitted).then_some(Shortfall { bytes: size });
        is_admitted
    }

    /// Ends the call.
    pub fn finish<T>(self, value: T) -> Fetched<T> {
        let permit = match self.limit {
            Limit::Budget { permit, .. } => Some(permit),
            Limit::Unlimited | Limit::NoContents => None,
        };
        Fetched { value, memory: self.shortfall.map_or(Ok(permit), Err) }
    }
}

/// Replaces `permit` with one of `size`, and holds no memory while it waits.
async fn wait_for(permit: &mut Permit, size: usize, timeout: Duration) -> bool {
    permit.resize(0);
    if timeout.is_zero() {
        return false;
    }
    let account = permit.account().clone();
    let Ok(granted) = tokio::time::timeout(timeout, account.acquire(size)).await else { return false };
    *permit = granted;
    true
}
