//! For tests: an engine that passes each call on to another one. An implementation overrides only the calls that it changes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use self::Node::{Any, First, Of};
use super::{
    Wanted,
    bulk::Bulk,
    controls::Controls,
    outbox::Outbox,
    redis_extras::RedisExtras,
    room::{Fetched, Room},
};
use crate::{
    broker::{common::outages::Outages, *},
    budget::Pools,
    model::EncodedMessage,
};

/// Which node takes a call, if the test has several.
pub(crate) enum Node {
    Any,
    First,
    /// The node of the session with this ID.
    Of(u64),
}

/// Defines [`Forwarding`] from the methods of [`Engine`], each with its [`Node`].
macro_rules! forward {
    (
        waiting { $(
            async fn $name:ident(&self $(, $arg:ident: $type:ty)*) $(-> $result:ty)?
                => $node:expr $(, after_change($queue:ident))?;
        )+ }
        immediate { $(
            fn $now_name:ident(&self $(, $now_arg:ident: $now_type:ty)*) $(-> $now_result:ty)? => $now_node:expr;
        )+ }
    ) => {
        /// Whatever implements this is an [`Engine`].
        #[async_trait]
        pub(crate) trait Forwarding: Send + Sync + 'static {
            fn engine(&self, node: Node) -> &dyn Engine;

            /// Runs after a call that can change what the queue's sessions have outstanding.
            async fn after_change(&self, _queue: &QueueRef) {}

            $(async fn $name(&self $(, $arg: $type)*) $(-> $result)? {
                let result = self.engine($node).$name($($arg),*).await;
                $(self.after_change($queue).await;)?
                result
            })+

            $(fn $now_name(&self $(, $now_arg: $now_type)*) $(-> $now_result)? {
                self.engine($now_node).$now_name($($now_arg),*)
            })+
        }

        #[async_trait]
        impl<T: Forwarding> Engine for T {
            $(async fn $name(&self $(, $arg: $type)*) $(-> $result)? {
                Forwarding::$name(self $(, $arg)*).await
            })+

            $(fn $now_name(&self $(, $now_arg: $now_type)*) $(-> $now_result)? {
                Forwarding::$now_name(self $(, $now_arg)*)
            })+
        }
    };
}

