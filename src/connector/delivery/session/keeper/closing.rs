//! What becomes of a stream's unread messages after the stream has ended.
//!
//! Python, Go, Java and Rust can still read the responses that came before the node closed a stream. Those messages are kept until
//! the client has moved on. They are released a few seconds later, so that a receipt that is on its way can still claim them.
//!
//! A program that extends only its long jobs may be running a message that looks unread. So unless the client is known to send
//! receipts, a message is not released before the deadline with which it was sent.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{Keeper, MAX_WAIT, QUERY_TIMEOUT, Reader};
use crate::{
    broker::{EngineError, UnreadAction},
    connector::delivery::session::unread::Receipts,
    retry::Backoff,
};

/// The Rust library sends its receipts every three seconds, and the others at once.
const RECEIPT_DELAY: Duration = Duration::from_secs(4);
/// A drain waits for these checks, and the receipts for a quick client's last messages arrive within a moment.
const CHECKS: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// A Node.js client that has not closed its side after this long is taken to hang.
const MAX_NODE_JS_DELAY: Duration = Duration::from_secs(600);

/// How a stream has ended.
#[derive(Debug, Clone, Copy)]
pub(in crate::connector::delivery::session) struct Ending {
    pub is_by_client: bool,
    /// The connection or the broker has failed, so receipts may have been lost.
    pub is_failure: bool,
}

struct Closing {
    keeper: Arc<Keeper>,
    ending: Ending,
    closed_at: Instant,
    release_at: Instant,
    may_still_read: bool,
    /// The number of unread messages when the client last seemed to have moved on.
    unread_at_last_sign: Option<usize>,
    /// The client's other streams that a query has found open. They may have closed since.
    successors: Vec<u64>,
}

impl Keeper {
    /// Looks after the unread messages of the ended stream, if it may have any.
    pub fn close(self: &Arc<Self>, ending: Ending) -> Option<JoinHandle<()>> {
        // The messages that were just sent may be running, or may have crashed the client. Python starts none without a receipt.
        if ending.is_failure && !(ending.is_by_client && self.shared.reader == Reader::Python) {
            self.shared.unread(|unread| unread.forget_unconfirmed());
        }
        if self.shared.unread(|unread| unread.is_empty()) {
            return None;
        }

        let now = Instant::now();
        let closing = Closing {
            keeper: self.clone(),
            ending,
            closed_at: now,
            release_at: now + RECEIPT_DELAY,
            may_still_read: !ending.is_by_client,
            unread_at_last_sign: None,
            successors: Vec::new(),
        };
        Some(self.delivery.tasks.spawn(crate::task::boxed(closing.run())))
    }

    pub fn client_left(&self) {
        self.has_client_left.store(true, Relaxed);
    }
}

impl Closing {
    async fn run(mut self) {
        let keeper = self.keeper.clone();
        let mut checks = CHECKS;
        loop {
            let result = self.check().await;
            let is_done = match &result {
                Ok(is_done) => *is_done,
                Err(EngineError::Gone) => true,
                Err(_) => self.handle_failure(),
            };
            keeper.finish_check(result);

            if is_done {
                keeper.set_waiting(0);
                return;
            }
            checks.wait().await;
        }
    }

    /// The client's receipts may have failed too. Returns whether to give up, which leaves the messages to expire.
    fn handle_failure(&mut self) -> bool {
        let now = Instant::now();
        self.release_at = now + RECEIPT_DELAY;

        let is_empty = self.keeper.shared.unread(|unread| {
            unread.forget_unconfirmed();
            unread.forget_expired(now);
            unread.is_empty()
        });
        is_empty || self.is_draining()
    }

    fn is_draining(&self) -> bool {
        self.keeper.delivery.draining.is_cancelled()
    }

