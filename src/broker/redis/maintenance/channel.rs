//! The node's connection for notifications. Pings test it, because a connection that was cut silently looks like a quiet one.

use std::{
    collections::HashSet,
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, future::join_all};
use parking_lot::Mutex;
use redis::cmd;
use tokio::sync::Notify;

use super::Maintenance;
use crate::broker::{
    EngineError, Event, Kind,
    redis::{
        address::Endpoint,
        calls::Notification,
        catalog::{builds::build_channel, kind_of},
        keys,
    },
};

const RESUBSCRIBE_DELAY: Duration = Duration::from_millis(200);
/// How often a node that cannot subscribe rereads its queues and records.
const POLL_WHILE_FULL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Channel {
    /// How often it has been opened.
    pub opened: AtomicU64,
    /// The pings that have not come back yet.
    pub pings: Mutex<HashSet<u64>>,
    /// Notifications of changed subscriptions since the queues were last listed.
    pub subscription_changes: AtomicUsize,
    has_tried: AtomicBool,
    must_reopen: Notify,
}

/// The pings of one round.
#[derive(Default)]
pub struct SentPings {
    numbers: Vec<u64>,
    /// The value of [`Channel::opened`] at the time.
    opened: u64,
}

impl Channel {
    pub fn reopen(&self) {
        self.must_reopen.notify_one();
    }
}

impl Maintenance {
    #[tracing::instrument(name = "redis_notifications", skip_all)]
    pub async fn run_channel(self: Arc<Self>) {
        loop {
            let Err(error) = self.listen().await;
            tracing::debug!(%error, "the notification channel is down");

            // Redis 8.8 rejects SUBSCRIBE while it is full, so the node polls until consumers have freed memory.
            if matches!(error, EngineError::Full(_)) {
                self.resynchronize();
                tokio::time::sleep(POLL_WHILE_FULL).await;
            }
            tokio::time::sleep(RESUBSCRIBE_DELAY).await;
        }
    }

    async fn listen(&self) -> Result<Infallible, EngineError> {
        let is_retry = self.channel.has_tried.swap(true, Ordering::Relaxed);
        let node = self.executor.identity.hex();
        let events = keys::events_channel(self.executor.shards.database());

        let names = [build_channel(node), events.clone(), keys::node_channel(node)];
        let mut connection = self.executor.shards.subscribe(&names).await?;
        self.channel.opened.fetch_add(1, Ordering::AcqRel);

        self.register().await?;
        if is_retry {
            self.resynchronize();
        }

        let mut messages = connection.on_message();
        loop {
            let message = tokio::select! {
                message = messages.next() => message.ok_or("the notification channel was closed"),
                () = self.channel.must_reopen.notified() => Err("notifications have stopped arriving"),
            };
            let message = message.map_err(|reason| EngineError::Unavailable(reason.into()))?;

            if message.get_channel_name() == events {
                self.record_changed(message.get_payload_bytes());
            } else if let Some(ping) = self.leasing.receive(message.get_payload_bytes()) {
                self.channel.pings.lock().remove(&ping);
            }
        }
    }

    fn record_changed(&self, message: &[u8]) {
        if let Some((code, name)) = message.split_first()
            && let Some(kind) = kind_of(*code)
        {
            self.channel.subscription_changes.fetch_add(usize::from(kind == Kind::Subscription), Ordering::Relaxed);
            let name = String::from_utf8_lossy(name).into_owned();
            let _ = self.queues.events.send(Event::RecordChanged { kind, name });
        }
    }

    /// Adds this node to the set of nodes. Its channel must be open, or the others would take it for dead.
    pub(super) async fn register(&self) -> Result<(), EngineError> {
        let node = self.executor.identity.hex();
        self.executor.essential_write("SADD", keys::NODES, &[node]).await
    }

    /// Reopens the channel if a ping of the last round has not come back. Every primary sends one, because a Cluster drops the
    /// notifications between two servers that cannot reach each other.
    pub(super) async fn test_channel(&self, sent: &mut SentPings) {
        let opened = self.channel.opened.load(Ordering::Acquire);
        let lost = sent.numbers.drain(..).filter(|number| self.channel.pings.lock().remove(number)).count();

        if lost > 0 && sent.opened == opened {
            self.channel.reopen();
        } else if opened > 0 {
            let pings = join_all(self.executor.shards.masters().into_iter().map(|server| self.ping(server))).await;
            *sent = SentPings { numbers: pings.into_iter().flatten().collect(), opened };
        }
    }

    /// Returns the number of the ping if the server has sent it.
    async fn ping(&self, server: Endpoint) -> Option<u64> {
        let number = self.executor.identity.next_number();
        self.channel.pings.lock().insert(number);

        let mut publish = cmd("PUBLISH");
        publish.arg(keys::node_channel(self.executor.identity.hex())).arg(Notification::encode_ping(number));
        if self.executor.query_server::<u64>(&server, &publish).await.is_err() {
            self.channel.pings.lock().remove(&number);
            return None;
        }
        Some(number)
    }
}
