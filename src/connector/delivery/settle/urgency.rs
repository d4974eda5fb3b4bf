//! Decides whether an ack or an extension can wait, so that the engine may write it together with others.
//!
//! It can if nobody would notice: a consumer on this node has room and has drained the queue, so no delivery depends on the call,
//! and the previous call was long ago, so the client is not calling in a loop.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::broker::{Session, Urgency};

/// Calls that are closer together than this come from a loop. Google's clients send theirs every 100 ms.
const QUIET: Duration = Duration::from_millis(80);

/// What a call does to its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Ack,
    Extend,
    /// At least one message is nacked.
    Nack,
}

/// The consumers of one subscription on this node whose last lease found nothing.
#[derive(Default)]
pub(crate) struct IdleConsumers(Mutex<HashMap<u64, IdleConsumer>>);

struct IdleConsumer {
    session: Arc<Session>,
    exactly_once: bool,
}

impl IdleConsumers {
    pub fn insert(&self, session: &Arc<Session>, exactly_once: bool) {
        self.0.lock().insert(session.id, IdleConsumer { session: session.clone(), exactly_once });
    }

    pub fn remove(&self, session: &Session) {
        self.0.lock().remove(&session.id);
    }

    fn delivery_may_depend_on(&self, purpose: Purpose) -> bool {
        let consumers = self.0.lock();
        let Some(idle) = consumers.values().find(|idle| idle.session.is_drained()) else { return true };
        match purpose {
            Purpose::Ack => false,
            // With exactly-once delivery, clients hold a message back until its first extension is confirmed.
            Purpose::Extend => idle.exactly_once,
            Purpose::Nack => true,
        }
    }
}

/// Follows one subscription's calls of one kind.
pub(crate) struct Pace {
    idle: Arc<IdleConsumers>,
    previous_call: Mutex<Option<Instant>>,
}

impl Pace {
    pub fn new(idle: Arc<IdleConsumers>) -> Self {
        Self { idle, previous_call: Mutex::default() }
    }

    /// The urgency of the call that begins now.
    pub fn next_call(&self, purpose: Purpose) -> Urgency {
        let now = Instant::now();
        let is_quiet = self.previous_call.lock().replace(now).is_none_or(|previous| previous + QUIET <= now);
        if is_quiet && !self.idle.delivery_may_depend_on(purpose) { Urgency::CanWait } else { Urgency::Now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        broker::{Engine, conformance::lease_request, engine::room::Room},
        connector::{
            delivery::{
                consumer::{Consumer, Wanted},
                pull::PULL,
            },
            rig::Rig,
        },
    };

    #[tokio::test]
    async fn a_consumer_is_idle_from_an_empty_lease_until_it_rests_or_ends() {
        let rig = Rig::new().await;
        let name = rig.subscription("sub", |_| {}).await;
        let entry = rig.connector.resources.subscription(&name).await.unwrap();
        let delivery = &rig.connector.delivery;
        let state = delivery.state(&entry.queue);
        let is_idle = || !state.idle.delivery_may_depend_on(Purpose::Ack);
        let wanted = Wanted { messages: 1, bytes: 1000, deadline_ms: 10_000, max_inflight: 10 };
        let mut consumer = Consumer::new(&state, &PULL);
        assert!(!is_idle());
        consumer.lease(delivery, &entry, wanted).await.unwrap();
        assert!(is_idle());
        consumer.rest();
        assert!(!is_idle());
        consumer.lease(delivery, &entry, wanted).await.unwrap();
        assert!(is_idle());
        drop(consumer);
        assert!(!is_idle());
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_occasional_call_that_delays_no_delivery_can_wait() {
        let rig = Rig::new().await;
        let name = rig.subscription("sub", |_| {}).await;
        let queue = rig.connector.resources.subscription(&name).await.unwrap().queue.clone();
        let session = Session::new(1);
        rig.broker.attach(&queue, &session);
        rig.broker.lease(lease_request(&queue, &session, 1), Room::unlimited()).await.unwrap();
        let idle = Arc::new(IdleConsumers::default());
        let pace = Pace::new(idle.clone());
        let after_a_pause = async |purpose| {
            tokio::time::advance(QUIET).await;
            pace.next_call(purpose)
        };

        assert_eq!(after_a_pause(Purpose::Ack).await, Urgency::Now, "no consumer has room");
        idle.insert(&session, false);
        assert_eq!(after_a_pause(Purpose::Ack).await, Urgency::CanWait);
        assert_eq!(pace.next_call(Purpose::Ack), Urgency::Now, "the client acks in a loop");
        assert_eq!(after_a_pause(Purpose::Extend).await, Urgency::CanWait);
        assert_eq!(after_a_pause(Purpose::Nack).await, Urgency::Now);
        idle.insert(&session, true);
        assert_eq!(after_a_pause(Purpose::Extend).await, Urgency::Now, "an exactly-once client waits for it");
        assert_eq!(after_a_pause(Purpose::Ack).await, Urgency::CanWait);
        rig.publish(&["a"]).await;
        while session.is_drained() {
            session.offered().await;
        }
        assert_eq!(after_a_pause(Purpose::Ack).await, Urgency::Now, "there is a backlog");
    }
}