    /// Returns whether nothing is left to do.
    async fn check(&mut self) -> Result<bool, EngineError> {
        let keeper = self.keeper.clone();
        keeper.inspect().await?;
        let Some(first_expiry) = keeper.shared.unread(|unread| unread.last_first_expiry()) else { return Ok(true) };
        if !keeper.extends() && !keeper.is_busy().await? {
            return Ok(true);
        }

        self.may_still_read = !self.ending.is_by_client && !keeper.is_recalled() && !self.has_moved_on().await?;
        if self.may_still_read && !self.is_draining() {
            self.release_at = Instant::now() + RECEIPT_DELAY;
        }

        let waits_for_expiry = !self.trusts_receipts() && !self.is_draining() && Instant::now() < first_expiry;
        if Instant::now() >= self.release_at && !waits_for_expiry {
            return self.finish().await.map(|()| true);
        }

        if keeper.renew().await? && self.may_still_read {
            keeper.recall_if_overdue().await;
        }
        Ok(false)
    }

    async fn has_moved_on(&mut self) -> Result<bool, EngineError> {
        // Node.js sees the end at once, unless it is behind more data than the connection's window lets through.
        if self.keeper.shared.reader == Reader::NodeJs {
            return Ok(!self.may_be_blocked() || self.closed_at.elapsed() >= MAX_NODE_JS_DELAY);
        }

        if !self.seems_to_have_moved_on().await? {
            return Ok(false);
        }

        // A client also holds nothing between two jobs. So it takes two signs, with no message read between them.
        let unread = self.keeper.shared.unread(|unread| unread.messages());
        Ok(self.unread_at_last_sign.replace(unread) == Some(unread))
    }

    /// A library opens its next stream only when it is done with this one, and that stream takes over the read messages.
    async fn seems_to_have_moved_on(&mut self) -> Result<bool, EngineError> {
        let keeper = &self.keeper;
        let holders = keeper.holders().await?;
        if holders.is_empty() {
            return Ok(true);
        }
        if holders.contains(&keeper.shared.stream.session.id) {
            return Ok(false);
        }
        if holders.iter().any(|holder| self.successors.contains(holder)) {
            return Ok(true);
        }

        // If this stream opened before the receipts of its predecessor arrived, that closed stream still holds the read messages.
        // Without a timely reply, the messages are renewed and the next check asks again.
        let query = keeper.delivery.replacements.open_streams(&keeper.channel.queue, holders);
        let Ok(Ok(open)) = timeout(QUERY_TIMEOUT, query).await else { return Ok(false) };

        self.successors = open;
        Ok(!self.successors.is_empty())
    }

    /// A Node.js handler that blocks the event loop also holds up its receipt, and the end of the stream.
    fn may_be_blocked(&self) -> bool {
        self.keeper.shared.reader == Reader::NodeJs && !self.keeper.has_client_left.load(Relaxed)
    }

    /// Whether a message without a receipt is certain not to be running.
    fn trusts_receipts(&self) -> bool {
        let shared = &self.keeper.shared;
        shared.reader != Reader::Other && !self.may_be_blocked() && shared.unread(|unread| unread.receipts == Receipts::Sent)
    }

    async fn finish(&self) -> Result<(), EngineError> {
        let keeper = &self.keeper;
        let tokens = || keeper.shared.unread(|unread| unread.tokens());

        // The node is stopping, and no other will renew them. Node.js drops them when the connection closes.
        if self.may_still_read && keeper.shared.reader != Reader::NodeJs {
            return keeper.change(&tokens(), keeper.renewal(MAX_WAIT)).await.map(drop);
        }

        if !self.trusts_receipts() {
            keeper.shared.unread(|unread| unread.forget_unexpired(Instant::now()));
        }
        let mut tokens = tokens();
        if self.ending.is_by_client || self.may_be_blocked() {
            keeper.channel.returns.spare_once(&mut tokens);
        }

        // Each goes to the front of the queue.
        tokens.reverse();
        keeper.change(&tokens, UnreadAction::Release).await.map(drop)
    }
}
