//! The memory of one request: its body as it arrives, its decoded form, and what transforms make of it.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use parking_lot::Mutex;

use super::{CHUNK_BYTES, Idle, Permit, Pools, Revoked, publish_queue::Queued};
use crate::model::limits::{MAX_ACK_REQUEST_BYTES, MAX_REQUEST_BYTES};

/// A request that needs no more than this is not counted: its task and buffers are larger. That exempts health checks.
pub(crate) const UNCOUNTED_BYTES: usize = 4096;
/// The largest valid ack request, converted from JSON and decoded.
const MAX_ACK_BYTES: usize = 6 * MAX_ACK_REQUEST_BYTES;
/// A body, its decoded form, and for REST the protobuf message between them.
const COPIES: usize = 3;
/// The owner of a request that names no resource.
const UNKNOWN: &str = "clients/unknown";

/// Small publishes pile up behind a slow broker. While more than this many are in flight, each new one counts its task and
/// buffers too.
const UNCOUNTED_PUBLISHES: usize = 1024;
const PUBLISH_OVERHEAD_BYTES: usize = 16 << 10;

/// The owner has used up its share. The request can be retried.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("The server is processing too many large requests. Please try again.")]
pub(crate) struct Exhausted(pub RequestKind);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Publish,
    /// Acks messages or changes their deadlines. It can fall back on a pool of its own.
    Ack,
    #[default]
    Other,
}

/// One request's share of the budget, released on drop.
#[derive(Debug, Default)]
pub(crate) struct Reservation {
    pools: Arc<Pools>,
    kind: RequestKind,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    owner: Option<String>,
    bytes: usize,
    /// What the request will probably need in the end.
    expected: usize,
    permit: Option<Permit>,
    queued: Option<Queued>,
}

impl Reservation {
    pub fn new(pools: &Arc<Pools>, kind: RequestKind) -> Arc<Self> {
        if kind == RequestKind::Publish {
            pools.publishes_in_flight.fetch_add(1, Relaxed);
        }
        Arc::new(Self { pools: pools.clone(), kind, state: Mutex::default() })
    }

    /// The pools of the node that serves the request.
    pub fn pools(&self) -> &Pools {
        &self.pools
    }

    /// What the request must count in addition to its data.
    pub fn overhead(&self) -> usize {
        let is_one_of_many =
            self.kind == RequestKind::Publish && self.pools.publishes_in_flight.load(Relaxed) > UNCOUNTED_PUBLISHES;
        if is_one_of_many { PUBLISH_OVERHEAD_BYTES } else { 0 }
    }

    /// The resource or client that the request counts against.
    pub fn owner(&self) -> String {
        self.state.lock().owner.clone().unwrap_or_else(|| UNKNOWN.into())
    }

    /// Sets the owner, unless there is one.
    pub fn identify(&self, owner: impl FnOnce() -> Option<String>) {
        let mut state = self.state.lock();
        if state.owner.is_none() {
            state.owner = owner();
        }
    }

    /// Says how much of the body has not been counted yet. Acks are small, and need no turn.
    pub fn expect(&self, remaining: usize) {
        let state = &mut *self.state.lock();
        if self.kind != RequestKind::Ack {
            state.expected = COPIES * state.bytes.saturating_add(remaining).min(MAX_REQUEST_BYTES);
        }
    }

    /// Adds bytes. `owner` is called if they are the first to be counted and no owner is set.
    pub fn grow(&self, bytes: usize, owner: impl FnOnce() -> Option<String>) -> Result<(), Exhausted> {
        let state = &mut *self.state.lock();
        let total = state.bytes + bytes;
        if total > UNCOUNTED_BYTES {
            let name = state.owner.get_or_insert_with(|| owner().unwrap_or_else(|| UNKNOWN.into()));
            let permit = state.permit.get_or_insert_with(|| self.pools.requests.account(name).for_peer().permit());
            // A body of unknown length is expected to be of the largest size, but most are small.
            if !permit.try_grow(total, if total > CHUNK_BYTES { state.expected } else { 0 }) {
                let spare =
                    (self.kind == RequestKind::Ack && total <= MAX_ACK_BYTES).then(|| self.pools.acks.account(name).permit());
                *permit = spare.and_then(|mut spare| spare.try_resize(total).then_some(spare)).ok_or(Exhausted(self.kind))?;
            }
        }
        state.bytes = total;
        Ok(())
    }

    /// Resolves when a body that is still arriving must release its memory.
    pub async fn revoked(self: Arc<Self>, idle: Idle) -> Revoked {
        idle.expired(|has_stopped| self.state.lock().permit.as_mut().is_none_or(|permit| permit.give_way(has_stopped))).await
    }

    pub fn is_publish(&self) -> bool {
        self.kind == RequestKind::Publish
    }

    /// Counts a large publish that has arrived in full as in flight, unless its topic is overloaded.
    pub fn queue_publish(&self) -> Result<(), Exhausted> {
        let queued = self.pools.large_publishes.join(self.owner()).ok_or(Exhausted(self.kind))?;
        self.state.lock().queued = Some(queued);
        Ok(())
    }

