//! Two nodes behind one `Engine`, which take calls in turn. Each call is thus decided on state that was replayed.

use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::*;
use crate::{
    broker::{Holders, LeaseState, UnreadAction, engine::Wanted},
    model::EncodedMessage,
};

/// The same suites run on one node before a commit.
mod checks {
    use super::*;

    conformance::suites! { #[ignore = "needs PostgreSQL; run tests/run checks"] deduplication, deferral, key_windows, promises }
}

pub type Rig = conformance::Rig<Pair>;

impl Rig {
    pub async fn new() -> Self {
        Self::with_topic_retention(None).await
    }

    pub async fn for_wakeups() -> Self {
        Self::new().await
    }

    async fn with_topic_retention(retention_ms: Option<u64>) -> Self {
        let clock = Arc::new(AtomicU64::new(START_MS));
        Self::with_topic(Pair::open(empty_schema(), &clock).await, clock, retention_ms).await
    }
}

pub struct Pair {
    pub url: String,
    pub nodes: [Arc<Postgres>; 2],
    turn: AtomicUsize,
    has_sessions: AtomicBool,
}

impl Pair {
    pub async fn open(url: String, clock: &Arc<AtomicU64>) -> Arc<Self> {
        let nodes = [open(&url, clock).await, open(&url, clock).await];
        Arc::new(Self { url, nodes, turn: AtomicUsize::new(0), has_sessions: AtomicBool::new(false) })
    }

    fn next(&self) -> &Postgres {
        &self.nodes[self.turn.fetch_add(1, Relaxed) % 2]
    }

    fn of(&self, session: &Session) -> &Postgres {
        &self.nodes[session.id as usize % 2]
    }

