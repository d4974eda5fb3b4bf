//! Looks after a stream's unread messages once the stream has ended, by finding the evidence for their [stage](super::stage).

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::OptionFuture;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    Keeper, MAX_WAIT, QUERY_TIMEOUT,
    stage::{Action, Stage, Stages},
};
use crate::{
    broker::{EngineError, UnreadAction},
    connector::delivery::stream::HangUp,
    rules::client_library::{OnClose, Receipts},
    util::retry::Backoff,
};

/// A drain waits for these checks, and the receipts for a quick client's last messages arrive within a moment.
const CHECKS: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// After a hang-up, Node.js needs this long to send its last receipts to another node.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Long enough for idle consumers to lease recalled messages.
const HOLD_BACK: Duration = Duration::from_secs(10);

/// How a stream has ended.
#[derive(Debug, Clone, Copy)]
pub(in crate::connector::delivery::stream) struct Ending {
    pub is_by_client: bool,
    /// The connection or the broker has failed, so receipts may have been lost.
    pub is_failure: bool,
}

struct Closing {
    keeper: Arc<Keeper>,
    ending: Ending,
    stages: Stages,
    /// The number of unread messages at the previous check.
    unread_before: usize,
    /// The client's other streams that a query has found open. They may have closed since.
    successors: Vec<u64>,
    /// `None` once the node has closed the connection, and the receipts have had time to arrive.
    hang_up: Option<HangUp>,
}

impl Keeper {
    /// Looks after the unread messages of the ended stream, if it may have any.
    pub fn close(self: &Arc<Self>, ending: Ending) -> Option<JoinHandle<()>> {
        // The messages that were just sent may be running, or may have crashed the client.
        if ending.is_failure && !(ending.is_by_client && self.habits().sends_receipt_first) {
            self.shared.unread(|unread| unread.forget_unconfirmed());
        }

        let unread_before = self.shared.unread(|unread| unread.messages());
        if unread_before == 0 {
            return None;
        }

        let stages = Stages::new(Instant::now());
        let closing = Closing {
            keeper: self.clone(),
            ending,
            stages,
            unread_before,
            successors: Vec::new(),
            hang_up: self.hang_up.clone(),
        };
        Some(self.delivery.tasks.spawn(crate::util::task::boxed(closing.run())))
    }

