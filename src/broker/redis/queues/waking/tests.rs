//! Runs two nodes against a model of Redis, with events in random order.

mod handoffs;

use std::collections::{BTreeSet, VecDeque};

use futures::FutureExt;
use rand::{Rng, SeedableRng, rngs::StdRng};

use self::handoffs::{Standing, demand};
use super::*;
use crate::broker::redis::{
    calls::{HandedOff, Withdraw},
    executor::PendingWait,
    queues::handoff::{Claim, Handoff},
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Detached,
    Resting,
    Ready,
    Asking,
    Waiting,
    Leaving,
}

struct Consumer {
    session: Arc<Session>,
    step: Step,
    /// After messages or an error, a stream is ready again and a pull leaves.
    after_result: Step,
}

enum Flight {
    /// With the standing request to withdraw, and the ID of the next.
    Sent(Waiters, Option<Withdraw>, Option<u64>),
    /// The messages of each session, and whether the queue is drained.
    Returning(Vec<Vec<u64>>, bool),
}

enum Notification {
    Turn,
    HandedOff(HandedOff),
}

#[derive(Default)]
struct Node {
    waking: Waking,
    queued: Vec<usize>,
    /// The consumers of the call; `None` for one that has left.
    callers: Vec<Option<usize>>,
    flight: Option<Flight>,
    notifications: VecDeque<Notification>,
    handoff: Handoff,
    last_standing: u64,
    /// On their way to Redis.
    withdrawals: VecDeque<Withdraw>,
    /// The handoffs whose claim timeout is running, as (request, chunk).
    recent: Vec<(u64, u64)>,
}

/// Consumer `n` is on node `n % 2`.
#[derive(Default)]
struct World {
    nodes: [Node; 2],
    consumers: Vec<Consumer>,
    /// Each message is a chunk, numbered from 1.
    published: u64,
    available: BTreeSet<u64>,
    delivered: Vec<u64>,
    claims: u32,
    /// By node.
    standing: [Option<Standing>; 2],
    waiting_nodes: VecDeque<usize>,
    passed_turns: u32,
    /// Only then may the nodes' timers help.
    has_lost_notification: bool,
}

const MAX_MESSAGES: usize = 2;

impl World {
    fn offer(&mut self) {
        if !self.available.is_empty()
            && let Some(node) = self.waiting_nodes.pop_front()
        {
            self.nodes[node].notifications.push_back(Notification::Turn);
        }
    }

    fn follow(&mut self, next: Next) {
        self.passed_turns += u32::from(next == Next::PassTurn);
    }

    /// As `lua/lease.lua`.
    fn lease(&mut self, node: usize, waiters: &Waiters, next_standing: Option<u64>) -> Flight {
        let mut shares = Vec::new();
        let mut node_waits = waiters.has_idle_other;
        for waits in &waiters.waits {
            let share: Vec<_> = std::iter::from_fn(|| self.available.pop_first()).take(MAX_MESSAGES).collect();
            node_waits |= *waits && share.is_empty();
            shares.push(share);
        }

        let left = MAX_MESSAGES - shares.last().map_or(0, Vec::len);
        let is_drained = waiters.waits.last() == Some(&true) && left > 0;
        if let Some(id) = next_standing.filter(|_| is_drained) {
            self.standing[node] = Some(Standing { id, left, handed_off: Vec::new() });
        }
        if (node_waits || is_drained) && !self.waiting_nodes.contains(&node) {
            self.waiting_nodes.push_back(node);
        }
        self.offer();
        Flight::Returning(shares, is_drained)
    }

    fn advance_call(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        match node.flight.take() {
            None if node.queued.is_empty() => {}
            None => {
                let first = &self.consumers[node.queued[0]];
                let may_stand = first.after_result == Step::Ready && node.waking.sessions().ids().eq([first.session.id]);
                node.last_standing += 1;
                let next_standing = may_stand.then_some(node.last_standing);
                let demand = demand(&first.session);
                let withdrawal = node.handoff.replace(next_standing.map(|id| (id, &demand, PendingWait::none())));

                let ids = node.queued.iter().map(|consumer| self.consumers[*consumer].session.id).collect();
                node.callers = node.queued.drain(..).map(Some).collect();
                node.flight = Some(Flight::Sent(node.waking.lease_sent(ids), withdrawal, next_standing));
            }
            Some(Flight::Sent(waiters, withdrawal, next_standing)) => {
                self.withdraw(at, withdrawal);
                self.nodes[at].flight = Some(self.lease(at, &waiters, next_standing));
            }
            Some(Flight::Returning(shares, is_drained)) => {
                if is_drained {
                    node.handoff.confirm();
                } else {
                    node.handoff.declined();
                }
                node.waking.lease_returned(shares.iter().map(|share| !share.is_empty()), is_drained);

                for (caller, share) in std::mem::take(&mut node.callers).into_iter().zip(shares) {
                    match caller {
                        Some(caller) if !share.is_empty() => {
                            self.delivered.extend(share);
                            self.consumers[caller].step = self.consumers[caller].after_result;
                        }
                        Some(caller) => self.consumers[caller].step = Step::Waiting,
                        None if !share.is_empty() => {
                            self.available.extend(share);
                            self.offer();
                        }
                        None => {}
                    }
                }
            }
        }
    }

