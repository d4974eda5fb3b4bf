//! [`Engine`] for a program's own implementation of [`Broker`].

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::broadcast;

use super::{Broker, LeaseRequest};
use crate::broker::{
    Append, AppendOptions, Backoff, Capabilities, Change, ChangeOptions, Cutoff, DeadLetter, DeadlineChange, Deferral, Demand,
    Engine, EngineError, Event, Filter, Guarantee, Kind, LeaseToken, Leased, Listing, Measure, Outcome, Peek, PeekRequest,
    QueueRef, QueueStats, Record, Route, ScheduleStats, SeekTarget, SeqSet, Session, TopicRef, Urgency,
    deduplication::Deduplicated,
    room::{Fetched, Room},
};

pub(super) struct Foreign(pub Arc<dyn Broker>);

/// A [`Broker`] cannot ask for memory before it reads, so this asks afterwards, and drops the contents if they do not fit.
async fn account_for(mut room: Room, contents: Vec<&mut Bytes>) -> Room {
    let bytes = contents.iter().map(|message| message.len() as u64).sum();
    if !room.admit(contents.len(), bytes).await {
        contents.into_iter().for_each(|message| *message = Bytes::new());
    }
    room
}

#[async_trait]
impl Engine for Foreign {
    async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> {
        Ok(self.0.get(kind, name).await?)
    }

    async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> {
        Ok(self.0.list(kind, prefix, after, limit).await?)
    }

    async fn change(&self, change: Change, _: ChangeOptions) -> Result<u64, EngineError> {
        Ok(self.0.change(change).await?)
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.0.events()
    }

    fn now_ms(&self) -> u64 {
        self.0.now_ms()
    }

    async fn cleanup_ms(&self) -> Result<u64, EngineError> {
        Ok(self.0.cleanup_ms().await?)
    }

    async fn ready(&self) -> Result<(), EngineError> {
        Ok(self.0.ready().await?)
    }

    async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> {
        Ok(self.0.route(topic).await?)
    }

    async fn append(&self, append: Append, options: AppendOptions) -> Result<Deduplicated, EngineError> {
        let AppendOptions { keys, matches, may_use_reserve, reservation: _ } = options;
        if keys.is_some() {
            return Err(EngineError::Unavailable("this broker cannot detect duplicates".into()));
        }

        let append = matches.expand(append);
        let appended = if may_use_reserve { self.0.append_dead_letters(append).await? } else { self.0.append(append).await? };
        Ok(appended.into())
    }

    fn attach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.0.attach(queue, session);
    }

    fn detach(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.0.detach(queue, session);
    }

    async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError> {
        Ok(self.0.touch(queue).await?)
    }

    fn rest(&self, queue: &QueueRef, session: &Arc<Session>) {
        self.0.rest(queue, session);
    }

    async fn lease(&self, demand: Demand, room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> {
        let request = LeaseRequest {
            queue: demand.queue,
            session: demand.session,
            max_messages: demand.max_messages,
            max_bytes: demand.max_bytes,
            deadline_ms: demand.deadline_ms,
            max_inflight: demand.max_inflight,
            record_version: demand.record_version,
        };
        let mut leased = self.0.lease(request).await?;
        let room = account_for(room, leased.iter_mut().map(|leased| &mut leased.message).collect()).await;
        Ok(room.finish(leased))
    }

    async fn acknowledge(&self, queue: &QueueRef, tokens: &[LeaseToken], _: Urgency) -> Result<Vec<Outcome>, EngineError> {
        Ok(self.0.acknowledge(queue, tokens).await?)
    }

    async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError> {
        Ok(self.0.ack_order(queue, tokens).await?)
    }

    async fn modify_deadlines(
        &self,
        queue: &QueueRef,
        changes: &[DeadlineChange],
        _: Urgency,
    ) -> Result<Vec<Outcome>, EngineError> {
        Ok(self.0.modify_deadlines(queue, changes).await?)
    }

    async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError> {
        Ok(self.0.release(queue, tokens).await?)
    }

    async fn seek_filtered(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> {
        Ok(self.0.seek_filtered(queue, target, filter).await?)
    }

    async fn take_dead_letters(
        &self,
        queue: &QueueRef,
        max: usize,
        hold: Duration,
        room: Room,
    ) -> Result<Fetched<Vec<DeadLetter>>, EngineError> {
        let mut letters = self.0.take_dead_letters(queue, max, hold).await?;
        let room = account_for(room, letters.iter_mut().map(|letter| &mut letter.message).collect()).await;
        Ok(room.finish(letters))
    }

    async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool) -> Result<(), EngineError> {
        Ok(self.0.settle_dead_letters(queue, tokens, forwarded).await?)
    }

    /// The public trait can hold a message back only as a failed delivery.
    async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], _: u64) -> Result<(), EngineError> {
        let now_ms = self.0.now_ms();
        let nack = |&Deferral { token, until_ms }: &Deferral| DeadlineChange {
            token,
            deadline_ms: 0,
            backoff: Backoff::AtLeast(until_ms.saturating_sub(now_ms)),
            max_life_ms: 0,
        };
        self.0.modify_deadlines(queue, &deferrals.iter().map(nack).collect::<Vec<_>>()).await?;
        Ok(())
    }

    /// Such a broker seeks only by publish time, and duplicates are better than a loss.
    async fn replay(&self, queue: &QueueRef, _: Cutoff, filter: Option<Filter>) -> Result<(), EngineError> {
        self.seek_filtered(queue, SeekTarget::Time(0), filter).await
    }

    /// Consumers drop the expired messages.
    async fn find_expired(&self, _: &QueueRef, _: Cutoff) -> Result<SeqSet, EngineError> {
        Ok(SeqSet::default())
    }

    async fn discard(&self, _: &QueueRef, _: SeqSet) -> Result<(), EngineError> {
        Ok(())
    }

    async fn schedule_stats(&self, queue: &QueueRef, _: Listing) -> Result<ScheduleStats, EngineError> {
        let mut found = ScheduleStats { stats: self.0.stats(queue).await?, ..ScheduleStats::default() };
        found.list_everything();
        Ok(found)
    }

    async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> {
        Ok(self.0.stats(queue).await?)
    }

    async fn quiet_stats(&self, queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError> {
        Ok(self.0.quiet_stats(queues).await?)
    }

    async fn peek(&self, request: PeekRequest, room: Room) -> Result<Fetched<Peek>, EngineError> {
        let mut peek = self.0.peek(request).await?;
        let room = account_for(room, peek.messages.iter_mut().map(|peeked| &mut peeked.message).collect()).await;
        Ok(room.finish(peek))
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn guarantee(&self) -> Option<Guarantee> {
        self.0.guarantee()
    }

    fn measures(&self) -> Vec<Measure> {
        self.0.measures()
    }

    async fn largest_backlog(&self) -> Option<String> {
        self.0.largest_backlog().await
    }

    async fn close(&self) {
        self.0.close().await;
    }
}
