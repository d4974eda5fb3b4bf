//! Receives, delivers and withdraws handoffs. `queues/handoff.rs` describes the protocol and has each queue's state.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use super::{Leasing, payload::unread};
use crate::broker::{
    Demand, EngineError, LeaseMode, Session, Urgency,
    engine::room::Room,
    redis::{
        calls::{HandedOff, Share},
        executor::PendingWait,
        queues::{
            delivery::UnconfirmedLeases,
            handoff::{Handoff, Received},
            spawn_if_running,
            view::QueueView,
        },
    },
};

/// Messages that their stream has not claimed after one to two times this long are released.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a node that stops waits for its withdrawals.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Handoffs {
    recent: Mutex<Vec<RecentHandoff>>,
    has_recent: Notify,
    withdrawals: TaskTracker,
}

struct RecentHandoff {
    queue: Arc<QueueView>,
    standing: u64,
    chunk: u64,
}

impl Leasing {
    pub(super) fn allows_handoff(&self, queue: &QueueView, demand: &Demand) -> bool {
        demand.mode == LeaseMode::Prefetching
            && (!self.executor.shards.is_cluster() || queue.is_colocated())
            && queue.is_only_session(&demand.session)
    }

    pub(super) fn receive_handoff(&self, queue: &Arc<QueueView>, handed_off: HandedOff) {
        self.queues.apply_status(queue, &handed_off.status);
        let received =
            RecentHandoff { queue: queue.clone(), standing: handed_off.standing, chunk: handed_off.share.last_chunk() };

        let mut handoff = queue.handoff.lock();
        match handoff.receive(handed_off) {
            Received::Kept => {
                let mut recent = self.handoffs.recent.lock();
                if recent.is_empty() {
                    self.handoffs.has_recent.notify_one();
                }
                recent.push(received);
            }
            Received::Superseded => {}
            Received::Unwanted => self.withdraw_locked(queue, &mut handoff),
        }
    }

    /// The payloads came with the notifications, so this makes no call.
    pub(super) async fn deliver_claimed(
        &self,
        queue: &Arc<QueueView>,
        session: &Arc<Session>,
        shares: Vec<Share>,
        wait: PendingWait,
        room: &mut Room,
    ) -> Result<UnconfirmedLeases, EngineError> {
        queue.waking.lock().claimed(session.id);
        let admitted = room.admit(shares.iter().map(Share::messages).sum(), shares.iter().map(|share| share.bytes).sum()).await;

        // The publisher's node confirms the operations that made these leases.
        let mut delivery = UnconfirmedLeases::new(&self.queues, queue, wait, 0);
        for share in &shares {
            if admitted {
                delivery.add(session, share, self.payloads.read_shares(queue, &[share]).await?);
            } else {
                delivery.add(session, share, share.chunks.iter().map(|chunk| unread(&chunk.set)));
            }
        }
        Ok(delivery)
    }

    /// Ends the node's standing request in the background, if it has ever had one.
    pub(super) fn withdraw(&self, queue: &Arc<QueueView>) {
        self.withdraw_locked(queue, &mut queue.handoff.lock());
    }

    fn withdraw_locked(&self, queue: &Arc<QueueView>, handoff: &mut Handoff) {
        let Some(withdrawal) = handoff.replace(None) else { return };

        let queues = self.queues.clone();
        let queue = queue.clone();
        spawn_if_running(self.handoffs.withdrawals.track_future(async move {
            if let Err(error) = queues.run(&queue, Urgency::Now, withdrawal).await {
                tracing::debug!(queue = %queue.key, %error, "cannot withdraw a standing request");
            }
        }));
    }

    /// Waits until the messages of streams that have just ended are released.
    pub async fn finish_withdrawals(&self) {
        self.handoffs.withdrawals.close();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.handoffs.withdrawals.wait()).await;
    }

    /// Releases messages whose stream does not ask for them, for example because its client has stopped reading.
    pub async fn run_claim_timeouts(self: Arc<Self>) {
        loop {
            self.handoffs.has_recent.notified().await;
            let recent = std::mem::take(&mut *self.handoffs.recent.lock());
            tokio::time::sleep(CLAIM_TIMEOUT).await;

            for RecentHandoff { queue, standing, chunk } in recent {
                let mut handoff = queue.handoff.lock();
                if handoff.has_unclaimed(standing, chunk) {
                    self.withdraw_locked(&queue, &mut handoff);
                }
            }
        }
    }
}
