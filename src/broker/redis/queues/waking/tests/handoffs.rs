//! The handoffs of the model, as in `lua/handoff.lua` and `leasing/handoffs.rs`.

use super::*;
use crate::broker::{
    Demand, QueueRef,
    conformance::stream_demand,
    redis::{
        calls::{LeasedChunk, Share},
        codec::{Set, Stored},
        queues::handoff::Received,
    },
};

/// A standing request in Redis.
pub struct Standing {
    pub id: u64,
    pub left: usize,
    pub handed_off: Vec<u64>,
}

pub fn demand(session: &Arc<Session>) -> Demand {
    stream_demand(&QueueRef { channel: "p/s".into(), incarnation: 1 }, session, MAX_MESSAGES)
}

fn share(chunk: u64) -> Share {
    let stored = Stored { chunk, payload: chunk, count: 1, publish_ms: 0, first_id: chunk, flags: 0, from: 0, to: 0 };
    Share {
        lease: chunk,
        deadline_at_ms: u64::MAX,
        has_dead_letter_policy: false,
        is_incomplete: false,
        is_drained: false,
        is_exactly_once: false,
        has_skipped: false,
        bytes: 1,
        chunks: vec![LeasedChunk { stored, set: Set::from_sorted(&[0]), failures: Default::default() }],
        inline: Vec::new(),
    }
}

impl World {
    /// Returns whether a new chunk was leased against a standing request.
    pub fn hand_off(&mut self, chunk: u64) -> bool {
        if self.waiting_nodes.len() != 1 || !self.available.is_empty() {
            return false;
        }
        let node = self.waiting_nodes[0];
        let Some(standing) = self.standing[node].as_mut().filter(|standing| standing.left > 0) else { return false };

        let previous_chunk = standing.handed_off.last().copied().unwrap_or(0);
        standing.left -= 1;
        standing.handed_off.push(chunk);
        let handed_off = HandedOff { standing: standing.id, previous_chunk, status: Default::default(), share: share(chunk) };
        self.nodes[node].notifications.push_back(Notification::HandedOff(handed_off));
        true
    }

    /// Returns whether it released messages.
    pub fn withdraw(&mut self, node: usize, call: Option<Withdraw>) -> bool {
        let Some(call) = call else { return false };
        let Some(mut standing) = self.standing[node].take_if(|standing| standing.id <= call.standing) else { return false };

        standing.handed_off.retain(|chunk| *chunk > call.claimed_chunk);
        self.available.extend(&standing.handed_off);
        !standing.handed_off.is_empty()
    }
}

impl Node {
    pub fn receive(&mut self, handed_off: HandedOff) {
        let recent = (handed_off.standing, handed_off.share.last_chunk());
        match self.handoff.receive(handed_off) {
            Received::Kept => self.recent.push(recent),
            Received::Superseded => {}
            Received::Unwanted => self.withdraw(),
        }
    }

    pub fn withdraw(&mut self) {
        self.withdrawals.extend(self.handoff.replace(None));
    }

    pub fn time_out_claims(&mut self) {
        for (standing, chunk) in std::mem::take(&mut self.recent) {
            if self.handoff.has_unclaimed(standing, chunk) {
                self.withdraw();
            }
        }
    }
}
