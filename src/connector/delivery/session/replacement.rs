//! A stream that replaces a closed one of the same client starts with that stream's outstanding messages.
//!
//! A client at its flow control limit neither reads nor extends further messages, so a full allowance would let them expire and use
//! up their delivery attempts. The broker knows which sessions of the client have leases. Some libraries share their ID among
//! several streams, so the nodes are asked which of those are still open.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::origin::Origin;
use crate::{
    broker::{
        ClientTag, Engine, EngineError, QueueRef, Session,
        batcher::{Batcher, Turn},
    },
    connector::peers::{Peers, Query, Streams},
};

/// A client opens its next stream as soon as it has cancelled one, so the node of that stream needs a moment to notice. This also
/// limits a node to ten queries per second.
const QUERY_DELAY: Duration = Duration::from_millis(100);
/// Keeps a query's record small.
const MAX_STREAMS_PER_QUERY: usize = 2000;
/// A stream can be replaced for this long after its scheduled end.
pub(super) const REPLACEABLE: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Takeover {
    /// The stream has replaced one that [may be another client's](super::origin).
    pub is_guess: bool,
    /// The client's [other sessions](super::siblings) that had messages.
    pub siblings: Vec<u64>,
}

pub(super) struct OpenStreams {
    pub sessions: Vec<u64>,
    /// Every node has replied. One that has failed is not asked again.
    pub is_complete: bool,
}

pub(in crate::connector::delivery) struct Replacements {
    broker: Arc<dyn Engine>,
    peers: Arc<Peers>,
    queries: Arc<Batcher<Streams, OpenStreams>>,
    pub(super) started_at: Instant,
}

impl Replacements {
    pub fn new(broker: Arc<dyn Engine>, peers: Arc<Peers>) -> Self {
        Self { broker, peers, queries: Arc::default(), started_at: Instant::now() }
    }

    /// Charges a new session with the messages of one closed stream of its client, if there is one.
    pub(super) async fn take_over(
        &self,
        queue: &QueueRef,
        session: &Arc<Session>,
        life: Duration,
        origin: Option<&Origin>,
    ) -> Result<Takeover, EngineError> {
        if ClientTag::of_session(session.id).is_none() {
            return Ok(Takeover::default());
        }

        let others = self.join(queue, session, life).await?;
        if others.is_empty() {
            return Ok(Takeover::default());
        }

        // The streams of a node that does not reply count as closed.
        let open = self.open_streams(queue, others.clone(), origin).await?.sessions;
        let closed = others.iter().copied().filter(|other| !open.contains(other));
        let (certain, mut guesses): (Vec<_>, Vec<_>) = closed.partition(|id| origin.is_none_or(|origin| origin.is_certain(*id)));
        guesses.retain(|id| origin.is_some_and(|origin| origin.may_guess(*id, &open)));

        // The other streams of an origin can be those of other workers.
        let mut siblings = if origin.is_some() { Vec::new() } else { others };

        // Another new stream of the client may have taken a session's messages first.
        for closed in [certain.as_slice(), guesses.as_slice()].concat() {
            if self.broker.transfer_leases(queue, closed, session).await? {
                siblings.retain(|sibling| *sibling != closed);
                return Ok(Takeover { is_guess: guesses.contains(&closed), siblings });
            }
        }
        Ok(Takeover { is_guess: false, siblings })
    }

    /// Lists the session under its client, and returns the client's other sessions that have messages.
    pub(super) async fn join(&self, queue: &QueueRef, session: &Arc<Session>, life: Duration) -> Result<Vec<u64>, EngineError> {
        self.broker.join_client(queue, session, life + REPLACEABLE).await
    }

    /// Those of the sessions that are open on any node, and all open ones of the origin.
    pub(super) async fn open_streams(
        &self,
        queue: &QueueRef,
        sessions: Vec<u64>,
        origin: Option<&Origin>,
    ) -> Result<OpenStreams, EngineError> {
        let streams = Streams { queue: queue.clone(), sessions, origin: origin.map(|origin| origin.tag.0) };
        let (ticket, turn) = self.queries.push(streams);
        if let Some(turn) = turn {
            crate::task::spawn(run_queries(self.peers.clone(), turn));
        }
        ticket.await
    }
}

async fn run_queries(peers: Arc<Peers>, mut turn: Turn<Streams, OpenStreams>) {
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
            entry.reply.send(replies.map(|replies| OpenStreams {
                sessions: replies.received.iter().filter_map(|(_, open)| open.get(index)).flatten().copied().collect(),
                is_complete: replies.unreachable.len() == replies.unsupported.len(),
            }));
        }
    }
}
