//! Consumers that make the calls of the engine's `lease`, and the leases that they have received.

use super::*;
use crate::broker::AckOrder;

pub struct Lease {
    pub position: u64,
    pub session: u64,
    /// An ack has been sent.
    pub is_acknowledged: bool,
    token: LeaseToken,
    /// While no other consumer may have the message.
    period_ms: Range<u64>,
}

impl Lease {
    pub fn overlaps(&self, other: &Self) -> bool {
        // A seek ends all leases, and continues the sequences in the next block.
        self.position == other.position
            && block_of(self.token.sequence) == block_of(other.token.sequence)
            && self.period_ms.start < other.period_ms.end
            && other.period_ms.start < self.period_ms.end
    }

    /// Acknowledges or releases the message through any node.
    pub fn settle(&mut self, node: &Node, acknowledges: bool) {
        if acknowledges {
            self.is_acknowledged = true;
            node.call(Call::Settle(Settlement::Acknowledge(vec![self.token], AckOrder::Any), Urgency::CanWait, Reply::new().0));
        } else {
            self.end(node, Settlement::Release(vec![self.token]));
        }
    }

    pub fn defer(&mut self, node: &Node, until_ms: u64) {
        self.end(node, Settlement::Defer { deferrals: vec![Deferral { token: self.token, until_ms }], record_version: 0 });
    }

    fn end(&mut self, node: &Node, settlement: Settlement) {
        self.period_ms.end = self.period_ms.end.min(node.state.host.now_ms());
        node.call(Call::Settle(settlement, Urgency::Now, Reply::new().0));
    }
}

enum Phase {
    Detached,
    Resting,
    Ready,
    Asking(oneshot::Receiver<Result<Grant, EngineError>>),
    Waiting,
}

pub struct Consumer {
    pub node: usize,
    pub demand: Demand,
    phase: Phase,
}

impl Consumer {
    pub fn new(id: u64, node: usize, is_stream: bool) -> Self {
        let demand = if is_stream { stream_demand } else { lease_request };
        Self { node, demand: demand(&queue(), &Session::new(id), 2), phase: Phase::Detached }
    }

    pub fn wants_messages(&self) -> bool {
        !matches!(self.phase, Phase::Detached | Phase::Resting)
    }

    /// Stopping abandons a call in flight.
    pub fn stop_or_resume(&mut self, node: &Node, rests: bool) {
        let session = self.demand.session.id;
        self.phase = match self.phase {
            Phase::Detached => {
                self.demand.session = Session::new(session + 100);
                node.send(Message::Attach(self.demand.session.clone()));
                self.demand.session.wake();
                Phase::Ready
            }
            Phase::Resting => Phase::Ready,
            Phase::Ready | Phase::Waiting if rests => {
                node.send(Message::Rest(session));
                Phase::Resting
            }
            _ => {
                node.send(Message::Detach { session, at_ms: node.state.host.now_ms() });
                Phase::Detached
            }
        };
    }

    /// Returns whether anything happened.
    pub fn advance(&mut self, node: &Node, leases: &mut Vec<Lease>) -> bool {
        let session = self.demand.session.clone();
        match &mut self.phase {
            Phase::Ready if self.demand.is_streaming() && session.is_drained() => {
                node.send(Message::Wait(session));
                self.phase = Phase::Waiting;
            }
            Phase::Ready => {
                let (reply, response) = Reply::new();
                node.call(Call::Lease(self.demand.clone(), reply));
                self.phase = Phase::Asking(response);
            }
            Phase::Asking(response) => match response.try_recv() {
                Ok(Ok(grant)) if !grant.selection.messages.is_empty() => self.accept(node, grant, leases),
                Ok(Ok(grant)) if !grant.incomplete => self.phase = Phase::Waiting,
                Ok(_) => self.phase = Phase::Ready,
                Err(_) => return false,
            },
            Phase::Waiting if session.offered().now_or_never().is_some() => self.phase = Phase::Ready,
            _ => return false,
        }
        true
    }

    /// A stream then asks again, and a pull leaves.
    fn accept(&mut self, node: &Node, grant: Grant, leases: &mut Vec<Lease>) {
        for (address, (token, _)) in &grant.selection.messages {
            let period_ms = grant.deadline_at_ms - self.demand.deadline_ms..grant.deadline_at_ms;
            leases.push(Lease {
                position: address.position,
                session: grant.session,
                is_acknowledged: false,
                token: *token,
                period_ms,
            });
        }
        grant.accept();

        self.phase = Phase::Ready;
        if !self.demand.is_streaming() {
            self.stop_or_resume(node, false);
        }
    }
}