    fn advance_consumer(&mut self, at: usize) {
        let Consumer { session, step, .. } = &mut self.consumers[at];
        let node = &mut self.nodes[at % 2];
        match *step {
            Step::Ready => match node.handoff.claim(&demand(session), 0) {
                Claim::Messages(shares, _) => {
                    node.waking.claimed(session.id);
                    self.delivered.extend(shares.iter().map(|share| share.last_chunk()));
                    self.claims += 1;
                }
                Claim::Nothing if node.waking.wait_if_drained(session.id) => *step = Step::Waiting,
                Claim::Nothing | Claim::Withdraw => {
                    node.waking.request_queued(session.id);
                    node.queued.push(at);
                    *step = Step::Asking;
                }
            },
            Step::Leaving => self.stop_or_resume(at, Step::Detached),
            Step::Waiting if session.woken().now_or_never().is_some() => *step = Step::Ready,
            _ => {}
        }
    }

    /// The events that happen by themselves.
    fn advance(&mut self, kind: u32, at: usize) {
        match kind {
            0 => self.advance_call(at % 2),
            1 => self.advance_consumer(at),
            2 => match self.nodes[at % 2].notifications.pop_front() {
                Some(Notification::Turn) => {
                    let next = self.nodes[at % 2].waking.notified(1);
                    self.follow(next);
                }
                Some(Notification::HandedOff(handed_off)) => self.nodes[at % 2].receive(handed_off),
                None => {}
            },
            3 if self.passed_turns > 0 => {
                self.passed_turns -= 1;
                self.offer();
            }
            4 => {
                let withdrawal = self.nodes[at % 2].withdrawals.pop_front();
                if self.withdraw(at % 2, withdrawal) {
                    self.offer();
                }
            }
            _ => {}
        }
    }

    fn publish(&mut self, count: u32) {
        for _ in 0..count {
            self.published += 1;
            if !self.hand_off(self.published) {
                self.available.insert(self.published);
            }
        }
        self.offer();
    }

    fn stop_or_resume(&mut self, at: usize, stopped: Step) {
        let Consumer { session, step, .. } = &mut self.consumers[at];
        let node = &mut self.nodes[at % 2];
        match std::mem::replace(step, Step::Ready) {
            Step::Detached => {
                *session = Session::new(session.id + 100);
                return node.waking.attached(session);
            }
            Step::Resting => return,
            Step::Asking => {
                node.queued.retain(|queued| *queued != at);
                node.callers.iter_mut().for_each(|caller| _ = caller.take_if(|caller| *caller == at));
                node.waking.request_abandoned(session.id);
            }
            Step::Ready | Step::Waiting | Step::Leaving => {}
        }

        *step = stopped;
        if stopped == Step::Detached && node.handoff.is_for(session) {
            node.withdraw();
        }
        let next = if stopped == Step::Resting { node.waking.rested(session.id) } else { node.waking.detached(session.id) };
        self.follow(next);
    }

    fn reject_call(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        if node.flight.take_if(|flight| matches!(flight, Flight::Sent(..))).is_some() {
            for caller in node.callers.drain(..).flatten() {
                self.consumers[caller].step = self.consumers[caller].after_result;
            }
            node.withdraw();
            let next = node.waking.lease_failed();
            self.follow(next);
        }
    }

    fn lose_connection(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        self.has_lost_notification |= node.notifications.drain(..).any(|lost| matches!(lost, Notification::Turn));
        // On a queue that is not in use, the ack deadline has this effect.
        node.withdraw();
        if !node.waking.sessions().is_empty() {
            node.waking.reconnected();
        }
    }

    fn settle(&mut self) {
        for _ in 0..20 + 3 * (self.published as usize).saturating_sub(self.delivered.len()) {
            for at in 0..self.consumers.len() {
                (0..5).for_each(|kind| self.advance(kind, at));
                // Only a stream that has stopped asking may need the timeout.
                if self.consumers[at].step == Step::Resting {
                    self.nodes[at % 2].time_out_claims();
                }
            }
        }
    }
}

#[test]
fn no_consumer_keeps_waiting_while_a_message_is_available_and_none_is_delivered_twice() {
    let mut claims = 0;
    for seed in 0..3000 {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(1..=6);
        let consumer = |id| {
            let after_result = if random.random() { Step::Ready } else { Step::Leaving };
            Consumer { session: Session::new(id), step: Step::Detached, after_result }
        };
        let consumers = (0..count as u64).map(consumer).collect();
        let mut world = World { consumers, ..World::default() };

        for _ in 0..4 {
            for _ in 0..random.random_range(0..80) {
                let at = random.random_range(0..count);
                match random.random_range(0..26) {
                    0 => world.publish(random.random_range(1..=3)),
                    1 => world.stop_or_resume(at, Step::Resting),
                    2 => world.stop_or_resume(at, Step::Detached),
                    3 => world.reject_call(at % 2),
                    4 if seed % 2 == 0 => world.lose_connection(at % 2),
                    5 => world.nodes[at % 2].time_out_claims(),
                    kind => world.advance(kind % 5, at),
                }
            }

            world.settle();
            if std::mem::take(&mut world.has_lost_notification) {
                world.offer();
                world.settle();
            }

            let is_waiting = world.consumers.iter().any(|consumer| !matches!(consumer.step, Step::Detached | Step::Resting));
            assert!(!is_waiting || world.delivered.len() as u64 == world.published, "seed {seed}");
            assert_eq!(BTreeSet::from_iter(&world.delivered).len(), world.delivered.len(), "seed {seed}");
        }
        claims += world.claims;
    }
    assert!(claims > 100, "only {claims} handoffs were claimed");
}
