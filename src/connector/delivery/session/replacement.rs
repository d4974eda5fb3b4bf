//! A stream that replaces a closed one of the same client starts with that stream's outstanding messages.
//!
//! A client at its flow control limit neither reads nor extends further messages, so a full allowance would let them expire and use
//! up their delivery attempts. The broker knows which sessions of the client have leases. Some libraries share their ID among
//! several streams, so the nodes are asked which of those are still open.

use std::{sync::Arc, time::Duration};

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

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Takeover {
    /// The stream has replaced one of its client's, or there is none to replace.
    Done,
    /// It has replaced one that [may be another client's](super::origin).
    Guessed,
    /// It has replaced none, but an open stream has messages. The client may already have left that one.
    Undecided,
}

pub(in crate::connector::delivery) struct Replacements {
    broker: Arc<dyn Engine>,
    peers: Arc<Peers>,
    queries: Arc<Batcher<Streams, Vec<u64>>>,
}

impl Replacements {
    pub fn new(broker: Arc<dyn Engine>, peers: Arc<Peers>) -> Self {
        Self { broker, peers, queries: Arc::default() }
    }

    /// Charges a session that has no messages with those of one closed stream of its client, if there is one.
    pub(super) async fn take_over(
        &self,
        queue: &QueueRef,
        session: &Arc<Session>,
        life: Duration,
        origin: Option<&Origin>,
    ) -> Result<Takeover, EngineError> {
        if ClientTag::of_session(session.id).is_none() {
            return Ok(Takeover::Done);
        }

        let others = self.broker.join_client(queue, session, life + REPLACEABLE).await?;
        if others.is_empty() {
            return Ok(Takeover::Done);
        }

        let open = self.open_streams(queue, others.clone(), origin).await?;
        let closed = others.into_iter().filter(|other| !open.contains(other));
        let (certain, mut guesses): (Vec<_>, Vec<_>) = closed.partition(|id| origin.is_none_or(|origin| origin.is_certain(*id)));
        guesses.retain(|id| origin.is_some_and(|origin| origin.may_guess(*id, &open)));

        // Another new stream of the client may have taken a session's messages first.
        for closed in [certain.as_slice(), guesses.as_slice()].concat() {
            if self.broker.transfer_leases(queue, closed, session).await? {
                return Ok(if guesses.contains(&closed) { Takeover::Guessed } else { Takeover::Done });
            }
        }

        // The open streams of an origin can be those of other workers.
        Ok(if open.is_empty() || origin.is_some() { Takeover::Done } else { Takeover::Undecided })
    }

    /// Those of the sessions that are open on any node, and all open ones of the origin.
    pub(super) async fn open_streams(
        &self,
        queue: &QueueRef,
        sessions: Vec<u64>,
        origin: Option<&Origin>,
    ) -> Result<Vec<u64>, EngineError> {
        let streams = Streams { queue: queue.clone(), sessions, origin: origin.map(|origin| origin.tag.0) };
        let (ticket, turn) = self.queries.push(streams);
        if let Some(turn) = turn {
            crate::task::spawn(run_queries(self.peers.clone(), turn));
        }
        ticket.await
    }
}

/// The streams of a node that does not reply count as closed.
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
        let replies = match peers.query::<Vec<Vec<u64>>>(&query).await {
            Ok(replies) => Ok(replies.received),
            Err(error) => Err(EngineError::Unavailable(format!("cannot query the other nodes: {error}"))),
        };

        for (index, entry) in batch.into_iter().enumerate() {
            let replies = replies.as_ref().map_err(Clone::clone);
            entry.reply.send(replies.map(|all| all.iter().filter_map(|(_, open)| open.get(index)).flatten().copied().collect()));
        }
    }
}
