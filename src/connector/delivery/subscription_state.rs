//! What this node keeps for every subscription it delivers from or settles for, shared by its streams and calls.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Delivery,
    backlog::Censuses,
    decided::Unwritten,
    delay::LineLimit,
    profile::{ConsumerRole, Profile},
    settle::{
        lane::{Acks, Changes, Lane},
        urgency::IdleConsumers,
    },
    signer::Signer,
    stream::{Returns, Vacancies},
};
use crate::{
    broker::{AckOrder, Engine, EngineError, Outcome, QueueRef},
    budget::Account,
    connector::{
        encryption::WITHHELD,
        observer::{
            activity::Activity,
            meters::SubscriptionMeter,
            traffic::{Flow, Traffic},
            uses::Use,
        },
    },
    util::retry::Throttle,
};

/// States kept before unused ones are dropped. One takes about 1 KB.
const FEW_STATES: usize = 1024;

/// One incarnation of a subscription, as this node delivers it.
pub(crate) struct SubscriptionState {
    pub(super) broker: Arc<dyn Engine>,
    pub(super) tasks: TaskTracker,
    pub(super) draining: CancellationToken,
    traffic: Arc<Traffic>,
    /// The subscription's full name.
    name: String,
    pub queue: QueueRef,
    /// The subscription's share of the memory for deliveries.
    pub memory: Account,
    /// For failures that recur with every message.
    pub warnings: Throttle,
    pub(super) dead_letter_warnings: Throttle,
    /// A message that this node has leased was encrypted. Nothing shows that once it is decrypted.
    pub(super) has_encrypted_messages: AtomicBool,
    pub(super) signer: Signer,
    pub(super) acks: Arc<Lane<Acks>>,
    pub(super) acks_by_key: Arc<Lane<Acks>>,
    pub(super) changes: Arc<Lane<Changes>>,
    pub(super) idle: Arc<IdleConsumers>,
    pub(super) unwritten: Unwritten,
    pub(super) censuses: Censuses,
    pub(super) line_limit: LineLimit,
    pub(super) returns: Returns,
    pub(super) vacancies: Vacancies,
    pub meter: Arc<SubscriptionMeter>,
    pub activity: Arc<Activity>,
    pub(super) usage: Arc<Use>,
}

#[derive(Default)]
pub(super) struct States {
    /// By the queue's incarnation.
    known: HashMap<u64, Arc<SubscriptionState>>,
    purge_at: usize,
}

impl Delivery {
    /// Frees the states of deleted subscriptions, by incarnation, unless they are still in use.
    pub(in crate::connector) fn forget_states(&self, deleted: &HashSet<u64>) {
        let known = &mut self.states.lock().known;
        known.retain(|incarnation, state| !deleted.contains(incarnation) || Arc::strong_count(state) > 1);
        known.shrink_to(known.len() * 2);
    }

    /// What is kept for this queue.
    pub fn state(&self, queue: &QueueRef) -> Arc<SubscriptionState> {
        let mut states = self.states.lock();
        if let Some(state) = states.known.get(&queue.incarnation) {
            return state.clone();
        }
        if states.known.len() >= states.purge_at {
            states.known.retain(|_, state| Arc::strong_count(state) > 1 || state.censuses.are_recent());
            states.purge_at = FEW_STATES.max(states.known.len() * 2);
        }
        let name = queue.subscription_name();
        let idle = Arc::new(IdleConsumers::default());
        let state = Arc::new(SubscriptionState {
            broker: self.node.broker.clone(),
            tasks: self.tasks.clone(),
            draining: self.draining.clone(),
            unwritten: Unwritten::default(),
            censuses: Censuses::default(),
            line_limit: LineLimit::default(),
            returns: Returns::default(),
            vacancies: Vacancies::default(),
            traffic: self.observer.traffic.clone(),
            memory: self.node.pools.deliveries.account(&name),
            name,
            warnings: Throttle::default(),
            dead_letter_warnings: Throttle::default(),
            has_encrypted_messages: AtomicBool::new(false),
            queue: queue.clone(),
            signer: Signer::new(self.node.keyring.clone(), self.node.options.node_id.clone(), queue),
            meter: self.observer.meters.subscriptions.get(&queue.channel),
            activity: self.observer.activity(queue),
            usage: self.observer.uses.of(queue.incarnation, self.node.broker.now_ms()),
            acks: Lane::new(Acks(AckOrder::Any), self.node.broker.clone(), queue.clone(), self.tasks.clone(), idle.clone()),
            acks_by_key: Lane::new(
                Acks(AckOrder::ByKey),
                self.node.broker.clone(),
                queue.clone(),
                self.tasks.clone(),
                idle.clone(),
            ),
            changes: Lane::new(Changes, self.node.broker.clone(), queue.clone(), self.tasks.clone(), idle.clone()),
            idle,
        });
        states.known.insert(queue.incarnation, state.clone());
        state
    }
}

impl SubscriptionState {
    /// What may be logged or stored of an error's text that could quote a delivered message.
    pub fn disclose<'a>(&self, text: &'a str) -> &'a str {
        if !text.is_empty() && self.has_encrypted_messages.load(Relaxed) { WITHHELD } else { text }
    }

    pub(super) fn count_sent(&self, profile: &Profile, messages: usize, bytes: usize) {
        if let ConsumerRole::Deliver(by) = profile.role
            && messages > 0
        {
            self.meter.sent(by, messages, bytes as u64);
            self.traffic.add(self.queue.incarnation, Flow::Delivered, messages);
        }
    }

    /// Counts the acks of a recipient, once the broker has them.
    pub(super) fn count_acks(&self, outcomes: &[Outcome]) {
        self.meter.settled(&self.meter.acknowledged, outcomes);
        let done = outcomes.iter().filter(|outcome| **outcome == Outcome::Done).count();
        if done > 0 {
            self.traffic.add(self.queue.incarnation, Flow::Acknowledged, done);
            self.activity.acked(self.broker.now_ms());
        }
    }

    pub(super) fn log_failure<T>(&self, result: Result<T, EngineError>) {
        if let Some(error) = result.err().filter(|error| *error != EngineError::Gone && self.warnings.is_due()) {
            tracing::warn!(%error, subscription = self.name, "cannot ack, nack or extend messages; retrying");
        }
    }
}