    /// The suite expects flow control to be updated on return; another node updates it on its next read.
    async fn synced<T>(&self, queue: &QueueRef, result: T) -> T {
        if self.has_sessions.load(Relaxed) {
            let _ = self.stats(queue).await;
        }
        result
    }
}

#[async_trait]
impl Engine for Pair {
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
        self.next().get(kind, name).await
    }

    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        self.next().list(kind, prefix, after, limit).await
    }

    async fn list_confirmed(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        self.next().list_confirmed(kind, prefix, after, limit).await
    }

    async fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> Result<bool, EngineError> {
        self.next().holds_at_least(kind, prefix, count).await
    }

    async fn change(&self, change: Change) -> Result<u64, EngineError> {
        self.next().change(change).await
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        let merged = broadcast::Sender::new(1024);
        for node in &self.nodes {
            let (mut events, merged) = (node.events(), merged.clone());
            tokio::spawn(async move {
                while let Ok(event) = events.recv().await {
                    let _ = merged.send(event);
                }
            });
        }
        merged.subscribe()
    }

    async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> {
        self.nodes[0].route(topic).await
    }

    async fn list_attached(&self, topic: &TopicRef, after: &str, limit: usize) -> Result<Vec<String>, EngineError> {
        self.nodes[0].list_attached(topic, after, limit).await
    }

    async fn hold_route(&self, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError> {
        self.nodes[0].hold_route(topic, released).await
    }

    async fn append(&self, append: Append) -> Result<Appended, EngineError> {
        self.next().append(append).await
    }

    async fn last_published_ms(&self, topic: &TopicRef) -> Result<u64, EngineError> {
        self.nodes[0].last_published_ms(topic).await
    }

    fn attach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.has_sessions.store(true, Relaxed);
        self.of(session).attach(queue, session);
    }

    fn detach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.of(session).detach(queue, session);
    }

    fn rest(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.of(session).rest(queue, session);
    }

    async fn join_client(&self, queue: &QueueRef, session: &Arc<Session>, duration: Duration) -> Result<Vec<u64>, EngineError> {
        self.of(session).join_client(queue, session, duration).await
    }

    async fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Arc<Session>) -> Result<bool, EngineError> {
        self.synced(queue, self.of(to).transfer_leases(queue, from, to).await).await
    }

    async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError> {
        self.next().touch(queue).await
    }

    async fn lease(&self, demand: Demand, room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
        self.of(&demand.session).lease(demand, room).await
    }

    async fn acknowledge(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        order: AckOrder,
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.synced(queue, self.next().acknowledge(queue, tokens, order, urgency).await).await
    }

    async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError> {
        self.next().ack_order(queue, tokens).await
    }

    async fn modify_deadlines(
        &self,
        queue: &QueueRef,
        changes: &[DeadlineChange],
        urgency: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        self.synced(queue, self.next().modify_deadlines(queue, changes, urgency).await).await
    }

    async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError> {
        self.synced(queue, self.next().release(queue, tokens).await).await
    }

    async fn change_unread(
        &self,
        queue: &QueueRef,
        tokens: &[LeaseToken],
        action: UnreadAction,
    ) -> Result<Vec<LeaseState>, EngineError> {
        self.synced(queue, self.next().change_unread(queue, tokens, action).await).await
    }

    async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64) -> Result<(), EngineError> {
        self.synced(queue, self.next().defer(queue, deferrals, record_version).await).await
    }

    async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max: usize,
        hold: Duration,
        room: Room,
    ) -> Result<Fetched<Vec<DeadLetter>>, EngineError> {
        self.next().take_dead_letters(queue, max, hold, room).await
    }

    async fn list_dead_letters(&self, queue: &QueueRef, max: usize) -> Result<Vec<u64>, EngineError> {
        self.next().list_dead_letters(queue, max).await
    }

    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError> {
        self.next().settle_dead_letters(queue, tokens, forwarded).await
    }

    async fn seek(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> {
        self.next().seek(queue, target, filter).await
    }

    async fn omitted_by_seek(
        &self,
        queue: &QueueRef,
        snapshot: u64,
        is_wanted: &Wanted<'_>,
        max_bytes: usize,
    ) -> Result<Vec<EncodedMessage>, EngineError> {
        self.next().omitted_by_seek(queue, snapshot, is_wanted, max_bytes).await
    }

    async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>) -> Result<(), EngineError> {
        self.synced(queue, self.next().replay(queue, cutoff, filter).await).await
    }

    async fn find_expired(&self, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError> {
        self.next().find_expired(queue, cutoff).await
    }

    async fn discard(&self, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError> {
        self.synced(queue, self.next().discard(queue, offsets).await).await
    }

    /// Also checks that the replicas agree with each other and with the plain columns.
    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        let (one, other) = (self.nodes[0].stats(queue).await?, self.nodes[1].stats(queue).await?);
        let expired_leases = Some(one.expired_leases.unwrap() + other.expired_leases.unwrap());
        let last_active_ms = one.last_active_ms.max(other.last_active_ms);
        let [one, other] = [one, other].map(|stats| QueueStats { expired_leases, last_active_ms, ..stats });
        assert_eq!(one, other);
        for quiet in self.nodes[0].quiet_stats(std::slice::from_ref(queue)).await?.into_values() {
            assert_eq!(one, QueueStats { expired_leases, last_active_ms, ..quiet });
        }
        Ok(one)
    }

    async fn schedule_stats(&self, queue: &QueueRef, listing: Listing) -> Result<ScheduleStats, EngineError> {
        self.next().schedule_stats(queue, listing).await
    }

    async fn quiet_stats(&self, queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError> {
        self.nodes[0].quiet_stats(queues).await
    }

    async fn held_bytes(&self, holders: &Holders) -> Result<u64, EngineError> {
        self.next().held_bytes(holders).await
    }

    async fn largest_backlog(&self) -> Option<String> {
        self.nodes[0].largest_backlog().await
    }

    async fn peek(&self, request: PeekRequest, room: Room) -> Result<Fetched<Peek>, EngineError> {
        self.next().peek(request, room).await
    }

    fn capabilities(&self) -> Capabilities {
        self.nodes[0].capabilities()
    }

    fn guarantee(&self) -> Guarantee {
        self.nodes[0].guarantee()
    }

    fn has_objection(&self) -> bool {
        self.nodes[0].has_objection()
    }

    fn health(&self) -> Health {
        self.nodes[0].health()
    }

    fn metrics(&self) -> Vec<Metric> {
        self.nodes[0].metrics()
    }

    fn now_ms(&self) -> u64 {
        self.nodes[0].now_ms()
    }

    async fn cleanup_ms(&self) -> Result<u64, EngineError> {
        self.nodes[0].cleanup_ms().await
    }

    fn share_memory_with(&self, pools: &Arc<Pools>) {
        self.nodes.iter().for_each(|node| node.share_memory_with(pools));
    }

    fn set_leader(&self, is_leader: bool) {
        self.nodes.iter().for_each(|node| node.set_leader(is_leader));
    }

    /// A test of outages must tell the second node itself.
    fn outages(&self) -> &Outages {
        self.nodes[0].outages()
    }

    async fn ready(&self) -> Result<(), EngineError> {
        self.next().ready().await
    }

    async fn close(&self) {
        tokio::join!(self.nodes[0].close(), self.nodes[1].close());
    }

    fn bulk(&self) -> &dyn Bulk {
        self.nodes[0].bulk()
    }
}
