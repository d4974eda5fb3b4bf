//! Delivery: leasing messages, handing them to a client or a sink, and recording acks and nacks.

pub mod ack_id;
pub(crate) mod backlog;
pub(crate) mod batch;
pub(crate) mod consumer;
pub mod dead_letter;
mod decided;
mod decrypt;
mod delay;
mod erasure;
pub(super) mod outage;
mod pace;
pub(crate) mod profile;
pub mod pull;
mod read_ahead;
pub(super) mod redis_stream;
pub(crate) mod screen;
pub(super) mod seek;
pub(crate) mod settle;
mod signer;
pub(crate) mod sink;
pub mod stream;
pub(crate) mod subscription_state;
mod traces;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{dead_letter::Forwarder, outage::OutageDetector, stream::Replacements, subscription_state::States};
use super::{
    NodeContext, observer::Observer, peers::Peers, publish::Publisher, resources::Resources, supervisor::Supervisor,
    transforms::Transforms,
};

/// What all deliveries of a node share. The state of each subscription is in its [`SubscriptionState`](subscription_state::SubscriptionState).
pub(crate) struct Delivery {
    node: Arc<NodeContext>,
    resources: Arc<Resources>,
    /// Publishes dead letters and the entries of Redis streams.
    publisher: Arc<Publisher>,
    transforms: Arc<Transforms>,
    observer: Arc<Observer>,
    states: Mutex<States>,
    starts: sink::Starts,
    rotation: sink::Rotation,
    pub outages: OutageDetector,
    replacements: Replacements,
    unaudited: erasure::Unaudited,
    peers: Arc<Peers>,
    /// Cancelled when the node stops: streams end and long polls return.
    pub(super) draining: CancellationToken,
    /// Everything that must finish before the broker may be closed.
    pub(super) tasks: TaskTracker,
    pub(super) clock_moved: watch::Sender<()>,
}

impl Delivery {
    pub(super) fn new(
        node: &Arc<NodeContext>,
        resources: Arc<Resources>,
        publisher: Arc<Publisher>,
        transforms: Arc<Transforms>,
        peers: Arc<Peers>,
        observer: Arc<Observer>,
        supervisor: &Supervisor,
    ) -> Self {
        Self {
            node: node.clone(),
            replacements: Replacements::new(node.broker.clone(), peers.clone()),
            peers,
            resources,
            publisher,
            transforms,
            observer,
            states: Mutex::default(),
            starts: sink::Starts::default(),
            rotation: sink::Rotation::default(),
            outages: OutageDetector::default(),
            unaudited: erasure::Unaudited::default(),
            draining: supervisor.draining.clone(),
            tasks: supervisor.tasks.clone(),
            clock_moved: watch::Sender::default(),
        }
    }

    /// Starts forwarding dead letters, erasing the messages of destroyed keys, and checking the broker.
    pub(super) fn start(self: &Arc<Self>, supervisor: &Supervisor, peers: Arc<Peers>) {
        supervisor.spawn_role(self, Forwarder);

        let shared = (self.clone(), supervisor.membership.leadership.clone());
        supervisor.spawn_service("erasure", move || {
            let (delivery, leadership) = shared.clone();
            async move { delivery.erase_destroyed(leadership).await }
        });

        let shared =
            (self.outages.clone(), self.node.broker.clone(), supervisor.membership.clone(), peers, self.draining.clone());
        supervisor.spawn_service("outage_detector", move || {
            let (outages, broker, membership, peers, draining) = shared.clone();
            async move {
                draining.run_until_cancelled(outages.run(broker.as_ref(), &membership, &peers)).await;
            }
        });
    }

    /// Signals each move of the emulator's clock, for delays that are measured outside the broker.
    pub fn clock_moves(&self) -> watch::Receiver<()> {
        self.clock_moved.subscribe()
    }
}
