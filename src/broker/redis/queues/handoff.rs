//! Delivery without a lease call: the publish leases its messages to a waiting stream, so both share one fsync.
//!
//! A stream that empties a queue and is its only session on this node leaves the rest of its request in Redis, as a *standing
//! request*. While no other node waits, `lua/handoff.lua` leases small publishes against it and sends them over the notification
//! channel. The stream *claims* them with its next lease request.
//!
//! Each lease call of the node withdraws its standing request and names the last chunk that was claimed, and Redis releases the
//! later ones without counting an attempt. So a notification that is lost, late or unwanted needs only a lease call or a
//! withdrawal, and messages never overtake each other between the two connections.
//!
//! In a Cluster, only colocated queues have handoffs. They use a shard channel, because other notifications go to every server.

use std::collections::VecDeque;

use crate::broker::{
    Demand, Session,
    redis::{
        calls::{HandedOff, Share, Withdraw},
        executor::PendingWait,
    },
};

struct Standing {
    demand: Demand,
    /// The connection that stored the request. Only that Redis process uses it.
    wait: PendingWait,
    unclaimed: VecDeque<Share>,
    /// The chunk of the latest notification, or 0.
    received: u64,
    /// A notification is missing, or a lease has ended before it was claimed.
    broken: bool,
    /// Redis is known to have this request instead of the previous one.
    confirmed: bool,
}

/// This node's standing request on one queue.
#[derive(Default)]
pub struct Handoff {
    /// Of the latest request; 0 if there has been none.
    id: u64,
    claimed: u64,
    /// Unlike `claimed`, this outlasts its request.
    claimed_lease: u64,
    standing: Option<Standing>,
}

/// What a stream finds when it asks for messages.
pub enum Claim {
    Nothing,
    Messages(Vec<Share>, PendingWait),
    /// It must make a lease call.
    Withdraw,
}

pub enum Received {
    Kept,
    /// The call that stores the newer request releases the messages.
    Superseded,
    /// The node must withdraw its request.
    Unwanted,
}

impl Handoff {
    /// Replaces the standing request with `next`, which has a higher ID than any before. The lease call must carry out the result.
    pub fn replace(&mut self, next: Option<(u64, &Demand, PendingWait)>) -> Option<Withdraw> {
        let next_id = next.as_ref().map_or(0, |(id, ..)| *id);
        self.id = self.id.max(next_id);
        self.standing = next.map(|(_, demand, wait)| Standing {
            demand: demand.clone(),
            wait,
            unclaimed: VecDeque::new(),
            received: 0,
            broken: false,
            confirmed: false,
        });
        (self.id > 0).then_some(Withdraw { standing: self.id, claimed_chunk: self.claimed, claimed_lease: self.claimed_lease })
    }

    /// Redis has stored the latest request. Earlier claims no longer count, because a failover can reuse their chunk numbers.
    pub fn confirm(&mut self) {
        if self.standing.as_mut().is_some_and(|standing| !std::mem::replace(&mut standing.confirmed, true)) {
            self.claimed = 0;
        }
    }

    /// Redis did not store the request of the latest lease call.
    pub fn declined(&mut self) {
        self.standing = None;
    }

    pub fn is_for(&self, session: &Session) -> bool {
        self.standing.as_ref().is_some_and(|standing| standing.demand.session.id == session.id)
    }

    /// Takes as many of the messages that were handed off as the request allows.
    pub fn claim(&mut self, demand: &Demand, now_ms: u64) -> Claim {
        let Some(standing) = self.standing.as_mut().filter(|standing| standing.demand.session.id == demand.session.id) else {
            return Claim::Nothing;
        };
        let terms = |demand: &Demand| (demand.deadline_ms, demand.record_version);
        if standing.broken || terms(&standing.demand) != terms(demand) {
            return Claim::Withdraw;
        }
        if standing.unclaimed.is_empty() {
            return Claim::Nothing;
        }
        let (mut messages, mut bytes) = (0, 0);
        let fits = |share: &&Share| {
            (messages, bytes) = (messages + share.messages(), bytes + share.bytes);
            // After a pause of this process, the lease may be over and the message acknowledged elsewhere.
            let is_fresh = share.deadline_at_ms > now_ms.saturating_add(demand.deadline_ms / 2);
            is_fresh && messages <= demand.max_messages && bytes <= demand.max_bytes
        };
        let count = standing.unclaimed.iter().take_while(fits).count();
        if count == 0 || !standing.wait.is_current() {
            return Claim::Withdraw;
        }
        self.claimed = standing.unclaimed[count - 1].last_chunk();
        self.claimed_lease = standing.unclaimed[count - 1].lease;
        Claim::Messages(standing.unclaimed.drain(..count).collect(), standing.wait.clone())
    }

    /// A lease has ended that no session of this node holds.
    pub fn ended_unheld(&mut self, session: u32, chunk: u64) {
        if let Some(standing) = self.standing.as_mut().filter(|standing| standing.demand.session.id as u32 == session)
            && chunk > self.claimed
        {
            standing.broken = true;
            standing.demand.session.wake();
        }
    }

    /// Keeps messages that a publish has handed off until their stream claims them.
    pub fn receive(&mut self, handed_off: HandedOff) -> Received {
        if self.id == handed_off.standing {
            self.confirm();
        }

        match &mut self.standing {
            Some(standing) if self.id == handed_off.standing => {
                standing.broken |= standing.received != handed_off.previous_chunk;
                standing.received = handed_off.share.last_chunk();
                standing.unclaimed.push_back(handed_off.share);
                standing.demand.session.wake();
                Received::Kept
            }
            Some(_) => Received::Superseded,
            None => {
                self.id = self.id.max(handed_off.standing);
                Received::Unwanted
            }
        }
    }

    pub fn has_unclaimed(&self, id: u64, chunk: u64) -> bool {
        self.id == id && self.standing.is_some() && self.claimed < chunk
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::{QueueRef, conformance::lease_request};

    #[test]
    fn a_claim_counts_until_redis_has_the_next_request() {
        let demand = lease_request(&QueueRef { channel: "p/s".into(), incarnation: 1 }, &Session::new(1), 10);
        for (is_confirmed, claimed) in [(false, 105), (true, 0)] {
            let mut handoff = Handoff { id: 1, claimed: 105, ..Handoff::default() };
            handoff.replace(Some((2, &demand, PendingWait::none())));
            if is_confirmed {
                handoff.confirm();
            }
            assert_eq!(handoff.replace(None).map(|call| (call.standing, call.claimed_chunk)), Some((2, claimed)));
        }
    }
}