forward! {
    waiting {
        async fn get(&self, kind: Kind, name: &str) -> Result<Option<Record>, EngineError> => Any;
        async fn list(&self, kind: Kind, prefix: &str, after: &str, limit: usize) -> Result<Vec<Record>, EngineError> => Any;
        async fn list_confirmed(&self, kind: Kind, prefix: &str, after: &str, limit: usize)
            -> Result<Vec<Record>, EngineError> => Any;
        async fn holds_at_least(&self, kind: Kind, prefix: &str, count: usize) -> Result<bool, EngineError> => Any;
        async fn change(&self, change: Change) -> Result<u64, EngineError> => Any;
        async fn route(&self, topic: &TopicRef) -> Result<Route, EngineError> => First;
        async fn list_attached(&self, topic: &TopicRef, after: &str, limit: usize) -> Result<Vec<String>, EngineError> => First;
        async fn hold_route(&self, topic: &TopicRef, released: CancellationToken) -> Result<(), EngineError> => First;
        async fn append(&self, append: Append) -> Result<Appended, EngineError> => Any;
        async fn last_published_ms(&self, topic: &TopicRef) -> Result<u64, EngineError> => First;
        async fn join_client(&self, queue: &QueueRef, session: &Arc<Session>, duration: Duration)
            -> Result<Vec<u64>, EngineError> => Of(session.id);
        async fn transfer_leases(&self, queue: &QueueRef, from: u64, to: &Arc<Session>)
            -> Result<bool, EngineError> => Of(to.id), after_change(queue);
        async fn touch(&self, queue: &QueueRef) -> Result<(), EngineError> => Any;
        async fn lease(&self, demand: Demand, room: Room) -> Result<Fetched<Vec<Leased>>, EngineError> => Of(demand.session.id);
        async fn acknowledge(&self, queue: &QueueRef, tokens: &[LeaseToken], order: AckOrder, urgency: Urgency)
            -> Result<Vec<Outcome>, EngineError> => Any, after_change(queue);
        async fn ack_order(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<Vec<Outcome>, EngineError> => Any;
        async fn modify_deadlines(&self, queue: &QueueRef, changes: &[DeadlineChange], urgency: Urgency)
            -> Result<Vec<Outcome>, EngineError> => Any, after_change(queue);
        async fn release(&self, queue: &QueueRef, tokens: &[LeaseToken]) -> Result<(), EngineError> => Any, after_change(queue);
        async fn change_unread(&self, queue: &QueueRef, tokens: &[LeaseToken], action: UnreadAction)
            -> Result<Vec<LeaseState>, EngineError> => Any, after_change(queue);
        async fn defer(&self, queue: &QueueRef, deferrals: &[Deferral], record_version: u64)
            -> Result<(), EngineError> => Any, after_change(queue);
        async fn take_dead_letters(&self, queue: &QueueRef, max: usize, hold: Duration, room: Room)
            -> Result<Fetched<Vec<DeadLetter>>, EngineError> => Any;
        async fn list_dead_letters(&self, queue: &QueueRef, max: usize) -> Result<Vec<u64>, EngineError> => Any;
        async fn settle_dead_letters(&self, queue: &QueueRef, tokens: &[LeaseToken], forwarded: bool)
            -> Result<(), EngineError> => Any;
        async fn seek(&self, queue: &QueueRef, target: SeekTarget, filter: Option<Filter>) -> Result<(), EngineError> => Any;
        async fn omitted_by_seek(&self, queue: &QueueRef, snapshot: u64, is_wanted: &Wanted<'_>, max_bytes: usize)
            -> Result<Vec<EncodedMessage>, EngineError> => Any;
        async fn replay(&self, queue: &QueueRef, cutoff: Cutoff, filter: Option<Filter>)
            -> Result<(), EngineError> => Any, after_change(queue);
        async fn find_expired(&self, queue: &QueueRef, cutoff: Cutoff) -> Result<SeqSet, EngineError> => Any;
        async fn discard(&self, queue: &QueueRef, offsets: SeqSet) -> Result<(), EngineError> => Any, after_change(queue);
        async fn stats(&self, queue: &QueueRef) -> Result<QueueStats, EngineError> => First;
        async fn schedule_stats(&self, queue: &QueueRef, listing: Listing) -> Result<ScheduleStats, EngineError> => Any;
        async fn quiet_stats(&self, queues: &[QueueRef]) -> Result<HashMap<u64, QueueStats>, EngineError> => First;
        async fn held_bytes(&self, holders: &Holders) -> Result<u64, EngineError> => Any;
        async fn largest_backlog(&self) -> Option<String> => First;
        async fn peek(&self, request: PeekRequest, room: Room) -> Result<Fetched<Peek>, EngineError> => Any;
        async fn cleanup_ms(&self) -> Result<u64, EngineError> => First;
        async fn ready(&self) -> Result<(), EngineError> => Any;
        async fn close(&self) => First;
    }
    immediate {
        fn events(&self) -> broadcast::Receiver<Event> => First;
        fn attach(&self, queue: &QueueRef, session: &Arc<Session>) => Of(session.id);
        fn detach(&self, queue: &QueueRef, session: &Arc<Session>) => Of(session.id);
        fn rest(&self, queue: &QueueRef, session: &Arc<Session>) => Of(session.id);
        fn capabilities(&self) -> Capabilities => First;
        fn guarantee(&self) -> Guarantee => First;
        fn has_objection(&self) -> bool => First;
        fn health(&self) -> Health => First;
        fn metrics(&self) -> Vec<Metric> => First;
        fn now_ms(&self) -> u64 => First;
        fn share_memory_with(&self, pools: &Arc<Pools>) => First;
        fn set_leader(&self, is_leader: bool) => First;
        fn outages(&self) -> &Outages => First;
        fn bulk(&self) -> &dyn Bulk => First;
        fn controls(&self) -> Option<&dyn Controls> => First;
        fn outbox(&self) -> Option<Arc<dyn Outbox>> => First;
        fn redis_extras(&self) -> Option<&dyn RedisExtras> => First;
    }
}
