//! A stream that replaces a closed one of the same client starts with the messages that the client has read from that stream.
//!
//! The client is still working on those, so a full allowance would give it more than its limit. The broker knows which sessions of
//! the client hold read messages. Some libraries share their ID among several streams, so the nodes are asked which of those are
//! still open.

use std::{sync::Arc, time::Duration};

use super::shared::Shared;
use crate::{
    broker::{
        ClientTag, Engine, EngineError, QueueRef, Session,
        common::batcher::{Batcher, Turn},
    },
    connector::{
        delivery::subscription_state::SubscriptionState,
        peers::{Peers, Query, Streams},
    },
};

/// A client opens its next stream as soon as it has cancelled one, so the node of that stream needs a moment to notice. This also
/// limits a node to ten queries per second.
const QUERY_DELAY: Duration = Duration::from_millis(100);
/// Keeps a query's record small.
const MAX_STREAMS_PER_QUERY: usize = 2000;
/// A stream can be replaced for this long after its scheduled end.
const REPLACEABLE: Duration = Duration::from_secs(600);

pub(in crate::connector::delivery) struct Replacements {
    broker: Arc<dyn Engine>,
    peers: Arc<Peers>,
    queries: Arc<Batcher<Streams, Vec<u64>>>,
}

impl Replacements {
    pub fn new(broker: Arc<dyn Engine>, peers: Arc<Peers>) -> Self {
        Self { broker, peers, queries: Arc::default() }
    }

    /// Charges a new session with the read messages of one closed stream of its client, if there is one. Returns whether the client
    /// holds read messages on any stream.
    pub(super) async fn take_over(&self, state: &SubscriptionState, shared: &Shared) -> Result<bool, EngineError> {
        let (queue, session) = (&state.queue, &shared.stream.session);
        if ClientTag::of_session(session.id).is_none() {
            return Ok(false);
        }

        // Before any wait, so that streams claim in the order of their arrival.
        let vacancy = state.vacancies.claim(shared);
        let holders = self.holders(queue, session, shared.life).await?;
        if holders.is_empty() {
            return Ok(false);
        }

        if shared.stream.client.is_tag_shared {
            return match vacancy.filter(|closed| holders.contains(closed)) {
                Some(closed) => self.broker.transfer_leases(queue, closed, session).await,
                None => Ok(false),
            };
        }

        let open = self.open_streams(queue, holders.clone()).await?;
        for closed in holders.into_iter().filter(|holder| !open.contains(holder)) {
            // Another new stream of the client may have taken a session's messages first.
            if self.broker.transfer_leases(queue, closed, session).await? {
                break;
            }
        }
        Ok(true)
    }

    /// Lists the session under its client, and returns the client's sessions that hold read messages.
    pub(super) async fn holders(
        &self,
        queue: &QueueRef,
        session: &Arc<Session>,
        life: Duration,
    ) -> Result<Vec<u64>, EngineError> {
        self.broker.join_client(queue, session, life + REPLACEABLE).await
    }

    /// Those of the sessions that are open on any node. The streams of a node that does not reply count as closed.
    pub(super) async fn open_streams(&self, queue: &QueueRef, sessions: Vec<u64>) -> Result<Vec<u64>, EngineError> {
        let (ticket, turn) = self.queries.push(Streams { queue: queue.clone(), sessions });
        if let Some(turn) = turn {
            crate::util::task::spawn(run_queries(self.peers.clone(), turn));
        }
        ticket.await
    }
}

async fn run_queries(peers: Arc<Peers>, mut turn: Turn<Streams, Vec<u64>>) {
    loop {
        let mut count = 0;
        let Some(batch) = turn.next_batch(|_| {
            count += 1;
            count <= MAX_STREAMS_PER_QUERY
        }) else {
            return;
        };
        tokio::time::sleep(QUERY_DELAY).await;

        let query = Query::OpenStreams(batch.iter().map(|entry| entry.item.clone()).collect());
        let replies = peers.query::<Vec<Vec<u64>>>(&query).await;
        let replies = replies.map_err(|error| EngineError::Unavailable(format!("cannot query the other nodes: {error}")));

        for (index, entry) in batch.into_iter().enumerate() {
            let replies = replies.as_ref().map_err(Clone::clone);
            let open = replies.map(|replies| replies.received.iter().filter_map(|(_, open)| open.get(index)).flatten());
            entry.reply.send(open.map(|open| open.copied().collect()));
        }
    }
}
