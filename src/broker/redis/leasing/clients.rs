//! Passes the read messages of a client's closed stream to the stream that replaces it.

use std::{sync::Arc, time::Duration};

use super::Leasing;
use crate::broker::{
    ClientTag, EngineError, QueueRef, Session, Urgency,
    redis::{calls, codec::Group},
};

impl Leasing {
    pub async fn join_client(&self, queue: &QueueRef, session: &Session, duration: Duration) -> Result<Vec<u64>, EngineError> {
        let client = ClientTag::of_session(session.id);
        let queue = self.queues.view(queue).await?;

        let call = calls::JoinClient {
            client: client.map_or(0, |client| client.0),
            session: self.executor.identity.session_name(session.id),
            duration_ms: duration.as_millis() as u64,
            is_empty: session.outstanding_messages() == 0,
        };
        let holders = self.queues.run(&queue, Urgency::Now, call).await?;
        Ok(holders.into_iter().map(|low| client.map_or(session.id, |client| client.session(low as u32))).collect())
    }

    pub async fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Arc<Session>) -> Result<bool, EngineError> {
        let Some(client) = ClientTag::of_session(from) else { return Ok(false) };
        let queue = self.queues.view(queue).await?;

        // A later withdrawal would mistake the transferred leases for unclaimed handoffs, and release them.
        let withdrawal = queue.handoff.lock().replace(None);
        if let Some(withdrawal) = withdrawal {
            self.queues.run(&queue, Urgency::Now, withdrawal).await?;
        }

        let call = calls::Transfer { client: client.0, from: from as u32, to: self.executor.identity.session_name(to.id) };
        let mut groups = Vec::new();
        for held in self.queues.run(&queue, Urgency::Now, call).await? {
            // The response can include the session's own leases.
            if queue.is_held_by(to, held.chunk, held.lease) {
                continue;
            }
            queue.record_lease(to, held.chunk, held.lease, &held.set, &held.sizes(), 0);
            groups.push(Group { chunk: held.chunk, lease: held.lease, attempt: 1, set: held.set });
        }

        // The client has these messages already, so the notification of an ack may have overtaken the response.
        self.queues.check_leases(&queue, &groups).await?;
        Ok(!groups.is_empty())
    }
}