    pub fn client_left(&self) {
        // A hang-up ends the requests too, even of a client whose handler blocks its receipt.
        if !self.hang_up.as_ref().is_some_and(HangUp::has_happened) {
            self.has_client_left.store(true, Relaxed);
        }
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
            if is_done {
                keeper.shared.unread(|unread| unread.forget_all());
            }
            keeper.finish_check(result);

            if is_done {
                return;
            }
            self.wait(&mut checks).await;
        }
    }

    /// Waits for the next check. During a drain, each moment counts toward the node's downtime.
    async fn wait(&mut self, checks: &mut Backoff) {
        let hang_up = self.hang_up.clone().filter(|_| self.stages.current() == Some(Stage::Connected));
        let decide_at = self.stages.decide_at();

        tokio::select! {
            Some(()) = OptionFuture::from(hang_up.as_ref().map(HangUp::wait)) => {
                sleep(RECONNECT_DELAY).await;
                self.hang_up = None;
            }
            () = sleep_until(decide_at), if self.is_draining() && Instant::now() < decide_at => {}
            () = checks.wait() => {}
        }
    }

    /// The client's receipts may have failed too. Returns whether to give up, which leaves the messages to expire.
    fn handle_failure(&mut self) -> bool {
        let now = Instant::now();
        self.stages = Stages::new(now);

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
        self.follow_label().await;
        keeper.inspect().await?;
        if !keeper.may_have_enough() {
            keeper.shared.unread(|unread| unread.forget_unconfirmed());
        }

        let Some(first_expiry) = keeper.shared.unread(|unread| unread.last_first_expiry()) else { return Ok(true) };
        if !keeper.extends() && keeper.holders().await?.is_empty() {
            return Ok(true);
        }

        let stage = self.stage().await?;
        match self.stages.enter(stage, first_expiry, self.is_draining(), Instant::now()) {
            Action::Keep => return keeper.renew().await.map(|_| false),
            Action::ReleaseAll => {}
            Action::ReleaseOverdue => keeper.shared.unread(|unread| unread.forget_unexpired(Instant::now())),
            Action::LeaveAll => return Ok(true),
        }
        self.release().await.map(|()| true)
    }

    /// An operator can set `landline-unread` to end the wait. If the look-up fails, the next check repeats it.
    async fn follow_label(&self) {
        let Keeper { delivery, shared, .. } = &*self.keeper;
        let known = shared.entry();
        if known.is_retired()
            && let Ok(entry) = delivery.resources.subscription(&known.subscription.name).await
            && entry.queue == known.queue
        {
            shared.set_entry(entry);
        }
    }

    async fn stage(&mut self) -> Result<Stage, EngineError> {
        let keeper = self.keeper.clone();
        let unread = keeper.shared.unread(|unread| unread.messages());
        let has_read_more = unread < std::mem::replace(&mut self.unread_before, unread);

        if keeper.is_recalled() && keeper.discards_released() {
            return Ok(Stage::Dropped);
        }
        if self.ending.is_by_client {
            return Ok(self.stage_after_drop());
        }
        if keeper.habits().on_close == OnClose::Drops
            && let Some(stage) = self.stage_by_status()
        {
            return Ok(stage);
        }

        // A client holds nothing between two jobs.
        if has_read_more { Ok(Stage::Readable) } else { self.stage_by_holders().await }
    }

    /// Unless receipts are prompt, a message without one may be running.
    fn stage_after_drop(&self) -> Stage {
        let keeper = &self.keeper;
        let is_certain = keeper.habits().has_prompt_receipts && keeper.shared.unread(|unread| unread.receipts == Receipts::Sent);

        if is_certain { Stage::Dropped } else { Stage::InDoubt }
    }

    /// The stage for a client that drops its buffers when it sees the stream's status. `None` if it is silent, or if a proxy may
    /// still hold the status back.
    fn stage_by_status(&self) -> Option<Stage> {
        let keeper = &self.keeper;
        let has_left = keeper.has_client_left.load(Relaxed);

        if has_left && !keeper.may_proxy_hide_status() {
            Some(self.stage_after_drop())
        } else if self.is_draining() && !has_left && self.hang_up.is_some() {
            Some(Stage::Connected)
        } else if self.is_draining() {
            // It has dropped them with its connection, but a handler that blocks the event loop also holds up its receipt.
            Some(Stage::InDoubt)
        } else {
            (!has_left && keeper.is_alive()).then_some(Stage::Readable)
        }
    }

    /// A library opens its next stream only when it is done with this one, and that stream takes over the read messages.
    async fn stage_by_holders(&mut self) -> Result<Stage, EngineError> {
        let keeper = &self.keeper;
        let holders = keeper.holders().await?;
        if holders.is_empty() {
            return Ok(Stage::InDoubt);
        }
        if holders.contains(&keeper.shared.stream.session.id) {
            return Ok(Stage::Readable);
        }

        // A next stream that has reached another node takes nothing over, so the client's closed streams would look busy forever.
        let is_overdue = keeper.shared.unread(|unread| unread.longest_wait(Instant::now())) >= MAX_WAIT;
        if keeper.habits().on_close == OnClose::Drops && is_overdue {
            return Ok(Stage::InDoubt);
        }

        if !holders.iter().any(|holder| self.successors.contains(holder)) {
            // If this stream opened before the receipts of its predecessor arrived, that closed stream still holds the read messages.
            // Without a timely reply, the next check asks again.
            let query = keeper.delivery.replacements.open_streams(&keeper.state.queue, holders);
            self.successors = timeout(QUERY_TIMEOUT, query).await.ok().and_then(Result::ok).unwrap_or_default();
        }

        Ok(match keeper.habits().on_close {
            _ if self.successors.is_empty() => Stage::Readable,
            OnClose::DropsOnReopen => Stage::Dropped,
            // The open stream may be a sibling of this one.
            OnClose::Reads | OnClose::Drops => Stage::InDoubt,
        })
    }

    async fn release(&self) -> Result<(), EngineError> {
        let keeper = &self.keeper;
        let mut tokens = keeper.shared.unread(|unread| unread.tokens());

        let may_hang = keeper.habits().on_close == OnClose::Drops && !keeper.has_client_left.load(Relaxed);
        if self.ending.is_by_client || may_hang {
            keeper.state.returns.spare_once(&keeper.shared.stream.client, &mut tokens);
        }

        if keeper.is_recalled() {
            keeper.state.returns.recalled.add(&keeper.shared.stream.client, HOLD_BACK);
        }

        // Each goes to the front of the queue.
        tokens.reverse();
        keeper.change(&tokens, UnreadAction::Release).await.map(drop)
    }
}