    /// Returns all bytes. The owner stays.
    pub fn release(&self) {
        let state = &mut *self.state.lock();
        state.bytes = 0;
        state.permit = None;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.kind == RequestKind::Publish {
            self.pools.publishes_in_flight.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::{
        RequestKind::{Ack, Other, Publish},
        *,
    };
    use crate::budget::MemoryPool;

    const LENGTH: usize = 6_000_000;

    /// Sends 6 MB in 15 seconds, and then adds `growth`.
    async fn upload_slowly(pools: &Arc<Pools>, topic: &str, growth: usize) -> bool {
        const STEP: usize = 100_000;
        let reservation = Reservation::new(pools, Publish);
        let idle = Idle::new(&pools.requests);

        let upload = async {
            for sent in (0..LENGTH).step_by(STEP) {
                reservation.expect(LENGTH - sent);
                reservation.grow(STEP, || Some(topic.to_owned()))?;
                idle.moved();
                sleep(Duration::from_millis(250)).await;
            }
            reservation.grow(growth, || None)
        };
        tokio::select! {
            biased;
            uploaded = upload => uploaded.is_ok(),
            _ = reservation.clone().revoked(idle.clone()) => false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_of_many_slow_publishers_gets_its_turns() {
        publish_within(1, LENGTH * 7 / 4).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_upload_that_outgrows_its_estimate_needs_only_one_more_turn() {
        publish_within(2, 4 * LENGTH).await;
    }

    #[tokio::test(start_paused = true)]
    async fn slow_uploads_use_all_of_their_share() {
        // Half of the pool holds 15 of the uploads, and all of it about 27.
        for (topics, rounds) in [(1, 4), (6, 3), (48, 3)] {
            let pools = Arc::new(Pools { requests: MemoryPool::new("test", 184 << 20), ..Pools::default() });
            let publish = async |number: u32| {
                let topic = format!("projects/p{}/topics/t{}", number % topics % 6, number % topics);
                sleep(Duration::from_millis(20) * number).await;
                while !upload_slowly(&pools, &topic, LENGTH).await {
                    sleep(Duration::from_millis(500) + Duration::from_millis(40) * number).await;
                }
            };

            let start = Instant::now();
            futures::future::join_all((0..48).map(publish)).await;
            assert!(start.elapsed() <= Duration::from_secs(15) * rounds, "{topics} topics took {:?}", start.elapsed());
        }
    }

    /// The stalled project can have the turn, for the retry of an upload that was rejected. The neighbour's turn is the next.
    #[tokio::test(start_paused = true)]
    async fn a_neighbour_of_stalled_uploads_is_served_at_once_or_in_its_turn() {
        const MB: usize = 1_000_000;
        let upload = |pools: &Arc<Pools>, project: &str, sent: usize, length: usize| {
            let reservation = Reservation::new(pools, Publish);
            reservation.expect(length);
            reservation.grow(sent, || Some(format!("projects/{project}/topics/t"))).is_ok().then_some(reservation)
        };

        let mut waits = Vec::new();
        for delay in (0..48).map(|step| Duration::from_millis(250) * step) {
            let pools = Arc::new(Pools { requests: MemoryPool::new("test", 23 << 20), ..Pools::default() });
            for reservation in (0..12).filter_map(|_| upload(&pools, "stalled", 2 * MB, 3 * MB)) {
                tokio::spawn(reservation.revoked(Idle::new(&pools.requests)));
            }
            sleep(delay).await;

            let start = Instant::now();
            while upload(&pools, "neighbour", 8 * MB, 3 * MB).is_none() {
                assert!(start.elapsed() < Duration::from_secs(7), "no turn, after a start at {delay:?}");
                sleep(Duration::from_millis(100)).await;
            }
            waits.push(start.elapsed());
        }
        println!("{waits:?}");
        assert_eq!(waits[0], Duration::ZERO);
    }

    /// Each of many topics must complete an upload within so many of its turns.
    async fn publish_within(turns: u32, growth: usize) {
        const TOPICS: u64 = 24;
        // An upload, and a retry before it.
        const TURN: Duration = Duration::from_secs(17);
        let pools = Arc::new(Pools { requests: MemoryPool::new("test", 52 << 20), ..Pools::default() });

        let publish = async |number: u64| {
            let topic = format!("projects/p/topics/t{number}");
            let mut published_at = Instant::now();
            for _ in 0..3 {
                while !upload_slowly(&pools, &topic, growth).await {
                    assert!(published_at.elapsed() < TURN * turns * (TOPICS as u32 + 1), "{topic} has no turn");
                    sleep(Duration::from_millis(500 + 40 * number)).await;
                }
                published_at = Instant::now();
            }
        };
        futures::future::join_all((0..TOPICS).map(publish)).await;
    }

    #[test]
    fn acks_and_tiny_requests_pass_when_their_owner_has_used_up_its_share() {
        let pools = Arc::default();
        let owner = || Some("projects/full/subscriptions/s".to_owned());
        let grow =
            |kind, bytes| Some(Reservation::new(&pools, kind)).filter(|reservation| reservation.grow(bytes, owner).is_ok());
        let held: Vec<_> = std::iter::from_fn(|| grow(Other, MAX_ACK_REQUEST_BYTES)).collect();
        assert!(grow(Ack, MAX_ACK_BYTES).is_some() && grow(Other, UNCOUNTED_BYTES).is_some());
        assert!(grow(Ack, 2 * MAX_ACK_BYTES).is_none());
        held.iter().for_each(|reservation| reservation.release());
        assert!(grow(Other, 2 * MAX_ACK_BYTES).is_some());
    }
}
