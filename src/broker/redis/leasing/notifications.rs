//! Acts on the notifications about queues, and makes up for those that may have been lost.

use std::sync::Arc;

use super::Leasing;
use crate::broker::redis::{
    calls::{NEVER, Notification, QueueEvent},
    connection::Heard,
    keys,
    queues::view::QueueView,
};

impl Leasing {
    /// Handles a message from one of the node's channels. If it is a ping, this returns its number.
    pub fn receive(&self, message: &[u8]) -> Option<u64> {
        match Notification::decode(message) {
            Ok(Notification::Ping(number)) => return Some(number),
            Ok(Notification::Queue { key, event }) => self.handle(&key, event),
            Err(error) => tracing::warn!(%error, "cannot decode a notification"),
        }
        None
    }

    fn handle(&self, key: &str, event: QueueEvent) {
        let queue = match event {
            // Its messages must be released even if the node has forgotten the queue.
            QueueEvent::HandedOff(_) => self.queues.view_at(key),
            _ => self.queues.existing_view_at(key),
        };
        let Some(queue) = queue else { return };

        match event {
            QueueEvent::Wake(count) => self.queues.wake(&queue, count),
            QueueEvent::WakeSession(session) => queue.wake_session(session),
            QueueEvent::Due(at_ms) => self.queues.timers.arm(&queue.key, at_ms),
            QueueEvent::Ended(leases) => queue.ended(&leases),
            QueueEvent::HandedOff(handed_off) => self.receive_handoff(&queue, handed_off),
            QueueEvent::Unknown => tracing::debug!(key, "unknown notification, possibly from a newer node"),
        }
    }

    /// Compares every queue that is in use with Redis, and wakes its sessions.
    pub fn resynchronize(self: &Arc<Self>) {
        let queues = self.queues.in_use();
        let leasing = self.clone();
        crate::util::task::spawn(async move {
            for queue in queues {
                leasing.withdraw(&queue);
                for session in queue.suspects() {
                    let _ = leasing.recover(&queue, session).await;
                }

                let _ = leasing.queues.check_overdue(&queue, NEVER).await;
                queue.waking.lock().reconnected();
            }
        });
    }

    /// Has the notifications of a colocated queue sent directly by its shard, which also allows handoffs.
    pub(super) fn listen_to_shard(self: &Arc<Self>, queue: &QueueView) {
        let Some(channel) = self.shard_channel(queue) else { return };

        let leasing = Arc::downgrade(self);
        self.executor.shards.listen(queue.slot, channel, move |heard| match (leasing.upgrade(), heard) {
            (Some(leasing), Heard::Message(message)) => _ = leasing.receive(message),
            (Some(leasing), Heard::Interruption) => leasing.resynchronize(),
            (None, _) => {}
        });
    }

    /// Unsubscribes from the shard channels of queues that this node no longer serves.
    pub fn leave_idle_channels(&self) {
        if self.executor.shards.is_cluster() {
            let wanted = self.queues.in_use().iter().filter_map(|queue| self.shard_channel(queue)).collect();
            self.executor.shards.listen_only_to(&wanted);
        }
    }

    fn shard_channel(&self, queue: &QueueView) -> Option<String> {
        keys::shard_channel(&queue.key, self.executor.identity.hex())
    }
}
